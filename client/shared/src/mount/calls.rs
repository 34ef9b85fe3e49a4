//! Sends a change to the leader until it is settled. A repetition has the same slot and number, so the change takes
//! effect once.

use super::files::LockWitness;
use super::link::Link;
use super::space_waits::Waiter;
use super::write_behind::{Overtaking, QueueWait};
use super::{Result, SharedMount};
use crate::error::SharedError;
use crate::protocol::{Answer, Call, ExpiredOwner, Reply, Request};
use crate::seeded_bugs::SeededBug;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_fs::namespace::Ino;
use qsfs_metrics::Histogram;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The number of changes that a mount may have on their way. The journal keeps a result for each.
const SLOTS: u8 = 64;
/// The number of slots that writes may take, so that other changes always find one.
pub(super) const WRITE_SLOTS: u32 = 48;
/// Pause before a request that the leader could not carry out is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The duration of each request for a change, until the change is settled.
static DURATIONS: LazyLock<Histogram> =
    LazyLock::new(|| qsfs_metrics::requests("shared", "change"));

pub(super) struct CallSlots {
    free: Mutex<Vec<u8>>,
    /// One permit for each free slot.
    available: Semaphore,
    pub(super) for_writes: Semaphore,
    pub(super) last_number: AtomicU64,
}

impl Default for CallSlots {
    fn default() -> Self {
        Self {
            free: Mutex::new((0..SLOTS).rev().collect()),
            available: Semaphore::new(SLOTS.into()),
            for_writes: Semaphore::new(WRITE_SLOTS as usize),
            last_number: AtomicU64::default(),
        }
    }
}

/// A slot that is in use until this is dropped.
struct Slot<'a> {
    slots: &'a CallSlots,
    index: u8,
    number: u64,
    _permit: SemaphorePermit<'a>,
}

impl CallSlots {
    async fn take(&self) -> Slot<'_> {
        let _permit = self
            .available
            .acquire()
            .await
            .expect("the semaphore is never closed");
        Slot {
            slots: self,
            index: self
                .free
                .lock()
                .pop()
                .expect("there is a slot for each permit"),
            number: self.last_number.fetch_add(1, Ordering::Relaxed) + 1,
            _permit,
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.slots.free.lock().push(self.index);
    }
}

/// A change that may have to be sent on several links.
pub(super) trait PreparedCall: Send {
    /// Returns the call as it is sent on this link, or `None` if the link has ended.
    fn on(&mut self, link: &Arc<Link>) -> impl Future<Output = Result<Option<Call>>> + Send;

    /// Returns those with whom the call shares its deadline if there is no space.
    fn waiter(&self) -> Option<Waiter>;

    /// Returns the position in the queue of write-behind that the call must follow, if `end` is that of the newest
    /// operation.
    fn follows(&self, end: u64) -> u64 {
        if SeededBug::OvertakesQueue.is_seeded() {
            0
        } else {
            end
        }
    }

    /// Whether the call may overtake a queue that is blocked.
    fn overtaking(&self) -> Overtaking {
        Overtaking::Never
    }
}

/// A change that is not a buffered write.
pub(super) struct ChangeCall<'a> {
    pub(super) mount: &'a SharedMount,
    pub(super) call: Call,
    pub(super) thread: Option<u32>,
    /// The file that the change removes, replaces or cuts.
    pub(super) destroys: Option<Ino>,
}

impl PreparedCall for ChangeCall<'_> {
    async fn on(&mut self, link: &Arc<Link>) -> Result<Option<Call>> {
        // The program may have lost a lock while the call has waited for this link.
        self.mount.check_program(self.thread)?;
        if let Some(ino) = self.destroys {
            self.mount.check_not_source(ino, false)?;
        }
        Ok(Some(match self.call.clone() {
            Call::Change { change, uid, gid } if self.mount.wants_tree(link, &change) => {
                Call::CreateTree { change, uid, gid }
            }
            call => call,
        }))
    }

    fn overtaking(&self) -> Overtaking {
        match &self.call {
            Call::Change { change, .. } if change.is_removal() => match self.destroys {
                Some(ino) if !self.mount.may_be_source(ino) => Overtaking::WheneverBlocked,
                _ => Overtaking::IfBlockedAlready,
            },
            _ => Overtaking::Never,
        }
    }

    fn waiter(&self) -> Option<Waiter> {
        Waiter::of(self.thread)
    }
}

/// Returns the error that an answer stands for. An answer that does not fit the request is an error too.
pub(super) fn failure(answer: &Answer) -> SharedError {
    match answer {
        Answer::Failed { errno, .. } => SharedError::Refused(*errno),
        _ => SharedError::Refused(libc::EPROTO),
    }
}

