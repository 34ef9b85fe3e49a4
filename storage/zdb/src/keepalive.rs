//! TCP keepalive, to detect peers that disappeared.
//!
//! A machine that lost its power or network does not close its connections. Without keepalive, the
//! other side would wait forever, and a server would lose one of its limited connection slots. It
//! also keeps firewalls from dropping idle connections.

use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;

/// Idle time before the first probe.
const SILENCE: Duration = Duration::from_secs(60);
/// Interval between probes.
const ASKED_EVERY: Duration = Duration::from_secs(10);
/// Unanswered probes after which the connection is closed.
const QUESTIONS: u32 = 6;

/// Make the kernel probe an idle connection, and close it if the peer no longer answers.
pub(crate) fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    let asking = TcpKeepalive::new()
        .with_time(SILENCE)
        .with_interval(ASKED_EVERY)
        .with_retries(QUESTIONS);
    SockRef::from(stream).set_tcp_keepalive(&asking)
}
