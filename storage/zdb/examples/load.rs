//! Benchmarks a running 0-db. The program is run with `cargo run --release -p qsfs-zdb --example
//! load --`, followed by:
//!
//! | arguments | measures |
//! | --- | --- |
//! | `ADDRESS set/get [BYTES [DEPTH [CONNECTIONS [SECONDS]]]]` | rate of SETs or GETs |
//! | `ADDRESS all DIR [SECONDS]` | everything, alternating with the speed of the disk of DIR, with ratios |
//! | `ADDRESS large DIR` | only SETs of 1 MiB, like `all` |
//! | `ADDRESS read DIR` | only GETs of 1 MiB, like `all` |
//! | `ADDRESS compact [ROUNDS]` | latency of SETs with and without compaction; serve with `--datasize 16MiB` |
//! | `DIR fsync [BYTES [DEPTH]]` | speed of the disk: writes of BYTES, with one fdatasync per DEPTH |
//! | `DIR serve [ADDRESS [MIB]]` | nothing: serves DIR until killed; defaults: 127.0.0.1:9911, datafiles of 256 MiB |
//!
//! Client and server share the machine, so the client does little work: answers have a known length
//! and are counted instead of parsed. The keys for GET are set before the measurement.
#![expect(
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    reason = "a measuring tool"
)]

use qsfs_zdb::engine::{Engine, EngineOptions};
use qsfs_zdb::server::ServerConfig;
use std::fs::File;
use std::io::{IoSlice, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Total number of keys. They are reused.
const KEYS: usize = 20_000;
/// Limit for the total size of the values, so that large ones do not fill the disk.
const VALUES_BYTES_MAX: usize = 256 << 20;
/// Requests are combined in a buffer up to this size. Larger values are sent without copying.
const JOINED_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy)]
struct Load {
    set: bool,
    bytes: usize,
    depth: usize,
    /// Number of the first key.
    first: usize,
    keys: usize,
}

/// The start of a request, up to the bytes that make its value unique, so that no value is
/// unchanged.
fn push_head(
    request: &mut Vec<u8>,
    load: Load,
    connection: usize,
    number: usize,
    value: &mut [u8],
) {
    let key = format!("{connection:04}-{:09}", load.first + number % load.keys);
    let command = if load.set {
        "*3\r\n$3\r\nSET"
    } else {
        "*2\r\n$3\r\nGET"
    };
    write!(request, "{command}\r\n${}\r\n{key}\r\n", key.len()).unwrap();
    if load.set {
        value[..8].copy_from_slice(&number.to_le_bytes());
        write!(request, "${}\r\n", value.len()).unwrap();
    }
}

/// Write all parts, with a single call if the socket accepts them.
fn write_all_parts(stream: &mut TcpStream, parts: [&[u8]; 3]) {
    let mut slices = parts.map(IoSlice::new);
    let mut rest = &mut slices[..];
    IoSlice::advance_slices(&mut rest, 0);
    while !rest.is_empty() {
        let written = stream.write_vectored(rest).unwrap();
        assert!(written > 0, "the server closed the connection");
        IoSlice::advance_slices(&mut rest, written);
    }
}

/// A connection with up to `depth` requests in progress.
struct Client {
    stream: TcpStream,
    connection: usize,
    load: Load,
}

impl Client {
    fn connect(address: &str, load: Load, connection: usize) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).unwrap();
        Self {
            stream,
            connection,
            load,
        }
    }

    /// Send requests while `more` returns true for their count, and wait for all answers. Returns
    /// the number of requests.
    fn run(&mut self, set: bool, more: impl Fn(usize) -> bool) -> usize {
        let load = Load { set, ..self.load };
        let answer_bytes = if set {
            "$14\r\n".len() + 14 + 2
        } else {
            format!("${}\r\n", load.bytes).len() + load.bytes + 2
        };
        let mut value = vec![b'v'; load.bytes];
        // Differs from what earlier runs stored under these keys.
        value[8..16].copy_from_slice(&rand::random::<[u8; 8]>());
        let mut buffer = vec![0; (answer_bytes * load.depth).min(1 << 20)];
        let mut request = Vec::new();
        let mut sent = 0;
        let mut received = 0_usize;
        loop {
            let answered = received / answer_bytes;
            if answered == sent && !more(sent) {
                return answered;
            }
            // Send as many requests as allowed before waiting for an answer. This cannot deadlock
            // on full socket buffers, because either the requests or the answers are short.
            while sent < answered + load.depth && more(sent) {
                push_head(&mut request, load, self.connection, sent, &mut value);
                sent += 1;
                if set && load.bytes > JOINED_BYTES_MAX {
                    write_all_parts(&mut self.stream, [&request, &value, b"\r\n"]);
                    request.clear();
                } else if set {
                    request.extend_from_slice(&value);
                    request.extend_from_slice(b"\r\n");
                }
                if request.len() > JOINED_BYTES_MAX {
                    self.stream.write_all(&request).unwrap();
                    request.clear();
                }
            }
            self.stream.write_all(&request).unwrap();
            request.clear();
            let count = self.stream.read(&mut buffer).unwrap();
            assert!(count > 0, "the server closed the connection");
            if received == 0 {
                let shown = buffer[..count.min(80)].escape_ascii();
                assert!(buffer[0] == b'$' && buffer[1] != b'-', "{shown}");
            }
            received += count;
        }
    }
}