impl SharedMount {
    /// Returns true after a pause if a request that was first sent at `begun` is to be sent again after this answer.
    pub(super) async fn is_repeated(
        &self,
        answer: &Answer,
        begun: Instant,
        waiter: Option<Waiter>,
    ) -> bool {
        let repeats = match answer {
            Answer::Again => true,
            Answer::Failed { patience, .. } if !patience.is_zero() => {
                let waited = waiter.map(|waiter| self.space_waits.note_refusal(waiter));
                waited.unwrap_or_else(|| begun.elapsed()) < *patience
            }
            _ => false,
        };
        if repeats {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        repeats
    }

    /// Has the leader carry out a change, and returns its result when the replica shows the change. The change is not
    /// sent any more once the locks that `witness` watches are lost.
    pub(super) async fn call(
        &self,
        mut prepared: impl PreparedCall,
        witness: Option<&LockWitness>,
    ) -> Result<u64> {
        let wait = self.wait_behind(|end| prepared.follows(end), prepared.overtaking())?;
        let wait = wait.as_deref();
        loop {
            // No slot is held during these two waits, which may be long.
            self.order_behind(wait).await?;
            match self.call_in_slot(&mut prepared, wait, witness).await? {
                Answer::Done(result) => return Ok(result),
                Answer::Owned(root, _) => self.recall(vec![root], ExpiredOwner::LosesTree).await?,
                other => return Err(failure(&other)),
            }
        }
    }

    async fn call_in_slot(
        &self,
        prepared: &mut impl PreparedCall,
        wait: Option<&QueueWait>,
        witness: Option<&LockWitness>,
    ) -> Result<Answer> {
        let slot = self.slots.take().await;
        let begun = Instant::now();
        let mut first_forgotten = None;
        loop {
            let order = self.order_behind(wait).await?;
            let (view, link) = self.linked().await?;
            // A stranding fails the wait and then ends the link, so the call meets one of the two.
            wait.map_or(Ok(()), QueueWait::check)?;
            witness.map_or(Ok(()), LockWitness::check)?;
            let forgotten = self.state.lock().contact.forgotten;
            if *first_forgotten.get_or_insert(forgotten) != forgotten {
                let why = "the leading mount does not know any more whether it has carried out the change";
                return Err(SharedError::Unavailable(why.to_owned()));
            }
            let Some(call) = prepared.on(&link).await? else {
                continue;
            };
            let _timer = DURATIONS.start_timer();
            let Some(Reply { sequence, answer }) =
                link.call((slot.index, slot.number), call, order).await
            else {
                continue;
            };
            if self.is_repeated(&answer, begun, prepared.waiter()).await {
                continue;
            }
            // A refusal waits too, because its cause may be an operation that is not settled.
            if link.answers_early {
                let contact = &mut self.state.lock().contact;
                contact.answered_early = contact.answered_early.max(sequence);
            } else if !self.until_visible(&view, sequence).await? {
                continue;
            }
            return Ok(answer);
        }
    }

    /// Waits until all operations that the leader has executed so far are settled and applied.
    pub async fn settle(&self) -> Result<()> {
        loop {
            let (view, link) = self.linked().await?;
            if let Some(reply) = link.ask(Request::Settle).await
                && self.until_visible(&view, reply.sequence).await?
            {
                return Ok(());
            }
        }
    }

    /// Waits until the changes that were answered before they were settled are settled too.
    pub async fn settle_answered(&self) -> Result<()> {
        if !SeededBug::SyncsEarly.is_seeded() {
            self.drain_queue().await?;
        }
        match self.has_unsettled_answers() {
            true => self.settle().await,
            false => Ok(()),
        }
    }

    /// Has the leader run a command with [`crate::SharedHost::run_command`], after all that was written here. Returns
    /// the output, or `None` if the link has ended, so that it is not known whether the command has run.
    pub async fn command(self: &Arc<Self>, command: Bytes) -> Result<Option<Bytes>> {
        self.flush_all().await?;
        self.command_at_once(command).await
    }

    /// As [`Self::command`], without waiting for what was written here.
    #[doc(hidden)]
    pub async fn command_at_once(&self, command: Bytes) -> Result<Option<Bytes>> {
        let (view, link) = self.linked().await?;
        let Some(Reply { sequence, answer }) = link.ask(Request::Command(command)).await else {
            return Ok(None);
        };
        let Answer::Data(output) = answer else {
            return Err(failure(&answer));
        };
        Ok(self.until_visible(&view, sequence).await?.then_some(output))
    }
}
