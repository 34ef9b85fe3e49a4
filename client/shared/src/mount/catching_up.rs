//! Lets programs see all that the owner of a tree has queued there, without ending the ownership.
//!
//! A read in a tree of another mount asks the owner for the last queued operation on what it reads, and waits until the
//! replica has that operation. Attributes come with the answer, so `stat` waits for no data. A tree at rest needs no
//! questions while the reader has a [delegation](super::delegations).

use super::calls::failure;
use super::replica::Subject;
use super::{Result, SharedMount};
use crate::error::SharedError;
use crate::protocol::{Answer, ExpiredOwner, OwnerAnswer, OwnerQuestion, Request};
use crate::seeded_bugs::SeededBug;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::internal::{OwnedTree, QueueState};
use qsfs_fs::namespace::{Attributes, Ino, MemberRole, Namespace};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A reader that waits asks again after this time, because the queue may have become blocked.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// What a call needs of an inode.
#[derive(Debug, Clone, Copy)]
pub(super) enum Need<'a> {
    Attributes,
    /// The contents of a file, or the entries of a directory.
    Contents,
    /// This name in a directory, with the attributes of its file.
    Name(&'a [u8]),
    /// All of the inode's tree.
    Tree,
}

impl Need<'_> {
    /// Returns the position in the owner's queue that the replica must have.
    const fn position(self, answer: &OwnerAnswer) -> u64 {
        match self {
            Self::Attributes if answer.attributes.is_some() => 0,
            Self::Attributes | Self::Contents | Self::Name(_) => answer.position,
            Self::Tree => answer.tree_position,
        }
    }
}

/// How far the replica has caught up.
#[derive(Debug, Clone, Copy)]
pub(super) enum CaughtUp {
    /// The replica has what is needed, apart from these newer attributes.
    Wholly(Option<Attributes>),
    /// The owner of the tree with this root has more, but is gone or cannot send it.
    Partly(Ino),
}

impl CaughtUp {
    /// Returns the attributes of a file as its owner has them, if they are known.
    pub(super) fn attributes(self, ino: Ino) -> Option<Attributes> {
        match self {
            Self::Wholly(attributes) => attributes.filter(|file| file.ino == ino),
            Self::Partly(_) => None,
        }
    }

    /// Fails unless the replica has all that is needed.
    pub(super) fn check_whole(self) -> Result<()> {
        match self {
            Self::Wholly(_) => Ok(()),
            Self::Partly(root) => Err(FsError::Owned(root).into()),
        }
    }
}

const NOTHING_QUEUED: CaughtUp = CaughtUp::Wholly(None);

/// Returns what the volume knows of the queue of a tree's owner, unless that owner lives.
fn queue_of_gone_owner(namespace: &Namespace, tree: OwnedTree) -> Result<Option<QueueState>> {
    let members = namespace.members().map_err(FsError::from)?;
    let owner = members.get(&tree.mount);
    if owner.is_some_and(|owner| owner.role != MemberRole::Expired) {
        return Ok(None);
    }
    Ok(Some(
        namespace.queue_state(tree.mount).map_err(FsError::from)?,
    ))
}

/// Whether marks tell which inodes of a tree are incomplete. Otherwise any of them may be.
fn has_marks(namespace: &Namespace, tree: OwnedTree) -> Result<bool> {
    Ok(namespace
        .queue_has_marks(tree.mount)
        .map_err(FsError::from)?)
}

impl SharedMount {
    /// Fails if a listing of this directory may lack entries, because the owner of its tree is gone or blocked.
    #[doc(hidden)]
    pub fn check_listing_whole(&self, ino: Ino) -> Result<()> {
        let (Some(replica), Some(newest)) = (self.filesystem(), self.filesystem_of(ino)) else {
            return Ok(());
        };
        let namespace = replica.namespace();
        if let Some(tree) = namespace.owners().of(ino) {
            let is_blocked = self.blocked_trees.lock().contains(&tree.root);
            let is_cut_short = match queue_of_gone_owner(namespace, tree)? {
                Some(state) => state == QueueState::Unsent && !has_marks(namespace, tree)?,
                None => is_blocked && newest.is_incomplete(ino).map_err(FsError::from)?,
            };
            if is_cut_short {
                return Err(FsError::Owned(tree.root).into());
            }
        }
        Ok(newest.check_whole(ino)?)
    }