/// Number of appends of this size per second, each with a sync.
fn syncs(dir: &Path, bytes: usize, time: Duration) -> f64 {
    let path = dir.join("load-fsync");
    let mut file = File::create(&path).unwrap();
    let block = vec![b'v'; bytes];
    let began = Instant::now();
    let mut syncs = 0_u32;
    while began.elapsed() < time {
        file.write_all(&block).unwrap();
        file.sync_data().unwrap();
        syncs += 1;
    }
    let rate = f64::from(syncs) / began.elapsed().as_secs_f64();
    std::fs::remove_file(path).unwrap();
    rate
}

fn measure_syncs(dir: &Path, bytes: usize, depth: usize) {
    let rate = syncs(dir, bytes * depth, Duration::from_secs(3));
    println!(
        "fdatasync after {depth} x {bytes} B: {rate:.0}/s, {:.0} writes/s",
        rate * depth as f64
    );
}

/// Write rate for large values in megabytes per second, with one fdatasync per `for_each` values.
/// The file replaces the previous one and reuses its memory and blocks, because a virtual machine
/// is slow to get new ones.
fn stream(dir: &Path, for_each: usize) -> f64 {
    let mut file = File::create(dir.join("load-stream")).unwrap();
    let block = vec![b'v'; LARGE];
    let began = Instant::now();
    for number in 1..=TURN {
        file.write_all(&block).unwrap();
        if number % for_each == 0 {
            file.sync_data().unwrap();
        }
    }
    megabytes(TURN as f64 / began.elapsed().as_secs_f64())
}

/// Requests per second. `more` decides whether a connection continues, from its number of requests
/// and the start time.
fn rate(
    address: &str,
    load: Load,
    connections: usize,
    more: impl Fn(usize, Instant) -> bool + Sync,
) -> f64 {
    let mut clients: Vec<Client> = (0..connections)
        .map(|connection| Client::connect(address, load, connection))
        .collect();
    if !load.set {
        std::thread::scope(|scope| {
            for client in &mut clients {
                // Read everything once, because values written with direct I/O are not in the page
                // cache.
                scope.spawn(|| {
                    client.run(true, |sent| sent < load.keys);
                    client.run(false, |sent| sent < load.keys)
                });
            }
        });
    }
    let began = Instant::now();
    let more = &more;
    let answered: usize = std::thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(move || client.run(load.set, |sent| more(sent, began))))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .sum()
    });
    answered as f64 / began.elapsed().as_secs_f64()
}

fn load_of(set: bool, bytes: usize, depth: usize, connections: usize) -> Load {
    let bytes = bytes.max(16);
    let keys = KEYS.min(VALUES_BYTES_MAX / bytes);
    Load {
        set,
        bytes,
        depth,
        first: 0,
        keys: keys.div_ceil(connections),
    }
}

fn median(mut of: Vec<f64>) -> f64 {
    of.sort_by(f64::total_cmp);
    of[of.len() / 2]
}

const SMALL: usize = 4096;
const LARGE: usize = 1 << 20;
/// Number of large values per turn. The speed of a disk changes within seconds, and a connection
/// needs some values to reach full speed.
const TURN: usize = 192;
/// Number of large values per fdatasync when only the disk is measured.
const STREAMED: usize = 48;
const ROUNDS: usize = 7;
/// First key for large values, new in every run: overwriting old keys would cause compaction, which
/// is not measured here.
const FRESH_KEYS: std::ops::Range<usize> = 10_000_000..900_000_000;

fn megabytes(large: f64) -> f64 {
    large * LARGE as f64 / 1e6
}

