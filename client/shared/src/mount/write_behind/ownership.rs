//! Begins the trees of this mount, and gives them up when they are idle or another mount needs them.

use super::calls::TreeCall;
use super::frames::QueueWriter;
use super::queue::{Queue, remove_dir};
use super::{Stage, Tree};
use crate::blocking;
use crate::change::{Change, NewFile};
use crate::error::SharedError;
use crate::mount::link::Link;
use crate::mount::{Result, SharedMount, Subject};
use crate::protocol::Call;
use qsfs_fs::filesystem::{Caller, FileSystem, FileSystemOptions};
use qsfs_fs::internal::OwnedTree;
use qsfs_fs::internal::{ACCESS_ACL, DEFAULT_ACL};
use qsfs_fs::namespace::{Action, Ino, Namespace, Operation, XattrMode};
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// For how long the kernel may cache what is in a directory of this mount. A recall may have to wait that long.
pub(super) const CACHE_TIME: Duration = Duration::from_millis(200);
/// A directory is given up when it has had no queued change for this long. `git clone` pauses while its server works.
const DIRECTORY_IDLE_TIME: Duration = Duration::from_secs(30);
/// The same for a single file.
const FILE_IDLE_TIME: Duration = Duration::from_secs(2);
/// With more trees, those that were changed longest ago are given up. The leader grants twice as many.
const ACTIVE_TREES_MAX: usize = 64;
/// The local filesystem is closed when the mount has had no tree for this long.
const CLOSE_AFTER: Duration = Duration::from_secs(30);
/// Time between two looks at the trees.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl SharedMount {
    /// Whether this mount asks to own what a change creates.
    pub(in crate::mount) fn wants_tree(&self, link: &Link, change: &Change) -> bool {
        let is_wanted = self.options.write_behind
            && matches!(change, Change::Create { file, .. } if !matches!(file, NewFile::Unnamed(_)))
            && link.is_recent.load(Ordering::Relaxed)
            && !link.answers_early;
        is_wanted && {
            let state = self.write_behind.state.lock();
            state.blocked.is_none() && (state.queue.is_none() || state.filesystem.is_some())
        }
    }

    /// Begins to change a new inode locally, if the leader has made this mount its owner.
    pub(in crate::mount) fn begin_tree(&self, place: (Ino, Vec<u8>), root: Ino) {
        let (behind, mount) = (&self.write_behind, self.identity.mount);
        let is_owner = |replica: &Arc<FileSystem>| {
            replica.namespace().owners().of(root) == Some(OwnedTree { root, mount })
        };
        let Some(replica) = self.filesystem().filter(is_owner) else {
            return;
        };
        blocking(|| {
            let _changing = behind.changing.lock();
            // The tree may have been recalled, and even given up, before this call has got its answer.
            if behind.state.lock().trees.contains_key(&root) || !is_owner(&replica) {
                return;
            }
            let tree = self.copy_root(&replica, place, root).unwrap_or_else(|error| {
                tracing::warn!(%error, "write-behind cannot use the state directory, so changes wait for the network");
                Tree::absent(0)
            });
            behind.add_tree(&mut behind.state.lock(), root, tree);
        });
        if behind.state.lock().trees.len() > ACTIVE_TREES_MAX {
            behind.endable.notify_one();
        }
    }

    fn copy_root(
        &self,
        replica: &FileSystem,
        (parent, name): (Ino, Vec<u8>),
        root: Ino,
    ) -> std::result::Result<Tree, Box<dyn Error>> {
        self.open_local(replica)?
            .copy_root(replica, (parent, root))?;
        let file = replica.getattr(root)?;
        let creation = Action::Create {
            parent,
            name: name.clone(),
            ino: root,
            mode: file.mode,
            uid: file.uid,
            gid: file.gid,
            rdev: file.rdev,
            target: replica.namespace().target(root)?.unwrap_or_default(),
        };
        let mut creation = Operation::new(0, file.btime, creation);
        // An export without the volume needs the inherited ACLs. The mode alone would open the root to its group.
        for name in [ACCESS_ACL, DEFAULT_ACL] {
            let value = replica.namespace().xattr(root, name)?;
            creation.also.extend(value.map(|value| Action::SetXattr {
                ino: root,
                name: name.to_vec(),
                value,
                mode: XattrMode::Any,
            }));
        }
        let queue = self.write_behind.state.lock().queue.clone();
        let queue = queue.ok_or("the queue has been closed")?;
        queue.note_root(root, &creation)?;
        Ok(Tree {
            stage: Stage::Active,
            name,
            is_directory: file.kind() == libc::S_IFDIR,
            next_ino: root.0 + 1,
            changed_at: self.host.now(),
            may_have_removed_source: false,
            ..Tree::absent(0)
        })
    }

    /// Returns the local filesystem, and creates it with its queue if there is none.
    fn open_local(
        &self,
        replica: &FileSystem,
    ) -> std::result::Result<Arc<FileSystem>, Box<dyn Error>> {
        let done = match &*self.write_behind.state.lock() {
            state if let Some(filesystem) = &state.filesystem => return Ok(Arc::clone(filesystem)),
            state if state.queue.is_some() => {
                return Err("the queue of the former mount is not sent yet".into());
            }
            state => state.done,
        };
        let dir = self.host.queue_place().ok_or("the mount has none")?.queue;
        let (mount, first_call) = (
            self.identity.mount,
            self.slots.last_number.load(Ordering::Relaxed),
        );
        let done = done.max(replica.namespace().queue_progress(mount)?);
        let queue = Arc::new(Queue::create(
            &dir,
            QueueWriter { mount, first_call },
            done,
            self.host.queue_limits().cache_bytes,
        )?);
        // An open listing may still use the namespace of an earlier queue.
        let namespace = Arc::new(Namespace::open(&dir.join(format!("names-{first_call}")))?);
        // It starts read-only, so that it makes no operation of its own.
        let options = FileSystemOptions {
            read_only: true,
            ..FileSystemOptions::default()
        };
        let filesystem = Arc::new(FileSystem::new(
            namespace,
            queue.clone(),
            options,
            Caller::current(),
        )?);
        filesystem.set_shared();
        filesystem.resume_writing();
        self.write_behind.sources.lock().forget_file();
        let state = &mut *self.write_behind.state.lock();
        (state.queue, state.filesystem) = (Some(queue), Some(Arc::clone(&filesystem)));
        (state.done, state.sent, state.announced) = (done, done, done);
        Ok(filesystem)
    }

    /// Notes that another mount waits for a tree.
    pub(in crate::mount) fn note_recall(&self, root: Ino) {
        let mut state = self.write_behind.state.lock();
        state.recalled.insert(root);
        if let Some(tree) = state.trees.get_mut(&root) {
            tree.recalled_at = Some(self.host.now());
        }
        drop(state);
        self.write_behind.endable.notify_one();
    }

    /// Stops the local changes in these trees, and returns the time from which the kernel has nothing of them cached.
    fn stop_changes(&self, roots: &[Ino]) -> Duration {
        let behind = &self.write_behind;
        let _changing = blocking(|| behind.changing.lock());
        let (mut last, mut cached_until) = (0, Duration::ZERO);
        let mut state = behind.state.lock();
        for root in roots {
            if !state.trees.contains_key(root) {
                behind.add_tree(&mut state, *root, Tree::absent(0));
            }
            let tree = state.trees.get_mut(root).expect("it was just added");
            if tree.stage == Stage::Active {
                tree.stage = Stage::Ending;
            }
            (last, cached_until) = (last.max(tree.last), cached_until.max(tree.cached_until));
        }
        drop(state);
        behind.hasten(last);
        cached_until
    }

    /// Stops the local changes in these trees, and waits until the next call can give them up.
    pub(super) async fn end_trees(&self, roots: &[Ino]) {
        if !roots.is_empty() {
            let cached_until = self.stop_changes(roots);
            while let Some(left) = cached_until
                .checked_sub(self.host.now())
                .filter(|left| !left.is_zero())
            {
                sleep(left).await;
            }
        }
    }

    /// Waits until the replica shows that these ending trees are given up.
    pub(super) async fn until_given_up(&self, roots: &[Ino]) -> Result<()> {
        self.write_behind.endable.notify_one();
        self.until_queue(|state| match state.blocked {
            _ if roots.iter().all(|root| !state.trees.contains_key(root)) => Ok(Some(())),
            Some(errno) => Err(SharedError::Refused(errno)),
            None => Ok(None),
        })
        .await
    }

    /// Gives up all trees, and removes the queue. No call may be in progress.
    pub(in crate::mount) async fn give_up_all_trees(&self) -> Result<()> {
        let roots: Vec<_> = self
            .write_behind
            .state
            .lock()
            .trees
            .keys()
            .copied()
            .collect();
        self.end_trees(&roots).await;
        self.until_given_up(&roots).await?;
        self.remove_sent_queue();
        Ok(())
    }

    /// Removes the queue and the local filesystem, unless operations wait to be sent. Returns whether none wait.
    pub(in crate::mount) fn remove_sent_queue(&self) -> bool {
        blocking(|| {
            let _changing = self.write_behind.changing.lock();
            self.close_local()
        })
    }

    /// As [`Self::remove_sent_queue`], for a caller that holds the lock `changing`.
    fn close_local(&self) -> bool {
        let mut state = self.write_behind.state.lock();
        if state.pending().is_some() {
            return false;
        }
        state
            .trees
            .values_mut()
            .for_each(|tree| tree.stage = Stage::Absent);
        let (queue, filesystem) = (state.queue.take(), state.filesystem.take());
        drop(state);
        drop(filesystem);
        if let Some(place) = queue.and(self.host.queue_place())
            && let Err(error) = remove_dir(&place.queue)
        {
            tracing::warn!(%error, dir = %place.queue.display(), "cannot remove the empty queue of write-behind");
        }
        true
    }

    /// Gives trees up when that is due. Runs until the future is dropped.
    pub(in crate::mount) async fn keep_trees(&self) {
        let behind = &self.write_behind;
        let mut unknown = BTreeSet::new();
        let (mut last_tree, mut last_look) = (self.host.now(), self.host.now());
        loop {
            let ending = behind
                .state
                .lock()
                .trees
                .values()
                .any(|tree| tree.stage != Stage::Active);
            let _ = timeout(
                if ending { CACHE_TIME / 8 } else { LOOK_EVERY },
                behind.endable.notified(),
            )
            .await;
            let now = self.host.now();
            // A tree that stays unknown from one look to the next belongs to a call that was interrupted.
            if now >= last_look + LOOK_EVERY {
                last_look = now;
                let earlier = std::mem::replace(&mut unknown, self.unknown_trees());
                behind
                    .state
                    .lock()
                    .recalled
                    .extend(earlier.intersection(&unknown));
                let queue = behind.state.lock().queue.clone();
                let oldest = now.saturating_sub(self.queue_backlog().1);
                behind.sources.lock().forget_before(oldest);
                self.host
                    .note_queue_bytes(queue.map_or(0, |queue| queue.disk_bytes()));
            }
            self.stop_due_trees();
            if behind.is_idle() {
                self.close_if_unused(now >= last_tree + CLOSE_AFTER);
                continue;
            }
            last_tree = now;
            if let Err(error) = self.release_ended_trees().await {
                tracing::debug!(%error, "this mount cannot give up its trees now");
                sleep(LOOK_EVERY).await;
            }
        }
    }

    /// Returns the trees that the replica gives to this mount, although the mount has not begun them.
    fn unknown_trees(&self) -> BTreeSet<Ino> {
        let owners = self
            .filesystem()
            .map(|replica| replica.namespace().owners())
            .unwrap_or_default();
        let known = &self.write_behind.state.lock().trees;
        let own = owners
            .trees()
            .filter(|tree| tree.mount == self.identity.mount);
        own.map(|tree| tree.root)
            .filter(|root| !known.contains_key(root))
            .collect()
    }

    fn stop_due_trees(&self) {
        let now = self.host.now();
        let mut state = self.write_behind.state.lock();
        let mut due = Vec::from_iter(std::mem::take(&mut state.recalled));
        let done = state.done;
        let mut active: Vec<_> = state
            .trees
            .iter_mut()
            .filter(|(_, tree)| tree.stage == Stage::Active)
            .collect();
        // The newest come first, and directories before files.
        active.sort_by_key(|(_, tree)| std::cmp::Reverse((tree.is_directory, tree.changed_at)));
        for (rank, (root, tree)) in active.into_iter().enumerate() {
            let idle_time = if tree.is_directory {
                DIRECTORY_IDLE_TIME
            } else {
                FILE_IDLE_TIME
            };
            if tree.last > done {
                tree.queued_at = now;
            }
            if rank >= ACTIVE_TREES_MAX || now >= tree.changed_at.max(tree.queued_at) + idle_time {
                due.push(*root);
            }
        }
        drop(state);
        if !due.is_empty() {
            self.stop_changes(&due);
        }
    }

    /// Has the leader end the ownership of the trees whose queue it has got, and forgets the trees that have ended.
    async fn release_ended_trees(&self) -> Result<()> {
        let (behind, now) = (&self.write_behind, self.host.now());
        let view = self.view().await?;
        let (mut ended, mut follows) = (Vec::new(), None);
        {
            let state = behind.state.lock();
            // This is read second, so that it knows of every tree that has begun.
            let owners = view.filesystem.namespace().owners();
            for (&root, tree) in &state.trees {
                if owners.of(root).is_some() {
                    follows =
                        follows.max(tree.can_be_released(state.sent, now).then_some(tree.last));
                } else if tree.last <= state.done {
                    ended.push(root);
                }
            }
        }
        for root in ended {
            // A recall can arrive before the replica has the operation that has granted the tree.
            let is_current = self.until_current(&view, Subject::Owner(root)).await?;
            if is_current && view.filesystem.namespace().owners().of(root).is_none() {
                let _changing = blocking(|| behind.changing.lock());
                self.update(|_| {
                    let state = &mut *behind.state.lock();
                    // A program may have been in the middle of a change when the tree was taken.
                    if state
                        .trees
                        .get(&root)
                        .is_some_and(|tree| tree.last <= state.done)
                    {
                        state.trees.remove(&root);
                    }
                });
            }
        }
        {
            let state = behind.state.lock();
            let is_used = !state.trees.is_empty() || state.pending().is_some();
            behind.has_trees.store(is_used, Ordering::Release);
        }
        drop(view);
        match follows {
            Some(follows) => self
                .call(
                    TreeCall {
                        call: Call::Nothing,
                        follows,
                    },
                    None,
                )
                .await
                .map(drop),
            None => Ok(()),
        }
    }

    /// Closes the local filesystem if it `is_due`, or at once what a killed mount has left.
    fn close_if_unused(&self, is_due: bool) {
        let behind = &self.write_behind;
        let is_unused = || {
            let state = behind.state.lock();
            // An open listing may still read it.
            let is_unread = |filesystem| is_due && Arc::strong_count(filesystem) == 1;
            state.queue.is_some()
                && state.trees.is_empty()
                && state.filesystem.as_ref().is_none_or(is_unread)
        };
        if is_unused() {
            blocking(|| {
                let _changing = behind.changing.lock();
                is_unused() && self.close_local()
            });
        }
    }
}
