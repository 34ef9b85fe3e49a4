//! Fences the programs that have lost a lock.
//!
//! A lock usually guards more than its own file: a journal, temporary files, names. So a program changes nothing for as
//! long as it believes that it holds a lock that the mount has lost. That belief ends as the lock would have ended:
//! when the program unlocks or closes the file. A *program* is a process that holds the lock, with all its descendants.

use super::{Result, SharedMount};
use crate::error::SharedError;
use crate::locks::{FileLock, LockFamily, LockTable};
use qsfs_fs::namespace::{Ino, MountId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

tokio::task_local! {
    static THREAD: u32;
}

/// Makes a call of a [`SharedMount`] on behalf of a thread of this machine. The id 0 stands for all threads that cannot
/// be told apart.
pub fn on_behalf_of<F: Future>(thread: u32, call: F) -> impl Future<Output = F::Output> {
    THREAD.scope(thread, call)
}

/// Returns the thread that has made the running call, if the front end has named one.
pub(super) fn calling_thread() -> Option<u32> {
    THREAD.try_with(|thread| *thread).ok()
}

/// What a front end knows about the processes of its machine. No method may use the mount.
pub trait Processes: Send + Sync {
    /// Returns the ids of all processes.
    fn all(&self) -> Vec<u32>;
    /// Returns the files of the volume that a process has open, or `None` if that cannot be found out.
    fn open_files(&self, process: u32) -> Option<BTreeSet<Ino>>;
    /// Returns the process of a thread and the ancestors of that process, or nothing if the thread has ended.
    fn lineage(&self, thread: u32) -> Vec<u32>;
}

/// The locks that the mount has lost, and that their programs have not given up yet.
#[derive(Debug, Default)]
pub(super) struct LostLocks {
    table: LockTable,
    /// For each process, ranges that cover what it held at the time of the loss.
    holders: BTreeMap<u32, Vec<FileLock>>,
    /// The locks that were lost before the processes were known, as during the start of a replacing process.
    unassigned: Vec<FileLock>,
}

/// [`LostLocks`] on their way to another process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedLostLocks {
    locks: Vec<FileLock>,
    holders: BTreeMap<u32, Vec<FileLock>>,
}

impl SavedLostLocks {
    pub(super) fn restore(&self) -> LostLocks {
        let mut lost = LostLocks::default();
        lost.table.replace(OWN, self.locks.clone());
        lost.holders.clone_from(&self.holders);
        lost
    }
}

/// All lost locks belong to one mount, whose id does not matter.
const OWN: MountId = MountId(0);

impl LostLocks {
    pub(super) fn save(&self) -> SavedLostLocks {
        SavedLostLocks {
            locks: self.table.all().collect(),
            holders: self.holders.clone(),
        }
    }

    fn add(&mut self, locks: &[FileLock], processes: &dyn Processes) {
        let mut users = BTreeMap::<Ino, Vec<u32>>::new();
        for process in processes.all() {
            for ino in processes.open_files(process).unwrap_or_default() {
                users.entry(ino).or_default().push(process);
            }
        }
        for lock in locks {
            self.table.set(OWN, *lock);
            let users = users.get(&lock.ino).map_or(&[][..], Vec::as_slice);
            // The lock of an open file description can outlive the process that has asked for it, as with `flock 9`.
            let is_passed_on = lock.family == LockFamily::Flock || !users.contains(&lock.pid);
            let range = FileLock::all_of(lock.ino, (lock.family, lock.owner));
            for process in users.iter().filter(|_| is_passed_on).chain([&lock.pid]) {
                let held = self.holders.entry(*process).or_default();
                if held.last() != Some(&range) {
                    held.push(range);
                }
            }
        }
    }

    /// Forgets what the owner of `range` held in that range.
    pub(super) fn give_up(&mut self, range: FileLock) {
        if !self.holders.is_empty() {
            self.table.unlock(OWN, range);
            if self.table.len() == 0 {
                self.holders.clear();
            }
        }
    }

    /// Whether one of these processes believes that it holds a lock.
    fn are_held_by(&self, lineage: &[u32], processes: &dyn Processes) -> bool {
        lineage.iter().any(|process| {
            let Some(held) = self.holders.get(process) else {
                return false;
            };
            // The kernel reports the end of an `flock` only after `close` has returned.
            let open = processes.open_files(*process);
            held.iter().any(|range| {
                open.as_ref().is_none_or(|open| open.contains(&range.ino))
                    && self.table.held(OWN, *range).is_some()
            })
        })
    }
}

