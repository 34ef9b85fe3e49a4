//! The lower bound for one caller: only the messages and syncs of a commit. No TLS, HTTP, consensus or state; one
//! blocking thread per socket and disk.
//!
//! ```text
//! caller --> leader --+--> write, fdatasync ----------------+--> 2 of 3 --> caller
//!                     +--> follower: write, fdatasync, reply-+
//!                     +--> follower: write, fdatasync, reply-+
//! ```

use crate::Latencies;
use anyhow::{Context as _, Result};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// Size of the log entry of a commit.
const ENTRY_BYTES: usize = 256;
/// Filled with zeros first, because the blocks of a log segment are allocated in advance.
const LOG_BYTES: usize = 32 << 20;
const MAJORITY: usize = 2;

struct Log {
    file: File,
    end: u64,
}

impl Log {
    fn create(path: &Path) -> Result<Self> {
        let mut file = File::create(path)?;
        file.write_all(&vec![0; LOG_BYTES])?;
        file.sync_all()?;
        Ok(Self { file, end: 0 })
    }

    fn append(&mut self, entry: &[u8]) -> std::io::Result<()> {
        self.file.write_all_at(entry, self.end)?;
        self.end = (self.end + entry.len() as u64) % LOG_BYTES as u64;
        self.file.sync_data()
    }
}

fn connected() -> Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

/// Makes received entries durable and confirms them, until the other side disconnects.
fn follow(mut log: Log, mut stream: TcpStream) {
    let mut entry = [0; ENTRY_BYTES];
    while stream.read_exact(&mut entry).is_ok() {
        log.append(&entry).expect("the disk takes it");
        if stream.write_all(&entry[..8]).is_err() {
            return;
        }
    }
}

/// Reports, by its number, each entry that another node has stored.
fn listen(mut stream: TcpStream, durable: &SyncSender<u64>) {
    let mut number = [0; 8];
    while stream.read_exact(&mut number).is_ok() {
        if durable.send(u64::from_le_bytes(number)).is_err() {
            return;
        }
    }
}

fn lead(
    mut caller: TcpStream,
    mut followers: Vec<TcpStream>,
    own: &SyncSender<[u8; ENTRY_BYTES]>,
    durable: &Receiver<u64>,
) {
    let mut entry = [0; ENTRY_BYTES];
    while caller.read_exact(&mut entry).is_ok() {
        let sent = followers.iter_mut().all(|to| to.write_all(&entry).is_ok());
        if !sent || own.send(entry).is_err() {
            return;
        }
        let number = u64::from_le_bytes(entry[..8].try_into().expect("eight bytes"));
        // Late confirmations belong to entries that were already answered.
        let these = durable.iter().filter(|of| *of == number);
        if these.take(MAJORITY).count() < MAJORITY || caller.write_all(&entry[..8]).is_err() {
            return;
        }
    }
}

/// Runs one caller that sends one entry after the other.
pub(crate) fn run(root: &Path, span: Duration) -> Result<Latencies> {
    std::fs::create_dir_all(root)?;
    let (mut caller, called) = connected()?;
    let (told, durable) = sync_channel(16);
    let (own, appended) = sync_channel::<[u8; ENTRY_BYTES]>(16);
    let mut log = Log::create(&root.join("leader"))?;
    let mut threads = Vec::new();
    let mut followers = Vec::new();
    for name in ["follower-1", "follower-2"] {
        let log = Log::create(&root.join(name))?;
        let (near, far) = connected()?;
        let replies = near.try_clone()?;
        let told = told.clone();
        followers.push(near);
        threads.push(thread::spawn(move || follow(log, far)));
        threads.push(thread::spawn(move || listen(replies, &told)));
    }
    threads.push(thread::spawn(move || {
        for entry in appended {
            log.append(&entry).expect("the disk takes it");
            let number = u64::from_le_bytes(entry[..8].try_into().expect("eight bytes"));
            if told.send(number).is_err() {
                return;
            }
        }
    }));
    let ends: Vec<_> = followers.iter().map(TcpStream::try_clone).collect();
    threads.push(thread::spawn(move || {
        lead(called, followers, &own, &durable);
    }));
    let (began, mut ms, mut entry) = (Instant::now(), Vec::new(), [7; ENTRY_BYTES]);
    for number in 0_u64.. {
        let asked = Instant::now();
        if began.elapsed() >= span {
            break;
        }
        entry[..8].copy_from_slice(&number.to_le_bytes());
        caller.write_all(&entry)?;
        let mut answer = [0; 8];
        caller.read_exact(&mut answer)?;
        ms.push(asked.elapsed().as_secs_f64() * 1e3);
    }
    let seconds = began.elapsed().as_secs_f64();
    drop(caller);
    for end in ends {
        end?.shutdown(std::net::Shutdown::Both)?;
    }
    for thread in threads {
        thread.join().ok().context("a thread of the floor failed")?;
    }
    ms.sort_by(f64::total_cmp);
    Ok(Latencies { ms, seconds })
}
