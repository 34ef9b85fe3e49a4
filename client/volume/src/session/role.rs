//! The role of a session, and the rules by which it changes. This file has no I/O; [`owner`] carries the steps out.
//!
//! ```text
//!            LeaseAcquired            Prepared          CachesExpired          WritesPaused
//! Starting ---------------> TakingOver -------> Pushing -------------> Writer <------------> HandingOver
//!    |  NoLease                ^   |                                           LastPushFailed     |
//!    '---------> Follower -----'   | TakeoverFailed                                               | AllPushed
//!                   ^--------------'--------------------------------------------------------------'
//! ```
//!
//! A session whose journal has a gap is `Halted` instead of taking over. `Superseded` leads from every role to
//! `Fenced`, which is final.
//!
//! The mount of a home is a standby that also obeys [`main_home`]. [`dead_end`] says when no role is left.
//!
//! A session that begins without the cluster reaches the same roles later:
//!
//! ```text
//!           NoCluster           LeaseAcquired                Prepared
//! Starting ----------> Offline <--------------> Reconnecting --------> Pushing
//!                       |  |    TakeoverFailed
//!                       |  '-- NoLease --------> Follower
//!                       '----- CannotContinue -> Outdated
//! ```

pub(super) mod dead_end;
pub(super) mod disk_watch;
pub(super) mod failover;
pub(super) mod handover;
pub(crate) mod main_home;
pub(super) mod owner;
pub(super) mod prospects;
pub(super) mod renewal;
pub(super) mod sharing;
#[cfg(test)]
mod tests;

/// The part that a session plays for its volume: writer, follower, or a stage in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Role {
    /// The session has recovered the volume, and runs nothing yet.
    #[default]
    Starting,
    /// The session has begun without the cluster. It is read-only, and shows what the state directory has.
    Offline,
    /// An offline session has acquired the lease, and checks whether it can write.
    Reconnecting,
    /// An offline session has found that it cannot continue with its state. It stays read-only and does not follow.
    Outdated,
    /// The session has no lease and is read-only.
    Follower {
        /// Whether the session has handed the volume over, and its successor has not written yet. Until the successor
        /// writes, the session may take the volume back even if it is not a standby, because everything that its front
        /// end has cached is still valid.
        awaits_successor: bool,
    },
    /// The session has acquired the lease, and checks whether it can write. It can still go back to following.
    TakingOver { awaits_successor: bool },
    /// The session has taken the tail over and pushes, but programs cannot write yet.
    Pushing,
    /// Programs can write.
    Writer,
    /// Writes are refused during the last push of a handover.
    HandingOver,
    /// The session holds the lease but stays read-only, because new operations would overwrite those after the gap in
    /// its journal.
    Halted,
    /// Another writer has taken the volume over.
    Fenced,
}

/// What has happened to a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoleEvent {
    /// The session begins without the lease.
    NoLease,
    /// The session begins without an answer from the cluster.
    NoCluster,
    /// The state of an offline session does not fit the volume.
    CannotContinue,
    LeaseAcquired,
    /// The key is announced and the epoch is saved, so the tail can be taken over.
    Prepared,
    TakeoverFailed,
    /// The file sizes that the front end cached while another client was the writer have expired.
    CachesExpired,
    /// The successor is ready, and little is left to push.
    WritesPaused,
    LastPushFailed,
    /// The last push of a handover is committed.
    AllPushed,
    /// The client that got the volume has begun to write.
    SuccessorWrites,
    /// metad has refused the epoch of the session, because another writer has a newer one.
    Superseded,
}

/// One part of a change of the role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoleStep {
    StartFollowing,
    StopFollowing,
    /// Takes the tail over, makes the local store writable, and starts the push and the replication.
    StartPushing,
    /// Makes the local store read-only, and continues as a follower from the last commit.
    StopPushing,
    AcceptWrites,
    PauseWrites,
    ResumeWrites,
    /// Attaches a session that does not push to the renewal of the lease, so that the session is reported on and can be
    /// fenced.
    HoldLeaseIdle,
    /// Stops renewing the lease, and releases it without waiting for metad.
    DropLease,
    ReleaseLease,
    /// Makes the local store and the filesystem refuse all changes for good.
    RefuseWrites,
}

/// The facts about a session that never change.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoleSettings {
    /// The session takes over whenever the volume has no writer.
    pub(super) standby: bool,
    /// Operations are missing from the journal, so the later ones cannot be applied.
    pub(super) has_gap: bool,
}

/// What the newest view of the volume says about its writer.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriterFacts {
    /// A handover is requested, and the request refers to the epoch of this session.
    pub(super) handover_requested: bool,
    /// A handover request from an earlier epoch still exists, although that handover is over.
    pub(super) request_is_settled: bool,
    /// Nobody holds the lease, or its holder has not renewed it for a while, and the session may ask for it.
    pub(super) lease_may_be_free: bool,
    /// The lease names this session, whose home is no longer the main one.
    pub(super) must_step_down: bool,
}

