//! Shared mounts: how they are recognised, and what they report about themselves.

use crate::non_empty;
use qsfs_zstor::id::ClientId;
use serde::{Deserialize, Serialize};

/// The last bytes of the holder id of a shared mount.
const SHARED_MARK: [u8; 4] = *b"shrd";
/// Maximum number of locks in a report.
const LOCK_WAITS_MAX: usize = 16;
/// Maximum number of waiters that a report names for one lock.
const WAITERS_MAX: usize = 16;
/// Maximum length of a `host:pid` in a report. A host name of Linux has at most 64 bytes.
const PROGRAM_BYTES_MAX: usize = 96;
/// Maximum length of the problem in a report.
const PROBLEM_BYTES_MAX: usize = 1 << 10;

/// Returns the id under which a mount with this holder id holds the lease if it is shared. Whoever reads the lease then
/// knows whether its holder serves other mounts.
pub fn shared_holder_id(holder: ClientId) -> ClientId {
    let mut id = *holder.as_bytes();
    if let Some(end) = id.last_chunk_mut() {
        *end = SHARED_MARK;
    }
    ClientId::from_bytes(id)
}

/// Whether this is the holder id of a shared mount.
pub fn is_shared_holder(holder: ClientId) -> bool {
    holder.as_bytes().ends_with(&SHARED_MARK)
}

/// What a shared mount reports about itself. It has no file names, because metad must not learn them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedReport {
    /// Whether this mount carries out the changes of all mounts.
    pub leads: bool,
    /// Why programs on this mount wait or fail; empty if the mount works.
    pub problem: String,
    /// The round trip to the leading mount, in ms. It is 0 on the leading mount.
    pub round_trip_ms: u64,
    /// Bytes that programs have written here, and that no other machine has yet.
    pub buffered_bytes: u64,
    /// The locks that programs wait for, the longest wait first. Only the leading mount reports them.
    pub lock_waits: Vec<LockWait>,
}

impl SharedReport {
    /// Returns why programs on the mount wait or fail, or `None` if the mount works.
    pub fn problem(&self) -> Option<&str> {
        non_empty(&self.problem)
    }

    /// Cuts the texts and lists to the sizes that metad keeps. The longest waits stay.
    pub fn truncate(&mut self) {
        let cut = |text: &mut String, bytes| text.truncate(text.floor_char_boundary(bytes));
        cut(&mut self.problem, PROBLEM_BYTES_MAX);
        self.lock_waits.truncate(LOCK_WAITS_MAX);
        for wait in &mut self.lock_waits {
            wait.waiters.truncate(WAITERS_MAX);
            for program in wait.waiters.iter_mut().chain([&mut wait.holder]) {
                cut(program, PROGRAM_BYTES_MAX);
            }
        }
    }
}

/// A lock that programs wait for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LockWait {
    /// Inode number of the file, for `find DIR -inum`.
    pub ino: u64,
    /// `host:pid` of the program that holds the lock.
    pub holder: String,
    /// `host:pid` of the programs that wait.
    pub waiters: Vec<String>,
    /// For how long the first of these programs has waited.
    pub waited_s: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_report_is_small_and_keeps_the_longest_waits() {
        let long = "€".repeat(2_000);
        let wait = |ino| LockWait {
            ino,
            holder: long.clone(),
            waiters: vec![long.clone(); 40],
            waited_s: 100 - ino,
        };
        let mut report = SharedReport {
            problem: long.clone(),
            lock_waits: (0..40).map(wait).collect(),
            ..SharedReport::default()
        };
        report.truncate();
        let waits = report.lock_waits.iter();
        let programs = waits.flat_map(|wait| wait.waiters.iter().chain([&wait.holder]));
        assert!(report.problem.len() + programs.map(String::len).sum::<usize>() < 32 << 10);
        assert_eq!(report.lock_waits[0].waited_s, 100);
    }
}
