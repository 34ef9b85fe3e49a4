//! What the kernel knows about a TCP connection, and the choice of its congestion control.

use socket2::{Domain, SockRef, Socket, Type};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// A peer with a shorter round trip than this is in the local network, where the system's default congestion control
/// works well.
const DISTANT: Duration = Duration::from_millis(1);
/// The state of a connection that was reset or has timed out.
const TCP_CLOSE: u8 = 7;

/// The beginning of `struct tcp_info` of `linux/tcp.h`, as far as Linux 4.6 fills it. The `libc` crate has only the
/// older fields.
#[repr(C)]
#[derive(Default)]
struct RawTcpInfo {
    state: u8,
    _ca_state: u8,
    retransmits: u8,
    _probes_to_options: [u8; 5],
    _rto_and_ato: [u32; 2],
    snd_mss: u32,
    _rcv_mss: u32,
    unacked: u32,
    sacked: u32,
    lost: u32,
    retrans: u32,
    _fackets_to_rcv_ssthresh: [u32; 7],
    rtt: u32,
    _rttvar_to_total_retrans: [u32; 8],
    _pacing_rates: [u64; 2],
    bytes_acked: u64,
    _bytes_received: u64,
    _segs_out_and_in: [u32; 2],
    notsent_bytes: u32,
    min_rtt: u32,
    data_segs_in: u32,
    _data_segs_out: u32,
}

/// The state of a TCP connection at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct TcpState {
    /// The smoothed round trip, which includes the time in the queues of the path.
    pub round_trip: Duration,
    /// The smallest round trip of the last minutes.
    pub round_trip_min: Duration,
    /// Bytes that the peer's kernel has acknowledged since the connection began.
    pub acknowledged_bytes: u64,
    /// Packets with data that have arrived, also out of order. The counter wraps.
    pub received_packets: u32,
    /// Retransmission timeouts since the last acknowledgement.
    pub timeouts: u8,
    /// Bytes that are on their way if all packets are full. Lost packets and packets that have arrived out of order do
    /// not count.
    in_flight_bytes: usize,
    /// Bytes that the kernel has accepted but not yet sent.
    pub(crate) unsent_bytes: usize,
    /// The size of a full packet's payload.
    pub(crate) segment_bytes: usize,
}

impl TcpState {
    /// Asks the kernel about a socket. Fails if the socket is not an open TCP connection, or if the kernel does not
    /// report enough.
    #[expect(unsafe_code, reason = "none of our libraries offers TCP_INFO")]
    pub fn of(socket: &impl AsFd) -> io::Result<Self> {
        let mut info = RawTcpInfo::default();
        let wanted = libc::socklen_t::try_from(size_of_val(&info)).map_err(io::Error::other)?;
        let mut filled = wanted;
        // SAFETY: the kernel writes at most `filled` bytes to `info`, and every bit pattern is valid for its fields.
        let outcome = unsafe {
            libc::getsockopt(
                socket.as_fd().as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut filled,
            )
        };
        if outcome != 0 {
            return Err(io::Error::last_os_error());
        }
        if filled < wanted || info.snd_mss == 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        if info.state == TCP_CLOSE {
            return Err(io::ErrorKind::NotConnected.into());
        }
        // This is the kernel's `tcp_packets_in_flight`.
        let packets = (info.unacked + info.retrans).saturating_sub(info.sacked + info.lost);
        Ok(Self {
            round_trip: Duration::from_micros(info.rtt.into()),
            round_trip_min: Duration::from_micros(info.min_rtt.min(info.rtt).into()),
            acknowledged_bytes: info.bytes_acked,
            received_packets: info.data_segs_in,
            timeouts: info.retransmits,
            in_flight_bytes: packets as usize * info.snd_mss as usize,
            unsent_bytes: info.notsent_bytes as usize,
            segment_bytes: info.snd_mss as usize,
        })
    }

    /// Returns how many of the bytes that were written to the connection are on their way.
    pub(crate) fn in_flight_of(&self, written_bytes: u64) -> usize {
        let unacknowledged = written_bytes.saturating_sub(self.acknowledged_bytes);
        let unacknowledged = usize::try_from(unacknowledged).unwrap_or(usize::MAX);
        self.in_flight_bytes
            .min(unacknowledged.saturating_sub(self.unsent_bytes))
    }
}

