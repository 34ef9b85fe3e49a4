//! Turns a run of queued operations into what is sent: one payload, and calls of a chosen length.

use super::queue::{Entry, Queue};
use crate::mount::uploads::Payload;
use crate::protocol::{QueuedOperation, QueuedOperations, WriteData};
use qsfs_fs::internal::{QUEUE_END_SLOT, QUEUE_HAS_MARKS};
use qsfs_fs::namespace::{Action, CallId, MountId, Operation, Time};

/// Writes are joined up to this length, which an operation can describe with few extents.
const JOINED_BYTES_MAX: u32 = 4 << 20;

/// Consecutive operations of the queue with their data.
pub(super) struct Parcel {
    /// The position before the first operation that is not sent yet.
    after: u64,
    operations: Vec<QueuedOperation>,
    pub(super) payload: Payload,
    pub(super) data_bytes: usize,
    /// The number of operations that are sent.
    sent: usize,
}

/// Returns the action that tells the volume up to which position the queue of a mount has operations, and whether
/// the inodes that they fill are marked.
pub(super) const fn announcement(mount: MountId, (end, has_marks): (u64, bool)) -> Action {
    let call = CallId {
        mount,
        slot: QUEUE_END_SLOT,
        number: end,
    };
    let result = if has_marks { QUEUE_HAS_MARKS } else { 0 };
    Action::NoteResult { call, result }
}

fn is_announcement(operation: &QueuedOperation) -> bool {
    matches!(operation.actions[..], [Action::NoteResult { .. }])
}

/// Makes the operations of a call tell the volume that the queue of this mount now ends at this position.
pub(super) fn announce(operations: &mut [QueuedOperation], mount: MountId, end: (u64, bool)) {
    // A cancelled operation must stay empty, because its tree may belong to nobody.
    let real = operations
        .iter_mut()
        .filter(|operation| !operation.actions.is_empty());
    for (index, operation) in real.enumerate() {
        if is_announcement(operation) {
            operation.actions = vec![announcement(mount, end)];
        } else if index == 0 {
            operation.actions.push(announcement(mount, end));
        }
    }
}

/// Whether one operation can do the work of both. Programs write in small parts, and each operation goes to the tail.
fn continues(last: &QueuedOperation, next: &QueuedOperation) -> bool {
    match (&last.actions[..], &next.actions[..]) {
        ([], []) => true,
        (
            [Action::Write { ino, offset, .. }],
            [
                Action::Write {
                    ino: next_ino,
                    offset: next_offset,
                    clear_privileges: false,
                    ..
                },
            ],
        ) => {
            (ino, offset + u64::from(last.bytes)) == (next_ino, *next_offset)
                && last.bytes + next.bytes <= JOINED_BYTES_MAX
        }
        _ => false,
    }
}

impl Parcel {
    /// Reads the data of these entries, of which there must be at least one. Fails with the position of an entry whose
    /// data cannot be read. Blocking.
    pub(super) fn read(
        queue: &Queue,
        entries: &[Entry],
        inline_bytes_max: usize,
    ) -> Result<Self, u64> {
        let (mut operations, mut data) = (Vec::<QueuedOperation>::new(), Vec::new());
        for entry in entries {
            let (time, mut actions) = match entry.operation() {
                Some(Operation {
                    time, action, also, ..
                }) => (time, [vec![action], also].concat()),
                None => (Time::default(), Vec::new()),
            };
            let mut bytes = 0;
            if let Some(Action::Write { extents, .. }) = actions.first_mut() {
                for extent in std::mem::take(extents) {
                    queue.read_extent(&extent, &mut data).map_err(|error| {
                        tracing::error!(%error, "the queue of write-behind cannot be read");
                        entry.position
                    })?;
                    bytes += extent.bytes;
                }
            }
            let next = QueuedOperation {
                position: entry.position,
                root: entry.root,
                time,
                actions,
                bytes,
            };
            match operations.last_mut() {
                Some(last) if continues(last, &next) => {
                    (last.position, last.time) = (next.position, next.time);
                    last.bytes += next.bytes;
                }
                // The next operation can announce the end of the queue as well.
                Some(last) if is_announcement(last) && !next.actions.is_empty() => *last = next,
                _ => operations.push(next),
            }
        }
        let lengths = operations
            .iter()
            .map(|operation| operation.bytes)
            .filter(|bytes| *bytes > 0);
        Ok(Self {
            after: entries[0].position - 1,
            data_bytes: data.len(),
            payload: Payload::new(data.into(), lengths.collect(), inline_bytes_max),
            operations,
            sent: 0,
        })
    }

    pub(super) const fn is_sent(&self) -> bool {
        self.sent == self.operations.len()
    }

    /// Returns the call with at most `count` of the next operations. `data` stands for the whole payload.
    pub(super) fn next_call(&self, count: usize, data: WriteData) -> QueuedOperations {
        let (earlier, later) = self.operations.split_at(self.sent);
        let operations = later[..count.min(later.len())].to_vec();
        let bytes = |operations: &[QueuedOperation]| {
            operations
                .iter()
                .map(|one| one.bytes as usize)
                .sum::<usize>()
        };
        QueuedOperations {
            after: self.after,
            data: match data {
                WriteData::Inline(data) => {
                    WriteData::Inline(data.slice(bytes(earlier)..).slice(..bytes(&operations)))
                }
                staged => staged,
            },
            skipped_parts: earlier.iter().filter(|one| one.bytes > 0).count(),
            operations,
        }
    }

    /// Notes that the leader has carried out the operations up to this position.
    pub(super) fn note_sent(&mut self, position: u64) {
        self.after = position;
        self.sent = self
            .operations
            .partition_point(|operation| operation.position <= position);
    }
}
