//! Plans which bytes of the chosen datafiles are copied, and in which order. Pure: no I/O.
//!
//! Several files may share bytes. Every byte is copied once, and all extents that refer to it move together. The copies
//! are listed in the order in which they are stored, so that every chunk of an evicted datafile is fetched once.

use crate::namespace::{FileExtent, Owner};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;

/// Maximum number of references to the chosen datafiles that are kept in memory. Each takes 64 bytes.
const REFERENCES_MAX: usize = 1 << 20;

/// A range of a datafile, and the file or snapshot that refers to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Reference {
    offset: u64,
    bytes: u64,
    owner: Owner,
}

/// Bytes that are copied together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedCopy {
    /// The datafile that holds the bytes now.
    pub datafile: DatafileId,
    /// Offset of the bytes in that datafile.
    pub offset: u64,
    /// Number of bytes to copy.
    pub bytes: u64,
    /// The files and snapshots that use the bytes, sorted.
    pub owners: Vec<Owner>,
}

/// The references to the datafiles that are to be rewritten.
#[derive(Debug)]
pub struct References {
    /// The datafiles to rewrite, the most worthwhile first.
    chosen: Vec<DatafileId>,
    found: BTreeMap<DatafileId, Vec<Reference>>,
    count: usize,
    limit: usize,
    /// Whether the first datafile is kept, however many references it has.
    keeps_first: bool,
}

impl References {
    /// Creates an empty collection of references to the `chosen` datafiles. List the datafile that is most worth
    /// rewriting first.
    pub fn to(chosen: Vec<DatafileId>) -> Self {
        Self {
            found: chosen.iter().map(|id| (*id, Vec::new())).collect(),
            chosen,
            count: 0,
            limit: REFERENCES_MAX,
            keeps_first: true,
        }
    }

    /// Like [`Self::to`], but the first datafile is left out too if its references do not fit. Files that share bytes
    /// can refer to one datafile any number of times.
    #[doc(hidden)]
    pub fn to_optional(chosen: Vec<DatafileId>) -> Self {
        Self {
            keeps_first: false,
            ..Self::to(chosen)
        }
    }

    /// Whether all datafiles were left out.
    #[doc(hidden)]
    pub const fn is_empty(&self) -> bool {
        self.chosen.is_empty()
    }

    /// Records an extent if it lies in one of the chosen datafiles. If there are too many references, the least
    /// worthwhile datafile is left for a later compaction.
    pub fn add(&mut self, owner: Owner, extent: &FileExtent) {
        let Some(references) = self.found.get_mut(&extent.datafile) else {
            return;
        };
        references.push(Reference {
            offset: extent.offset,
            bytes: extent.bytes,
            owner,
        });
        self.count += 1;
        while self.count > self.limit && self.chosen.len() > usize::from(self.keeps_first) {
            let last = self.chosen.pop().unwrap_or_default();
            self.count -= self.found.remove(&last).map_or(0, |removed| removed.len());
        }
    }

    /// Returns the copies that are needed so that nothing refers to the chosen datafiles any more.
    pub fn into_copies(mut self) -> Vec<PlannedCopy> {
        let mut copies: Vec<PlannedCopy> = Vec::new();
        for datafile in self.chosen {
            let mut references = self.found.remove(&datafile).unwrap_or_default();
            references.sort_unstable();
            let first = copies.len();
            for Reference {
                offset,
                bytes,
                owner,
            } in references
            {
                match copies[first..].last_mut() {
                    Some(copy) if offset < copy.offset + copy.bytes => {
                        copy.bytes = copy.bytes.max(offset + bytes - copy.offset);
                        copy.owners.push(owner);
                    }
                    _ => copies.push(PlannedCopy {
                        datafile,
                        offset,
                        bytes,
                        owners: vec![owner],
                    }),
                }
            }
        }
        for copy in &mut copies {
            copy.owners.sort_unstable();
        }
        copies
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::{FileRange, Ino};
    use proptest::prelude::*;

    /// Adds the use of a part of a datafile by a file.
    fn add(
        references: &mut References,
        ino: u64,
        (datafile, offset, bytes): (u64, u64, u64),
        start: u64,
    ) {
        let owner = FileRange {
            ino: Ino(ino),
            offset: start,
            bytes,
        };
        let extent = FileExtent {
            start,
            datafile: DatafileId(datafile),
            offset,
            bytes,
        };
        references.add(Owner::File(owner), &extent);
    }

    #[test]
    fn shared_bytes_are_copied_once_in_the_order_of_the_datafiles() {
        let mut references = References::to(vec![DatafileId(1), DatafileId(2)]);
        add(&mut references, 5, (2, 100, 10), 0);
        add(&mut references, 5, (1, 50, 10), 10);
        add(&mut references, 6, (1, 55, 20), 0);
        add(&mut references, 6, (3, 0, 20), 20);
        let copies = references.into_copies();
        let places: Vec<_> = copies
            .iter()
            .map(|c| (c.datafile.0, c.offset, c.bytes, c.owners.len()))
            .collect();
        assert_eq!(places, [(1, 50, 25, 2), (2, 100, 10, 1)]);
    }

    #[test]
    fn too_many_references_leave_the_last_datafile_for_later() {
        let mut references = References::to(vec![DatafileId(2), DatafileId(1)]);
        references.limit = 3;
        for at in 0..2 {
            add(&mut references, 5, (1, at * 10, 5), at * 10);
            add(&mut references, 6, (2, at * 10, 5), at * 10);
        }
        let copies = references.into_copies();
        assert!(copies.len() == 2 && copies.iter().all(|copy| copy.datafile == DatafileId(2)));
    }

    /// The limit did not apply to the last datafile, to which clones can refer any number of times.
    #[test]
    fn the_references_to_one_datafile_stay_within_the_limit() {
        for extents in [30, 300] {
            let mut references = References::to_optional(vec![DatafileId(1), DatafileId(2)]);
            references.limit = 10;
            for at in 0..extents {
                add(&mut references, 5, (1, 0, 5), at * 10);
                assert!(references.found.values().map(Vec::len).sum::<usize>() <= 10);
            }
            assert!(references.is_empty() && references.into_copies().is_empty());
        }
    }

    proptest! {
        #[test]
        fn every_reference_lies_in_exactly_one_copy(
            extents in prop::collection::vec((1..4_u64, 0..200_u64, 1..60_u64), 0..60),
        ) {
            let mut references = References::to((1..3).map(DatafileId).collect());
            let mut expected = std::collections::BTreeSet::new();
            for ((datafile, offset, bytes), start) in extents.into_iter().zip((0..).step_by(100)) {
                add(&mut references, 2, (datafile, offset, bytes), start);
                if datafile < 3 {
                    expected.extend((offset..offset + bytes).map(|at| (datafile, at)));
                }
            }
            let mut copied = std::collections::BTreeSet::new();
            for copy in references.into_copies() {
                for at in copy.offset..copy.offset + copy.bytes {
                    prop_assert!(copied.insert((copy.datafile.0, at)), "{} is copied twice", at);
                }
            }
            prop_assert_eq!(copied, expected);
        }
    }
}
