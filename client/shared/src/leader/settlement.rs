//! Decides which operations are settled. There is no I/O here.

use qsfs_fs::namespace::MountId;

/// How far the operations are settled.
///
/// A mount gets the records before it is told that they are settled. So it need not wait for its own confirmation to
/// reach the leader, which only matters to the mount that has confirmed the least.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Settlement {
    /// The last operation that the tail and all mounts with a read lease are known to have.
    pub(super) everywhere: u64,
    /// The mount that has confirmed the least, and the last operation that the tail and all other mounts have.
    slowest: Option<(MountId, u64)>,
    /// The last operation that any mount may have been told is settled.
    pub(super) anywhere: u64,
}

impl Settlement {
    /// Returns the next state. `readers` are the mounts with a read lease, each with the last operation that it has
    /// confirmed.
    pub(super) fn next(
        self,
        in_tail: u64,
        readers: impl Iterator<Item = (MountId, u64)> + Clone,
    ) -> Self {
        let reached_without = |left_out| {
            let others = readers
                .clone()
                .filter(|(mount, _)| Some(*mount) != left_out);
            others.map(|(_, received)| received).fold(in_tail, u64::min)
        };
        let slowest = readers
            .clone()
            .min_by_key(|(_, received)| *received)
            .map(|(mount, _)| mount);
        let everywhere = self.everywhere.max(reached_without(None));
        let elsewhere = reached_without(slowest);
        Self {
            everywhere,
            slowest: slowest
                .filter(|_| elsewhere > everywhere)
                .zip(Some(elsewhere)),
            anywhere: self.anywhere.max(elsewhere),
        }
    }

    /// Returns the last operation that is settled once this mount has the records up to it.
    pub(super) fn for_mount(self, mount: MountId) -> u64 {
        match self.slowest {
            Some((slowest, elsewhere)) if slowest == mount => elsewhere,
            _ => self.everywhere,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MountId, Settlement};

    fn next(before: Settlement, in_tail: u64, received: [u64; 3]) -> Settlement {
        before.next(in_tail, (0..).map(MountId).zip(received))
    }

    fn told(settlement: Settlement) -> [u64; 3] {
        [0, 1, 2].map(|mount| settlement.for_mount(MountId(mount)))
    }

    #[test]
    fn a_mount_waits_for_the_tail_and_all_other_mounts_but_not_for_itself() {
        let first = Settlement::default();
        assert_eq!(told(next(first, 9, [9, 5, 7])), [5, 7, 5]);
        assert_eq!(told(next(first, 6, [9, 5, 7])), [5, 6, 5]);
        assert_eq!(told(next(first, 9, [9, 5, 5])), [5, 5, 5]);
        assert_eq!(told(next(first, 4, [9, 5, 7])), [4, 4, 4]);
    }

    #[test]
    fn a_new_reader_takes_back_nothing_that_was_settled() {
        let before = next(Settlement::default(), 9, [9, 5, 7]);
        let after = next(before, 9, [0, 5, 7]);
        assert_eq!((after.everywhere, after.anywhere), (5, 7));
    }
}
