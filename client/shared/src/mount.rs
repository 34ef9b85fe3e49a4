//! One shared mount: answers the calls of its programs from its replica, and sends their changes to the leader.

mod calls;
mod catching_up;
mod contact;
mod delegations;
mod files;
mod link;
mod locking;
mod names;
mod programs;
mod publishing;
mod recalls;
mod replica;
mod rewinds;
mod space_waits;
mod standing;
mod suspension;
mod uplink;
mod uploads;
mod write_behind;
mod write_buffer;
mod writes;

pub use files::{FileHandle, SavedHandle};
pub use programs::{Processes, on_behalf_of};
pub use replica::Subject;
pub use suspension::SuspendedMount;
pub use write_behind::{
    ExportedQueue, INCOMPLETE_SUFFIX, export_queue, note_tree_exported, stranded_trees,
};
pub use writes::{WRITE_BYTES_MAX, WriteMode};

use crate::error::SharedError;
use crate::host::{Leadership, SharedHost};
use crate::leader::{Leader, LeaderLease};
use crate::locks::LockTable;
use crate::protocol::Request;
use crate::recent_records::RecentRecords;
use calls::CallSlots;
use contact::Contact;
use delegations::Delegations;
use files::OpenFiles;
use parking_lot::{Mutex, RwLock};
use programs::LostLocks;
use publishing::{FailedFiles, RecentParents};
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::{Ino, MountId, Operation, OperationListener};
use qsfs_types::api::SharedReport;
use qsfs_types::backoff::Backoff;
use qsfs_types::clock::millis;
use qsfs_zstor::id::ClientId;
use recalls::RecallWaits;
use replica::Replica;
use space_waits::SpaceWaits;
use standing::Obstacle;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use write_behind::WriteBehind;

/// The limit on the written bytes that are not settled. Further writes wait.
const BUFFERED_BYTES_MAX: usize = 128 << 20;
/// Pauses after a leader could not start.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
/// How long a mount that ends waits for the leader to note that. Otherwise the mount expires like a dead mount.
const LEAVE_WAIT_MAX: Duration = Duration::from_secs(5);

type Result<T> = std::result::Result<T, SharedError>;

/// The options of a shared mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SharedOptions {
    /// While this mount leads, its changes are answered before they are settled. Only `fsync` and unlocking wait.
    pub leader_async: bool,
    /// Halves the buffers for writes, and makes smaller datafiles, for a process that needs memory for other things.
    #[doc(hidden)]
    pub saves_memory: bool,
    /// Changes in new directories and files are answered at once, and sent to the leader later.
    #[doc(hidden)]
    pub write_behind: bool,
    /// The mount never takes the lease of the volume.
    #[doc(hidden)]
    pub never_leads: bool,
}

impl SharedOptions {
    const fn buffered_bytes_max(self) -> usize {
        match self.saves_memory {
            true => BUFFERED_BYTES_MAX / 2,
            false => BUFFERED_BYTES_MAX,
        }
    }
}

/// Who a shared mount is.
#[derive(Debug, Clone)]
pub struct MountIdentity {
    /// A random number that no other mount has.
    pub mount: MountId,
    /// The id under which the mount holds the lease when it leads.
    pub holder: ClientId,
    /// The name of the machine, by which the status shows who holds a lock.
    pub host_name: String,
}

/// A mount of a volume that other machines write too. Its methods are the calls of programs, and need a Tokio runtime.
/// They work while [`Self::run`] runs.
pub struct SharedMount {
    host: Arc<dyn SharedHost>,
    identity: MountIdentity,
    options: SharedOptions,
    state: Mutex<MountState>,
    /// Wakes all calls that wait for a change of `state`, or for an operation to be applied.
    changed: Notify,
    /// Wakes the task that applies settled records.
    settled: Notify,
    /// Makes the link begin again.
    greeting_outdated: Notify,
    files: Mutex<OpenFiles>,
    failed_files: Mutex<FailedFiles>,
    recent_parents: Mutex<RecentParents>,
    /// Held until a loss of the locks has reached all tables and files, so that no half of it is saved.
    losing_locks: Mutex<()>,
    /// This lock is taken after that of a buffer, and before that of `state`.
    lost_locks: RwLock<LostLocks>,
    processes: OnceLock<Box<dyn Processes>>,
    space_waits: SpaceWaits,
    slots: CallSlots,
    write_behind: WriteBehind,
    recall_waits: RecallWaits,
    delegations: Delegations,
    /// The roots of the trees whose owner has last answered that its queue is blocked.
    blocked_trees: Mutex<BTreeSet<Ino>>,
    /// One permit for each byte that may still be buffered.
    buffer_room: Arc<Semaphore>,
}

