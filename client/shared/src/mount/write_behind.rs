//! Write-behind: the mount answers changes in new trees at once, and sends them to the leader later.
//!
//! ```text
//! program -> local filesystem -> queue on the local disk -> leader -> journal -> replica
//! ```
//!
//! The leader makes the mount the *owner* of a directory or file that the mount creates. While the replica says so, all
//! reads and changes in that tree use a local filesystem, whose journal and data are the queue. Every other change of
//! the mount follows what is in the queue, so the volume always has a prefix of the mount's work.
//!
//! Locks are taken in this order: `changing`, the state of the mount, `state` here, the queue.

mod calls;
mod ownership;
mod parcel;
mod queue;
mod sending;
mod stranding;

pub use stranding::STRANDED_PREFIX;

use super::{MountIdentity, Result, SharedMount, SharedOptions};
use crate::error::SharedError;
use crate::host::SharedHost;
use crate::protocol::QueueOrder;
use parking_lot::Mutex;
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::Ino;
use queue::Queue;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// How long a new mount waits to learn whether it may own trees.
const START_WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct WriteBehind {
    /// Held while the local filesystem is changed, opened or closed, and while a tree begins to end.
    changing: Mutex<()>,
    state: Mutex<WriteBehindState>,
    /// Whether `state` has trees. Other mounts pay only for reading this.
    has_trees: AtomicBool,
    /// Wakes the task that sends the queue.
    sendable: Notify,
    /// Wakes the task that gives trees up.
    endable: Notify,
}

#[derive(Default)]
struct WriteBehindState {
    queue: Option<Arc<Queue>>,
    /// The filesystem whose store is `queue`. A queue that a killed mount has left has none.
    filesystem: Option<Arc<FileSystem>>,
    trees: BTreeMap<Ino, Tree>,
    /// The roots of the trees that other mounts have asked for since the last look.
    recalled: BTreeSet<Ino>,
    /// The queue is settled and applied up to this position.
    done: u64,
    /// The queue has been sent up to this position.
    sent: u64,
    /// Somebody waits for the queue up to this position.
    awaited: u64,
    /// Why the queue cannot be sent, as an errno.
    blocked: Option<i32>,
    /// Counts how often queued work was stranded.
    strandings: u64,
    /// The bytes that may be queued before the limits are looked at again.
    allowance: u64,
    /// How fast the queue has been sent lately, in bytes per second.
    rate: u64,
}

/// A tree that this mount owns, or has owned until a moment ago.
#[derive(Debug)]
struct Tree {
    stage: Stage,
    /// The name of the root when it was created, if that is known.
    name: Vec<u8>,
    is_directory: bool,
    /// No new file has got this inode number or a higher one.
    next_ino: u64,
    /// The position of the last queued operation.
    last: u64,
    changed_at: Duration,
    /// When the tree was last seen with operations in the queue. A program may be waiting for them in `fsync`.
    queued_at: Duration,
    /// Until when the kernel may have names or attributes in its cache.
    cached_until: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Reads and changes are local.
    Active,
    /// Reads are local until the replica shows that the tree is given up.
    Ending,
    /// The local filesystem does not have the tree. Reads wait for the queue, and the tree is given up.
    Absent,
}

impl Tree {
    const fn absent(last: u64) -> Self {
        Self {
            stage: Stage::Absent,
            name: Vec::new(),
            is_directory: false,
            next_ino: 0,
            last,
            changed_at: Duration::ZERO,
            queued_at: Duration::ZERO,
            cached_until: Duration::ZERO,
        }
    }

    /// Whether the leader may give the tree to others once it has the queue up to this position.
    fn can_be_released(&self, position: u64, now: Duration) -> bool {
        self.stage != Stage::Active && self.last <= position && self.cached_until <= now
    }
}

impl WriteBehindState {
    /// Returns the queue if it has operations that are not settled.
    fn pending(&self) -> Option<&Arc<Queue>> {
        self.queue.as_ref().filter(|queue| queue.memory_bytes() > 0)
    }

    /// Returns the position of the newest operation.
    fn end(&self) -> u64 {
        self.queue
            .as_ref()
            .map_or(self.done, |queue| queue.end().max(self.done))
    }
}

impl WriteBehind {
    fn is_idle(&self) -> bool {
        !self.has_trees.load(Ordering::Acquire)
    }

    fn add_tree(&self, state: &mut WriteBehindState, root: Ino, tree: Tree) {
        state.trees.insert(root, tree);
        self.has_trees.store(true, Ordering::Release);
    }

    /// Makes the queue up to this position leave at once.
    fn hasten(&self, position: u64) {
        let mut state = self.state.lock();
        if state.awaited < position {
            state.awaited = position;
            self.sendable.notify_one();
        }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let error = SharedError::Refused(self.state.lock().blocked?);
        Some(format!(
            "the changes that --write-behind has queued cannot be sent, and stay on this machine: {error}"
        ))
    }
}

