//! The trees that shared mounts own, and change without waiting for the leading mount.
//!
//! A tree consists of a new inode, its *root*, and of inode numbers that are reserved for what its owner creates below
//! the root. No name crosses its border, so the number of an inode tells who owns it. All trees are in one row, of
//! which the namespace keeps a copy in memory. Snapshots do not keep that row.

use super::members::{CallId, MountId};
use super::rows::{self, MetaRow, OWNERS_KEY};
use super::table::{Draft, Layer, ReadRows, TableError};
use super::{ApplyError, Ino, Namespace, NamespaceError};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// The slot in whose result the journal counts how far the queue of a mount has been carried out.
pub const QUEUE_SLOT: u8 = u8::MAX;
/// A mount that has this many ranges of inode numbers gets no further tree.
const MOUNT_RANGES_MAX: usize = 128;
/// The same for all mounts together, including dead mounts whose trees nobody has touched.
const RANGES_MAX: usize = 4096;

/// A tree with its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedTree {
    /// The first inode of the tree.
    pub root: Ino,
    /// The mount that alone may change the tree.
    pub mount: MountId,
}

/// The ranges of inode numbers that belong to trees, in rising order.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Owners(Vec<(Range<u64>, OwnedTree)>);

impl Owners {
    /// Returns the tree to which an inode belongs.
    pub fn of(&self, ino: Ino) -> Option<OwnedTree> {
        let index = self.0.partition_point(|(range, _)| range.end <= ino.0);
        let (range, tree) = self.0.get(index)?;
        range.contains(&ino.0).then_some(*tree)
    }

    /// Returns all trees.
    pub fn trees(&self) -> impl Iterator<Item = OwnedTree> {
        let firsts = self
            .0
            .iter()
            .filter(|(range, tree)| range.start == tree.root.0);
        firsts.map(|(_, tree)| *tree)
    }

    /// Returns the inode numbers of a tree.
    pub fn ranges(&self, root: Ino) -> impl Iterator<Item = Range<u64>> {
        let own = self.0.iter().filter(move |(_, tree)| tree.root == root);
        own.map(|(range, _)| range.clone())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has_room_for(&self, mount: MountId) -> bool {
        let own = self.0.iter().filter(|(_, tree)| tree.mount == mount);
        self.0.len() < RANGES_MAX && own.count() < MOUNT_RANGES_MAX
    }
}

pub(super) fn read(rows: &impl ReadRows) -> Result<Owners, TableError> {
    Ok(rows.get_as(OWNERS_KEY)?.unwrap_or_default())
}

pub(super) fn reserve(
    draft: &mut Draft<'_>,
    meta: &mut MetaRow,
    tree: OwnedTree,
    inodes: u32,
) -> Result<(), ApplyError> {
    let mut owners = read(draft)?;
    let first = match owners.of(tree.root) {
        Some(known) if known == tree => meta.next_ino,
        None if tree.root.0 + 1 == meta.next_ino => tree.root.0,
        _ => {
            return Err(ApplyError::Inconsistent(
                "only a new inode can get an owner",
            ));
        }
    };
    meta.next_ino += u64::from(inodes);
    owners.0.push((first..meta.next_ino, tree));
    draft.put(OWNERS_KEY.to_vec(), rows::encode(&owners));
    Ok(())
}

/// Ends the ownership of the trees that `ends` chooses.
pub(super) fn release(
    draft: &mut Draft<'_>,
    ends: impl Fn(OwnedTree) -> bool,
) -> Result<(), TableError> {
    let mut owners = read(draft)?;
    if owners.0.extract_if(.., |(_, tree)| ends(*tree)).count() > 0 {
        draft.put(OWNERS_KEY.to_vec(), rows::encode(&owners));
    }
    Ok(())
}

impl Namespace {
    /// Returns the trees that shared mounts own.
    #[doc(hidden)]
    pub fn owners(&self) -> Arc<Owners> {
        Arc::clone(&self.owners.lock())
    }

    /// Returns the position of the last operation from the queue of this mount.
    #[doc(hidden)]
    pub fn queue_progress(&self, mount: MountId) -> Result<u64, NamespaceError> {
        let (slot, number) = (QUEUE_SLOT, 0);
        let last = self.last_result(CallId {
            mount,
            slot,
            number,
        })?;
        Ok(last.map_or(0, |(position, _)| position))
    }

    /// Whether the format of the volume already shuts out the programs that know nothing of owners.
    #[doc(hidden)]
    pub fn has_format_of_owners(&self) -> bool {
        self.writer.lock().format >= super::operation::FORMAT_JOIN
    }

    /// Chooses the number of the next new inode, in a namespace whose journal is never replayed.
    #[doc(hidden)]
    pub fn set_next_ino(&self, ino: Ino) {
        self.writer.lock().next_ino = ino.0;
    }

    /// Returns the number of the next new inode.
    #[doc(hidden)]
    pub fn next_ino(&self) -> Ino {
        Ino(self.writer.lock().next_ino)
    }

    /// Updates the copy in memory from the rows that an operation is about to commit.
    pub(super) fn note_owners(&self, changes: &Layer) {
        if let Some(Some(row)) = changes.get(OWNERS_KEY) {
            let owners = rows::decode(OWNERS_KEY, row).expect("the row was just encoded");
            *self.owners.lock() = Arc::new(owners);
        }
    }
}
