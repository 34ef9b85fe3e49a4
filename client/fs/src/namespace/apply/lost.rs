//! Applies the acceptance of a loss: extents are split, and their lost parts refer to [`LOST_DATAFILE`].
//!
//! A row serves all snapshots after the previous kept row of its key. The parts of a split extent have other keys, and
//! must be seen by exactly these snapshots. So the earlier snapshots get a kept row for each of the new keys.

use super::{Application, ApplyError, Outcome};
use crate::namespace::extents::{self, FileExtent, LOST_DATAFILE};
use crate::namespace::history;
use crate::namespace::operation::Ino;
use crate::namespace::rows::{self, extent_key, history_key, list_key};
use crate::namespace::table::ReadRows;
use fjall::Slice;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// Stands for the current rows among the numbers of snapshots.
const PRESENT: u64 = u64::MAX;

/// The values of one key, each under the newest snapshot that sees it. [`PRESENT`] is always there.
type ExtentVersions = BTreeMap<u64, Option<FileExtent>>;

impl Application<'_, '_> {
    pub(super) fn mark_lost(
        &mut self,
        datafile: DatafileId,
        lost: &Range<u64>,
        (ino, start): (Ino, u64),
    ) -> Outcome {
        let mut previous = None;
        for (number, extent) in self.extent_versions(ino, start)? {
            if let Some(extent) = extent.filter(|extent| extent.datafile == datafile)
                && let Some(hit) = extent.stored_in(lost)
            {
                let parts = [
                    extent.stored_in(&(0..lost.start)),
                    Some(FileExtent {
                        datafile: LOST_DATAFILE,
                        ..hit
                    }),
                    extent.stored_in(&(lost.end..u64::MAX)),
                ];
                for part in parts.into_iter().flatten() {
                    self.show_between(ino, part, previous, number)?;
                }
            }
            previous = Some(number);
        }
        Ok(())
    }

    fn extent_versions(&self, ino: Ino, start: u64) -> Result<ExtentVersions, ApplyError> {
        let key = extent_key(ino, start);
        let decode = |row: Option<Slice>| row.map(|row| FileExtent::decode(&key, &row)).transpose();
        let mut versions = ExtentVersions::from([(PRESENT, decode(self.draft.get(&key)?)?)]);
        self.draft.scan(
            &history_key(&key, 0),
            &history_key(&key, PRESENT),
            &mut |kept_key, kept| {
                let damaged = || rows::undecodable(kept_key, "no former row".into());
                let (_, number) = history::split(kept_key).ok_or_else(damaged)?;
                versions.insert(number, decode(history::decode(kept))?);
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(versions)
    }

    /// Makes the snapshots after `previous` and up to `last` see an extent. All others keep what they see at its key.
    fn show_between(
        &mut self,
        ino: Ino,
        extent: FileExtent,
        previous: Option<u64>,
        last: u64,
    ) -> Outcome {
        let old = self.extent_versions(ino, extent.start)?;
        let within = old
            .keys()
            .copied()
            .filter(|number| Some(*number) > previous && *number < last);
        let mut new: ExtentVersions = within
            .chain([last])
            .map(|number| (number, Some(extent)))
            .collect();
        if let Some(previous) = previous {
            new.insert(
                previous,
                old.range(previous..).next().and_then(|(_, seen)| *seen),
            );
        }
        let key = extent_key(ino, extent.start);
        for (number, value) in new {
            let count = if number == PRESENT {
                extents::count_live
            } else {
                extents::count_held
            };
            if let Some(Some(replaced)) = old.get(&number) {
                count(self.draft, replaced.datafile, -i128::from(replaced.bytes))?;
            }
            if let Some(added) = value {
                count(self.draft, added.datafile, i128::from(added.bytes))?;
            }
            if number == PRESENT {
                extents::put(self.draft, ino, extent);
            } else {
                let row = value.as_ref().map(extents::encode);
                self.draft
                    .put(history_key(&key, number), history::encode(row.as_ref()));
                self.draft.put(list_key(number, &key), Slice::empty());
            }
        }
        Ok(())
    }
}
