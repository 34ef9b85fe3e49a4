//! The agent's side of [`crate::relay`]: parks the connections of leading mounts, and splices each with a connection
//! that dials it.
//!
//! The task of the parked connection moves the bytes. The task of the dialing connection stays, because it holds that
//! connection's slot and watches its certificate. If either task ends, both connections are closed.

mod switchboard;

use super::Server;
use super::guard::{Access, Guard, Ruling};
use crate::relay::wire::{RelayRequest, RelayRole, RelaySignal};
use crate::relay::{RelayName, within};
use parking_lot::Mutex;
use qsfs_link::{Class, SharedClass};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Interval of the heartbeats on a parked connection.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(3);
/// A parked connection is closed if it echoes no heartbeat for this long.
const PARKED_SILENCE_MAX: Duration = Duration::from_secs(15);
/// How long a dialing connection waits for a parked connection.
const DIAL_PATIENCE: Duration = Duration::from_secs(3);
/// A splice ends if it moves no byte for this long.
const SPLICE_SILENCE_MAX: Duration = Duration::from_secs(120);
/// The same limit after one direction has ended.
const HALF_CLOSED_SILENCE_MAX: Duration = Duration::from_secs(15);
/// The buffer of each direction holds one TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// A connection of a mount, after its TLS handshake.
pub(super) trait MountStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> MountStream for T {}

/// The parked connections of a server.
pub(super) type RelaySwitchboard = switchboard::Switchboard<Dialer>;

/// A dialing connection on its way to the task of a parked connection.
pub(super) struct Dialer {
    stream: Box<dyn MountStream>,
    class: Class,
    /// Cancelled when either task ends.
    ended: CancellationToken,
    _ends_on_drop: DropGuard,
}

/// Serves a connection that has asked for the relay. `class` is the class in which the agent sends on it.
pub(super) async fn serve(
    server: &Server,
    mut stream: Box<dyn MountStream>,
    guard: &dyn Guard,
    class: SharedClass,
) -> io::Result<()> {
    let receiving = RelayRequest::receive(&mut stream);
    let Some(request) = within(server.config.handshake_timeout, receiving).await? else {
        let text = "the agent does not understand this request to relay; upgrade the agent";
        return turn_away(stream, RelaySignal::Refused(text.to_owned())).await;
    };
    let access = match request.role {
        RelayRole::Accept => Access::AcceptRelayed(request.name.volume),
        RelayRole::Dial => Access::DialRelayed(request.name.volume),
    };
    let refusal = match guard.decide(None, access).await {
        Ruling::Allow => None,
        Ruling::Refuse(text) => Some(text),
        Ruling::Deny | Ruling::Done | Ruling::Answer(_) => {
            server.counters.unauthorized.add(1);
            Some("Permission denied".to_owned())
        }
    };
    if let Some(text) = refusal {
        return turn_away(stream, RelaySignal::Refused(text)).await;
    }
    class.set(request.class);
    match request.role {
        RelayRole::Accept => park(&server.relay, stream, request.name, &class).await,
        RelayRole::Dial => dial(&server.relay, stream, request).await,
    }
}

async fn turn_away(mut stream: Box<dyn MountStream>, signal: RelaySignal) -> io::Result<()> {
    within(HALF_CLOSED_SILENCE_MAX, async {
        signal.send(&mut stream).await?;
        stream.shutdown().await
    })
    .await
}

fn unavailable(reason: &str) -> RelaySignal {
    RelaySignal::Unavailable(reason.to_owned())
}

