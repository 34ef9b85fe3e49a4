//! Notices when files and attributes that were removed may have come back.

use qsfs_fs::namespace::{Action, Operation};

/// Counts the restores of snapshots, the jumps of the replica that may hide one, and the links to leaders.
#[derive(Debug, Default)]
pub(super) struct Rewinds {
    count: u64,
    last_sequence: u64,
}

impl Rewinds {
    /// Notes an operation before it is applied.
    pub(super) fn note(&mut self, operation: &Operation) {
        let is_restore = matches!(operation.action, Action::BeginRestore { .. });
        self.count += u64::from(is_restore || operation.sequence != self.last_sequence + 1);
        self.last_sequence = operation.sequence;
    }

    /// Notes a new link, whose leader may have given up the last changes of the former one.
    pub(super) const fn note_link(&mut self) {
        self.count += 1;
    }

    /// Returns the count for a replica that has reached this operation, maybe by loading a checkpoint.
    pub(super) const fn count_at(&mut self, applied_sequence: u64) -> u64 {
        if applied_sequence > self.last_sequence {
            self.count += 1;
            self.last_sequence = applied_sequence;
        }
        self.count
    }
}
