//! Grants, guards and fills the trees that shared mounts own; see [`crate::namespace::owners`].

use super::incomplete::set_mark;
use super::{FileSystem, FsError};
use crate::namespace::owners::{OwnedTree, QUEUE_END_SLOT, QUEUE_HAS_MARKS, QUEUE_SLOT};
use crate::namespace::{
    Action, ActionGroup, CallId, Ino, MemberRole, MountId, PlanContext, Time, XattrMode,
};
use std::cell::Cell;
use std::collections::BTreeSet;

/// The inode numbers that the owner of a new directory gets at first. They are few, because unused ones are lost.
const FIRST_INODES: u32 = 15;

thread_local! {
    /// The mount that is to own the inode that this thread creates, and the inode numbers that it gets beyond
    /// [`FIRST_INODES`]. See [`super::sharing::CALL`].
    static NEXT_OWNER: Cell<Option<(MountId, u32)>> = const { Cell::new(None) };
}

/// Returns the inodes that an action changes, or whose emptiness it relies on.
fn touched(plan: &PlanContext<'_, '_>, action: &Action) -> Result<Vec<Ino>, FsError> {
    let name_in = |parent: &Ino, name: &[u8]| -> Result<Vec<Ino>, FsError> {
        let entry = plan.entry(*parent, name)?.map(|(ino, _)| ino);
        Ok(entry.into_iter().chain([*parent]).collect())
    };
    Ok(match action {
        Action::Create { parent, .. } => vec![*parent],
        Action::Link { ino, parent, .. } => vec![*ino, *parent],
        Action::Unlink { parent, name, .. } | Action::Rmdir { parent, name } => {
            name_in(parent, name)?
        }
        Action::Rename {
            parent,
            name,
            new_parent,
            new_name,
            ..
        } => [name_in(parent, name)?, name_in(new_parent, new_name)?].concat(),
        Action::SetAttr { ino, .. }
        | Action::Write { ino, .. }
        | Action::Punch { ino, .. }
        | Action::SetXattr { ino, .. }
        | Action::RemoveXattr { ino, .. }
        | Action::SetFlags { ino, .. }
        | Action::Share { to: ino, .. }
        | Action::SetQuota { directory: ino, .. } => vec![*ino],
        // The caller looks at a restore itself. The others change nothing that a queued operation relies on. That
        // includes the removal of a file without a name, which follows `QueueState`.
        Action::BeginRestore { .. }
        | Action::Reap { .. }
        | Action::ContinueRestore
        | Action::RestartRestore
        | Action::Released { .. }
        | Action::Relocate { .. }
        | Action::JoinExtents { .. }
        | Action::MarkLost { .. }
        | Action::CreateSnapshot { .. }
        | Action::RemoveSnapshot { .. }
        | Action::PruneSnapshot { .. }
        | Action::HoldSnapshot { .. }
        | Action::SetSnapshotDirectory { .. }
        | Action::SetKeepRule { .. }
        | Action::JoinQuota { .. }
        | Action::LeaveQuota { .. }
        | Action::BeginTerm { .. }
        | Action::SetMember { .. }
        | Action::NoteResult { .. }
        | Action::OwnTree { .. }
        | Action::ReleaseTree { .. } => Vec::new(),
    })
}

impl FileSystem {
    /// Refuses actions in the tree of a living mount, takes the tree from an expired mount, and gives a new inode to
    /// the mount that has asked for it.
    pub(super) fn settle_ownership(
        &self,
        plan: &PlanContext<'_, '_>,
        group: &mut ActionGroup,
    ) -> Result<(), FsError> {
        let owners = self.namespace.owners();
        let mut taken = BTreeSet::new();
        for action in std::iter::once(&group.action).chain(&group.also) {
            let trees: Vec<_> = match action {
                _ if owners.is_empty() => break,
                Action::BeginRestore { .. } => owners.trees().collect(),
                _ => (touched(plan, action)?.into_iter())
                    .filter_map(|ino| owners.of(ino))
                    .collect(),
            };
            for OwnedTree { root, mount } in trees {
                if plan.is_member(mount)? {
                    return Err(FsError::Owned(root));
                }
                taken.insert(root);
            }
        }
        group
            .also
            .extend(taken.into_iter().map(|root| Action::ReleaseTree { root }));
        // Only the leading mount can count towards a quota.
        if let Some((mount, more_inodes)) = NEXT_OWNER.take()
            && let Action::Create {
                parent, ino, mode, ..
            } = group.action
            && owners.has_room_for(mount)
            && plan.quota_in(parent)?.is_none()
        {
            let is_directory = mode & libc::S_IFMT == libc::S_IFDIR;
            let inodes = if is_directory {
                FIRST_INODES + more_inodes
            } else {
                0
            };
            group.also.push(Action::OwnTree {
                root: ino,
                mount,
                inodes,
            });
        }
        Ok(())
    }

    /// Refuses a write before its data is stored, if the operation would be refused.
    pub(super) fn check_owner(&self, ino: Ino) -> Result<(), FsError> {
        let Some(tree) = self.namespace.owners().of(ino) else {
            return Ok(());
        };
        match self.namespace.members()?.get(&tree.mount) {
            Some(owner) if owner.role != MemberRole::Expired => Err(FsError::Owned(tree.root)),
            _ => Ok(()),
        }
    }

    /// Runs `create`, and makes this mount the owner of the new inode if that is possible.
    #[doc(hidden)]
    pub fn for_owner<T>(&self, mount: MountId, create: impl FnOnce() -> T) -> T {
        self.for_owner_with(mount, 0, create)
    }

