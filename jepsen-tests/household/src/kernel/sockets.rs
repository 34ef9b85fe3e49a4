//! Answers the calls that make TCP connections. It puts Unix sockets in the place of the TCP sockets, and remembers
//! which addresses they stand for.

use super::seccomp::{Answer, Call, field};
use super::{Kernel, MachineId, Process, inode_of, is_ready};
use nix::errno::Errno;
use nix::poll::PollFlags;
use rustix::net::SocketType;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

const FIRST_FREE_PORT: u16 = 32_768;
/// The addresses of so many sockets are remembered. A program asks for them soon after it has connected.
const REMEMBERED_MAX: usize = 20_000;

/// A port at which a process listens.
struct Port {
    /// Gets one byte for each connection that waits, which makes the process's socket readable.
    bell: UnixStream,
    waiting: VecDeque<(UnixStream, SocketAddr)>,
}

#[derive(Clone, Copy)]
struct Addresses {
    own: SocketAddr,
    peer: Option<SocketAddr>,
}

#[derive(Default)]
pub(super) struct Sockets {
    ports: BTreeMap<(MachineId, u16), Port>,
    /// By the inode of the socket.
    addresses: BTreeMap<u64, Addresses>,
    oldest_first: VecDeque<u64>,
    ports_chosen: u16,
}

impl Sockets {
    fn free_port(&mut self) -> u16 {
        self.ports_chosen = (self.ports_chosen + 1) % FIRST_FREE_PORT;
        FIRST_FREE_PORT + self.ports_chosen
    }

    fn remember(&mut self, socket: &UnixStream, own: SocketAddr, peer: Option<SocketAddr>) {
        let inode = inode_of(socket);
        self.addresses.insert(inode, Addresses { own, peer });
        // A listening socket lives long, and `accept` needs its address.
        self.oldest_first.extend(peer.map(|_| inode));
        if self.oldest_first.len() > REMEMBERED_MAX {
            self.oldest_first
                .pop_front()
                .map(|old| self.addresses.remove(&old));
        }
    }

    /// Closes the connections that wait at ports whose process has gone.
    pub(super) fn close_abandoned_ports(&mut self) {
        self.ports
            .retain(|_, port| !is_ready(&port.bell, PollFlags::empty()));
    }
}

impl MachineId {
    /// The address under which the other machines reach this one.
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(
            10,
            0,
            0,
            u8::try_from(self.0 + 1).expect("there are few machines"),
        )
    }
}

fn pair() -> (UnixStream, UnixStream) {
    UnixStream::pair().expect("creating sockets")
}

/// Reads the address in the second argument, if the call is about a TCP socket.
fn tcp_address(process: &Process, call: &Call) -> Result<Option<(OwnedFd, SocketAddr)>, Errno> {
    let bytes = call.read(1, call.int(2).cast_unsigned() as usize)?;
    let ip: IpAddr = match i32::from(u16::from_ne_bytes(field(&bytes, 0))) {
        libc::AF_INET => field::<4>(&bytes, 4).into(),
        libc::AF_INET6 => field::<16>(&bytes, 8).into(),
        _ => return Ok(None),
    };
    let socket = process.handle.descriptor(call.int(0))?;
    let is_tcp = rustix::net::sockopt::socket_type(&socket) == Ok(SocketType::STREAM);
    let address = SocketAddr::new(ip.to_canonical(), u16::from_be_bytes(field(&bytes, 2)));
    Ok(is_tcp.then_some((socket, address)))
}

/// Writes an address to the second and third argument, as `getsockname` and `accept` do.
fn write_address(call: &Call, address: SocketAddr) -> Result<(), Errno> {
    if call.arguments[1] == 0 {
        return Ok(());
    }
    let (family, rest) = match address.ip() {
        IpAddr::V4(ip) => (libc::AF_INET, [&ip.octets()[..], &[0; 8]].concat()),
        IpAddr::V6(ip) => (
            libc::AF_INET6,
            [&[0; 4], &ip.octets()[..], &[0; 4]].concat(),
        ),
    };
    let family = u16::try_from(family).map_err(|_| Errno::EINVAL)?;
    let bytes = [
        &family.to_ne_bytes()[..],
        &address.port().to_be_bytes(),
        &rest,
    ]
    .concat();
    let room = call.read_int(2)?.cast_unsigned() as usize;
    call.write(1, &bytes[..room.min(bytes.len())])?;
    call.write(2, &u32::try_from(bytes.len()).unwrap_or(0).to_ne_bytes())
}

