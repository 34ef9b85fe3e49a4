//! Push: stores sealed datafiles on the backends and commits them in metad.
//!
//! ```text
//! store --sealed--> [lifecycle] --Transfer--> encode, place, store shards --Commit--> metad --> .pushed, head moved
//!                        ^  backoff, lost answers, order of data before meta  |
//!                        +-----------------------------------------------------+
//! ```
//!
//! One task ([`Pusher`] is the handle to it) owns the [`lifecycle`] core and carries out its actions. Transfers and
//! commits are tasks of their own that report back. The invariants are those of the core.
//!
//! A datafile whose placement does not meet the policy is pushed all the same; `sync` reports it. After metad was
//! restored from a backup, datafiles that metad has no record of enter the queue again (`taken_back`).

pub(crate) mod at_home;
pub mod checkpoint;
pub mod committed_data;
pub mod encode;
pub(crate) mod import;
mod interrupted;
pub mod lifecycle;
pub(crate) mod lost_shards;
mod meter;
pub mod policy;
mod release;
pub(crate) mod reproduce;
pub(crate) mod rewrites;
pub mod spool;
pub(crate) mod staged_checkpoint;
mod taken_back;
pub mod transfer;
pub(crate) mod unfinished;
mod upload;
mod worker;

/// The records of committed datafiles, which are saved in the state directory.
pub mod saved_records {
    pub use crate::store::saved_records::{FILE, SavedRecords};
}

pub use crate::error::settle::SettleError;
use crate::store::LocalStore;
use committed_data::{CommitListener, CommittedData};
use qsfs_fs::store_api::StoreError;
use qsfs_proto::api::Head;
use qsfs_zstor::id::{DatafileId, Epoch};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
pub use taken_back::{KnownRecords, TakenBack};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use transfer::{StoredStripe, TransferContext};
use worker::{CheckpointAnswer, PushWorker};

#[doc(hidden)]
pub use crate::compat::push::*;

/// Limit on the transfers that run at the same time, unless their datafiles are small.
pub const TRANSFERS_MAX: usize = 2;
/// Deadline of one commit.
pub const COMMIT_DEADLINE: Duration = Duration::from_secs(20);
/// Capacity of the push task's command queue.
const COMMANDS_MAX: usize = 16;
/// Time limit for the answer to a command. The limit is generous because the push task may be waiting for the local
/// disk.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(120);
/// How much longer than its deadline a seal may take before [`seal_open_datafiles`] gives up on the local disk.
const SEAL_OVERRUN_MAX: Duration = Duration::from_secs(60);

/// State of the push queue.
#[derive(Debug, Clone, Default)]
pub struct PushStatus {
    /// Datafiles that are not committed yet.
    pub waiting: Arc<BTreeSet<DatafileId>>,
    /// Why pushing does not succeed now; `None` when it does.
    pub blocked: Option<String>,
    /// Datafiles that this mount committed below policy, or that were below policy when the mount began.
    pub below_policy: Arc<BTreeSet<DatafileId>>,
    /// Why the most recent placement below policy did not meet the policy.
    pub missing: String,
    /// The newest head that metad has committed.
    pub head: Head,
    /// Epoch of the writer that took over, if one did.
    pub fenced: Option<Epoch>,
}

/// A command to the task, with the channel for its answer.
enum PushCommand {
    /// Queue the datafiles that the store has sealed so far, retry failed steps now, and then answer.
    RetryNow(oneshot::Sender<()>),
    /// metad was restored from a backup and has only these records. Queue the local datafiles that it lacks again.
    TakeBack(KnownRecords, oneshot::Sender<TakenBack>),
    /// Commit a stored checkpoint with the next journal.
    Carry(Box<StoredStripe>, CheckpointAnswer),
}

/// The handle to the push task.
#[derive(Debug, Clone)]
pub struct Pusher {
    store_changed: Arc<Notify>,
    commands: mpsc::Sender<PushCommand>,
    pub(crate) status: watch::Receiver<PushStatus>,
}

impl Pusher {
    /// Starts the push task, which first queues the datafiles that the store has sealed. The task ends when `shutdown`
    /// is cancelled.
    pub fn start(
        context: TransferContext,
        head: Head,
        below_policy: BTreeSet<DatafileId>,
        committed: Arc<CommittedData>,
        shutdown: tokio_util::sync::CancellationToken,
    ) -> (Self, tokio::task::JoinHandle<()>) {
        Self::start_after(
            context,
            head,
            std::future::ready(below_policy),
            committed,
            shutdown,
        )
    }

