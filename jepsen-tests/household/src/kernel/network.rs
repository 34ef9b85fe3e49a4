//! The network between the machines: which of them reach each other, and how fast.
//!
//! A TCP connection is a pair of Unix sockets, because these have no timers. Between two machines there are two pairs,
//! and the simulator carries the bytes from one to the other when they are due.

use super::{Kernel, MachineId, Source};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Maximum number of bytes on their way in one direction of a connection.
const WINDOW_BYTES: usize = 256 << 10;
const SEGMENT_BYTES: usize = 32 << 10;
/// A message that fits into one packet does not wait behind other connections. The program keeps the queue of a real
/// line short, but it needs the measurements of TCP for that.
const PACKET_BYTES: usize = 1_400;
/// A connection ends if it is cut for this long, as it would through the keepalive of TCP.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// How a machine is connected to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line {
    /// Machines with the same number are in one home. Their traffic takes no time, and needs no line.
    pub home: u8,
    /// Whether the line of the home works. If not, packets vanish without an error.
    pub is_up: bool,
    /// The rate at which the machine sends to other homes.
    pub up_mbit: u32,
    /// The time that a packet takes to another home.
    pub delay: Duration,
}

/// One direction of a connection.
#[derive(Default)]
struct Flow {
    /// The segments with their times of arrival. An empty one ends the stream.
    on_the_way: VecDeque<(Duration, Vec<u8>)>,
    bytes: usize,
    is_read: bool,
    is_closed: bool,
}

struct Connection {
    machines: [MachineId; 2],
    /// The simulator's sockets. A side has none once its machine has lost power, or if nobody was there.
    sockets: [Option<UnixStream>; 2],
    /// What each side sends.
    flows: [Flow; 2],
    cut_since: Option<Duration>,
}

/// The connections between different machines.
#[derive(Default)]
pub(super) struct Network {
    connections: BTreeMap<u64, Connection>,
    next_id: u64,
    /// When a connection has to be looked at, even if none of its sockets changes.
    due: BTreeSet<(Duration, u64)>,
    /// When each machine will have sent all that waits for its line.
    line_free: BTreeMap<MachineId, Duration>,
    sent_bytes: BTreeMap<MachineId, usize>,
}

impl Network {
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.due.first().map(|&(time, _)| time)
    }
}

impl Flow {
    /// Takes what the sender has written, as far as the window allows. `arrival` says when so many bytes arrive.
    fn take(&mut self, mut from: &UnixStream, mut arrival: impl FnMut(usize) -> Duration) {
        let mut buffer = [0; SEGMENT_BYTES];
        while !self.is_read && self.bytes < WINDOW_BYTES {
            let length = match from.read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                read => read.unwrap_or(0),
            };
            self.is_read = length == 0;
            self.bytes += length;
            self.on_the_way
                .push_back((arrival(length), buffer[..length].to_vec()));
        }
    }

    /// Writes the segments that have arrived. Returns `false` if the receiver has closed its socket.
    fn deliver(&mut self, mut to: &UnixStream, now: Duration) -> bool {
        while let Some((_, segment)) = self.on_the_way.front_mut().filter(|(time, _)| *time <= now)
        {
            if segment.is_empty() {
                self.is_closed = true;
                self.on_the_way.clear();
                return to.shutdown(Shutdown::Write).is_ok();
            }
            match to.write(segment) {
                Ok(written) => {
                    self.bytes -= written;
                    segment.drain(..written);
                    if segment.is_empty() {
                        self.on_the_way.pop_front();
                    }
                }
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
            }
        }
        true
    }
}

impl Kernel {
    /// How many bytes a machine has sent to other homes so far, without the headers of TCP.
    pub fn sent_bytes(&self, machine: MachineId) -> usize {
        self.network.sent_bytes.get(&machine).copied().unwrap_or(0)
    }

    /// Whether packets travel between two machines.
    pub(super) fn reaches(&self, machines: [MachineId; 2]) -> bool {
        let [one, other] = machines.map(|id| &self.machines[id.0]);
        let has_way = one.line.home == other.line.home || (one.line.is_up && other.line.is_up);
        has_way && one.container.is_some() && other.container.is_some()
    }

