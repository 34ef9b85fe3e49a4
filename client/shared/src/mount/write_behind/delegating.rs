//! Grants readers a [`Delegation`] of a tree that is at rest. A change there waits until the delegation has ended.

use crate::blocking;
use crate::mount::SharedMount;
use crate::protocol::Delegation;
use qsfs_fs::namespace::Ino;
use std::ops::Range;
use std::time::Duration;

/// A tree is delegated only after it has not been changed for this long.
const QUIET_MIN: Duration = Duration::from_secs(1);
/// A delegation lasts at most `1 / QUIET_PART` of that time, so readers take only a part of the speed of a writer.
const QUIET_PART: u32 = 2;
/// The longest wait of a change.
const TIME_MAX: Duration = Duration::from_secs(5);
/// The limit on the ranges in a delegation.
const RANGES_MAX: usize = 256;

/// Returns ranges that include these ascending inodes. The last range may include others too.
fn ranges_of(inodes: impl Iterator<Item = Ino>) -> Vec<Range<u64>> {
    let mut ranges = Vec::<Range<u64>>::new();
    for Ino(number) in inodes {
        let is_full = ranges.len() == RANGES_MAX;
        match ranges.last_mut() {
            Some(last) if is_full || last.end == number => last.end = number + 1,
            _ => ranges.push(number..number + 1),
        }
    }
    ranges
}

impl SharedMount {
    /// Promises not to change a tree for at most this time, unless programs are working there.
    pub(in crate::mount) fn delegate(&self, root: Ino, wanted: Duration) -> Option<Delegation> {
        let behind = &self.write_behind;
        // A change that is in progress holds this lock, and its tree may be this one.
        let _changing = behind.changing.try_lock()?;
        let now = self.host.now();
        let (time, queue, done, last) = {
            let state = &mut *behind.state.lock();
            let tree = state.trees.get_mut(&root)?;
            let quiet = now.saturating_sub(tree.changed_at);
            // Only a question tells a reader that the rest of a file will never come.
            if quiet < QUIET_MIN || state.blocked.is_some() || tree.stage == super::Stage::Absent {
                return None;
            }
            let time = wanted.min(quiet / QUIET_PART).min(TIME_MAX);
            tree.delegated_until = tree.delegated_until.max(now + time);
            (time, state.queue.clone(), state.done, tree.last)
        };
        let (position, inodes) = match queue.filter(|_| last > done) {
            Some(queue) => blocking(|| queue.changed_inodes(done)),
            None => (last, Vec::new()),
        };
        Some(Delegation {
            time,
            position: position.min(last),
            queued: ranges_of(inodes.into_iter()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ranges_include_every_inode_and_are_few() {
        assert_eq!(ranges_of([3, 7, 8, 9].map(Ino).into_iter()), [3..4, 7..10]);
        let ranges = ranges_of((0..2_000).step_by(2).map(Ino));
        assert_eq!(ranges.len(), RANGES_MAX);
        assert_eq!(ranges.last(), Some(&(510..1_999)));
    }
}