/// Puts `new` in the place of the socket in the first argument.
fn replace(process: &Process, call: &Call, old: &OwnedFd, new: &UnixStream) -> Answer {
    let flags = rustix::fs::fcntl_getfl(old).expect("reading the flags of a socket");
    rustix::fs::fcntl_setfl(new, flags).expect("setting the flags of a socket");
    process.listener.give(call, new.as_fd(), Some(call.int(0)))
}

impl Kernel {
    pub(super) fn bind(&mut self, process: &Process, call: &Call) -> Result<Answer, Errno> {
        let Some((old, mut address)) = tcp_address(process, call)? else {
            return Ok(Answer::Proceed);
        };
        let ip = address.ip();
        if !ip.is_unspecified() && !ip.is_loopback() && ip != process.machine.address() {
            return Err(Errno::EADDRNOTAVAIL);
        }
        if address.port() == 0 {
            address.set_port(self.sockets.free_port());
        }
        self.sockets.close_abandoned_ports();
        let key = (process.machine, address.port());
        if self.sockets.ports.contains_key(&key) {
            return Err(Errno::EADDRINUSE);
        }
        let (bell, socket) = pair();
        bell.set_nonblocking(true).expect("setting up a socket");
        self.sockets.ports.insert(
            key,
            Port {
                bell,
                waiting: VecDeque::new(),
            },
        );
        self.sockets.remember(&socket, address, None);
        Ok(replace(process, call, &old, &socket))
    }

    pub(super) fn connect(&mut self, process: &Process, call: &Call) -> Result<Answer, Errno> {
        let Some((old, peer)) = tcp_address(process, call)? else {
            return Ok(Answer::Proceed);
        };
        let mut known = (0..self.machines.len()).map(MachineId);
        let (target, own_ip) = match known.find(|id| peer.ip() == id.address()) {
            Some(target) => (target, process.machine.address().into()),
            None if peer.ip().is_loopback() || peer.ip().is_unspecified() => {
                (process.machine, peer.ip())
            }
            None => return Err(Errno::ENETUNREACH),
        };
        let own = SocketAddr::new(own_ip, self.sockets.free_port());
        let machines = [process.machine, target];
        let (socket, mut other_end) = pair();
        if self.reaches(machines) {
            self.sockets.close_abandoned_ports();
            let key = (target, peer.port());
            let port = self
                .sockets
                .ports
                .get_mut(&key)
                .ok_or(Errno::ECONNREFUSED)?;
            port.bell.write_all(&[0]).map_err(|_| Errno::ECONNREFUSED)?;
            if target != process.machine {
                let (accepted, far_end) = pair();
                let near_end = std::mem::replace(&mut other_end, accepted);
                self.add_connection(machines, [Some(near_end), Some(far_end)]);
            }
            self.sockets.remember(&other_end, peer, Some(own));
            self.sockets
                .ports
                .entry(key)
                .and_modify(|port| port.waiting.push_back((other_end, own)));
        } else {
            self.add_connection(machines, [Some(other_end), None]);
        }
        self.sockets.remember(&socket, own, Some(peer));
        Ok(replace(process, call, &old, &socket))
    }

    fn addresses_of(
        &self,
        process: &Process,
        call: &Call,
    ) -> Result<Option<(OwnedFd, Addresses)>, Errno> {
        let socket = process.handle.descriptor(call.int(0))?;
        let found = self.sockets.addresses.get(&inode_of(&socket));
        Ok(found.map(|&addresses| (socket, addresses)))
    }

    /// Answers `listen`, `getsockname` and `getpeername`.
    pub(super) fn describe_socket(&self, process: &Process, call: &Call) -> Result<Answer, Errno> {
        let Some((_, addresses)) = self.addresses_of(process, call)? else {
            return Ok(Answer::Proceed);
        };
        match call.number {
            libc::SYS_getsockname => write_address(call, addresses.own)?,
            libc::SYS_getpeername => write_address(call, addresses.peer.ok_or(Errno::ENOTCONN)?)?,
            _ => {}
        }
        Ok(Answer::Value(0))
    }

    pub(super) fn accept(&mut self, process: &Process, call: &Call) -> Result<Answer, Errno> {
        let Some((socket, addresses)) = self.addresses_of(process, call)? else {
            return Ok(Answer::Proceed);
        };
        let port = self
            .sockets
            .ports
            .get_mut(&(process.machine, addresses.own.port()));
        let (accepted, peer) = port
            .ok_or(Errno::EINVAL)?
            .waiting
            .pop_front()
            .ok_or(Errno::EAGAIN)?;
        File::from(socket)
            .read_exact(&mut [0])
            .expect("each waiting connection has its byte");
        accepted
            .set_nonblocking(call.int(3) & libc::SOCK_NONBLOCK != 0)
            .expect("setting up a socket");
        write_address(call, peer)?;
        Ok(process.listener.give(call, accepted.as_fd(), None))
    }
}