    /// Begins to carry bytes between two sockets. Without the second one, the peer stays silent.
    pub(super) fn add_connection(
        &mut self,
        machines: [MachineId; 2],
        sockets: [Option<UnixStream>; 2],
    ) {
        let id = self.network.next_id;
        self.network.next_id += 1;
        for socket in sockets.iter().flatten() {
            socket.set_nonblocking(true).expect("setting up a socket");
            self.events.watch_changes(socket, Source::Connection(id));
        }
        let connection = Connection {
            machines,
            sockets,
            flows: Default::default(),
            cut_since: None,
        };
        self.network.connections.insert(id, connection);
        self.carry(id);
    }

    /// Forgets the sockets of a machine that has lost power. Its peers are not told.
    pub(super) fn silence(&mut self, machine: MachineId) {
        for connection in self.network.connections.values_mut() {
            for (owner, socket) in connection.machines.iter().zip(&mut connection.sockets) {
                socket.take_if(|_| *owner == machine);
            }
        }
        self.carry_all();
    }

    /// Must be called when machines begin or cease to reach each other.
    pub(super) fn carry_all(&mut self) {
        let ids: Vec<u64> = self.network.connections.keys().copied().collect();
        ids.into_iter().for_each(|id| self.carry(id));
    }

    pub(super) fn carry_due(&mut self) {
        while let Some(&(time, id)) = self
            .network
            .due
            .first()
            .filter(|(time, _)| *time <= self.now)
        {
            self.network.due.remove(&(time, id));
            self.carry(id);
        }
    }

    /// Moves the bytes of a connection as far as they can go now, and closes it if it has ended.
    pub(super) fn carry(&mut self, id: u64) {
        let Some(mut connection) = self.network.connections.remove(&id) else {
            return;
        };
        let goes_on = if self.reaches(connection.machines) {
            connection.cut_since = None;
            // A machine that has started again answers with a reset.
            let is_whole = connection.sockets.iter().all(Option::is_some);
            is_whole && [0, 1].map(|side| self.carry_from(id, &mut connection, side)) != [false; 2]
        } else {
            let end = *connection.cut_since.get_or_insert(self.now) + SILENCE_MAX;
            if self.now < end {
                self.network.due.insert((end, id));
            }
            self.now < end
        };
        if goes_on {
            self.network.connections.insert(id, connection);
        }
    }

    /// Carries what one side sends, and returns whether that direction is still open.
    fn carry_from(&mut self, id: u64, connection: &mut Connection, side: usize) -> bool {
        let (Some(from), Some(to)) = (&connection.sockets[side], &connection.sockets[1 - side])
        else {
            return false;
        };
        let [line, other] =
            [side, 1 - side].map(|side| self.machines[connection.machines[side].0].line);
        let (flow, now) = (&mut connection.flows[side], self.now);
        let free = self
            .network
            .line_free
            .entry(connection.machines[side])
            .or_default();
        let sent_bytes = self
            .network
            .sent_bytes
            .entry(connection.machines[side])
            .or_default();
        while !flow.is_closed {
            flow.take(from, |bytes| {
                if line.home == other.home {
                    return now;
                }
                *sent_bytes += bytes;
                *free = now.max(*free)
                    + Duration::from_nanos(bytes as u64 * 8_000 / u64::from(line.up_mbit));
                let sent = if bytes < PACKET_BYTES { now } else { *free };
                sent + line.delay
            });
            let before = flow.bytes;
            if !flow.deliver(to, now) {
                // The sender learns of that when it writes again.
                let _ = from.shutdown(Shutdown::Read);
                flow.is_closed = true;
            }
            // Only a full window can have left bytes in the sender's socket.
            if before < WINDOW_BYTES || flow.bytes == before {
                break;
            }
        }
        if let Some(&(time, _)) = flow.on_the_way.front().filter(|(time, _)| *time > now) {
            self.network.due.insert((time, id));
        }
        !flow.is_closed
    }
}
