//! Decides whether the mount may answer a call now, and lets the call wait until it may.

use super::link::Link;
use super::replica::Subject;
use super::standing::{Ending, Obstacle, Standing};
use super::{MountState, Result, SharedMount};
use crate::error::SharedError;
use crate::host::Leadership;
use crate::seeded_bugs::SeededBug;
use qsfs_fs::filesystem::FileSystem;
use std::sync::Arc;
use std::time::Duration;

/// Calls fail when the mount has been without a read lease for this long. Until then they wait.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(90);
/// Calls fail when no operation has become visible for this long, although the leader answers.
const STALL_MAX: Duration = Duration::from_secs(300);
/// The status shows a problem when the mount has been without a read lease for this long. A failover takes less.
const PROBLEM_SHOWN_AFTER: Duration = Duration::from_secs(5);
/// Time between two checks of the limits above while a call waits.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// How a mount stands with the leader.
#[derive(Default)]
pub(super) struct Contact {
    pub(super) filesystem: Option<Arc<FileSystem>>,
    /// The newest link, which may have ended.
    pub(super) link: Option<Arc<Link>>,
    /// Rises whenever the sequence numbers of unsettled operations may have changed their meaning.
    pub(super) generation: u64,
    /// The end of the read lease.
    pub(super) reads_until: Duration,
    /// Since when the mount has tried to get a read lease. It is set when the mount notices that it has none, so the
    /// time for which the machine has slept does not count.
    pub(super) trying_since: Option<Duration>,
    /// The last obstacle on the way to the leader.
    pub(super) obstacle: Obstacle,
    standing: Standing,
    /// See [`crate::protocol::Welcome`].
    pub(super) joined_at: u64,
    /// Counts how often the leader has turned out to have forgotten the results of this mount's calls.
    pub(super) forgotten: u64,
    /// The last operation whose call was answered before it was settled.
    pub(super) answered_early: u64,
    pub(super) round_trip: Duration,
}

impl Contact {
    /// Gives up the read lease, because the leader has changed.
    pub(super) fn note_leadership(&mut self, leadership: &Leadership, now: Duration) {
        self.reads_until = Duration::ZERO;
        self.link = None;
        self.generation += 1;
        if self.is_following() {
            self.standing = Standing::Sharing;
            self.trying_since = None;
        }
        self.trying_since.get_or_insert(now);
        match leadership {
            Leadership::Vacant => self.obstacle = Obstacle::NoLeader,
            Leadership::Here { .. } | Leadership::Elsewhere(_) => {
                self.obstacle = Obstacle::NoAnswer
            }
            Leadership::Unshared(_) if self.has_ended() => {}
            Leadership::Unshared(holder) => self.standing = Standing::Following(holder.clone()),
            Leadership::Lost(why) => self.standing = Standing::Ended(Ending::Host(why.clone())),
        }
    }

    const fn is_following(&self) -> bool {
        matches!(self.standing, Standing::Following(_))
    }

    const fn has_ended(&self) -> bool {
        matches!(self.standing, Standing::Ended(_))
    }

    /// Drops the filesystem, and with it the read lease.
    pub(super) fn detach(&mut self) {
        self.filesystem = None;
        self.reads_until = Duration::ZERO;
        self.link = None;
        self.generation += 1;
        self.obstacle = Obstacle::Recovering;
    }

    /// Refuses further calls, and returns the link on which the leader can be told.
    pub(super) fn leave(&mut self) -> Option<Arc<Link>> {
        if !self.has_ended() {
            self.standing = Standing::Ended(Ending::Left);
        }
        self.link.clone()
    }

    fn answers_early(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.answers_early)
    }

    /// Describes why calls wait or fail, if they do.
    pub(super) fn problem(&self, now: Duration) -> Option<String> {
        match &self.standing {
            Standing::Ended(why) => Some(why.to_string()),
            Standing::Following(holder) => Some(format!(
                "{holder} has mounted the volume without --shared, so this mount is read-only"
            )),
            Standing::Sharing => {
                let waited = now.saturating_sub(self.trying_since?);
                (waited > PROBLEM_SHOWN_AFTER && self.reads_until <= now).then(|| {
                    let (seconds, obstacle) = (waited.as_secs(), &self.obstacle);
                    format!(
                        "for {seconds} s, this mount has not reached the leading mount: {obstacle}"
                    )
                })
            }
        }
    }
}

/// The replica at a moment at which the mount may read it.
pub(super) struct View {
    pub(super) filesystem: Arc<FileSystem>,
    generation: u64,
    /// Whether reads need not wait for operations to be settled.
    pub(super) skips_waits: bool,
}

impl SharedMount {
    /// Waits until `check` has a result. It runs again after every change of the state.
    pub(super) async fn until<T>(
        &self,
        mut check: impl FnMut(&mut MountState) -> Result<Option<T>>,
    ) -> Result<T> {
        loop {
            // A notification counts from the creation of this future.
            let changed = self.changed.notified();
            if let Some(found) = check(&mut self.state.lock())? {
                return Ok(found);
            }
            let _ = tokio::time::timeout(LOOK_EVERY, changed).await;
        }
    }

