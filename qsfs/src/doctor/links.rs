//! Measures the round trip and the rates between this machine and each location.
//!
//! The requests neither read nor change stored data, every certificate may send them, and agents of every version
//! answer them: a padded `PING` carries bytes to an agent, and the answer to `INFO` carries bytes back. They use a
//! plain connection, because a `ZdbClient` would apply the limits of this process to what is to be measured.

use crate::output::TextTable;
use futures::{StreamExt as _, stream};
use qsfs_proto::tls::AGENT_SERVER_NAME;
use qsfs_zstor::id::LocationName;
use rustls::ClientConfig;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Time limit for connecting and pinging. It allows for a round trip of 600 ms and several lost packets.
const PINGS_DEADLINE: Duration = Duration::from_secs(15);
/// The round trip is the shortest of this many pings.
const PINGS: usize = 3;
/// A rate is measured for this many round trips, because TCP needs them to reach its full rate. The two limits below
/// bound that time.
const ROUND_TRIPS: u32 = 10;
const TRANSFER_TIME_MIN: Duration = Duration::from_secs(1);
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(4);
/// Above this round trip, a transfer ends before the agent sends at its full rate.
const DISTANT_MS: f64 = 150.0;
/// On a fast link, a transfer ends early with this many bytes.
const TRANSFER_BYTES_MAX: usize = 32 << 20;
/// If measuring one location after the other would take longer than this, several locations are measured at once.
const TOTAL_TIME_MAX: Duration = Duration::from_secs(10);
/// Requests that are sent before the first answer. Each answer then allows two more.
const FIRST_REQUESTS: usize = 128;
/// Maximum number of requests that are sent with one write.
const BATCH_REQUESTS: usize = 64;
/// An agent takes requests of up to 4 KiB from a client that has selected no namespace.
const PADDING_BYTES: usize = 4_000;
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const PONG: &[u8] = b"+PONG\r\n";
const INFO: &[u8] = b"*1\r\n$4\r\nINFO\r\n";
/// Rough length of the answer to `INFO`. It only paces the requests.
const INFO_ANSWER_BYTES: usize = 800;

/// The link to one location. A value is missing if it could not be measured.
#[derive(Debug, Serialize)]
pub(super) struct LocationLink {
    location: LocationName,
    round_trip_ms: Option<f64>,
    up_bytes_per_s: Option<u64>,
    down_bytes_per_s: Option<u64>,
    /// Other locations were measured at the same time, and have shared the line of this machine.
    shared: bool,
}

#[derive(Clone, Copy)]
enum Direction {
    Up,
    Down,
}

/// Measures the link to each location, at the address of one of its agents.
pub(super) async fn measure(
    agents: &BTreeMap<LocationName, String>,
    tls: &Arc<ClientConfig>,
) -> Vec<LocationLink> {
    let pinged = agents.values().map(async |address| {
        let pinged = timeout(PINGS_DEADLINE, round_trip(address, tls)).await;
        pinged.ok()?.ok()
    });
    let round_trips = futures::future::join_all(pinged).await;
    let at_once = locations_at_once(round_trips.iter().flatten().copied());
    let located = agents.iter().zip(round_trips);
    let links = stream::iter(located).map(async |((location, address), round_trip)| {
        // Measure the download first, because the queue that an upload leaves would delay the requests.
        let down_bytes_per_s = rate(address, tls, Direction::Down, round_trip).await;
        let up_bytes_per_s = rate(address, tls, Direction::Up, round_trip).await;
        LocationLink {
            location: location.clone(),
            round_trip_ms: round_trip.map(|time| time.as_micros() as f64 / 1e3),
            up_bytes_per_s,
            down_bytes_per_s,
            shared: at_once > 1,
        }
    });
    links.buffered(at_once).collect().await
}

fn transfer_time(round_trip: Duration) -> Duration {
    (round_trip * ROUND_TRIPS).clamp(TRANSFER_TIME_MIN, TRANSFER_TIME_MAX)
}

fn locations_at_once(round_trips: impl Iterator<Item = Duration>) -> usize {
    let in_turn: Duration = round_trips.map(|time| 2 * transfer_time(time)).sum();
    let at_once = in_turn.as_millis().div_ceil(TOTAL_TIME_MAX.as_millis());
    usize::try_from(at_once).unwrap_or(usize::MAX).max(1)
}

async fn connect(address: &str, tls: &Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    // Discard unsent bytes when the connection is closed, so that they do not slow the next measurement.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    qsfs_link::use_bbr(&stream);
    let name = AGENT_SERVER_NAME.try_into().map_err(io::Error::other)?;
    TlsConnector::from(Arc::clone(tls))
        .connect(name, stream)
        .await
}

/// Measures the round trip to an agent.
pub(crate) async fn round_trip(address: &str, tls: &Arc<ClientConfig>) -> io::Result<Duration> {
    let mut stream = connect(address, tls).await?;
    let mut shortest = Duration::MAX;
    for _ in 0..PINGS {
        let start = Instant::now();
        stream.write_all(PING).await?;
        stream.flush().await?;
        stream.read_exact(&mut [0; PONG.len()]).await?;
        shortest = shortest.min(start.elapsed());
    }
    Ok(shortest)
}