    /// Like [`Self::start`], but the task first awaits the list of datafiles that are below policy. Until then it
    /// answers no command.
    pub(crate) fn start_after(
        context: TransferContext,
        head: Head,
        below_policy: impl Future<Output = BTreeSet<DatafileId>> + Send + 'static,
        listener: Arc<impl CommitListener>,
        shutdown: tokio_util::sync::CancellationToken,
    ) -> (Self, tokio::task::JoinHandle<()>) {
        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        let (status, watched) = watch::channel(PushStatus {
            head,
            ..PushStatus::default()
        });
        let store_changed = Arc::new(Notify::new());
        let mut worker = PushWorker::new(context, listener, head, status.clone());
        let changed = Arc::clone(&store_changed);
        let task = tokio::spawn(async move {
            let below_policy = worker.measure_during(below_policy);
            if let Some(below_policy) = shutdown.run_until_cancelled(below_policy).await {
                status.send_modify(|status| status.below_policy = Arc::new(below_policy));
                worker.run(changed, inbox, shutdown).await;
            }
        });
        let pusher = Self {
            store_changed,
            commands,
            status: watched,
        };
        (pusher, task)
    }

    /// Returns the current state of the queue.
    pub fn status(&self) -> PushStatus {
        self.status.borrow().clone()
    }

    /// Wakes the push task after a change of the store: datafiles were sealed, or the store stopped, resumed or was
    /// fenced.
    pub fn notify(&self) {
        self.store_changed.notify_one();
    }

    /// Queues the sealed datafiles, and retries all failed steps without waiting for their backoff.
    pub async fn retry_now(&self) -> Result<(), SettleError> {
        self.ask(PushCommand::RetryNow).await
    }

    async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> PushCommand,
    ) -> Result<T, SettleError> {
        let (sender, answer) = oneshot::channel();
        let asked = async {
            let sent = self.commands.send(command(sender)).await;
            sent.map_err(|_| SettleError::Ended)?;
            answer.await.map_err(|_| SettleError::Ended)
        };
        let answered = tokio::time::timeout(ANSWER_WAIT_MAX, asked).await;
        answered.unwrap_or_else(|_| {
            Err(SettleError::Deadline {
                waiting: self.status().waiting.len(),
                why: "the local disk does not answer".to_owned(),
            })
        })
    }

    /// Waits until every datafile up to `target` is committed.
    pub async fn settled(&self, target: DatafileId, deadline: Instant) -> Result<(), SettleError> {
        let mut status = self.status.clone();
        loop {
            let now = status.borrow_and_update().clone();
            if let Some(epoch) = now.fenced {
                return Err(SettleError::Fenced(epoch));
            }
            let waiting = now.waiting.range(..=target).count();
            if waiting == 0 {
                return Ok(());
            }
            match tokio::time::timeout_at(deadline.into(), status.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(SettleError::Ended),
                Err(_) => {
                    let why = now
                        .blocked
                        .unwrap_or_else(|| "the push is still running".to_owned());
                    return Err(SettleError::Deadline { waiting, why });
                }
            }
        }
    }
}

/// Why the open datafiles could not be sealed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SealError {
    #[error("the deadline passed while datafiles were being sealed")]
    Deadline,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Seals the open datafiles and waits until they can be pushed. Returns the newest datafile that must be committed.
pub(crate) async fn seal_open_datafiles(
    store: &Arc<LocalStore>,
    deadline: Instant,
) -> Result<DatafileId, SealError> {
    let store = Arc::clone(store);
    let sealed = tokio::task::spawn_blocking(move || {
        store.sync()?;
        store.rotate();
        let target = store.last_id();
        store.hurry_push();
        match store.wait_sealed(deadline)? {
            true => Ok(target),
            false => Err(SealError::Deadline),
        }
    });
    let given_up = deadline.max(Instant::now()) + SEAL_OVERRUN_MAX;
    match tokio::time::timeout_at(given_up.into(), sealed).await {
        Ok(sealed) => sealed?,
        Err(_) => Err(SealError::Deadline),
    }
}
