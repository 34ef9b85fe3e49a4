//! Takes back operations that a follower has got from the tail, so that its next start need not rebuild all rows.
//!
//! ```text
//! replay_undoable: keep the former rows --stop--> undo record --next start--> the rows as of the last journal
//! ```
//!
//! Former rows get a checksum at once, because a bit that flipped in them would enter the table with a right sum.

use super::table::{Layer, ReadRows, TableError};
use super::{Namespace, NamespaceError, Replayed};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// Limit on the former rows in memory, which is enough for about 50,000 new files. Beyond it, the operations so far
/// cannot be taken back.
const UNDO_BYTES_MAX: usize = 16 << 20;

type FormerRows = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The encoded rows that one commit has replaced.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct UndoStep {
    rows: Vec<u8>,
    crc: u32,
}

#[derive(Debug, Default)]
struct UndoSteps {
    /// An operation has several steps if it was a long cut.
    by_operation: BTreeMap<u64, Vec<UndoStep>>,
    bytes: usize,
}

/// The former rows of the operations that can be taken back.
#[derive(Debug, Default)]
pub(super) struct UndoLog(Mutex<UndoSteps>);

#[derive(Serialize, Deserialize)]
struct UndoRecord {
    /// The last operation that the rows must have, and the last one that they have afterwards.
    from: u64,
    to: u64,
    steps: Vec<UndoStep>,
}

impl Namespace {
    /// Like [`Self::replay`], and keeps what [`Self::undo_record`] needs to take the operation back.
    #[doc(hidden)]
    pub fn replay_undoable(&self, record: &[u8]) -> Result<Replayed, NamespaceError> {
        self.replay_as(record, true)
    }

    /// Frees what was kept to take back the operations up to this one.
    #[doc(hidden)]
    pub fn forget_undo(&self, last: u64) {
        let log = &mut *self.undo_log.0.lock();
        for (_, steps) in log.by_operation.extract_if(..=last, |_, _| true) {
            log.bytes -= steps.iter().map(|step| step.rows.len()).sum::<usize>();
        }
    }

    /// Keeps the rows that these changes of an operation are about to replace. The caller holds the lock of the
    /// operations.
    pub(super) fn begin_undo(&self, sequence: u64, changes: &Layer) {
        let mut log = self.undo_log.0.lock();
        log.by_operation.insert(sequence, Vec::new());
        drop(log);
        self.continue_undo(sequence, changes);
    }

    /// Like [`Self::begin_undo`], for further changes. Does nothing unless the operation can be taken back.
    pub(super) fn continue_undo(&self, sequence: u64, changes: &Layer) {
        let log = &mut *self.undo_log.0.lock();
        let Some(steps) = log.by_operation.get_mut(&sequence) else {
            return;
        };
        let view = self.table.view();
        let former = |key: &Vec<u8>| Ok((key.clone(), view.get(key)?.map(|row| row.to_vec())));
        let former: Result<FormerRows, TableError> = changes.keys().map(former).collect();
        match former.ok().and_then(|rows| postcard::to_vec(&rows).ok()) {
            Some(rows) if log.bytes + rows.len() <= UNDO_BYTES_MAX => {
                log.bytes += rows.len();
                let crc = crc32fast::hash(&rows);
                steps.push(UndoStep { rows, crc });
            }
            _ => *log = UndoSteps::default(),
        }
    }

    /// Returns the input of [`Self::undo`] that takes back all operations after this one, if that is possible.
    #[doc(hidden)]
    pub fn undo_record(&self, to: u64) -> Option<Vec<u8>> {
        let meta = self.writer.lock();
        let from = meta.applied_sequence;
        let log = self.undo_log.0.lock();
        let later = log.by_operation.range(to + 1..);
        // A further step of a cut would change the rows, but not their sequence.
        let is_complete = meta.pending_cut.is_none()
            && to <= from
            && (later.clone().map(|(sequence, _)| *sequence)).eq(to + 1..=from);
        let steps = later.flat_map(|(_, steps)| steps).cloned().collect();
        let record = is_complete.then_some(UndoRecord { from, to, steps })?;
        let mut encoded = postcard::to_vec(&record).ok()?;
        encoded.extend(crc32fast::hash(&encoded).to_le_bytes());
        Some(encoded)
    }

    /// Takes operations back in the closed namespace in `dir`. After an error, it must be [reset](Self::reset).
    #[doc(hidden)]
    pub fn undo(dir: &Path, record: &[u8]) -> Result<(), NamespaceError> {
        const DAMAGED: NamespaceError = NamespaceError::Unusable("its undo record is damaged");
        let record = (record.split_last_chunk())
            .filter(|(body, crc)| crc32fast::hash(body).to_le_bytes() == **crc)
            .and_then(|(body, _)| postcard::from_bytes::<UndoRecord>(body).ok())
            .ok_or(DAMAGED)?;
        let mut oldest = Layer::new();
        for UndoStep { rows, crc } in record.steps.iter().rev() {
            let former = postcard::from_bytes::<FormerRows>(rows).ok();
            let former = former.filter(|_| crc32fast::hash(rows) == *crc);
            let former = former.ok_or(DAMAGED)?.into_iter();
            oldest.extend(former.map(|(key, row)| (key, row.map(Into::into))));
        }
        let namespace = Self::open(dir)?;
        if namespace.applied_sequence() != record.from {
            return Err(NamespaceError::Unusable("it has changed since the stop"));
        }
        namespace.table.commit(oldest);
        namespace.flush()
    }
}
