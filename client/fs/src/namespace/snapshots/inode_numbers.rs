//! The inode numbers of files in snapshots.
//!
//! JavaScript and many JSON parsers round numbers from 2^53 on, and then take different files for hard links of the
//! same file. So the layout keeps the highest bits zero for as long as possible. Numbers are below 2^53 for the first
//! 259,000 snapshots (29 years of hourly ones) and the first 34 billion files.
//!
//! ```text
//!                 63           57 56        35 34            0
//! today          |        0        |          inode           |   42 bits of inode
//! in a snapshot  | rest of inode |    slot    | low of inode  |
//! ```
//!
//! The slot is a bit field that encodes the snapshot's number. Slots below 128 would give the numbers of current files.
//! Multiples of 128 are left out as well, so that a file handle from an older version of qsfs, which had the snapshot's
//! number in the upper 22 bits, cannot refer to another file. Shared mounts, which never gave out such handles, use
//! these slots for the aliases of directories.

use crate::namespace::Ino;

/// Number of bits that identify the inode itself, without its snapshot. They suffice for seven years of 20,000 new
/// files per second.
const INO_BITS: u32 = 42;
/// Number of low bits of an inode number that keep their position in the inode's number within a snapshot.
const LOW_BITS: u32 = 35;
const SLOT_BITS: u32 = u64::BITS - INO_BITS;
/// The number of slots that would give numbers of current files, and the distance between the slots that are left out.
const SLOT_GROUP: u64 = 1 << (INO_BITS - LOW_BITS);

/// Highest number that a snapshot can have.
pub(in crate::namespace) const SNAPSHOT_NUMBER_MAX: u64 = 4_000_000;
/// A pseudo snapshot number for the hidden directory that lists the snapshots. It is encoded as the first slot.
const LIST: u64 = SNAPSHOT_NUMBER_MAX + 1;
/// A pseudo snapshot number for slots that are left out. No snapshot has this number.
const UNKNOWN: u64 = LIST + 1;

/// The inodes of the directory that lists the snapshots by date. Each kind has a pseudo snapshot number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub(crate) enum DatedInode {
    /// The directory itself. Its own number is that of the directory whose snapshots it lists.
    Directory = UNKNOWN + 1,
    /// A symlink to a snapshot. Its own number is that of the snapshot.
    Link,
    /// A file that tells media servers to skip the directory.
    Marker,
}

const fn low(value: u64, bits: u32) -> u64 {
    value & ((1 << bits) - 1)
}

impl Ino {
    /// Returns the number of this inode within the snapshot `number`.
    pub const fn in_snapshot(self, number: u64) -> Self {
        let own = self.today().0;
        let index = match number {
            0 => return Self(own),
            LIST => 0,
            number => number,
        };
        self.in_slot(SLOT_GROUP + 1 + index + index / (SLOT_GROUP - 1))
    }

    const fn in_slot(self, slot: u64) -> Self {
        let own = self.today().0;
        let rest = own >> LOW_BITS;
        Self(low(own, LOW_BITS) | (slot << LOW_BITS) | (rest << (LOW_BITS + SLOT_BITS)))
    }

    /// Returns the number of a current inode, and then further numbers for it that no other inode has.
    #[doc(hidden)]
    pub fn aliases(self) -> impl Iterator<Item = Self> {
        let further =
            (1..(1 << SLOT_BITS) / SLOT_GROUP).map(move |index| self.in_slot(index * SLOT_GROUP));
        std::iter::once(self).chain(further)
    }

    /// Returns the inode that has this number among its [`Self::aliases`].
    #[doc(hidden)]
    pub const fn without_alias(self) -> Self {
        match self.snapshot() {
            UNKNOWN => self.today(),
            _ => self,
        }
    }

    /// Returns the inode number of the hidden directory that lists the snapshots of this directory.
    pub(crate) const fn in_snapshot_list(self) -> Self {
        self.in_snapshot(LIST)
    }