/// SETs of large values, alternating with the disk.
fn all_large(address: &str, dir: &Path) {
    let mut disk = Vec::new();
    let mut synced = Vec::new();
    let mut turns = [1, 4, 16].map(|depth| (depth, Vec::new(), Vec::new()));
    let mut first = rand::random_range(FRESH_KEYS);
    // The first turn is a warm-up.
    stream(dir, STREAMED);
    for _ in 0..ROUNDS {
        for (depth, sets, ratios) in &mut turns {
            let before = stream(dir, STREAMED);
            let load = Load {
                first,
                keys: usize::MAX,
                ..load_of(true, LARGE, *depth, 1)
            };
            let set = rate(address, load, 1, |sent, _| sent < TURN);
            first += TURN;
            let after = stream(dir, STREAMED);
            disk.extend([before, after]);
            sets.push(megabytes(set));
            ratios.push(megabytes(set) / f64::midpoint(before, after));
        }
        synced.push(stream(dir, 1));
    }
    std::fs::remove_file(dir.join("load-stream")).unwrap();
    println!(
        "the disk alone: {:.0} MB/s of 1 MiB appends, one fdatasync for {STREAMED}; {:.0} MB/s with one for each",
        median(disk),
        median(synced)
    );
    for (depth, sets, ratios) in turns {
        println!(
            "SET 1 MiB, {depth} under way: {:.0} MB/s, {:.2} of the disk",
            median(sets),
            median(ratios)
        );
    }
}

fn all(address: &str, dir: &Path, seconds: f64) {
    let time = Duration::from_secs_f64(seconds);
    let timed = |_: usize, began: Instant| began.elapsed() < time;
    let mut disk = Vec::new();
    let mut sets = Vec::new();
    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let before = syncs(dir, SMALL, time);
        let set = rate(address, load_of(true, SMALL, 1, 1), 1, timed);
        let after = syncs(dir, SMALL, time);
        disk.extend([before, after]);
        sets.push(set);
        ratios.push(set / f64::midpoint(before, after));
    }
    println!(
        "the disk alone: {:.0} fdatasyncs of 4 KiB a second",
        median(disk)
    );
    println!(
        "SET 4 KiB, one under way: {:.0}/s, {:.2} of the disk",
        median(sets),
        median(ratios)
    );
    for (set, depth, connections) in [(true, 64, 1), (true, 1, 64), (false, 64, 1), (false, 1, 64)]
    {
        let load = load_of(set, SMALL, depth, connections);
        let rates = (0..3).map(|_| rate(address, load, connections, timed));
        let what = if set { "SET" } else { "GET" };
        println!(
            "{what} 4 KiB, {connections} connections, {depth} under way each: {:.0}/s",
            median(rates.collect())
        );
    }
    all_large(address, dir);
    get_large(address, dir, time);
}

/// GETs of large values from the page cache, alternating with a loop that only reads and sends the
/// same amount.
fn get_large(address: &str, dir: &Path, time: Duration) {
    let timed = |_: usize, began: Instant| began.elapsed() < time;
    let mut turns = [(16, 1), (4, 4)].map(|of| (of, Vec::new(), Vec::new()));
    let mut loops = Vec::new();
    for _ in 0..ROUNDS {
        for ((depth, connections), gets, ratios) in &mut turns {
            let bare = read_and_send(dir, *connections, time);
            let load = load_of(false, LARGE, *depth, *connections);
            let get = megabytes(rate(address, load, *connections, timed));
            gets.push(get);
            ratios.push(get / bare);
            loops.push((*connections, bare));
        }
    }
    for ((depth, connections), gets, ratios) in turns {
        let bare = loops.iter().filter(|(of, _)| *of == connections);
        println!(
            "GET 1 MiB, {connections} connections, {depth} under way each: {:.0} MB/s, {:.2} of a loop that only reads \
             and sends ({:.0} MB/s)",
            median(gets),
            median(ratios),
            median(bare.map(|(_, rate)| *rate).collect())
        );
    }
}