    /// Describes the trees in which some files cannot be read, because their owner is gone and had more.
    pub(super) fn gone_owner_problem(&self) -> Option<String> {
        let replica = self.filesystem()?;
        let owners = replica.namespace().owners();
        let mut incomplete = owners.trees().filter(|tree| {
            let state = queue_of_gone_owner(replica.namespace(), *tree);
            matches!(state, Ok(Some(QueueState::Unsent)))
        });
        let root = incomplete.next()?.root.0;
        Some(format!(
            "a mount with --write-behind is gone before it has sent all its changes, so files may be incomplete in {} \
             places, such as inode {root}; start that mount again, or list them with `qsfs fsck`, and accept what has \
             arrived with `touch -a`",
            1 + incomplete.count()
        ))
    }

    /// Describes the incomplete file or directory that a program here has met last.
    pub(super) fn incomplete_problem(&self) -> Option<String> {
        Some(format!(
            "inode {} cannot be read, because a mount with --write-behind has sent only a part of it; list such files \
             with `qsfs fsck`, and replace them, or accept their parts with `touch -a`",
            self.filesystem()?.last_refused()?.0
        ))
    }

    /// Keeps what the owner of a tree has just said about its queue.
    fn note_owner_blocked(&self, root: Ino, is_blocked: bool) {
        let owners = (self.filesystem()).map(|replica| replica.namespace().owners());
        let owners = owners.unwrap_or_default();
        let mut blocked = self.blocked_trees.lock();
        blocked.retain(|other| *other != root && owners.of(*other).is_some());
        blocked.extend(is_blocked.then_some(root));
    }

    /// Waits until the replica has what a call needs of all that was queued before, if the inode is in a tree.
    pub(super) async fn catch_up(&self, ino: Ino, need: Need<'_>) -> Result<CaughtUp> {
        // Only a new inode can get an owner, so even an outdated replica knows that this one has none.
        let is_free = |replica: Arc<FileSystem>| replica.namespace().owners().of(ino).is_none();
        if self.filesystem().is_some_and(is_free) || SeededBug::ReadsPrefix.is_seeded() {
            return Ok(NOTHING_QUEUED);
        }
        let question = OwnerQuestion {
            ino,
            name: match need {
                Need::Name(name) => Some(name.to_vec()),
                _ => None,
            },
        };
        let (since, mut position, mut shown) = (Instant::now(), u64::MAX, None);
        loop {
            let replica = self.view_of(Subject::Members).await?.filesystem;
            let namespace = replica.namespace();
            let Some(tree) = namespace.owners().of(ino) else {
                return Ok(NOTHING_QUEUED);
            };
            match queue_of_gone_owner(namespace, tree)? {
                Some(QueueState::Unsent)
                    if matches!(need, Need::Tree) || !has_marks(namespace, tree)? =>
                {
                    return Ok(CaughtUp::Partly(tree.root));
                }
                // The replica refuses what is marked.
                Some(_) => return Ok(NOTHING_QUEUED),
                None => {}
            }
            let progress = namespace
                .queue_progress(tree.mount)
                .map_err(FsError::from)?;
            if !matches!(need, Need::Tree)
                && self
                    .delegations
                    .cover(tree.root, ino, progress, self.host.now())
            {
                return Ok(NOTHING_QUEUED);
            }
            drop(replica);
            let Some((answer, host_name)) = self.ask_owner(tree, &question).await? else {
                continue;
            };
            self.note_owner_blocked(tree.root, answer.is_blocked);
            // What the owner queues during the wait does not matter.
            position = position.min(need.position(&answer));
            let patience = if answer.is_blocked {
                Duration::ZERO
            } else {
                ASK_AGAIN_AFTER
            };
            if position == 0 || self.until_replica_has(tree, position, patience).await? {
                return Ok(CaughtUp::Wholly(answer.attributes));
            }
            if answer.is_blocked {
                return Ok(CaughtUp::Partly(tree.root));
            }
            drop(shown.replace(self.recall_waits.add(since, tree.root, host_name)));
        }
    }

