//! Lets calls wait for the queue, and makes them fail if the work before them is stranded or blocked.

use super::{Tree, WriteBehindState};
use crate::error::SharedError;
use crate::mount::{Result, SharedMount};
use crate::protocol::QueueOrder;
use crate::seeded_bugs::SeededBug;
use std::sync::{Arc, OnceLock};

/// Why queued work has not reached the volume.
#[derive(Debug, Clone, Copy)]
pub(super) enum QueueFailure {
    Stranded,
    /// The leader refuses the work with this errno.
    Blocked(i32),
}

impl From<QueueFailure> for SharedError {
    fn from(failure: QueueFailure) -> Self {
        match failure {
            QueueFailure::Blocked(errno) => Self::Refused(errno),
            QueueFailure::Stranded => Self::Unavailable(
                "changes that write-behind had queued are stranded; see `qsfs cache status`"
                    .to_owned(),
            ),
        }
    }
}

/// Whether a call may overtake a blocked queue, which may need the space that the call frees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount) enum Overtaking {
    Never,
    /// The call may remove the source of a queued copy, so it fails with the work that it has waited for.
    IfBlockedAlready,
    /// Also if the queue is blocked while the call waits. On a full volume, that happens again and again during `rm`.
    WheneverBlocked,
}

/// The place of a call behind queued work.
#[derive(Debug)]
pub(in crate::mount) struct QueueWait {
    /// The call follows the queue up to this position.
    position: u64,
    overtaking: Overtaking,
    /// Set if that work fails while the call waits.
    failure: OnceLock<QueueFailure>,
}

impl QueueWait {
    pub(in crate::mount) fn check(&self) -> Result<()> {
        let failure = self.failure.get().filter(|_| !self.overtakes());
        failure.map_or(Ok(()), |failure| Err((*failure).into()))
    }

    fn overtakes(&self) -> bool {
        self.overtaking == Overtaking::WheneverBlocked
            && matches!(self.failure.get(), Some(QueueFailure::Blocked(_)))
    }
}

impl SharedMount {
    /// Takes a place behind the queue. `follows` gets the position of the newest operation, and returns the position to
    /// wait for.
    pub(in crate::mount) fn wait_behind(
        &self,
        follows: impl FnOnce(u64) -> u64,
        overtaking: Overtaking,
    ) -> Result<Option<Arc<QueueWait>>> {
        if self.write_behind.is_idle() {
            return Ok(None);
        }
        let state = &mut *self.write_behind.state.lock();
        let position = match (follows(state.end()), state.blocked) {
            (position, _) if position <= state.done => 0,
            (_, Some(_)) if overtaking != Overtaking::Never => 0,
            (_, Some(errno)) => return Err(SharedError::Refused(errno)),
            (position, None) => position,
        };
        let wait = Arc::new(QueueWait {
            position,
            overtaking,
            failure: OnceLock::new(),
        });
        if position > 0 {
            state.waits.retain(|wait| wait.strong_count() > 0);
            state.waits.push(Arc::downgrade(&wait));
        }
        Ok(Some(wait))
    }

    /// Makes the calls fail that wait for the operation at this position.
    pub(super) fn fail_waits(&self, position: Option<u64>, failure: QueueFailure) {
        if SeededBug::FollowsStranded.is_seeded() && matches!(failure, QueueFailure::Stranded) {
            return;
        }
        self.update(|_| {
            let waits = &self.write_behind.state.lock().waits;
            for wait in waits.iter().filter_map(std::sync::Weak::upgrade) {
                if position.is_some_and(|position| position <= wait.position) {
                    wait.failure.get_or_init(|| failure);
                }
            }
        });
    }

    /// Waits until `check` has a result. Fails like any call if the mount is cut off for long.
    pub(super) async fn until_queue<T>(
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

    /// Waits until the queue is settled and applied up to this position. Returns false if the queue is blocked.
    pub(super) async fn until_done(&self, position: u64) -> Result<bool> {
        self.write_behind.hasten(position);
        self.until_queue(|state| {
            let is_done = state.done >= position;
            Ok((is_done || state.blocked.is_some()).then_some(is_done))
        })
        .await
    }

    /// Waits until all that is queued so far is settled. Fails if some of it is stranded or blocked meanwhile.
    pub(in crate::mount) async fn drain_queue(&self) -> Result<()> {
        let Some(wait) = self.wait_behind(|end| end, Overtaking::Never)? else {
            return Ok(());
        };
        self.write_behind.hasten(wait.position);
        self.until_queue(|state| {
            wait.check()
                .map(|()| (state.done >= wait.position).then_some(()))
        })
        .await
    }

    /// Waits until a call can be sent right behind the work that it follows, and returns what the leader must do before
    /// that call.
    pub(in crate::mount) async fn order_behind(
        &self,
        wait: Option<&QueueWait>,
    ) -> Result<Option<QueueOrder>> {
        let Some(wait) = wait else {
            return Ok(None);
        };
        self.write_behind.hasten(wait.position);
        let now = self.host.now();
        self.until_queue(|state| {
            wait.check()?;
            let position = match wait.position {
                position if state.done >= position || wait.overtakes() => 0,
                position if state.sent >= position => position,
                _ => return Ok(None),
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