    /// As [`Self::for_owner`], and a new directory reserves `more_inodes` numbers beyond the usual ones.
    #[doc(hidden)]
    pub fn for_owner_with<T>(
        &self,
        mount: MountId,
        more_inodes: u32,
        create: impl FnOnce() -> T,
    ) -> T {
        NEXT_OWNER.set(Some((mount, more_inodes)));
        let outcome = create();
        NEXT_OWNER.set(None);
        outcome
    }

    /// Gives the owner of a tree more inode numbers.
    #[doc(hidden)]
    pub fn reserve_inodes(&self, tree: OwnedTree, inodes: u32, now: Time) -> Result<(), FsError> {
        let OwnedTree { root, mount } = tree;
        self.execute(now, |_| {
            match self.namespace.owners().of(root) == Some(tree) {
                true => Ok(Action::OwnTree {
                    root,
                    mount,
                    inodes,
                }),
                false => Err(FsError::Stale),
            }
        })
    }

    /// Ends the ownership of a tree, unless it has ended before.
    #[doc(hidden)]
    pub fn release_tree(&self, tree: OwnedTree, now: Time) -> Result<(), FsError> {
        match self.namespace.owners().of(tree.root) == Some(tree) {
            true => self.execute(now, |_| Ok(Action::ReleaseTree { root: tree.root })),
            false => Ok(()),
        }
    }

    /// Carries out the operation at this position in the queue of a mount, which has made all checks. `actions` may add
    /// data to the store, and may return no action.
    #[doc(hidden)]
    pub fn execute_queued(
        &self,
        (mount, position): (MountId, u64),
        time: Time,
        actions: impl FnOnce() -> Result<Vec<Action>, FsError>,
    ) -> Result<(), FsError> {
        let _naming = self.writes.read();
        self.writable()?;
        let call = CallId {
            mount,
            slot: QUEUE_SLOT,
            number: position,
        };
        let progress = Action::NoteResult { call, result: 0 };
        let mut actions = actions()?.into_iter();
        let first = actions.next().unwrap_or_else(|| progress.clone());
        let group = ActionGroup::new(first, actions.chain([progress]).collect());
        self.namespace.execute(
            time,
            |_| self.writable().map(|()| group),
            |record| self.store.append_journal(record).map_err(FsError::from),
        )
    }

    /// Notes that the queue of a mount ends at this position, and that all which it fills is marked as incomplete.
    #[doc(hidden)]
    pub fn note_queue_end(&self, mount: MountId, end: u64, now: Time) -> Result<(), FsError> {
        let call = CallId {
            mount,
            slot: QUEUE_END_SLOT,
            number: end,
        };
        let result = QUEUE_HAS_MARKS;
        self.execute(now, |_| Ok(Action::NoteResult { call, result }))
    }

    /// Frees the bytes of a file that the owner of its tree has removed or emptied, ahead of the owner's queue.
    #[doc(hidden)]
    pub fn free_queued(&self, tree: OwnedTree, ino: Ino, now: Time) -> Result<(), FsError> {
        let emptying = Action::SetAttr {
            ino,
            mode: None,
            uid: None,
            gid: None,
            size: Some(0),
            atime: None,
            mtime: None,
            clear_privileges: false,
        };
        // The removal may be stranded, and the empty file must then not pass for the whole one.
        // A file without bytes may have been emptied by the queue meanwhile.
        let has_bytes = (self.namespace.attributes(ino)?).is_some_and(|file| file.allocated > 0);
        let mark =
            (has_bytes && self.namespace.queue_has_marks(tree.mount)?).then(|| set_mark(ino));
        let emptying = ActionGroup::new(emptying, Vec::from_iter(mark));
        self.namespace.execute(
            now,
            |_| match self.namespace.owners().of(ino) == Some(tree) {
                true => self.writable().map(|()| emptying),
                false => Err(FsError::Stale),
            },
            |record| self.store.append_journal(record).map_err(FsError::from),
        )
    }

    /// Copies the new root of a tree from `replica` into this filesystem, in which its owner will change it. Nothing
    /// goes to the journal.
    #[doc(hidden)]
    pub fn copy_root(&self, replica: &Self, (parent, root): (Ino, Ino)) -> Result<(), FsError> {
        let file = replica.getattr(root)?;
        let create = |parent, ino: Ino, mode, target| Action::Create {
            parent,
            // The real name is known only to the replica.
            name: format!("/{}", ino.0).into_bytes(),
            ino,
            mode,
            uid: file.uid,
            gid: file.gid,
            rdev: file.rdev,
            target,
        };
        let add = |ino, group: ActionGroup| {
            self.namespace.set_next_ino(ino);
            self.namespace
                .execute(file.btime, |_| Ok::<_, FsError>(group), |_| Ok(()))
        };
        // A stand-in for the parent gives `..` the right number.
        if self.namespace.attributes(parent)?.is_none() {
            add(
                parent,
                create(Ino::ROOT, parent, libc::S_IFDIR, Vec::new()).into(),
            )?;
        }
        let mut acls = Vec::new();
        for name in replica.namespace.xattrs(root)? {
            let value = replica.getxattr(root, &name)?;
            acls.push(Action::SetXattr {
                ino: root,
                name,
                value,
                mode: XattrMode::Any,
            });
        }
        let target = replica.namespace.target(root)?.unwrap_or_default();
        add(
            root,
            ActionGroup::new(create(parent, root, file.mode, target), acls),
        )
    }

    /// As [`Self::open`], for a file that may still be in the queue of this mount.
    #[doc(hidden)]
    pub fn open_queued(&self, ino: Ino) {
        self.open_files.open(ino);
    }

    /// As [`Self::opendir`], for a directory that may still be in the queue of this mount.
    #[doc(hidden)]
    pub fn opendir_queued(&self, ino: Ino) -> u64 {
        self.open_files
            .open_directory(ino, self.namespace.newest_cookie())
    }
}
