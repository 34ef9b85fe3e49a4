//! Applies the relocation of data that compaction has copied, and the joining of extents.
//!
//! Files may change while their data is copied. So a relocation only changes extents that still refer to the copied
//! bytes. Any other reference to the old datafile keeps it alive. Only the place of an extent changes, not its start or
//! length, so snapshots can keep using the current rows.

use super::{Application, ApplyError, Outcome};
use crate::namespace::extents::{self, FileExtent};
use crate::namespace::operation::{FileRange, FormerExtent};
use crate::namespace::rows::{extent_key, history_key};
use crate::namespace::table::ReadRows;
use crate::namespace::{fragments, history};
use crate::store_api::DataExtent;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;

/// The copies that compaction has made, keyed by the datafile and offset from which their bytes were copied.
struct Copies<'a>(BTreeMap<(DatafileId, u64), &'a DataExtent>);

impl<'a> Copies<'a> {
    fn new(copies: &'a [DataExtent], sources: &[(DatafileId, u64)]) -> Result<Self, ApplyError> {
        if copies.len() != sources.len() {
            return Err(ApplyError::Inconsistent(
                "copies and sources of a relocation differ in number",
            ));
        }
        Ok(Self(sources.iter().copied().zip(copies).collect()))
    }

    /// Returns the extent at its new location, or `None` if no single copy contains all its bytes.
    fn of(&self, extent: &FileExtent) -> Option<FileExtent> {
        let places = (extent.datafile, 0)..=(extent.datafile, extent.offset);
        let (&(_, start), copy) = self.0.range(places).next_back()?;
        let skipped = extent.offset - start;
        let whole = skipped.checked_add(extent.bytes)? <= u64::from(copy.bytes);
        whole.then_some(FileExtent {
            datafile: copy.datafile,
            offset: copy.offset + skipped,
            ..*extent
        })
    }
}

impl Application<'_, '_> {
    pub(super) fn relocate(
        &mut self,
        copies: &[DataExtent],
        sources: &[(DatafileId, u64)],
        files: &[FileRange],
        former: &[FormerExtent],
    ) -> Outcome {
        let copies = Copies::new(copies, sources)?;
        for range in files {
            let end = range.offset.checked_add(range.bytes);
            let end = end.ok_or(ApplyError::TooBig)?;
            let found = extents::overlapping(self.draft, range.ino, range.offset, end, usize::MAX)?;
            for extent in found {
                if let Some(moved) = copies.of(&extent) {
                    extents::count_live(self.draft, extent.datafile, -i128::from(extent.bytes))?;
                    extents::count_live(self.draft, moved.datafile, i128::from(extent.bytes))?;
                    extents::put(self.draft, range.ino, moved);
                }
            }
        }
        for place in former {
            let key = extent_key(place.ino, place.offset);
            let kept_key = history_key(&key, place.snapshot);
            let kept = self.draft.get(&kept_key)?;
            let Some(row) = kept.and_then(|kept| history::decode(&kept)) else {
                continue;
            };
            let extent = FileExtent::decode(&key, &row)?;
            if let Some(moved) = copies.of(&extent) {
                extents::count_held(self.draft, extent.datafile, -i128::from(extent.bytes))?;
                extents::count_held(self.draft, moved.datafile, i128::from(extent.bytes))?;
                self.draft
                    .put(kept_key, history::encode(Some(&extents::encode(&moved))));
            }
        }
        Ok(())
    }

    /// Replaces each list of joinable extents by one extent. Every snapshot sees either all of a list or none of it.
    pub(super) fn join_extents(&mut self, range: FileRange) -> Outcome {
        for list in fragments::joinable(self.draft, range)? {
            let bytes = list.iter().map(|extent| extent.bytes).sum();
            for extent in &list[1..] {
                self.draft.delete(extent_key(range.ino, extent.start));
            }
            extents::put(self.draft, range.ino, FileExtent { bytes, ..list[0] });
        }
        Ok(())
    }
}