    /// Returns the view if the mount may read now, and an error if it is of no use to wait for that.
    pub(super) fn try_view(&self, state: &mut MountState) -> Result<Option<View>> {
        let contact = &mut state.contact;
        let now = self.host.now();
        if let Standing::Ended(why) = &contact.standing {
            return Err(SharedError::Unavailable(why.to_string()));
        }
        let is_follower =
            contact.is_following() || (SeededBug::ReadsStale.is_seeded() && contact.joined_at > 0);
        // The next leader may not wait for this one, even if the lease was released before its time.
        let leads = contact
            .link
            .as_ref()
            .is_some_and(|link| link.local.is_some());
        let may_read = contact.reads_until > now && !(leads && self.host.lease_left().is_zero());
        let Some(filesystem) = contact
            .filesystem
            .clone()
            .filter(|_| is_follower || may_read)
        else {
            return match now > *contact.trying_since.get_or_insert(now) + LEASE_WAIT_MAX {
                true => Err(SharedError::Unavailable(
                    contact.problem(now).unwrap_or_default(),
                )),
                false => Ok(None),
            };
        };
        let skips_waits = is_follower || contact.answers_early();
        let view = View {
            filesystem,
            generation: contact.generation,
            skips_waits,
        };
        let floor = state.replica.floor;
        Ok((skips_waits || self.is_visible(state, &view, floor)?).then_some(view))
    }

    /// Whether this operation is settled and applied. Fails if it is of no use to wait for that.
    fn is_visible(&self, state: &mut MountState, view: &View, sequence: u64) -> Result<bool> {
        let replica = &mut state.replica;
        if replica.visible(view.filesystem.namespace().applied_sequence()) >= sequence {
            return Ok(true);
        }
        let now = self.host.now();
        match replica.note_waiting(now) > STALL_MAX {
            true => Err(SharedError::Unavailable(
                replica.stall(now).unwrap_or_default(),
            )),
            false => Ok(false),
        }
    }

    /// Waits until the mount knows of every operation whose call was answered anywhere.
    pub(super) async fn view(&self) -> Result<View> {
        self.until(|state| self.try_view(state)).await
    }

    /// As [`Self::view`], and also waits for a link on which requests can be sent.
    pub(super) async fn linked(&self) -> Result<(View, Arc<Link>)> {
        self.until(|state| self.try_link(state)).await
    }

    /// As [`Self::try_view`], and also returns the link.
    pub(super) fn try_link(&self, state: &mut MountState) -> Result<Option<(View, Arc<Link>)>> {
        if state.contact.is_following() {
            return Err(SharedError::Refused(libc::EROFS));
        }
        let link = state
            .contact
            .link
            .clone()
            .filter(|link| !link.closed.is_cancelled());
        Ok(self.try_view(state)?.zip(link))
    }

    /// Waits until this operation is settled and applied. Returns false if the link has changed since the view was
    /// taken, because the operation may then be lost.
    pub(super) async fn until_visible(&self, view: &View, sequence: u64) -> Result<bool> {
        self.until(|state| {
            if state.contact.generation != view.generation {
                return Ok(Some(false));
            }
            if self.is_visible(state, view, sequence)? {
                return Ok(Some(true));
            }
            self.try_view(state).map(|_| None)
        })
        .await
    }

    /// Waits until the known operations that change the subject are settled and applied. Returns false like
    /// [`Self::until_visible`].
    pub(super) async fn until_current(&self, view: &View, subject: Subject<'_>) -> Result<bool> {
        if view.skips_waits {
            return Ok(true);
        }
        let sequence = self.state.lock().replica.last_change(subject);
        self.until_visible(view, sequence).await
    }

    /// Returns a view in which the subject has every change whose call was answered anywhere.
    pub(super) async fn view_of(&self, subject: Subject<'_>) -> Result<View> {
        loop {
            let view = self.view().await?;
            if self.until_current(&view, subject).await? {
                return Ok(view);
            }
        }
    }

    /// Notes why the leader cannot be reached, and logs a new reason.
    pub fn note_problem(&self, obstacle: String) {
        self.note_obstacle(Obstacle::Host(obstacle));
    }

    pub(super) fn note_obstacle(&self, obstacle: Obstacle) {
        let contact = &mut self.state.lock().contact;
        contact.trying_since.get_or_insert(self.host.now());
        if contact.obstacle.to_string() != obstacle.to_string() {
            tracing::info!(%obstacle, "this mount has no link to the leading mount, and tries again");
        }
        contact.obstacle = obstacle;
    }

    /// Makes all calls fail from now on.
    pub fn give_up(&self, why: String) {
        self.end(Ending::Host(why));
    }

    pub(super) fn end(&self, why: Ending) {
        tracing::error!(%why, "this shared mount cannot go on");
        self.update(|state| state.contact.standing = Standing::Ended(why));
    }

    /// Whether the mount has given up or has left. It must not become the leader then.
    pub fn has_ended(&self) -> bool {
        self.state.lock().contact.has_ended()
    }

    /// Whether this mount leads with [`super::SharedOptions::leader_async`].
    pub fn answers_early(&self) -> bool {
        self.state.lock().contact.answers_early()
    }

    /// Whether programs were told of changes that are not settled, which happens only with
    /// [`super::SharedOptions::leader_async`].
    pub fn has_unsettled_answers(&self) -> bool {
        let state = self.state.lock();
        state.contact.answered_early > state.replica.settled
    }
}
