//! The leader: carries out the changes of all mounts, decides when they are settled, and keeps the locks.
//!
//! A `Leader` lives for one epoch of the volume's lease. It decides nothing once the lease may have ended, and no read
//! lease that it grants lasts longer than the volume's lease.

mod calls;
mod lock_queue;
mod marks;
mod members;
mod orphans;
mod owned_trees;
mod questions;
mod serving;
mod settlement;
mod workload;

use crate::host::{SharedHost, StagedData};
use crate::protocol::{Answer, Delegation, OwnerAnswer, Reply, ToMount};
use crate::recent_records::RecentRecords;
use lock_queue::LockQueue;
use members::Member;
use parking_lot::Mutex;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{Ino, MountId};
use qsfs_types::api::LockWait;
use qsfs_zstor::id::Epoch;
use questions::Questions;
use settlement::Settlement;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Time between two checks for read leases that have ended, while an operation waits for one.
const BUSY_LOOK_EVERY: Duration = Duration::from_millis(50);
/// Time between two checks for silent mounts.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(crate) struct Leader {
    host: Arc<dyn SharedHost>,
    filesystem: Arc<FileSystem>,
    recent: Arc<RecentRecords>,
    /// The mount that this leader runs in.
    own: MountId,
    epoch: Epoch,
    ttl: Duration,
    /// Held while an operation is executed for a mount. A request of a link that has ended is dropped under this lock,
    /// so that it cannot overtake its own repetition.
    executing: tokio::sync::Mutex<()>,
    state: Mutex<LeaderState>,
    replicated: watch::Receiver<u64>,
    settled: watch::Sender<Settlement>,
    /// Makes all links send the new records.
    records_due: watch::Sender<()>,
    /// Notified when a mount has reported its open files, or is no member any more.
    reported: Notify,
    /// Notified when queued operations have been carried out, or a tree may have been given up.
    trees_changed: Notify,
    stopped: CancellationToken,
}

#[derive(Default)]
struct LeaderState {
    members: BTreeMap<MountId, Member>,
    locks: LockQueue,
    /// The last operation that has changed the members. No lock is granted until it is settled, because the next leader
    /// could otherwise let an expired mount reclaim the lock.
    members_changed_at: u64,
    /// The files without a name that some mount had open at the last check.
    open_orphans: BTreeSet<Ino>,
    /// When files without a name were last removed. It is `Duration::MAX` during a removal.
    reaped_at: Option<Duration>,
    last_link: u64,
    /// The last operation before this leader began, if another mount that is still a member has handed over to it.
    chosen_at: Option<u64>,
}

/// The leader's end of the link to a mount.
struct MemberLink {
    mount: MountId,
    number: u64,
    /// Messages for the control connection. There is at most one for each request or ping of the mount.
    outbox: mpsc::UnboundedSender<ToMount>,
    /// The data that the mount has uploaded and not dropped yet, by the number of its request.
    staged: Mutex<HashMap<u64, StagedData>>,
    questions: Questions<OwnerAnswer>,
    delegations: Questions<Option<Delegation>>,
    /// The inodes that the queue of the mount has created since the mount last asked to own a directory.
    queued_inodes: AtomicU32,
    closed: CancellationToken,
}

impl MemberLink {
    fn send(&self, message: ToMount) {
        // If the link has ended, the mount repeats its request on the next link.
        let _ = self.outbox.send(message);
    }

    /// Sends an answer that depends on no operation.
    fn answer(&self, request: u64, answer: Answer) {
        self.answer_after(0, request, answer);
    }

    /// Sends an answer that holds once the operation `sequence` is settled.
    fn answer_after(&self, sequence: u64, request: u64, answer: Answer) {
        self.send(ToMount::Reply(request, Reply { sequence, answer }));
    }
}

/// The lease under which a leader works.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaderLease {
    pub(crate) epoch: Epoch,
    pub(crate) ttl: Duration,
    pub(crate) was_handed_over: bool,
}

impl Leader {
    /// Takes over the members that the journal knows. The caller must then run [`Self::run`].
    pub(crate) fn start(
        host: Arc<dyn SharedHost>,
        filesystem: Arc<FileSystem>,
        recent: Arc<RecentRecords>,
        own: MountId,
        lease: LeaderLease,
    ) -> Result<Arc<Self>, FsError> {
        let leader = Self {
            replicated: host.replicated(),
            host,
            filesystem,
            recent,
            own,
            epoch: lease.epoch,
            ttl: lease.ttl,
            executing: tokio::sync::Mutex::default(),
            state: Mutex::default(),
            settled: watch::Sender::default(),
            records_due: watch::Sender::default(),
            reported: Notify::new(),
            trees_changed: Notify::new(),
            stopped: CancellationToken::new(),
        };
        crate::blocking(|| leader.take_over_members(lease.was_handed_over))?;
        Ok(Arc::new(leader))
    }

    /// Serves all mounts. Dropping the future ends all links.
    pub(crate) async fn run(self: &Arc<Self>) {
        let _stop = self.stopped.drop_guard_ref();
        tokio::join!(
            self.accept_connections(),
            self.settle_operations(),
            self.watch_members(),
            self.reap_orphans(),
            self.follow_workload(),
        );
    }

    /// Waits until the operation that is being executed, if any, is in the journal.
    pub(crate) async fn finish(&self) {
        drop(self.executing.lock().await);
    }

    /// Returns the locks that programs wait for.
    pub(crate) fn lock_waits(&self) -> Vec<LockWait> {
        let state = self.state.lock();
        let host_name = |mount| {
            state
                .members
                .get(&mount)
                .map_or("", |member| member.host_name.as_str())
        };
        state.locks.waits(host_name, self.host.now())
    }

    fn applied(&self) -> u64 {
        self.filesystem.namespace().applied_sequence()
    }

    fn has_lease(&self) -> bool {
        !self.host.lease_left().is_zero()
    }

    /// The longest read lease. It is shorter than the time after which a silent mount loses its locks.
    fn read_lease(&self) -> Duration {
        self.ttl / 2
    }

    /// Sends the newest operations to the tail and to all mounts at once, because somebody waits for them.
    fn settle_now(&self) {
        self.host.replicate_now();
        self.records_due.send_replace(());
    }

    async fn settle_operations(&self) {
        let mut replicated = self.replicated.clone();
        loop {
            // The borrow must end here. `advance` borrows again, which would deadlock with a sender that waits.
            let in_tail = *replicated.borrow_and_update();
            let is_held_up = in_tail > self.advance();
            let pause = if is_held_up {
                // Operations for which nobody waits are sent only now, many in one message.
                self.records_due.send_replace(());
                BUSY_LOOK_EVERY
            } else {
                LOOK_EVERY
            };
            if let Ok(Err(_)) = tokio::time::timeout(pause, replicated.changed()).await {
                return;
            }
        }
    }

    /// Settles the operations and grants the locks that have become possible. Returns the last settled operation.
    fn advance(&self) -> u64 {
        let mut state = self.state.lock();
        let now = self.host.now();
        let readers = state
            .members
            .iter()
            .filter(|(_, member)| member.reads_until > now);
        let readers = readers.map(|(mount, member)| (*mount, member.received));
        let in_tail = *self.replicated.borrow();
        let settled = self.settled.borrow().next(in_tail, readers);
        self.settled
            .send_if_modified(|last| std::mem::replace(last, settled) != settled);
        let is_grace_over = state.members.values().all(|member| member.link.is_some());
        if is_grace_over && settled.everywhere >= state.members_changed_at && self.has_lease() {
            state.locks.decide(settled.anywhere);
        }
        settled.everywhere
    }
}