/// What a session must do about the writer of its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Duty {
    HandOver,
    /// Push everything and release the lease, for whichever mount the main home has.
    StepDown,
    /// Repeat a release of the lease that has not reached metad.
    Release,
    /// Tell `qsfs volume handover` that its request is settled.
    EndRequest,
    TakeOver,
    /// Take the role that a normal start would take.
    Reconnect,
}

impl Role {
    /// Returns the role after an event, and the steps that lead there. Returns `None` if the event changes nothing in
    /// this role. Only the first step can fail, and the role then stays as it is.
    pub(super) fn after(
        self,
        event: RoleEvent,
        settings: RoleSettings,
    ) -> Option<(Self, Vec<RoleStep>)> {
        use RoleStep::{
            AcceptWrites, DropLease, HoldLeaseIdle, PauseWrites, RefuseWrites, ReleaseLease,
            ResumeWrites, StartFollowing, StartPushing, StopFollowing, StopPushing,
        };
        let follower = |awaits_successor| Self::Follower { awaits_successor };
        let taking_over = |awaits_successor| Self::TakingOver { awaits_successor };
        // Only a standby goes on following. The front end of any other former writer caches too much to show the
        // changes of another writer.
        let then_follow = |mut steps: Vec<RoleStep>| {
            steps.extend(settings.standby.then_some(StartFollowing));
            steps
        };
        Some(match (self, event) {
            (Self::Fenced, _) => return None,
            (_, RoleEvent::Superseded) => (Self::Fenced, vec![RefuseWrites]),
            (Self::Starting, RoleEvent::NoLease) if settings.has_gap => (follower(false), vec![]),
            (Self::Starting, RoleEvent::NoLease) => (follower(false), vec![StartFollowing]),
            (Self::Starting, RoleEvent::LeaseAcquired) if settings.has_gap => {
                (Self::Halted, vec![HoldLeaseIdle])
            }
            (Self::Starting, RoleEvent::LeaseAcquired) => (taking_over(false), vec![]),
            (Self::Starting, RoleEvent::NoCluster) if !settings.has_gap => (Self::Offline, vec![]),
            (Self::Offline, RoleEvent::NoLease) => (follower(false), vec![StartFollowing]),
            (Self::Offline, RoleEvent::LeaseAcquired) => (Self::Reconnecting, vec![]),
            (Self::Offline, RoleEvent::CannotContinue) => (Self::Outdated, vec![]),
            (Self::Reconnecting, RoleEvent::TakeoverFailed) => (Self::Offline, vec![DropLease]),
            (Self::Follower { awaits_successor }, RoleEvent::LeaseAcquired)
                if !settings.has_gap =>
            {
                (taking_over(awaits_successor), vec![StopFollowing])
            }
            (Self::Follower { .. }, RoleEvent::SuccessorWrites) => (follower(false), vec![]),
            (Self::TakingOver { .. } | Self::Reconnecting, RoleEvent::Prepared) => {
                (Self::Pushing, vec![StartPushing])
            }
            (Self::TakingOver { awaits_successor }, RoleEvent::TakeoverFailed) => {
                (follower(awaits_successor), then_follow(vec![DropLease]))
            }
            (Self::Pushing, RoleEvent::CachesExpired) => (Self::Writer, vec![AcceptWrites]),
            (Self::Pushing | Self::Writer, RoleEvent::WritesPaused) => {
                (Self::HandingOver, vec![PauseWrites])
            }
            (Self::HandingOver, RoleEvent::LastPushFailed) => (Self::Writer, vec![ResumeWrites]),
            (Self::HandingOver, RoleEvent::AllPushed) => {
                (follower(true), then_follow(vec![StopPushing, ReleaseLease]))
            }
            _ => return None,
        })
    }

    /// Whether metad regards the session as the writer of the volume, or did so until the session was fenced.
    pub(super) const fn holds_lease(self) -> bool {
        match self {
            Self::Starting
            | Self::Follower { .. }
            | Self::TakingOver { .. }
            | Self::Offline
            | Self::Reconnecting
            | Self::Outdated => false,
            Self::Pushing | Self::Writer | Self::HandingOver | Self::Halted | Self::Fenced => true,
        }
    }

    /// Whether the session has begun without the cluster, and has not joined it.
    pub(super) const fn is_offline(self) -> bool {
        matches!(self, Self::Offline | Self::Reconnecting | Self::Outdated)
    }

    /// Returns what a session in this role must do next.
    pub(super) const fn duty(self, facts: WriterFacts, settings: RoleSettings) -> Option<Duty> {
        match self {
            Self::Pushing | Self::Writer | Self::Halted if facts.handover_requested => {
                Some(Duty::HandOver)
            }
            Self::Pushing | Self::Writer | Self::Halted if facts.request_is_settled => {
                Some(Duty::EndRequest)
            }
            Self::Pushing | Self::Writer if facts.must_step_down => Some(Duty::StepDown),
            Self::Follower {
                awaits_successor: true,
            } if facts.must_step_down => Some(Duty::Release),
            Self::Follower { awaits_successor }
                if facts.lease_may_be_free && (settings.standby || awaits_successor) =>
            {
                Some(Duty::TakeOver)
            }
            Self::Offline => Some(Duty::Reconnect),
            _ => None,
        }
    }
}
