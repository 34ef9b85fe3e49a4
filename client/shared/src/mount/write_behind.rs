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

mod aside;
mod blocked;
mod calls;
mod delegating;
mod export;
mod frames;
mod marking;
mod ownership;
mod parcel;
mod queue;
mod sending;
mod sources;
mod stranding;
mod waits;

pub use aside::{ExportedQueue, export_queue, note_tree_exported, stranded_trees};
pub use export::INCOMPLETE_SUFFIX;
pub(super) use waits::{Overtaking, QueueWait};

use super::{MountIdentity, SharedMount, SharedOptions, Subject};
use crate::blocking;
use crate::error::SharedError;
use crate::host::SharedHost;
use crate::protocol::{OwnerAnswer, OwnerQuestion};
use parking_lot::Mutex;
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::Ino;
use queue::Queue;
use sources::Sources;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use stranding::StrandedWork;
use tokio::sync::Notify;

/// How long a new mount waits to learn whether it may own trees.
const START_WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct WriteBehind {
    /// Held while the local filesystem is changed, opened or closed, and while a tree begins to end.
    changing: Mutex<()>,
    state: Mutex<WriteBehindState>,
    /// Whether `state` has trees or queued operations. Other mounts pay only for reading this.
    has_trees: AtomicBool,
    /// Whether queued work has ever been blocked or stranded.
    has_failed: AtomicBool,
    sources: Mutex<Sources>,
    /// Wakes the task that sends the queue.
    sendable: Notify,
    /// Wakes the task that has incomplete files marked.
    markable: Notify,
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
    /// When the leader has last refused the queue, unless all of it has been sent since.
    refused_at: Option<Duration>,
    /// The [sources](sources) at the moment at which the queue became blocked.
    blocked_sources: BTreeSet<Ino>,
    /// The same for a stranding that has not found out yet which work it concerns.
    stranding_sources: Option<Arc<BTreeSet<Ino>>>,
    stranded: Vec<StrandedWork>,
    /// The calls that wait for the queue.
    waits: Vec<Weak<QueueWait>>,
    /// The end of the queue as the volume knows it.
    announced: u64,
    /// What the operations up to this position fill is marked as incomplete, or needs no mark any more.
    marked: u64,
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
    /// Until when readers on other machines rely on the tree not to change.
    delegated_until: Duration,
    /// When a change has last asked for the tree.
    recalled_at: Option<Duration>,
    /// Whether a program here has emptied the root and is removing it, so that blocked work there is of no use.
    is_removed: bool,
    /// Whether a change in the tree may have destroyed a [source](sources).
    may_have_removed_source: bool,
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
            delegated_until: Duration::ZERO,
            recalled_at: None,
            is_removed: false,
            may_have_removed_source: true,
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

    fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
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
        let Some(place) = host.queue_place() else {
            return Ok(Self::new(host, identity, options));
        };
        let new = |identity| {
            let mount = Self::new(host, identity, options);
            mount.load_stranded();
            mount
        };
        let mut queue = Queue::read(&place.queue)?;
        let Some(writer) = queue.take_over()? else {
            // Nobody knows how much of such a queue the volume has.
            for dir in export_queue(&place.queue, &place.aside)?.trees {
                let (dir, cause) = (dir.display(), stranding::Cause::Damage);
                tracing::error!(%dir, "changes that write-behind had queued are stranded, because {cause}");
            }
            queue::remove_dir(&place.queue)?;
            return Ok(new(identity));
        };
        identity.mount = writer.mount;
        let mount = new(identity);
        let behind = &mount.write_behind;
        if let Err(error) = behind.sources.lock().load(&place.queue, mount.host.now()) {
            tracing::warn!(%error, "the originals of the queued work are not protected from removal");
        }
        behind.markable.notify_one();
        mount
            .slots
            .last_number
            .store(writer.first_call, Ordering::Relaxed);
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

    /// Deletes the data that the queue keeps for reads after sending it. Blocking.
    #[doc(hidden)]
    pub fn evict_sent_data(&self) {
        let state = self.write_behind.state.lock();
        let (queue, done) = (state.queue.clone(), state.done);
        drop(state);
        queue.inspect(|queue| queue.trim(done, 0));
    }

    /// Returns the files without a name that have queued changes. Blocking.
    pub(super) fn queued_orphans(&self, replica: &FileSystem) -> Vec<Ino> {
        let Some(queue) = self.write_behind.state.lock().pending().cloned() else {
            return Vec::new();
        };
        let mut orphans = replica.namespace().orphans().unwrap_or_default();
        orphans.retain(|ino| queue.last_change(Subject::File(*ino)) > 0);
        orphans
    }

    /// Tells a reader what this mount has queued for an inode of its trees, or for a name there.
    pub(super) fn answer_question(&self, question: &OwnerQuestion) -> OwnerAnswer {
        let OwnerQuestion { ino, name } = question;
        let Some(root) = self.root_of(*ino) else {
            return OwnerAnswer::default();
        };
        let (queue, local, tree_position, is_blocked) = {
            let state = self.write_behind.state.lock();
            let Some(tree) = state.trees.get(&root) else {
                return OwnerAnswer::default();
            };
            let local = state
                .filesystem
                .clone()
                .filter(|_| tree.stage != Stage::Absent);
            let last = if tree.last > state.done { tree.last } else { 0 };
            (state.queue.clone(), local, last, state.blocked.is_some())
        };
        let attributes = local.and_then(|local| {
            blocking(|| match name.as_deref() {
                None => local.getattr(*ino).ok(),
                // Only the replica knows what lies above a tree.
                Some(b"..") => None,
                Some(name) => local.lookup(*ino, name).ok()?,
            })
        });
        let last_change = |subject| queue.as_ref().map_or(0, |queue| queue.last_change(subject));
        let position = match name {
            Some(name) => last_change(Subject::Name(*ino, name)),
            None => last_change(Subject::File(*ino)).max(last_change(Subject::Listing(*ino))),
        };
        let is_doubted = queue
            .as_ref()
            .is_some_and(|queue| queue.last_filling(*ino) == queue::NEVER);
        // Until the tree is given up, readers would take what has arrived for the whole.
        if name.is_none() && (is_doubted || self.check_not_stranded(*ino).is_err()) {
            return OwnerAnswer {
                position: queue::NEVER,
                tree_position,
                attributes,
                is_blocked: true,
            };
        }
        OwnerAnswer {
            // The operations of a stranded tree stay in the queue for a while.
            position: position.min(tree_position),
            tree_position,
            attributes,
            is_blocked,
        }
    }
}