/// The lock of this state may be taken under the lock of the namespace, and is never held during I/O.
#[derive(Default)]
struct MountState {
    contact: Contact,
    replica: Replica,
    rewinds: rewinds::Rewinds,
    /// The locks that the programs of this mount hold.
    locks: LockTable,
    /// Set while this mount leads.
    leader: Option<Arc<Leader>>,
    /// Whether the next filesystem has the open files already, from the process that this one replaces.
    are_files_adopted: bool,
}

impl std::fmt::Debug for SharedMount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedMount")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// Passes the operations of the namespace to the mount.
struct Listener {
    mount: Weak<SharedMount>,
    recent: Arc<RecentRecords>,
}

impl OperationListener for Listener {
    fn applying(&self, operation: &Operation, record: &[u8]) {
        if let Some(mount) = self.mount.upgrade() {
            let mut state = mount.state.lock();
            state.replica.note_unsettled(operation);
            state.rewinds.note(operation);
        }
        self.recent.push(operation.sequence, record);
    }
}

impl SharedMount {
    pub(crate) fn cluster_clock(&self) -> qsfs_types::internal::ClusterClock {
        self.host.clock()
    }

    /// Creates a mount that has no filesystem yet.
    pub fn new(
        host: Arc<dyn SharedHost>,
        identity: MountIdentity,
        options: SharedOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            host,
            identity,
            options,
            state: Mutex::default(),
            changed: Notify::new(),
            settled: Notify::new(),
            greeting_outdated: Notify::new(),
            files: Mutex::default(),
            failed_files: Mutex::default(),
            recent_parents: Mutex::default(),
            losing_locks: Mutex::default(),
            lost_locks: RwLock::default(),
            processes: OnceLock::new(),
            space_waits: SpaceWaits::default(),
            slots: CallSlots::default(),
            write_behind: WriteBehind::default(),
            recall_waits: RecallWaits::default(),
            delegations: Delegations::default(),
            blocked_trees: Mutex::default(),
            buffer_room: Arc::new(Semaphore::new(options.buffered_bytes_max())),
        })
    }

    /// Serves the volume from this filesystem, which must be [shared](FileSystem::set_shared), until `stop` is
    /// cancelled. When this returns, the mount executes no more operations.
    ///
    /// A leader that has lost the volume cannot follow with the same filesystem. It calls this again with a new one,
    /// and its programs keep their open files.
    pub async fn run(self: &Arc<Self>, filesystem: Arc<FileSystem>, stop: &CancellationToken) {
        let recent = Arc::new(RecentRecords::default());
        let listener = Listener {
            mount: Arc::downgrade(self),
            recent: Arc::clone(&recent),
        };
        filesystem.namespace().listen(Arc::new(listener));
        self.attach(&filesystem);
        let serving = async {
            tokio::join!(
                self.follow_leadership(&filesystem, &recent),
                self.apply_settled(&filesystem),
                self.send_queue(),
                self.keep_marks(),
                self.keep_trees()
            )
        };
        stop.run_until_cancelled(serving).await;
        self.end_leadership().await;
        self.update(|state| state.contact.detach());
    }

    /// Returns the access rules, and a number that rises whenever the volume may have gone back to an earlier state.
    /// Returns `None` while the volume is opened again.
    #[doc(hidden)]
    pub fn access_rules(&self) -> Option<(Arc<dyn crate::host::AccessRules>, u64)> {
        let applied_sequence = self.filesystem()?.namespace().applied_sequence();
        let rewinds = self.state.lock().rewinds.count_at(applied_sequence);
        Some((self.host.access_rules()?, rewinds))
    }

    async fn follow_leadership(
        self: &Arc<Self>,
        filesystem: &Arc<FileSystem>,
        recent: &Arc<RecentRecords>,
    ) {
        let mut leaderships = self.host.leadership();
        loop {
            let leadership = leaderships.borrow_and_update().clone();
            self.update(|state| {
                state.contact.note_leadership(&leadership, self.host.now());
                state.replica.forget_unsettled();
            });
            let playing = async {
                match leadership {
                    Leadership::Here {
                        epoch,
                        ttl,
                        was_handed_over,
                    } => {
                        self.lead(
                            filesystem,
                            recent,
                            LeaderLease {
                                epoch,
                                ttl,
                                was_handed_over,
                            },
                        )
                        .await;
                    }
                    Leadership::Elsewhere(epoch) => self.keep_link(filesystem, epoch, None).await,
                    Leadership::Vacant | Leadership::Unshared(_) | Leadership::Lost(_) => {}
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                Ok(_) = leaderships.wait_for(|newest| *newest != leadership) => {}
                () = playing => {}
            }
            self.end_leadership().await;
        }
    }

    async fn lead(
        self: &Arc<Self>,
        filesystem: &Arc<FileSystem>,
        recent: &Arc<RecentRecords>,
        lease: LeaderLease,
    ) {
        let mut pauses = RETRY_PAUSES;
        let leader = loop {
            let (host, own) = (Arc::clone(&self.host), self.identity.mount);
            match Leader::start(host, Arc::clone(filesystem), Arc::clone(recent), own, lease) {
                Ok(leader) => break leader,
                Err(error) => self.note_obstacle(Obstacle::CannotLead(error)),
            }
            tokio::time::sleep(pauses.next_pause()).await;
        };
        tracing::info!(epoch = %lease.epoch, "this mount leads the shared mounts");
        self.state.lock().leader = Some(Arc::clone(&leader));
        tokio::join!(
            leader.run(),
            self.keep_link(filesystem, lease.epoch, Some(&leader))
        );
    }

    async fn end_leadership(&self) {
        let leader = self.state.lock().leader.take();
        if let Some(leader) = leader {
            leader.finish().await;
        }
    }

    /// Changes the state, and wakes the calls that wait.
    fn update<T>(&self, change: impl FnOnce(&mut MountState) -> T) -> T {
        let outcome = change(&mut self.state.lock());
        self.changed.notify_waiters();
        outcome
    }

    /// Returns the filesystem with the replica, which must not be kept. It is `None` while it is being replaced.
    pub fn filesystem(&self) -> Option<Arc<FileSystem>> {
        self.state.lock().contact.filesystem.clone()
    }

    /// Waits until the mount has reached the leader for the first time.
    pub async fn until_ready(&self) -> Result<()> {
        self.linked().await.map(drop)
    }

    /// Waits until everything that programs have written is settled, and then tells the leader that this mount ends.
    /// Further calls fail.
    pub async fn leave(self: &Arc<Self>) -> Result<()> {
        let flushed = self.flush_all().await;
        let link = self.update(|state| state.contact.leave());
        // A mount that leaves loses its trees, in which the next mount on this machine could go on.
        if self.remove_sent_queue()
            && let Some(link) = link
        {
            let _ = tokio::time::timeout(LEAVE_WAIT_MAX, link.ask(Request::Leave)).await;
        }
        flushed
    }

    /// Whether this mount is the leader.
    pub fn leads(&self) -> bool {
        self.state.lock().leader.is_some()
    }

    /// Returns why all calls wait or fail, and not only those in some tree.
    #[doc(hidden)]
    pub fn link_problem(&self) -> Option<String> {
        let (state, now) = (self.state.lock(), self.host.now());
        (state.contact.problem(now)).or_else(|| state.replica.stall(now))
    }

    /// Returns what `qsfs status` shows of this mount.
    pub fn report(&self) -> SharedReport {
        let problem = self
            .link_problem()
            .or_else(|| self.write_behind.problem())
            .or_else(|| self.recall_waits.problem());
        let state = self.state.lock();
        let round_trip = state.contact.round_trip;
        let leader = state.leader.clone();
        drop(state);
        let problem = problem.or_else(|| leader.as_ref().and_then(|_| self.gone_owner_problem()));
        let problem = problem.or_else(|| self.incomplete_problem());
        SharedReport {
            leads: leader.is_some(),
            problem: problem.unwrap_or_default(),
            round_trip_ms: if leader.is_some() {
                0
            } else {
                millis(round_trip)
            },
            buffered_bytes: (self.options.buffered_bytes_max()
                - self.buffer_room.available_permits()) as u64
                + self.queue_backlog().0,
            lock_waits: leader.map(|leader| leader.lock_waits()).unwrap_or_default(),
        }
    }
}
