//! Checkpoints: dumps a namespace as batches of rows and loads it again.
//!
//! A batch is `version of the volume (1) | (key length u16 LE, value length u32 LE, key, value)*`, about 256 KiB long.
//! The meta row is included, so that a loaded namespace knows its applied sequence. The meta row is written last when
//! loading, so that an interrupted load is noticed when the namespace is opened.

use super::operation::{FORMAT_FIRST, RECORD_VERSION};
use super::rows::{META_KEY, MetaRow};
use super::table::{DamageMark, NamespaceTable, Replacement, RowSum, SUM_KEY, TableError, sum_of};
use super::{Namespace, NamespaceError, ReplayStep};
use crate::pinned_rows::PinnedScan;
use fjall::Slice;

/// Size at which a batch is complete.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum length of a batch that is accepted. It exceeds `BATCH_BYTES`, because a row of the largest size may follow a
/// nearly full batch.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

const OUT_OF_ORDER: NamespaceError = NamespaceError::Checkpoint("its rows are not in order");

/// A consistent dump of the rows. Operations continue while it is read.
pub struct RowDump {
    sequence: u64,
    format: u8,
    rows: PinnedScan,
    ended: bool,
    sum: RowSum,
    damage: DamageMark,
}

impl std::fmt::Debug for RowDump {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RowDump")
            .field("sequence", &self.sequence)
            .finish_non_exhaustive()
    }
}

impl RowDump {
    pub(super) fn new(meta: &MetaRow, table: &NamespaceTable) -> Self {
        let (rows, sum) = table.snapshot();
        Self {
            sequence: meta.applied_sequence,
            format: meta.format,
            rows,
            sum,
            ended: false,
            damage: table.damage().clone(),
        }
    }

    /// Number of the last operation in the dump. Replay continues with the next one.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the check for the batches of this dump, as they are read back from where they were stored.
    #[doc(hidden)]
    pub fn check(&self) -> DumpCheck {
        DumpCheck {
            missing: self.sum,
            load: LoadCheck::default(),
            damage: self.damage.clone(),
        }
    }
}

/// Proves that batches can be loaded, without storing their rows.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct LoadCheck {
    last_key: Vec<u8>,
    has_failed: bool,
}

impl LoadCheck {
    /// Adds the next batch.
    pub fn rows(&mut self, batch: &[u8]) {
        self.visit(batch, |_, _| {});
    }

    fn visit(&mut self, batch: &[u8], mut visit: impl FnMut(&[u8], &[u8])) {
        let visited = visit_rows(batch, |key, value| {
            if *key <= *self.last_key {
                return Err(OUT_OF_ORDER);
            }
            key.clone_into(&mut self.last_key);
            visit(key, value);
            Ok(())
        });
        self.has_failed |= visited.is_err();
    }

    /// Whether all batches so far are well-formed and in order.
    pub const fn has_passed(&self) -> bool {
        !self.has_failed
    }
}

/// Proves that batches can be loaded, and have exactly the rows that the operations have made.
#[doc(hidden)]
#[derive(Debug)]
pub struct DumpCheck {
    missing: RowSum,
    load: LoadCheck,
    damage: DamageMark,
}

impl DumpCheck {
    /// Adds the next batch.
    pub fn rows(&mut self, batch: &[u8]) {
        self.load
            .visit(batch, |key, value| self.missing -= sum_of(key)(Some(value)));
    }

    /// Gives the verdict. After a failure, the namespace [has a memory error](Namespace::has_memory_error).
    pub fn finish(self) -> Result<(), NamespaceError> {
        if self.load.has_passed() && self.missing.0 == 0 {
            return Ok(());
        }
        self.damage.set_memory_error(true);
        Err(NamespaceError::Checkpoint("rows have changed in memory"))
    }
}

