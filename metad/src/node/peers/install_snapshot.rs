//! Receives snapshots from the leader. A snapshot is verified and turned into a new state before Raft learns of it.
//!
//! ```text
//! chunks --> file, synced --> verified while a new state is built --> renamed --> Raft swaps the states
//!    ^                             | damaged, or disk full
//!    +--- sent again, later <------+
//! ```
//!
//! If the node crashes after the rename, the next start builds the state (`StateMachine::catch_up`).
//!
//! openraft treats a snapshot that does not install as a broken disk and stops the node. So openraft gets only verified
//! snapshots: a snapshot damaged on the way (on the sender's disk or this one) is refused. The leader then verifies its
//! own copy and sends it again after a growing pause. Verifying a large snapshot takes minutes, in which the leader
//! repeats its last chunk; each repetition waits for the same outcome. Raft continues meanwhile; only the swap is
//! ordered with its other operations.

use crate::environment;
use crate::raft::{Raft, TypeConfig, Vote};
use crate::state_machine::snapshot::{Meta, SnapshotFile};
use crate::state_machine::{StateMachine, StateMachineError};
use openraft::SnapshotId;
use openraft::error::{Fatal, InstallSnapshotError, RaftError, SnapshotMismatch};
use openraft::raft::{InstallSnapshotRequest, InstallSnapshotResponse};
use openraft::{Snapshot, SnapshotSegmentId};
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::id::MetadId;
use std::io::SeekFrom;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

/// Pause after a refused snapshot. It doubles with each refusal.
const REFUSAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How long a chunk that arrives during a pause is delayed before it is refused.
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(8);

/// openraft's answer to a chunk.
pub type ChunkAnswer = Result<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>>;

/// Outcome of a complete snapshot: Raft's answer, or the reason of the refusal.
type InstallOutcome = Result<Result<Vote, Fatal<u64>>, SnapshotRefusal>;

/// Why a chunk or a whole snapshot is refused. The leader gets the text.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum SnapshotRefusal {
    #[error("another snapshot is being installed; send this one again")]
    Installing,
    #[error("a snapshot was refused a moment ago; send it again later")]
    Paused,
    #[error("nothing was received")]
    NothingReceived,
    #[error("the snapshot is refused ({0}); verify it and send it again")]
    Failed(Arc<StateMachineError>),
    #[error("the node is stopping")]
    Stopping,
}

/// Receives one snapshot at a time. Clones share the state.
#[derive(Clone)]
pub struct SnapshotReceiver {
    raft: Raft,
    machine: StateMachine,
    state: Arc<Mutex<ReceiverState>>,
}

struct ReceiverState {
    /// The snapshot being received.
    incoming: Option<PartialSnapshot>,
    /// The last snapshot received completely, and its outcome.
    complete: Option<(SnapshotId, watch::Receiver<Option<InstallOutcome>>)>,
    /// No snapshot is accepted before this time.
    paused: Option<Instant>,
    /// Gives the length of the pause after the next refusal.
    backoff: Backoff,
}

struct PartialSnapshot {
    id: SnapshotId,
    file: SnapshotFile,
}

