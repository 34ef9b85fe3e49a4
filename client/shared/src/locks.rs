//! A table of byte-range locks. The leader has one for all mounts, and each mount has one for its own locks, from
//! which it reclaims them. There is no I/O here.

use qsfs_fs::namespace::{Ino, MountId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Locks of different families never conflict, as on a local filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LockFamily {
    /// The locks of `fcntl`, whether they belong to a process or to an open file description.
    Fcntl,
    /// The locks of `flock`, which cover the whole file.
    Flock,
}

/// A lock, or a range that is to be unlocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLock {
    /// The locked file.
    pub ino: Ino,
    /// The system call that the lock belongs to.
    pub family: LockFamily,
    /// Identifies the process or the open file description within its mount.
    pub owner: u64,
    /// The first byte.
    pub start: u64,
    /// The last byte.
    pub end: u64,
    /// Whether the lock excludes shared locks too.
    pub exclusive: bool,
    /// The process that has asked for the lock.
    pub pid: u32,
}

impl FileLock {
    fn overlaps(&self, other: &Self) -> bool {
        self.family == other.family && self.start <= other.end && other.start <= self.end
    }

    /// Returns the range that covers all locks of this owner on the file.
    pub(crate) const fn all_of(ino: Ino, (family, owner): (LockFamily, u64)) -> Self {
        Self {
            ino,
            family,
            owner,
            start: 0,
            end: u64::MAX,
            exclusive: false,
            pid: 0,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct LockTable {
    files: BTreeMap<Ino, Vec<(MountId, FileLock)>>,
    count: usize,
}

impl LockTable {
    pub(crate) const fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = FileLock> {
        self.files.values().flatten().map(|(_, lock)| *lock)
    }

    /// Returns the locks of all owners that overlap this range.
    fn overlapping(&self, range: FileLock) -> impl Iterator<Item = (MountId, FileLock)> {
        let locks = self.files.get(&range.ino).into_iter().flatten();
        locks
            .filter(move |(_, held)| held.overlaps(&range))
            .copied()
    }

    /// Returns a lock that the owner of `range` holds in that range.
    pub(crate) fn held(&self, mount: MountId, range: FileLock) -> Option<FileLock> {
        let is_own =
            |(holder, held): &(MountId, FileLock)| (*holder, held.owner) == (mount, range.owner);
        self.overlapping(range).find(is_own).map(|(_, held)| held)
    }

    /// Returns a lock of another owner that stands in the way of `wanted`.
    pub(crate) fn conflict(&self, mount: MountId, wanted: FileLock) -> Option<(MountId, FileLock)> {
        self.overlapping(wanted).find(|(holder, held)| {
            (*holder, held.owner) != (mount, wanted.owner) && (held.exclusive || wanted.exclusive)
        })
    }

    /// Sets a lock without looking for conflicts. It replaces what its owner held in the range, and is joined with
    /// adjacent locks of the same kind.
    pub(crate) fn set(&mut self, mount: MountId, mut lock: FileLock) {
        self.unlock(mount, lock);
        self.change(lock.ino, |locks| {
            locks.retain(|(holder, held)| {
                let is_alike = (*holder, held.family, held.owner, held.exclusive)
                    == (mount, lock.family, lock.owner, lock.exclusive);
                let is_adjacent = held.end.checked_add(1) == Some(lock.start)
                    || lock.end.checked_add(1) == Some(held.start);
                if is_alike && is_adjacent {
                    (lock.start, lock.end) = (lock.start.min(held.start), lock.end.max(held.end));
                }
                !(is_alike && is_adjacent)
            });
            locks.push((mount, lock));
        });
    }

    /// Removes what the owner of `range` holds in that range.
    pub(crate) fn unlock(&mut self, mount: MountId, range: FileLock) {
        self.change(range.ino, |locks| {
            let is_hit = |(holder, held): &mut (MountId, FileLock)| {
                (*holder, held.owner) == (mount, range.owner) && held.overlaps(&range)
            };
            let hit: Vec<_> = locks.extract_if(.., is_hit).collect();
            for (_, held) in hit {
                if held.start < range.start {
                    locks.push((
                        mount,
                        FileLock {
                            end: range.start - 1,
                            ..held
                        },
                    ));
                }
                if held.end > range.end {
                    locks.push((
                        mount,
                        FileLock {
                            start: range.end + 1,
                            ..held
                        },
                    ));
                }
            }
        });
    }

    /// Replaces all locks of a mount.
    pub(crate) fn replace(&mut self, mount: MountId, locks: Vec<FileLock>) {
        self.files.retain(|_, held| {
            held.retain(|(holder, _)| *holder != mount);
            !held.is_empty()
        });
        for lock in locks {
            self.files.entry(lock.ino).or_default().push((mount, lock));
        }
        self.count = self.files.values().map(Vec::len).sum();
    }

    fn change(&mut self, ino: Ino, change: impl FnOnce(&mut Vec<(MountId, FileLock)>)) {
        let locks = self.files.entry(ino).or_default();
        self.count -= locks.len();
        change(locks);
        self.count += locks.len();
        if locks.is_empty() {
            self.files.remove(&ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BYTES: u64 = 12;

    proptest! {
        /// The model has an entry for each locked byte of each owner, which says whether the lock is exclusive.
        #[test]
        fn the_table_agrees_with_a_lock_for_each_byte(
            steps in prop::collection::vec((0..2_u64, 0..2_u64, 0..BYTES, 0..BYTES, any::<Option<bool>>()), 1..60),
        ) {
            let mut table = LockTable::default();
            let mut model = BTreeMap::<(MountId, u64, u64), bool>::new();
            for (mount, owner, one_end, other_end, exclusive) in steps {
                let mount = MountId(mount);
                let (start, end) = (one_end.min(other_end), one_end.max(other_end));
                let mut lock = FileLock { start, end, ..FileLock::all_of(Ino(2), (LockFamily::Fcntl, owner)) };
                if let Some(exclusive) = exclusive {
                    lock.exclusive = exclusive;
                    let conflicts = model.iter().any(|(&(holder, other, byte), &held)| {
                        (holder, other) != (mount, owner) && (start..=end).contains(&byte) && (held || exclusive)
                    });
                    prop_assert_eq!(table.conflict(mount, lock).is_some(), conflicts);
                    prop_assert_eq!(table.conflict(mount, FileLock { family: LockFamily::Flock, ..lock }), None);
                    if !conflicts {
                        table.set(mount, lock);
                        model.extend((start..=end).map(|byte| ((mount, owner, byte), exclusive)));
                    }
                } else {
                    table.unlock(mount, lock);
                    model.retain(|key, _| !((mount, owner, start)..=(mount, owner, end)).contains(key));
                }
                let mut locked = Vec::new();
                for (holder, held) in table.files.values().flatten() {
                    locked.extend((held.start..=held.end).map(|byte| ((*holder, held.owner, byte), held.exclusive)));
                }
                locked.sort();
                prop_assert_eq!(locked, Vec::from_iter(model.clone()));
                // Adjacent locks are joined, so there is one for each run of bytes.
                let begins_run = |&(&(holder, owner, byte), held): &(&(MountId, u64, u64), &bool)| {
                    byte == 0 || model.get(&(holder, owner, byte - 1)) != Some(held)
                };
                prop_assert_eq!(table.len(), model.iter().filter(begins_run).count());
            }
        }
    }
}