/// Megabytes per second that this many threads read from the page cache and send over TCP to as
/// many others, 1 MiB at a time.
fn read_and_send(dir: &Path, connections: usize, time: Duration) -> f64 {
    let path = dir.join("load-cached");
    let block = vec![b'v'; LARGE];
    let mut file = File::create_new(&path).unwrap();
    let blocks = VALUES_BYTES_MAX / LARGE;
    (0..blocks).for_each(|_| file.write_all(&block).unwrap());
    let file = File::open(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let began = Instant::now();
    let received: usize = std::thread::scope(|scope| {
        let receivers: Vec<_> = (0..connections)
            .map(|_| {
                let mut from = TcpStream::connect(address).unwrap();
                let (mut to, _) = listener.accept().unwrap();
                let file = &file;
                scope.spawn(move || {
                    let mut buffer = vec![0; LARGE];
                    for number in 0.. {
                        let offset = (number % blocks * LARGE) as u64;
                        file.read_exact_at(&mut buffer, offset).unwrap();
                        // The receiver closes the connection.
                        if to.write_all(&buffer).is_err() {
                            return;
                        }
                    }
                });
                scope.spawn(move || {
                    let (mut buffer, mut received) = (vec![0; LARGE], 0);
                    while began.elapsed() < time {
                        received += from.read(&mut buffer).unwrap();
                    }
                    received
                })
            })
            .collect();
        receivers
            .into_iter()
            .map(|receiver| receiver.join().unwrap())
            .sum()
    });
    received as f64 / began.elapsed().as_secs_f64() / 1e6
}

/// Latencies of sequential SETs of 4 KiB.
fn latencies(address: &str, keys: std::ops::Range<usize>, keys_in_all: usize) -> Vec<Duration> {
    let load = Load {
        set: true,
        bytes: SMALL,
        depth: 1,
        first: 0,
        keys: keys_in_all,
    };
    let mut client = Client::connect(address, load, 0);
    let mut value = vec![b'v'; SMALL];
    value[8..16].copy_from_slice(&rand::random::<[u8; 8]>());
    let (mut request, mut answer) = (Vec::new(), [0; 21]);
    keys.map(|number| {
        request.clear();
        push_head(&mut request, load, 0, number, &mut value);
        request.extend_from_slice(&value);
        request.extend_from_slice(b"\r\n");
        let began = Instant::now();
        client.stream.write_all(&request).unwrap();
        client.stream.read_exact(&mut answer).unwrap();
        began.elapsed()
    })
    .collect()
}

fn compact(address: &str, rounds: usize) {
    let p99 = |mut taken: Vec<Duration>| {
        taken.sort();
        taken[taken.len() * 99 / 100].as_secs_f64() * 1e6
    };
    let mut without = Vec::new();
    let mut with = Vec::new();
    for round in 0..rounds {
        // New keys create no garbage.
        let first = 1_000_000 + round * 5000;
        without.push(p99(latencies(address, first..first + 5000, usize::MAX)));
        // Reusing the keys quickly turns most of the written data into garbage.
        let load = Load {
            keys: 10_000,
            ..load_of(true, SMALL, 64, 1)
        };
        rate(address, load, 1, |sent, _| sent < 40_000);
        with.push(p99(latencies(address, 0..5000, 10_000)));
    }
    let ratios = without
        .iter()
        .zip(&with)
        .map(|(without, with)| with / without);
    println!(
        "SET 4 KiB, one under way, p99: {:.0} us without anything to compact, {:.0} us while compacting; {:.2} times \
         (medians of {rounds} rounds)",
        median(without.clone()),
        median(with.clone()),
        median(ratios.collect())
    );
}

fn serve(dir: &Path, address: &str, datafile_mib: u64) {
    let engine = Engine::open(EngineOptions {
        root: Some(dir.to_owned()),
        datafile_bytes: datafile_mib << 20,
        ..EngineOptions::default()
    });
    let engine = Arc::new(engine.unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        let config = ServerConfig::default();
        let served =
            qsfs_zdb::server::serve(listener, engine, config, CancellationToken::new()).await;
        served.unwrap();
    });
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize, default: usize| {
        arguments
            .get(at)
            .map_or(default, |text| text.parse().unwrap())
    };
    let (Some(place), Some(what)) = (arguments.first(), arguments.get(1)) else {
        panic!("missing arguments: ADDRESS set|get|all|large|read|compact, or DIR fsync|serve");
    };
    if what == "serve" {
        let address = arguments.get(2).map_or("127.0.0.1:9911", String::as_str);
        return serve(Path::new(place), address, number(3, 256) as u64);
    }
    if matches!(what.as_str(), "all" | "large" | "read") {
        let dir = arguments
            .get(2)
            .expect("missing argument: the directory whose disk to compare with");
        return match what.as_str() {
            "all" => all(place, Path::new(dir), number(3, 1) as f64),
            "large" => all_large(place, Path::new(dir)),
            _ => get_large(place, Path::new(dir), Duration::from_secs(1)),
        };
    }
    if what == "compact" {
        return compact(place, number(2, 7));
    }
    let bytes = number(2, SMALL);
    let depth = number(3, 64);
    if what == "fsync" {
        return measure_syncs(Path::new(place), bytes, depth);
    }
    let connections = number(4, 1);
    let load = load_of(what == "set", bytes, depth, connections);
    let time = Duration::from_secs(number(5, 5) as u64);
    let rate = rate(place, load, connections, |_, began| began.elapsed() < time);
    println!(
        "{what} {bytes} B, depth {depth}, {connections} connections: {rate:.0}/s, {:.2} GB/s",
        rate * bytes as f64 / 1e9
    );
}