impl SnapshotReceiver {
    /// A receiver for the snapshots of `machine`, which are installed through `raft`.
    pub fn new(raft: Raft, machine: StateMachine) -> Self {
        let state = ReceiverState {
            incoming: None,
            complete: None,
            paused: None,
            backoff: REFUSAL_BACKOFF,
        };
        Self {
            raft,
            machine,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Receives a chunk. After a refusal, the leader sends the chunk or the snapshot again.
    pub(crate) async fn receive_chunk(
        &self,
        from: MetadId,
        chunk: InstallSnapshotRequest<TypeConfig>,
    ) -> Result<ChunkAnswer, SnapshotRefusal> {
        let asked = self.raft.with_raft_state(|state| *state.vote_ref());
        let vote = match asked.await {
            Ok(vote) => vote,
            Err(fatal) => return Ok(Err(RaftError::Fatal(fatal))),
        };
        let taken = InstallSnapshotResponse { vote };
        if chunk.vote < vote {
            return Ok(Ok(taken));
        }
        let mut state = self.state.lock().await;
        if let Some((id, end)) = &state.complete {
            let same = *id == chunk.meta.snapshot_id;
            let end = end.clone();
            let refused = matches!(&*end.borrow(), Some(Err(_)));
            if same && !(refused && chunk.offset == 0) {
                drop(state);
                return if chunk.done {
                    outcome(end).await
                } else {
                    Ok(Ok(taken))
                };
            }
            if end.borrow().is_none() {
                // Only one state is built at a time.
                drop(state);
                drop(outcome(end).await);
                return Err(SnapshotRefusal::Installing);
            }
            state.complete = None;
        }
        if let Some(until) = state.paused {
            let wait = until.saturating_duration_since(Instant::now());
            if wait > Duration::ZERO {
                drop(state);
                sleep(wait.min(PAUSE_WAIT_MAX)).await;
                return Err(SnapshotRefusal::Paused);
            }
            state.paused = None;
        }
        let done = chunk.done;
        let meta = chunk.meta.clone();
        let vote = chunk.vote;
        match self.write(&mut state, chunk).await {
            Ok(None) if !done => Ok(Ok(taken)),
            Ok(Some(mismatch)) => Ok(Err(RaftError::APIError(mismatch))),
            Ok(None) => {
                let end = self.install(&mut state, from, vote, meta);
                drop(state);
                outcome(end).await
            }
            Err(error) => {
                state.incoming = None;
                Err(state.refuse(from, error))
            }
        }
    }

    async fn write(
        &self,
        state: &mut ReceiverState,
        chunk: InstallSnapshotRequest<TypeConfig>,
    ) -> Result<Option<InstallSnapshotError>, StateMachineError> {
        let id = chunk.meta.snapshot_id;
        if chunk.offset == 0 {
            state.incoming = None;
            let machine = self.machine.clone();
            let work = Arc::clone(&machine.environment().work);
            let made = environment::run_blocking(&work, move || machine.receive()).await;
            let file = made.map_err(|lost| self.failed("create", lost))??;
            let id = id.clone();
            state.incoming = Some(PartialSnapshot { id, file });
        }
        let incoming = state.incoming.as_mut().filter(|incoming| incoming.id == id);
        let Some(incoming) = incoming else {
            let segment = |offset| SnapshotSegmentId {
                id: id.clone(),
                offset,
            };
            let expect = segment(0);
            let got = segment(chunk.offset);
            let mismatch = SnapshotMismatch { expect, got };
            return Ok(Some(InstallSnapshotError::SnapshotMismatch(mismatch)));
        };
        let file = &mut incoming.file;
        let written = async {
            file.seek(SeekFrom::Start(chunk.offset)).await?;
            file.write_all(&chunk.data).await
        };
        written.await.map_err(|error| self.failed("write", error))?;
        Ok(None)
    }

    fn failed(
        &self,
        step: &'static str,
        error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> StateMachineError {
        let path = self.machine.dir().join("snapshot");
        StateMachineError::io(step, &path)(std::io::Error::other(error))
    }

    /// Starts the installation in the background, independent of the callers that wait for it.
    fn install(
        &self,
        state: &mut ReceiverState,
        from: MetadId,
        vote: Vote,
        meta: Meta,
    ) -> watch::Receiver<Option<InstallOutcome>> {
        let (tell, end) = watch::channel(None);
        let Some(PartialSnapshot { id, file }) = state.incoming.take() else {
            tell.send_replace(Some(Err(SnapshotRefusal::NothingReceived)));
            return end;
        };
        state.complete = Some((id, end.clone()));
        let snapshots = self.clone();
        tokio::spawn(async move {
            let prepared = snapshots.prepare(file, &meta).await;
            let ended = match prepared {
                Ok(file) => {
                    let snapshot = Box::new(file);
                    let snapshot = Snapshot { meta, snapshot };
                    let installed = snapshots.raft.install_full_snapshot(vote, snapshot).await;
                    snapshots.state.lock().await.backoff.reset();
                    Ok(installed.map(|installed| installed.vote))
                }
                Err(error) => Err(snapshots.state.lock().await.refuse(from, error)),
            };
            snapshots.remove_leftovers().await;
            tell.send_replace(Some(ended));
        });
        end
    }

    async fn prepare(
        &self,
        file: SnapshotFile,
        meta: &Meta,
    ) -> Result<SnapshotFile, StateMachineError> {
        let path = file.finish().await?;
        let machine = self.machine.clone();
        let meta = meta.clone();
        let work = Arc::clone(&machine.environment().work);
        let made = environment::run_blocking(&work, move || {
            let state = machine.prepare(&path, &meta)?;
            // Rename it first: openraft may purge the log before the states are swapped, and after a crash in between
            // only the snapshot fills the gap.
            let path = machine.accept(&path, &meta)?;
            SnapshotFile::prepared(machine.environment(), &path, state)
        });
        made.await.map_err(|lost| self.failed("read", lost))?
    }

    async fn remove_leftovers(&self) {
        let machine = self.machine.clone();
        let work = Arc::clone(&machine.environment().work);
        let tidied = environment::run_blocking(&work, move || machine.remove_unused_files()).await;
        if let Ok(Err(error)) = tidied {
            tracing::warn!(%error, "cannot remove the temporary files of a received snapshot");
        }
    }
}

impl ReceiverState {
    /// Logs the refusal and starts a pause. Returns the reason for the sender.
    fn refuse(&mut self, from: MetadId, error: StateMachineError) -> SnapshotRefusal {
        let pause = self.backoff.next_pause();
        self.paused = Some(Instant::now() + pause);
        tracing::error!(
            leader = %from, %error, ?pause,
            "a snapshot from the leader is refused; the state is unchanged, and the snapshot is requested again after \
             a pause"
        );
        SnapshotRefusal::Failed(Arc::new(error))
    }
}

/// Waits for the outcome of an installation.
async fn outcome(
    mut end: watch::Receiver<Option<InstallOutcome>>,
) -> Result<ChunkAnswer, SnapshotRefusal> {
    let ended = end
        .wait_for(Option::is_some)
        .await
        .map_err(|_| SnapshotRefusal::Stopping)?;
    Ok(
        match ended.clone().unwrap_or(Err(SnapshotRefusal::Stopping))? {
            Ok(vote) => Ok(InstallSnapshotResponse { vote }),
            Err(fatal) => Err(RaftError::Fatal(fatal)),
        },
    )
}