/// Chooses BBR as the congestion control of a connection to a distant peer, if the kernel has it.
///
/// The usual default, CUBIC, takes every lost packet for congestion: with 200 ms and 1 % loss it carries 0.6 Mbit/s.
pub fn use_bbr(socket: &impl AsFd) {
    if TcpState::of(socket).is_ok_and(|state| state.round_trip >= DISTANT) {
        // Without BBR, everything still works at the pace of the system's congestion control. `lacks_bbr` shows it.
        let _ = SockRef::from(socket).set_tcp_congestion(b"bbr");
    }
}

/// Whether the kernel refuses BBR to this process. If the process has `CAP_NET_ADMIN`, the kernel first tries to load
/// the module, which blocks for a moment.
pub fn lacks_bbr() -> bool {
    refuses_congestion_control(b"bbr")
}

fn refuses_congestion_control(name: &[u8]) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None);
    socket.is_ok_and(|socket| socket.set_tcp_congestion(name).is_err())
}

/// Makes BBR forget its measurements, if the connection uses it. The connection keeps its congestion window.
pub(crate) fn restart_bbr(socket: &impl AsFd) {
    let socket = SockRef::from(socket);
    let name = socket.tcp_congestion().unwrap_or_default();
    // Switch to Reno and back, because the kernel ignores a request for the algorithm that is already in use. Every
    // kernel has Reno.
    if name.starts_with(b"bbr") && socket.set_tcp_congestion(b"reno").is_ok() {
        let _ = socket.set_tcp_congestion(b"bbr");
    }
}

/// True if this machine no longer has the local address of a connection. No answer can arrive there, but the kernel
/// keeps such a connection open for many minutes.
pub fn has_lost_address(mut local: SocketAddr) -> bool {
    local.set_port(0);
    UdpSocket::bind(local).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{RawTcpInfo, TcpState, has_lost_address, refuses_congestion_control, restart_bbr};
    use socket2::SockRef;
    use std::io::{Read, Write};
    use std::mem::offset_of;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn the_fields_are_where_the_kernel_puts_them() {
        use libc::tcp_info;
        let unacked = offset_of!(tcp_info, tcpi_unacked);
        assert_eq!(offset_of!(RawTcpInfo, unacked), unacked);
        assert_eq!(offset_of!(RawTcpInfo, rtt), offset_of!(tcp_info, tcpi_rtt));

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let before = TcpState::of(&client).unwrap();
        client.write_all(&[7; 1000]).unwrap();
        server.read_exact(&mut [0; 1000]).unwrap();
        // The answer carries the acknowledgement.
        server.write_all(b"!").unwrap();
        client.read_exact(&mut [0]).unwrap();
        let after = TcpState::of(&client).unwrap();
        assert_eq!(after.acknowledged_bytes - before.acknowledged_bytes, 1000);
        assert_eq!((before.received_packets, after.received_packets), (0, 1));
        assert_eq!((after.in_flight_bytes, after.unsent_bytes), (0, 0));
        assert!(!has_lost_address(client.local_addr().unwrap()));
    }

    /// Two short urgent messages once filled their window, so that the push gave up most of the link for them.
    #[test]
    fn short_messages_do_not_count_as_full_packets() {
        let state = TcpState {
            acknowledged_bytes: 1_000,
            in_flight_bytes: 2 * 1_448,
            unsent_bytes: 50,
            ..TcpState::default()
        };
        assert_eq!(state.in_flight_of(1_250), 200);
        // The other bytes are lost, or have arrived out of order.
        assert_eq!(state.in_flight_of(90_000), 2 * 1_448);
    }

    #[test]
    fn a_missing_congestion_control_is_noticed() {
        assert!(!refuses_congestion_control(b"reno"));
        assert!(refuses_congestion_control(b"missing"));
    }

    #[test]
    fn a_restart_of_bbr_keeps_the_congestion_control() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = SockRef::from(&stream);
        for name in ["reno", "cubic", "bbr"] {
            // A kernel that lacks this algorithm keeps the last one.
            let _ = socket.set_tcp_congestion(name.as_bytes());
            let before = socket.tcp_congestion().unwrap();
            restart_bbr(&stream);
            assert_eq!(socket.tcp_congestion().unwrap(), before, "{name}");
        }
    }
}
