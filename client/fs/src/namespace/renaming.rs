//! Gives a datafile that came from a tail another id.
//!
//! The writer that continues a tail after a break has only the beginning of its datafiles, and the former writer may
//! have pushed them whole. So it pushes them under new ids, and its journal has the same operations with these ids.

use super::extents::{self, FileExtent};
use super::history;
use super::operation::{Action, Ino, Operation, RECORD_BYTES_MAX, RecordError};
use super::rows::{extent_key, held_key, live_key};
use super::table::{Draft, ReadRows, TableError};
use super::{Namespace, NamespaceError};
use fjall::Slice;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

impl Operation {
    fn datafiles_mut(&mut self) -> Vec<&mut DatafileId> {
        let mut ids = Vec::new();
        for action in std::iter::once(&mut self.action).chain(&mut self.also) {
            match action {
                Action::Write { extents, .. } => {
                    ids.extend(extents.iter_mut().map(|extent| &mut extent.datafile));
                }
                Action::Relocate {
                    copies, sources, ..
                } => {
                    ids.extend(copies.iter_mut().map(|copy| &mut copy.datafile));
                    ids.extend(sources.iter_mut().map(|(datafile, _)| datafile));
                }
                Action::Released { datafiles } => ids.extend(datafiles),
                Action::MarkLost { datafile, .. } => ids.push(datafile),
                _ => {}
            }
        }
        ids
    }

    /// The files to which this operation may give extents that they did not have.
    fn files_with_new_extents(&self) -> Vec<Ino> {
        let of_action = |action: &Action| match action {
            Action::Write { ino, .. } | Action::Share { to: ino, .. } => vec![*ino],
            Action::Relocate { files, former, .. } => {
                let of_snapshots = former.iter().map(|extent| extent.ino);
                let present = files.iter().map(|range| range.ino);
                present.chain(of_snapshots).collect()
            }
            _ => Vec::new(),
        };
        self.actions().flat_map(of_action).collect()
    }
}

/// A journal record in which datafiles may have got other ids.
#[derive(Debug, Clone, Copy)]
pub struct RenamableRecord<'a>(pub &'a [u8]);

impl RenamableRecord<'_> {
    /// Returns the record with the ids that `id_of` gives.
    pub fn with_ids(
        self,
        id_of: impl Fn(DatafileId) -> DatafileId,
    ) -> Result<Vec<u8>, RecordError> {
        let mut operation = Operation::decode(self.0)?;
        for id in operation.datafiles_mut() {
            *id = id_of(*id);
        }
        let record = operation.encode_as(self.0[0]);
        match record.len() {
            ..=RECORD_BYTES_MAX => Ok(record),
            bytes => Err(RecordError::Length(bytes)),
        }
    }

    /// Returns each id of this record for which `other` has another one, together with that one. Returns `None` if the
    /// two are not the same operation.
    pub fn renamings_in(self, other: &[u8]) -> Option<BTreeSet<(DatafileId, DatafileId)>> {
        let mut pairs = BTreeSet::new();
        if self.0 == other {
            return Some(pairs);
        }
        let mut own = Operation::decode(self.0).ok()?;
        let mut other = Operation::decode(other).ok()?;
        for (one, two) in own.datafiles_mut().into_iter().zip(other.datafiles_mut()) {
            let former = std::mem::replace(one, *two);
            pairs.extend((former != *two).then_some((former, *two)));
        }
        (own == other).then_some(pairs)
    }

    /// Whether `other` is the same operation, whatever ids it has.
    pub fn is_same_as(self, other: &[u8]) -> bool {
        self.renamings_in(other).is_some()
    }
}

/// Moves the extents of a file, or those that only its snapshots have, and returns their bytes.
fn move_extents(
    draft: &mut Draft<'_>,
    (ino, of_snapshots): (Ino, bool),
    (from, to): (DatafileId, DatafileId),
) -> Result<u64, TableError> {
    let prefix: &[u8] = if of_snapshots { b"h" } else { b"" };
    let [first, end] = [0, u64::MAX].map(|offset| [prefix, &extent_key(ino, offset)].concat());
    let mut moved: Vec<(Vec<u8>, Slice)> = Vec::new();
    let mut bytes = 0;
    draft.scan(&first, &end, &mut |key, value| {
        let row = match of_snapshots {
            true => history::decode(value),
            false => Some(value.clone()),
        };
        let extent = row.map(|row| FileExtent::decode(&key[prefix.len()..], &row));
        if let Some(extent) = extent.transpose()?.filter(|extent| extent.datafile == from) {
            bytes += extent.bytes;
            let row = extents::encode(&FileExtent {
                datafile: to,
                ..extent
            });
            moved.push(match of_snapshots {
                true => (key.to_vec(), history::encode(Some(&row))),
                false => (key.to_vec(), row),
            });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    moved.into_iter().for_each(|(key, row)| draft.put(key, row));
    Ok(bytes)
}

impl Namespace {
    /// Makes the rows what they would be if `records` had named the datafile `to` instead of `from`. Returns false, and
    /// changes nothing, if other records have used one of the two as well. No journal has this change, so the caller
    /// must flush it.
    #[doc(hidden)]
    pub fn rename_datafile<'a>(
        &self,
        (from, to): (DatafileId, DatafileId),
        records: impl Iterator<Item = &'a [u8]>,
    ) -> Result<bool, NamespaceError> {
        let mut files = BTreeSet::new();
        for record in records {
            files.extend(Operation::decode(record)?.files_with_new_extents());
        }
        let _meta = self.lock_without_cut()?;
        self.table.check()?;
        let mut draft = Draft::new(self.table.view());
        for of_snapshots in [false, true] {
            let key_of = if of_snapshots { held_key } else { live_key };
            let Some(counter) = draft.get(&key_of(from))? else {
                continue;
            };
            let mut moved = 0;
            for ino in &files {
                moved += move_extents(&mut draft, (*ino, of_snapshots), (from, to))?;
            }
            if draft.get_as(&key_of(from))? != Some(moved) || draft.get(&key_of(to))?.is_some() {
                return Ok(false);
            }
            draft.delete(key_of(from));
            draft.put(key_of(to), counter);
        }
        self.forget_undo(u64::MAX);
        self.table.commit(draft.finish());
        Ok(true)
    }
}
