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
/// The slot in which a mount notes how long its queue was when it last sent a part of it.
pub const QUEUE_END_SLOT: u8 = u8::MAX - 1;
/// The result in that slot if the inodes that the rest of the queue fills are marked as incomplete. Otherwise it is 0.
pub const QUEUE_HAS_MARKS: u64 = 1;
/// A mount that has this many trees gets no further one.
const MOUNT_TREES_MAX: usize = 128;
/// No mount gets a tree while there are this many ranges of inode numbers, including those of dead mounts whose trees
/// nobody has touched.
const RANGES_MAX: usize = 4096;

/// A tree with its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedTree {
    /// The first inode of the tree.
    pub root: Ino,
    /// The mount that alone may change the tree.
    pub mount: MountId,
}

/// What the journal says about the queue of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueState {
    /// The mount has sent nothing, or it has version 0.8.0, which does not tell.
    Unknown,
    /// The volume has all that the queue had when the mount last sent a part of it.
    Sent,
    /// The queue has more, so files in the trees of the mount may be incomplete.
    Unsent,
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
        let own = self.trees().filter(|tree| tree.mount == mount);
        self.0.len() < RANGES_MAX && own.count() < MOUNT_TREES_MAX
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
        Ok(self.position_in(mount, QUEUE_SLOT)?.unwrap_or(0))
    }

    /// Returns the position at which the queue of this mount ended when the volume last heard of it, or 0.
    #[doc(hidden)]
    pub fn queue_end(&self, mount: MountId) -> Result<u64, NamespaceError> {
        Ok(self.position_in(mount, QUEUE_END_SLOT)?.unwrap_or(0))
    }

    /// Returns whether the queue of this mount is known to have more than the volume.
    #[doc(hidden)]
    pub fn queue_state(&self, mount: MountId) -> Result<QueueState, NamespaceError> {
        Ok(match self.position_in(mount, QUEUE_END_SLOT)? {
            None => QueueState::Unknown,
            Some(end) if end > self.queue_progress(mount)? => QueueState::Unsent,
            Some(_) => QueueState::Sent,
        })
    }

    /// Whether marks tell which inodes the queue of this mount still fills. Version 0.10.0 sets none.
    #[doc(hidden)]
    pub fn queue_has_marks(&self, mount: MountId) -> Result<bool, NamespaceError> {
        let call = CallId {
            mount,
            slot: QUEUE_END_SLOT,
            number: 0,
        };
        let noted = self.last_result(call)?;
        Ok(noted.is_some_and(|(_, result)| result == QUEUE_HAS_MARKS))
    }

    /// Whether a queue may still need this file without a name, because the file is in a tree whose owner has not sent
    /// everything. The queue may then give it a name, as for a file of `O_TMPFILE`.
    #[doc(hidden)]
    pub fn may_be_queued(&self, ino: Ino) -> Result<bool, NamespaceError> {
        match self.owners().of(ino) {
            Some(tree) => Ok(self.queue_state(tree.mount)? != QueueState::Sent),
            None => Ok(false),
        }
    }

    fn position_in(&self, mount: MountId, slot: u8) -> Result<Option<u64>, NamespaceError> {
        let call = CallId {
            mount,
            slot,
            number: 0,
        };
        Ok(self.last_result(call)?.map(|(position, _)| position))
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