impl Iterator for RowDump {
    type Item = Result<Vec<u8>, NamespaceError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let mut batch = vec![self.format];
        while batch.len() < BATCH_BYTES {
            let Some(row) = self.rows.next() else {
                self.ended = true;
                break;
            };
            match row {
                Ok((key, value)) => push(&mut batch, &key, &value),
                Err(source) => {
                    self.ended = true;
                    return Some(Err(self.damage.failed("read the rows", source).into()));
                }
            }
        }
        (batch.len() > 1).then_some(Ok(batch))
    }
}

fn push(batch: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let key_bytes = u16::try_from(key.len()).expect("keys are an id and a name of 255 bytes");
    let value_bytes = u32::try_from(value.len()).expect("values are at most 64 KiB");
    batch.extend_from_slice(&key_bytes.to_le_bytes());
    batch.extend_from_slice(&value_bytes.to_le_bytes());
    batch.extend_from_slice(key);
    batch.extend_from_slice(value);
}

fn split(batch: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (key_bytes, rest) = batch.split_first_chunk::<2>()?;
    let (value_bytes, rest) = rest.split_first_chunk::<4>()?;
    let (key, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*key_bytes)))?;
    let value_bytes = usize::try_from(u32::from_le_bytes(*value_bytes)).ok()?;
    let (value, rest) = rest.split_at_checked(value_bytes)?;
    Some((key, value, rest))
}

fn visit_rows(
    batch: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), NamespaceError>,
) -> Result<(), NamespaceError> {
    let mut rest = match batch.split_first() {
        Some((&version, _)) if !(FORMAT_FIRST..=RECORD_VERSION).contains(&version) => {
            return Err(NamespaceError::Batch { version });
        }
        Some((_, rest)) if batch.len() <= BATCH_BYTES_MAX => rest,
        Some(_) => return Err(NamespaceError::Checkpoint("a batch is too long")),
        None => return Err(NamespaceError::Batch { version: 0 }),
    };
    while !rest.is_empty() {
        let (key, value, after) =
            split(rest).ok_or(NamespaceError::Checkpoint("a batch is cut short"))?;
        visit(key, value)?;
        rest = after;
    }
    Ok(())
}

/// Loads a checkpoint. If the loader is dropped before [`Loader::finish`], the namespace stays as it was.
#[derive(Debug)]
pub struct Loader<'a> {
    namespace: &'a Namespace,
    rows: Replacement,
    meta: Option<Slice>,
}

impl<'a> Loader<'a> {
    pub(super) fn new(namespace: &'a Namespace, rows: Replacement) -> Self {
        Self {
            namespace,
            rows,
            meta: None,
        }
    }

    /// Adds a batch. The batches must be in their original order.
    pub fn rows(&mut self, batch: &[u8]) -> Result<(), NamespaceError> {
        visit_rows(batch, |key, value| {
            match key {
                META_KEY => self.meta = Some(value.into()),
                // An older version dumps this row too, if it has opened a namespace of this version.
                SUM_KEY => {}
                _ if self.rows.accepts(key) => self.rows.push(key, value)?,
                _ => return Err(OUT_OF_ORDER),
            }
            Ok(())
        })
    }

    /// Returns the meta row, and all others.
    pub(super) fn into_rows(self) -> Result<(Replacement, Slice), NamespaceError> {
        let meta = self
            .meta
            .ok_or(NamespaceError::Checkpoint("it has no meta row"))?;
        Ok((self.rows, meta))
    }

    /// Completes the load and returns the applied sequence, which must match the sequence of the checkpoint.
    pub fn finish(self) -> Result<u64, NamespaceError> {
        let namespace = self.namespace;
        let (rows, meta) = self.into_rows()?;
        let decoded = MetaRow::decode(&meta).map_err(TableError::from)?;
        let replace = || {
            namespace.note_replacement();
            Ok(namespace.table.replace(rows, meta)?)
        };
        namespace.while_locked(|| namespace.observed(ReplayStep::Checkpoint, replace))?;
        namespace.set_meta(decoded)?;
        Ok(decoded.applied_sequence)
    }
}