    /// Returns the answer and the name of the owner's machine, or `None` if the replica must be looked at again.
    async fn ask_owner(
        &self,
        tree: OwnedTree,
        question: &OwnerQuestion,
    ) -> Result<Option<(OwnerAnswer, String)>> {
        if tree.mount == self.identity.mount {
            return Ok(Some((
                self.answer_question(question),
                self.identity.host_name.clone(),
            )));
        }
        match self.leader_knows_questions().await {
            Ok(true) => {}
            Ok(false) => {
                return self
                    .recall(vec![tree.root], ExpiredOwner::KeepsTree)
                    .await
                    .map(|()| None);
            }
            // A writer that is not shared has taken over, and no queue reaches it.
            Err(SharedError::Refused(libc::EROFS)) => return Ok(Some(Default::default())),
            Err(error) => return Err(error),
        }
        let (view, link) = self.linked().await?;
        if link.knows_questions.get() != Some(&true) {
            return Ok(None);
        }
        let asking = link.ask(Request::AskOwner(question.clone()));
        let Some(reply) = self.ask_in_series(tree.root, asking).await else {
            return Ok(None);
        };
        match reply.answer {
            Answer::Owner(answer, host_name) => Ok(Some((*answer, host_name))),
            Answer::Done(_) => self
                .until_visible(&view, reply.sequence)
                .await
                .map(|_| None),
            // An owner of version 0.8.0 has been asked to give the tree up.
            Answer::Owned(..) => Ok(None),
            answer if self.is_repeated(&answer, Instant::now(), None).await => Ok(None),
            answer => Err(failure(&answer)),
        }
    }

    /// Whether the leader knows the messages that came with [`Request::AskOwner`].
    pub(super) async fn leader_knows_questions(&self) -> Result<bool> {
        self.until(|state| {
            Ok(self
                .try_link(state)?
                .and_then(|(_, link)| link.knows_questions.get().copied()))
        })
        .await
    }

    /// Waits until the replica has the queue of an owner up to this position. Returns false if that takes longer.
    async fn until_replica_has(
        &self,
        tree: OwnedTree,
        position: u64,
        patience: Duration,
    ) -> Result<bool> {
        let deadline = Instant::now() + patience;
        loop {
            let changed = self.changed.notified();
            let replica = self.view().await?.filesystem;
            let progress = replica.namespace().queue_progress(tree.mount);
            if progress.map_err(FsError::from)? >= position {
                return Ok(true);
            }
            drop(replica);
            if timeout_at(deadline, changed).await.is_err() || Instant::now() >= deadline {
                return Ok(false);
            }
        }
    }

    /// Waits until the replica has all that was queued so far in the tree of this inode. Returns false if the owner is
    /// gone or blocked, and has more.
    #[doc(hidden)]
    pub async fn catch_up_with_tree(&self, ino: Ino) -> Result<bool> {
        Ok(self.catch_up(ino, Need::Tree).await?.check_whole().is_ok())
    }

    /// Does the same for all trees, and returns the roots of those that are complete.
    #[doc(hidden)]
    pub async fn catch_up_with_all(&self) -> Result<Vec<Ino>> {
        let owners = self
            .view_of(Subject::Everything)
            .await?
            .filesystem
            .namespace()
            .owners();
        let mut complete = Vec::new();
        for tree in owners.trees() {
            if self.catch_up_with_tree(tree.root).await? {
                complete.push(tree.root);
            }
        }
        Ok(complete)
    }
}