    /// Whether this is a hidden directory that lists the snapshots of a directory, or a file that is made up for such a
    /// list. These inodes have no rows.
    pub const fn is_snapshot_list(self) -> bool {
        self.snapshot() == LIST || self.dated().is_some()
    }

    /// Returns the inode of this kind that has this number as its own.
    pub(crate) const fn as_dated(self, kind: DatedInode) -> Self {
        self.in_snapshot(kind as u64)
    }

    /// Returns what this inode is in the list by date, if it belongs to one.
    pub(crate) const fn dated(self) -> Option<DatedInode> {
        match self.snapshot().checked_sub(DatedInode::Directory as u64) {
            Some(0) => Some(DatedInode::Directory),
            Some(1) => Some(DatedInode::Link),
            Some(2) => Some(DatedInode::Marker),
            _ => None,
        }
    }

    /// Returns the snapshot that the inode number belongs to, or 0 for a current file.
    pub const fn snapshot(self) -> u64 {
        if self.0 >> INO_BITS == 0 {
            return 0;
        }
        let slot = low(self.0 >> LOW_BITS, SLOT_BITS);
        if slot < SLOT_GROUP || slot.is_multiple_of(SLOT_GROUP) {
            return UNKNOWN;
        }
        match slot - SLOT_GROUP - slot / SLOT_GROUP {
            0 => LIST,
            number => number,
        }
    }

    /// Returns the number that this inode has outside of snapshots.
    pub const fn today(self) -> Self {
        if self.0 >> INO_BITS == 0 {
            return self;
        }
        let rest = self.0 >> (LOW_BITS + SLOT_BITS);
        Self(low(self.0, LOW_BITS) | (rest << LOW_BITS))
    }
}

/// Encodes and decodes, for journal records, an inode number that may be in a snapshot. In a record, the upper 22 bits
/// are the snapshot's number.
pub(in crate::namespace) mod in_journal {
    use super::{INO_BITS, Ino, low};
    use serde::{Deserialize, Deserializer, Serializer};

    pub(in crate::namespace) fn serialize<S: Serializer>(
        ino: &Ino,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.serialize_u64(ino.today().0 | (ino.snapshot() << INO_BITS))
    }

    pub(in crate::namespace) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Ino, D::Error> {
        let stored = u64::deserialize(from)?;
        Ok(Ino(low(stored, INO_BITS)).in_snapshot(stored >> INO_BITS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::{Action, Operation, Time};
    use proptest::prelude::*;

    /// The numbers passed 2^53 with the 2,048th snapshot, after 85 days.
    #[test]
    fn numbers_stay_below_2_to_the_53_for_29_years_of_hourly_snapshots() {
        let late = Ino(34_000_000_000);
        assert!(late.in_snapshot(29 * 366 * 24).0 < 1 << 53);
        assert!(late.in_snapshot_list().0 < 1 << 53);
    }

    #[test]
    fn the_source_of_a_copy_keeps_its_form_in_the_journal() {
        let share = Action::Share {
            from: Ino(9).in_snapshot(3),
            from_offset: 0,
            to: Ino(2),
            to_offset: 0,
            bytes: 1,
            clear_privileges: false,
        };
        let operation = Operation::new(1, Time::default(), share);
        let record = operation.encode();
        assert_eq!(postcard::from_bytes(&record[5..]), Ok((3_u64 << 42) | 9));
        assert_eq!(Operation::decode(&record), Ok(operation));
    }

    proptest! {
        #[test]
        fn a_number_tells_its_inode_and_its_snapshot(
            own in 1..1_u64 << INO_BITS,
            number in prop_oneof![0..300_u64, 0..=LIST, Just(LIST)],
        ) {
            let ino = Ino(own).in_snapshot(number);
            prop_assert_eq!((ino.today(), ino.snapshot()), (Ino(own), number));
        }

        #[test]
        fn handles_of_older_programs_name_no_snapshot(own in 1..1_u64 << LOW_BITS, number in 1..1_u64 << SLOT_BITS) {
            prop_assert_eq!(Ino(own | (number << INO_BITS)).snapshot(), UNKNOWN);
        }
    }
}
