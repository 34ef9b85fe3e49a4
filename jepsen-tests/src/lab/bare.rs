//! Measures the links of the lab without QSFS: rates with plain TCP, and round trips with UDP.

use super::{LabHost, LabNetwork};
use nix::sys::socket::{getsockopt, setsockopt, sockopt};
use qsfs_link::TcpState;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

/// Connections between each pair of hosts.
const STREAMS: usize = 4;
/// Least time for the connections to reach their rate.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// Least time for which the rate is measured.
const MEASURING_TIME: Duration = Duration::from_secs(10);
/// On a long link, each of these times is at least this many round trips.
const ROUND_TRIPS_MIN: u32 = 15;
/// Time in which the buffers of the links empty.
const EMPTYING_TIME: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 64 << 10;
const PING_INTERVAL: Duration = Duration::from_millis(100);

/// Raises a flag when it is dropped, so that a panic does not leave threads running that a scope waits for.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn connect(network: &LabNetwork, from: LabHost, to: LabHost) -> std::io::Result<[TcpStream; 2]> {
    let listener = network.on(to, || TcpListener::bind((network.address(to), 0)))?;
    let address = listener.local_addr()?;
    let sender = network.on(from, || TcpStream::connect(address))?;
    // The measure is the best that TCP can do, and cubic crawls under loss. A kernel without BBR keeps cubic.
    let _ = setsockopt(&sender, sockopt::TcpCongestion, &"bbr".into());
    let (receiver, _) = listener.accept()?;
    sender.set_write_timeout(Some(PING_INTERVAL))?;
    receiver.set_read_timeout(Some(PING_INTERVAL))?;
    Ok([sender, receiver])
}

/// The payload that has arrived over a connection whose packets are full. Packets are counted, because the bytes behind
/// a lost packet can be read only later, which would give rates above that of the link.
fn arrived_bytes([sender, receiver]: &[TcpStream; 2]) -> u64 {
    let state = TcpState::of(receiver).expect("the connection is open");
    let packet_bytes = getsockopt(sender, sockopt::TcpMaxSeg).expect("the connection is open");
    u64::from(state.received_packets) * u64::from(packet_bytes)
}

/// The payload in bytes per second that TCP carries from all senders to all receivers together.
///
/// # Panics
/// If the hosts cannot connect.
pub fn tcp_rate(network: &LabNetwork, senders: &[LabHost], receivers: &[LabHost]) -> f64 {
    let mut round_trip = Duration::ZERO;
    let mut streams = Vec::new();
    for from in senders {
        for to in receivers.iter().flat_map(|to| [*to; STREAMS]) {
            streams.push(connect(network, *from, to).expect("hosts can connect"));
            round_trip = round_trip.max(network.round_trip(*from, to));
        }
    }
    let received = || streams.iter().map(arrived_bytes).sum::<u64>();
    let stopped = &AtomicBool::new(false);
    let rate = scope(|scope| {
        let _stop = Stop(stopped);
        for [mut sender, mut receiver] in streams.iter().map(<[_; 2]>::each_ref) {
            scope.spawn(move || {
                let buffer = vec![0; BUFFER_BYTES];
                while !stopped.load(Ordering::Relaxed) {
                    let _ = sender.write(&buffer);
                }
            });
            scope.spawn(move || {
                let mut buffer = vec![0; BUFFER_BYTES];
                while !stopped.load(Ordering::Relaxed) {
                    let _ = receiver.read(&mut buffer);
                }
            });
        }
        sleep(SETTLING_TIME.max(round_trip * ROUND_TRIPS_MIN));
        let before = received();
        let start = Instant::now();
        sleep(MEASURING_TIME.max(round_trip * ROUND_TRIPS_MIN));
        (received() - before) as f64 / start.elapsed().as_secs_f64()
    });
    drop(streams);
    sleep(EMPTYING_TIME);
    rate
}

/// Pings a host ten times a second while `work` runs, and returns the round trips of the pings that came back.
///
/// # Panics
/// If the hosts have no sockets to give.
pub fn ping_during(
    network: &LabNetwork,
    from: LabHost,
    to: LabHost,
    work: impl FnOnce(),
) -> Vec<Duration> {
    let [near, far] = &[from, to].map(|host| {
        let socket = network.on(host, || UdpSocket::bind((network.address(host), 0)));
        let socket = socket.expect("a port is free");
        let limited = socket.set_read_timeout(Some(PING_INTERVAL));
        limited.expect("the time is not zero");
        socket
    });
    let target = far.local_addr().expect("it is bound");
    let start = Instant::now();
    let stopped = &AtomicBool::new(false);
    let is_running = || !stopped.load(Ordering::Relaxed);
    scope(|scope| {
        let stop = Stop(stopped);
        // Each ping carries the time at which it was sent.
        scope.spawn(move || {
            while is_running() {
                let _ = near.send_to(&start.elapsed().as_secs_f64().to_le_bytes(), target);
                sleep(PING_INTERVAL);
            }
        });
        scope.spawn(move || {
            let mut ping = [0; 8];
            while is_running() {
                if let Ok((_, sender)) = far.recv_from(&mut ping) {
                    let _ = far.send_to(&ping, sender);
                }
            }
        });
        let answers = scope.spawn(move || {
            let (mut ping, mut round_trips) = ([0; 8], Vec::new());
            while is_running() {
                if near.recv(&mut ping).is_ok() {
                    let sent = Duration::from_secs_f64(f64::from_le_bytes(ping));
                    round_trips.push(start.elapsed().saturating_sub(sent));
                }
            }
            round_trips
        });
        work();
        drop(stop);
        answers.join().expect("the thread does not panic")
    })
}