impl SharedMount {
    /// As [`Self::new`], but continues the mount that has left a queue of write-behind, if there is one. Blocking.
    #[doc(hidden)]
    pub fn with_left_queue(
        host: Arc<dyn SharedHost>,
        mut identity: MountIdentity,
        options: SharedOptions,
    ) -> std::io::Result<Arc<Self>> {
        let left = host.queue_place().map(|place| Queue::recover(&place.queue));
        let Some(queue) = left.transpose()?.flatten() else {
            return Ok(Self::new(host, identity, options));
        };
        identity.mount = queue.writer.mount;
        let mount = Self::new(host, identity, options);
        mount
            .slots
            .last_number
            .store(queue.writer.first_call, Ordering::Relaxed);
        {
            let state = &mut mount.write_behind.state.lock();
            for (root, last) in queue.last_positions() {
                mount.write_behind.add_tree(state, root, Tree::absent(last));
            }
            state.queue = Some(Arc::new(queue));
        }
        Ok(mount)
    }

    /// Gives a new mount with write-behind a moment to learn that it may own trees.
    #[doc(hidden)]
    pub async fn until_trees_are_allowed(&self) {
        let allowed = self.until(|state| {
            let link = state.contact.link.as_ref();
            Ok(link
                .filter(|link| link.is_recent.load(Ordering::Relaxed))
                .map(drop))
        });
        if self.options.write_behind && tokio::time::timeout(START_WAIT_MAX, allowed).await.is_err()
        {
            tracing::warn!(
                "--write-behind has no effect until all mounts of the volume have version 0.8.0 or later"
            );
        }
    }

    /// Returns the bytes in the queue of write-behind, and the age of its oldest operation.
    #[doc(hidden)]
    pub fn queue_backlog(&self) -> (u64, Duration) {
        let queue = self.write_behind.state.lock().queue.clone();
        queue.map(|queue| queue.backlog()).unwrap_or_default()
    }

    /// Waits until `check` has a result. Fails like any call if the mount is cut off for long.
    async fn until_queue<T>(
        &self,
        mut check: impl FnMut(&mut WriteBehindState) -> Result<Option<T>>,
    ) -> Result<T> {
        self.until(|state| {
            let found = check(&mut self.write_behind.state.lock())?;
            match found {
                None => self.try_view(state).map(|_| None),
                found => Ok(found),
            }
        })
        .await
    }

    /// Waits until the queue is settled and applied up to this position.
    async fn until_done(&self, position: u64) -> Result<()> {
        self.write_behind.hasten(position);
        self.until_queue(|state| match state.blocked {
            _ if state.done >= position => Ok(Some(())),
            Some(errno) => Err(SharedError::Refused(errno)),
            None => Ok(None),
        })
        .await
    }

    /// Returns the position of the newest queued operation, or 0 if there can be none.
    pub(super) fn queue_end(&self) -> u64 {
        match self.write_behind.is_idle() {
            true => 0,
            false => self.write_behind.state.lock().end(),
        }
    }

    /// Waits until all that is queued so far is settled. Fails if some of it is stranded meanwhile.
    pub(super) async fn drain_queue(&self) -> Result<()> {
        if self.write_behind.is_idle() {
            return Ok(());
        }
        let strandings = || self.write_behind.state.lock().strandings;
        let before = strandings();
        self.until_done(self.queue_end()).await?;
        match strandings() == before {
            true => Ok(()),
            false => Err(SharedError::Unavailable(stranding::STRANDED.to_owned())),
        }
    }

    /// Waits until a call can be sent right behind the queue up to this position, and returns what the leader must do
    /// before that call.
    pub(super) async fn order_behind(
        &self,
        position: u64,
        may_free_space: bool,
    ) -> Result<Option<QueueOrder>> {
        if self.write_behind.is_idle() {
            return Ok(None);
        }
        self.write_behind.hasten(position);
        let now = self.host.now();
        self.until_queue(|state| {
            let position = match state.blocked {
                _ if state.done >= position => 0,
                Some(_) if may_free_space => 0,
                Some(errno) => return Err(SharedError::Refused(errno)),
                None if state.sent >= position => position,
                None => return Ok(None),
            };
            let is_released = |tree: &Tree| tree.can_be_released(position.max(state.done), now);
            let released = state.trees.iter().filter(|(_, tree)| is_released(tree));
            let released: Vec<_> = released.map(|(root, _)| *root).collect();
            let is_needed = position > 0 || !released.is_empty();
            Ok(Some(is_needed.then_some(QueueOrder { position, released })))
        })
        .await
    }
}