/// Measures the bytes per second in one direction. Each transfer has a new connection, because an agent closes a
/// connection that has selected no namespace after ten seconds.
async fn rate(
    address: &str,
    tls: &Arc<ClientConfig>,
    direction: Direction,
    round_trip: Option<Duration>,
) -> Option<u64> {
    let time = transfer_time(round_trip?);
    let connected = timeout(PINGS_DEADLINE, connect(address, tls)).await;
    let stream = connected.ok()?.ok()?;
    let padding = "0".repeat(PADDING_BYTES);
    let padded_ping = format!("*2\r\n$4\r\nPING\r\n${PADDING_BYTES}\r\n{padding}\r\n");
    let (request, answer_bytes) = match direction {
        Direction::Up => (padded_ping.as_bytes(), PONG.len()),
        Direction::Down => (INFO, INFO_ANSWER_BYTES),
    };
    let (mut reader, mut writer) = tokio::io::split(stream);
    let allowed = Semaphore::new(FIRST_REQUESTS);
    let send = async {
        let batch = request.repeat(BATCH_REQUESTS);
        loop {
            allowed.acquire().await.ok()?.forget();
            let count = 1 + allowed.forget_permits(BATCH_REQUESTS - 1);
            let requests = &batch[..count * request.len()];
            writer.write_all(requests).await.ok()?;
            writer.flush().await.ok()?;
        }
    };
    let start = Instant::now();
    let mut progress = Vec::new();
    let receive = async {
        let (mut buffer, mut received, mut carried) = (vec![0; 64 << 10], 0, 0);
        while carried < TRANSFER_BYTES_MAX {
            let answered = received / answer_bytes;
            let read = reader.read(&mut buffer).await;
            received += read.ok().filter(|bytes| *bytes > 0)?;
            allowed.add_permits(2 * (received / answer_bytes - answered));
            carried = match direction {
                Direction::Up => received / answer_bytes * request.len(),
                Direction::Down => received,
            };
            progress.push((start.elapsed(), carried));
        }
        Some(())
    };
    tokio::select! {
        sent = send => sent,
        received = timeout(time, receive) => received.unwrap_or(Some(())),
    }?;
    steady_rate(&progress)
}

/// Bytes per second in the second half of a transfer, because TCP is still gathering speed in the first half. Each
/// step of `progress` has a time and the bytes that had arrived by then.
fn steady_rate(progress: &[(Duration, usize)]) -> Option<u64> {
    let (end, end_bytes) = *progress.last()?;
    let first_half = progress.iter().take_while(|(time, _)| *time <= end / 2);
    let (middle, middle_bytes) = first_half.last().copied().unwrap_or_default();
    let bytes = (end_bytes - middle_bytes) as u128;
    u64::try_from((bytes * 1_000_000).checked_div((end - middle).as_micros())?).ok()
}

/// The links as a table; empty if there are none.
pub(super) fn render(links: &[LocationLink]) -> String {
    if links.is_empty() {
        return String::new();
    }
    let cell = |value: Option<f64>, unit: &str| match value {
        Some(value) if value < 10.0 => format!("{value:.1} {unit}"),
        Some(value) => format!("{value:.0} {unit}"),
        None => "unknown".to_owned(),
    };
    let mbit = |rate: Option<u64>| cell(rate.map(|bytes| bytes as f64 * 8.0 / 1e6), "Mbit/s");
    let mut table = TextTable::new(&["LOCATION", "ROUND TRIP", "UP", "DOWN"]);
    for link in links {
        table.row(vec![
            link.location.to_string(),
            cell(link.round_trip_ms, "ms"),
            mbit(link.up_bytes_per_s),
            mbit(link.down_bytes_per_s),
        ]);
    }
    let mut text = format!("\n{}", table.render());
    if links.iter().any(|link| link.shared) {
        text.push_str("To save time, several locations were measured at once. They shared the line of this machine.\n");
    }
    let mut round_trips_ms = links.iter().filter_map(|link| link.round_trip_ms);
    if round_trips_ms.any(|ms| ms > DISTANT_MS) {
        text.push_str("Over a long round trip, transfers gather speed slowly. Long transfers may be much faster than \
                       this.\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_slow_start_of_a_transfer_does_not_count() {
        let progress = [(MS * 100, 10), (MS * 500, 1_000), (MS * 1_000, 51_000)];
        assert_eq!(steady_rate(&progress), Some(100_000));
        assert_eq!(steady_rate(&[(MS * 2_000, 500)]), Some(250));
        assert_eq!(steady_rate(&[]), None);
    }

    #[test]
    fn locations_are_measured_in_turn_unless_that_takes_long() {
        let at_once = |ms: &[u32]| locations_at_once(ms.iter().map(|ms| MS * *ms));
        assert_eq!(at_once(&[]), 1);
        assert_eq!(at_once(&[10, 10, 200]), 1);
        assert_eq!(at_once(&[600; 3]), 3);
        assert_eq!(at_once(&[1; 16]), 4);
    }
}