async fn park(
    switchboard: &RelaySwitchboard,
    mut stream: Box<dyn MountStream>,
    name: RelayName,
    class: &SharedClass,
) -> io::Result<()> {
    let Some(mut parked) = switchboard.park(name) else {
        let full = unavailable("the relay has too many parked connections");
        return turn_away(stream, full).await;
    };
    let mut heard_at = Instant::now();
    let mut heartbeat_at = heard_at + HEARTBEAT_EVERY;
    let dialer = loop {
        tokio::select! {
            dialer = &mut parked.dialer => break dialer,
            echo = RelaySignal::receive(&mut stream) => match echo? {
                RelaySignal::Heartbeat => heard_at = Instant::now(),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            },
            () = sleep_until(heartbeat_at) => {
                if heard_at.elapsed() >= PARKED_SILENCE_MAX {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                within(PARKED_SILENCE_MAX, RelaySignal::Heartbeat.send(&mut stream)).await?;
                heartbeat_at = Instant::now() + HEARTBEAT_EVERY;
            }
        }
    };
    drop(parked);
    let Ok(mut dialer) = dialer else {
        let replaced = unavailable("newer connections have replaced this one at the relay");
        return turn_away(stream, replaced).await;
    };
    class.set(dialer.class);
    if dialer.class == Class::Push {
        // The leading mount pushes what it gets here.
        class.expect_reverse_queue();
    }
    let splicing = splice(&mut stream, &mut dialer.stream);
    let spliced = dialer.ended.run_until_cancelled(splicing).await;
    spliced.unwrap_or(Ok(()))
}

async fn dial(
    switchboard: &RelaySwitchboard,
    stream: Box<dyn MountStream>,
    request: RelayRequest,
) -> io::Result<()> {
    let Some(_counted) = switchboard.count_splice(request.name.volume) else {
        let full = unavailable("the relay has too many spliced connections");
        return turn_away(stream, full).await;
    };
    let ended = CancellationToken::new();
    let _ends_on_drop = ended.clone().drop_guard();
    let mut dialer = Dialer {
        stream,
        class: request.class,
        ended: ended.clone(),
        _ends_on_drop: ended.clone().drop_guard(),
    };
    let deadline = Instant::now() + DIAL_PATIENCE;
    loop {
        let patience = deadline.saturating_duration_since(Instant::now());
        let Ok(parked) = timeout(patience, switchboard.take_newest(request.name)).await else {
            let absent = unavailable("the leading mount has no connection to this relay");
            return turn_away(dialer.stream, absent).await;
        };
        match parked.send(dialer) {
            Ok(()) => break,
            // The parked connection has just ended.
            Err(returned) => dialer = returned,
        }
    }
    ended.cancelled().await;
    Ok(())
}

/// Tells both mounts that they are paired, and passes their bytes on until both directions have ended.
async fn splice(
    leader: &mut Box<dyn MountStream>,
    dialer: &mut Box<dyn MountStream>,
) -> io::Result<()> {
    let (mut from_leader, mut to_leader) = tokio::io::split(leader);
    let (mut from_dialer, mut to_dialer) = tokio::io::split(dialer);
    let moved_at = Mutex::new(Instant::now());
    let mut upward = std::pin::pin!(async {
        RelaySignal::Paired.send(&mut to_leader).await?;
        pass_on(&mut from_dialer, &mut to_leader, &moved_at).await
    });
    let mut downward = std::pin::pin!(async {
        RelaySignal::Paired.send(&mut to_dialer).await?;
        if let Err(error) = skip_echoes(&mut from_leader).await {
            return to_dialer.shutdown().await.and(Err(error));
        }
        pass_on(&mut from_leader, &mut to_dialer, &moved_at).await
    });
    // Even after an error in one direction, the other direction delivers the bytes that it has.
    let (ended, is_upward) = tokio::select! {
        ended = &mut upward => (ended, true),
        ended = &mut downward => (ended, false),
        error = silence(&moved_at, SPLICE_SILENCE_MAX) => return Err(error),
    };
    *moved_at.lock() = Instant::now();
    ended.and(tokio::select! {
        ended = upward, if !is_upward => ended,
        ended = downward, if is_upward => ended,
        error = silence(&moved_at, HALF_CLOSED_SILENCE_MAX) => Err(error),
    })
}

/// Reads up to the echo of [`RelaySignal::Paired`], after which the bytes are meant for the other mount.
async fn skip_echoes(leader: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    loop {
        match RelaySignal::receive(leader).await? {
            RelaySignal::Heartbeat => {}
            RelaySignal::Paired => return Ok(()),
            RelaySignal::Refused(_) | RelaySignal::Unavailable(_) => {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
    }
}

/// Copies one direction without delay, and closes the target when the source ends or breaks.
async fn pass_on(
    source: &mut (impl AsyncRead + Unpin),
    target: &mut (impl AsyncWrite + Unpin),
    moved_at: &Mutex<Instant>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = match source.read(&mut buffer).await {
            Ok(length @ 1..) => length,
            ended => return target.shutdown().await.and(ended.map(drop)),
        };
        target.write_all(&buffer[..length]).await?;
        target.flush().await?;
        *moved_at.lock() = Instant::now();
    }
}

/// Completes when nothing has moved for `time_limit`.
async fn silence(moved_at: &Mutex<Instant>, time_limit: Duration) -> io::Error {
    loop {
        let deadline = *moved_at.lock() + time_limit;
        if deadline <= Instant::now() {
            return io::ErrorKind::TimedOut.into();
        }
        sleep_until(deadline).await;
    }
}