impl SharedMount {
    /// Lets the mount fence whole programs that have lost a lock, if their calls are made with [`on_behalf_of`].
    /// Otherwise it fences only the locked files.
    #[doc(hidden)]
    pub fn know_processes(&self, processes: Box<dyn Processes>) {
        let mut lost = self.lost_locks.write();
        let locks = std::mem::take(&mut lost.unassigned);
        if !locks.is_empty() {
            lost.add(&locks, processes.as_ref());
        }
        let _ = self.processes.set(processes);
    }

    /// Fails if the thread belongs to a program that has lost a lock.
    pub(super) fn check_program(&self, thread: Option<u32>) -> Result<()> {
        let Some((thread, processes)) = thread.zip(self.processes.get()) else {
            return Ok(());
        };
        let lost = self.lost_locks.read();
        let is_fenced = !lost.holders.is_empty()
            && lost.are_held_by(&processes.lineage(thread), processes.as_ref());
        match is_fenced {
            true => Err(SharedError::LocksLost),
            false => Ok(()),
        }
    }

    /// Forgets all locks, because the leader has given them up. What was written to the locked files is dropped, and so
    /// is all else that their programs have written. Every handle of such a file fails from now on.
    pub(super) fn lose_locks(&self) {
        let _losing = self.losing_locks.lock();
        // An unlock must find its lock in one of the two tables.
        let mut lost = self.lost_locks.write();
        let table = std::mem::take(&mut self.state.lock().locks);
        let locks: Vec<_> = table.all().collect();
        if locks.is_empty() {
            return;
        }
        let processes = self.processes.get().map(Box::as_ref);
        match processes {
            Some(processes) => crate::blocking(|| lost.add(&locks, processes)),
            None => lost.unassigned.clone_from(&locks),
        }
        drop(lost);
        let locked: BTreeSet<_> = locks.iter().map(|lock| lock.ino).collect();
        let holders: BTreeSet<_> = locks.iter().map(|lock| lock.pid).collect();
        tracing::warn!(
            ?holders,
            "this mount was cut off, and has lost its locks; their processes can change nothing until they unlock or \
             close the locked files"
        );
        // A writer that has ended may have held a lock.
        let is_fenced = |thread| {
            processes.is_some_and(|processes| processes.lineage(thread).is_empty())
                || self.check_program(Some(thread)).is_err()
        };
        for file in self.open_files() {
            let mut buffer = file.buffer.lock();
            if locked.contains(&file.ino) || buffer.writers().any(is_fenced) {
                file.lose_locks();
                if buffer.summary().is_some() {
                    self.failed_files.lock().add(&file, libc::EIO);
                }
                buffer.discard();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The processes 1 to 5, of which each of `.0` has the file 7 open.
    struct Machine(Vec<u32>);

    impl Processes for Machine {
        fn all(&self) -> Vec<u32> {
            (1..=5).collect()
        }

        fn open_files(&self, process: u32) -> Option<BTreeSet<Ino>> {
            Some(
                self.0
                    .contains(&process)
                    .then_some(Ino(7))
                    .into_iter()
                    .collect(),
            )
        }

        fn lineage(&self, thread: u32) -> Vec<u32> {
            vec![thread]
        }
    }

    fn lock(family: LockFamily, pid: u32) -> FileLock {
        FileLock {
            pid,
            ..FileLock::all_of(Ino(7), (family, 99))
        }
    }

    fn fenced(lost: &LostLocks, machine: &Machine) -> Vec<u32> {
        let is_fenced = |process: &u32| lost.are_held_by(&[*process], machine);
        machine.all().into_iter().filter(is_fenced).collect()
    }

    #[test]
    fn a_process_is_fenced_until_it_has_given_up_its_whole_lock() {
        let (mut lost, machine) = (LostLocks::default(), Machine(vec![2, 3]));
        let lock = lock(LockFamily::Fcntl, 2);
        lost.add(&[lock], &machine);
        lost.give_up(FileLock { end: 9, ..lock });
        assert_eq!(fenced(&lost, &machine), [2]);
        assert!(lost.are_held_by(&[5, 2, 1], &machine), "a child is fenced");
        lost.give_up(lock);
        assert!(lost.holders.is_empty());
    }

    #[test]
    fn an_flock_fences_those_who_had_the_file_open_and_still_have() {
        let mut lost = LostLocks::default();
        lost.add(&[lock(LockFamily::Flock, 9)], &Machine(vec![2, 3]));
        assert_eq!(fenced(&lost, &Machine(vec![2, 3, 4])), [2, 3]);
        assert_eq!(fenced(&lost, &Machine(vec![3, 4])), [3]);
    }
}
