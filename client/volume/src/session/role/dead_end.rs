//! Decides when a standby cannot continue in place, so that its volume must be mounted again. This file has no I/O.

use super::Role;
use super::main_home::{HomeMountKind, MainHome};

/// Why only a new mount can go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(in crate::session) enum DeadEnd {
    #[error("a takeover has gone back to an earlier state")]
    WentBack,
    #[error("the volume may have continued without changes that this mount shows")]
    HistoryLost,
    #[error("this mount cannot take its next role in place")]
    OtherRole,
    #[error("the local copy of the namespace is damaged")]
    DamagedNamespace,
}

/// How the state that a session shows relates to the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum ShownHistory {
    Continues,
    /// The cluster has started again, and the session has not compared its state yet.
    Uncompared,
    /// The session shows changes from a tail that the cluster has forgotten. As the writer, it would keep them.
    Ahead,
    Lost,
    /// The owner has rolled the volume back, perhaps in order to shut this mount out.
    RolledBack,
    /// A takeover has gone back to a safe state.
    WentBack,
}

/// What decides whether a session can continue.
#[derive(Debug, Clone, Copy)]
pub(in crate::session) struct Prospects {
    /// `None` for a standby without a home.
    pub(in crate::session) kind: Option<HomeMountKind>,
    pub(in crate::session) role: Role,
    pub(in crate::session) history: ShownHistory,
    pub(in crate::session) main: MainHome,
    pub(in crate::session) may_ask_for_lease: bool,
    /// Whether the front end caches as the only writer may.
    pub(in crate::session) is_exclusive: bool,
    /// Whether only a copy or a cut-off node has answered for longer than a restart of metad takes.
    pub(in crate::session) is_leader_gone: bool,
}

impl Prospects {
    pub(in crate::session) fn dead_end(self) -> Option<DeadEnd> {
        use HomeMountKind::{AwaitsLeader, Fixed, Shared};
        use ShownHistory::{Ahead, Lost, RolledBack, Uncompared, WentBack};
        if self.history == WentBack {
            return Some(DeadEnd::WentBack);
        }
        if self.role == Role::Outdated {
            return Some(DeadEnd::HistoryLost);
        }
        let must_read = self.main == MainHome::Elsewhere;
        let needs_other_role = match (self.kind?, self.history) {
            (Shared, _) if self.is_leader_gone => true,
            _ if self.main == MainHome::Unknown => false,
            (AwaitsLeader, _) => true,
            (kind, _) if self.role.is_offline() => kind == Fixed,
            (_, Lost) | (Shared, Uncompared) => return Some(DeadEnd::HistoryLost),
            (Shared, _) => false,
            (_, Ahead) if !self.may_ask_for_lease => return Some(DeadEnd::HistoryLost),
            (_, RolledBack) => self.role.holds_lease() != self.may_ask_for_lease,
            _ if self.is_exclusive => must_read || !self.role.holds_lease(),
            _ => must_read && matches!(self.role, Role::Halted | Role::Fenced),
        };
        needs_other_role.then_some(DeadEnd::OtherRole)
    }
}

#[cfg(test)]
mod tests {
    use super::DeadEnd::{self, HistoryLost, OtherRole};
    use super::HomeMountKind::{AwaitsLeader, Fixed, InPlace, Shared};
    use super::MainHome::{Elsewhere, Here, Unknown};
    use super::Prospects;
    use super::Role::{self, Fenced, Halted, Writer};
    use super::ShownHistory::{Ahead, Continues, Lost, RolledBack, Uncompared, WentBack};

    const READER: Role = Role::Follower {
        awaits_successor: false,
    };

    #[test]
    fn a_mount_starts_again_only_if_it_cannot_continue() {
        for (kind, role, history, main, expected) in [
            (Some(InPlace), Writer, Continues, Elsewhere, None),
            (Some(InPlace), Writer, Continues, Unknown, None),
            (Some(InPlace), READER, Uncompared, Here, None),
            (Some(InPlace), READER, Ahead, Here, None),
            (Some(InPlace), READER, Ahead, Unknown, None),
            (Some(InPlace), READER, Ahead, Elsewhere, Some(HistoryLost)),
            (Some(InPlace), Fenced, Lost, Elsewhere, Some(HistoryLost)),
            (Some(InPlace), Fenced, RolledBack, Here, None),
            (Some(InPlace), READER, RolledBack, Elsewhere, None),
            (Some(InPlace), READER, RolledBack, Here, Some(OtherRole)),
            (Some(InPlace), Halted, Continues, Elsewhere, Some(OtherRole)),
            (Some(Fixed), Writer, Continues, Here, None),
            (Some(Fixed), Writer, Continues, Elsewhere, Some(OtherRole)),
            (Some(Shared), Writer, Continues, Elsewhere, None),
            (Some(Shared), READER, Continues, Unknown, Some(OtherRole)),
            (Some(Shared), READER, Uncompared, Here, Some(HistoryLost)),
            (Some(AwaitsLeader), READER, Continues, Unknown, None),
            (Some(AwaitsLeader), READER, Continues, Here, Some(OtherRole)),
            (None, READER, WentBack, Unknown, Some(DeadEnd::WentBack)),
            (None, READER, RolledBack, Unknown, None),
            (None, Fenced, Lost, Unknown, None),
        ] {
            let prospects = Prospects {
                kind,
                role,
                history,
                main,
                may_ask_for_lease: main == Here,
                is_exclusive: kind == Some(Fixed),
                is_leader_gone: main == Unknown,
            };
            assert_eq!(prospects.dead_end(), expected, "{prospects:?}");
        }
    }
}
