//! Measures the start of a backend with the keys of many terabytes:
//! `cargo run --release -p qsfs-zdb --example large -- fill DIR TERABYTES`, then `… -- start DIR`.
//!
//! `fill` adds sparse datafiles to the closed namespace in `DIR`, which may be the `pieces` directory of an agent's
//! backend. Only their snapshots are real: they list the pieces of a 4+2 volume, of which eight shards are written at a
//! time. A terabyte takes 0.35 GB of disk.
#![expect(
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    reason = "a measuring tool"
)]

use qsfs_disk::datafile::{Datafile, DatafileHeader, FILE_HEADER_BYTES, frame_bytes};
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_zdb::engine::{Engine, EngineOptions, Namespace, NamespaceOptions};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

const DATAFILE_BYTES: u64 = 256 << 20;
const PIECE_BYTES: u32 = (512 << 10) + 160;
/// A datafile of 64 MiB that cannot be compressed gives 32 full pieces and a short one.
const PIECES_PER_SHARD: u64 = 33;
const SHARDS_AT_A_TIME: u64 = 8;
/// The number of the first added datafile.
const FIRST_DATAFILE: u64 = 1 << 16;

/// Returns the key of the piece that was written as this version, and the length of its value.
fn piece(version: u64) -> (Vec<u8>, u32) {
    let number = u32::try_from(version / SHARDS_AT_A_TIME % PIECES_PER_SHARD).unwrap();
    let datafile = version / (SHARDS_AT_A_TIME * PIECES_PER_SHARD) * SHARDS_AT_A_TIME
        + version % SHARDS_AT_A_TIME;
    let id = datafile.to_be_bytes();
    let key = [
        &b"q1"[..],
        &[7; 16],
        &id,
        &id,
        &id,
        &[0, 1],
        &number.to_be_bytes(),
    ]
    .concat();
    let is_last = u64::from(number) + 1 == PIECES_PER_SHARD;
    (key, if is_last { 5_344 } else { PIECE_BYTES })
}

/// Writes a sparse datafile and its snapshot, as `docs/internals/format.md` describes them.
fn add_datafile(dir: &Path, id: u64, version: &mut u64) {
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let path = dir.join(format!("{id:08x}.zdb"));
    let create = |path: &Path, purpose| {
        Datafile::create(&media, path, DatafileHeader { purpose, id }).unwrap()
    };
    let salt = create(&path, *b"ZDBD").reader().salt();
    let first = *version;
    let mut offset = FILE_HEADER_BYTES;
    let mut entries = Vec::new();
    while offset + u64::from(PIECE_BYTES) < DATAFILE_BYTES {
        let (key, value_bytes) = piece(*version);
        let timestamp = u32::try_from(1_800_000_000 + *version / 8).unwrap();
        entries.extend([1, 48, 0, 0]);
        entries.extend(value_bytes.to_le_bytes());
        entries.extend(version.to_le_bytes());
        entries.extend(timestamp.to_le_bytes());
        entries.extend(crc32fast::hash(&key).to_le_bytes());
        entries.extend(offset.to_le_bytes());
        entries.extend(key);
        offset += frame_bytes(64 + u64::from(value_bytes));
        *version += 1;
    }
    let datafile = std::fs::File::options().write(true).open(&path).unwrap();
    datafile.set_len(offset).unwrap();
    let mut snapshot = create(&path.with_extension("idx"), *b"ZDBI");
    snapshot.append(1, &[&entries]).unwrap();
    let end = [salt.into(), offset, *version - first, *version, 0].map(u64::to_le_bytes);
    snapshot.append(2, &[&end.concat()]).unwrap();
}

/// Returns a counter of this process from a file in `/proc/self`.
fn counter(file: &str, name: &str) -> f64 {
    let text = std::fs::read_to_string(Path::new("/proc/self").join(file)).unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

fn start(dir: &Path) -> (Engine, Arc<Namespace>) {
    let options = EngineOptions {
        compaction: false,
        ..EngineOptions::default()
    };
    let engine = Engine::open(options).unwrap();
    let counters = || {
        [("status", "VmHWM:"), ("io", "syscr:"), ("io", "rchar:")]
            .map(|(file, name)| counter(file, name))
    };
    let before = counters();
    let began = Instant::now();
    let namespace = engine
        .add_namespace(NamespaceOptions::new("large", dir))
        .unwrap();
    let seconds = began.elapsed().as_secs_f64();
    let after = counters();
    let usage = namespace.usage().unwrap();
    let terabytes = usage.used_bytes as f64 / 1e12;
    let [memory_kib, reads, bytes] = [0, 1, 2].map(|at| (after[at] - before[at]) / terabytes);
    println!(
        "{terabytes:.1} TB, {} keys, {} descriptors; per TB: {:.1} MB of memory, {:.2} s, {reads:.0} reads of {:.0} MB",
        usage.keys,
        std::fs::read_dir("/proc/self/fd").unwrap().count(),
        memory_kib * 1024.0 / 1e6,
        seconds / terabytes,
        bytes / 1e6,
    );
    (engine, namespace)
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["fill", dir, terabytes] => {
            let dir = Path::new(dir);
            let engine = Engine::open(EngineOptions::default()).unwrap();
            engine
                .add_namespace(NamespaceOptions::new("large", dir))
                .unwrap();
            engine.close();
            let datafiles = terabytes.parse::<u64>().unwrap() * 1_000_000_000_000 / DATAFILE_BYTES;
            let mut version = 1 << 20;
            for id in FIRST_DATAFILE..=FIRST_DATAFILE + datafiles {
                add_datafile(dir, id, &mut version);
            }
            print!("without packs: ");
            start(dir).1.compact_now().unwrap();
        }
        ["start", dir] => drop(start(Path::new(dir))),
        _ => eprintln!("usage: large fill DIR TERABYTES, or large start DIR"),
    }
}
