//! Decides whether a session that starts continues the work in its state directory, or keeps that work aside as
//! stranded data. This file has no I/O.

use qsfs_zstor::id::Epoch;

/// What the session is when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum StartsAs {
    /// It has the lease.
    Writer,
    /// The unshared mount of a home, without the lease. It can push its changes later if nobody else writes.
    Home,
    /// Any other standby. It follows the writer, and takes over from that writer's tail.
    Standby,
    Follower,
}

/// What the state directory has beyond the datafiles that the volume has committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum LocalWork {
    None,
    /// Unpushed datafiles that continue the head of the volume.
    Continues,
    /// Unpushed datafiles, although another writer has left records or a tail since.
    Overtaken,
    /// Unpushed datafiles of another history.
    Forked,
}

/// Why the volume goes on without the work in the state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum AsideReason {
    RolledBack,
    OtherWriter,
    OtherHistory,
    /// A standby must be able to follow whoever writes next.
    Standby,
    /// After a takeover, another client has the lease. A reader must not show a history that the cluster has given up.
    Successor,
}

/// What a session knows after it has read the volume and its state directory.
#[derive(Debug, Clone, Copy)]
pub(in crate::session) struct StartFacts {
    pub(in crate::session) starts_as: StartsAs,
    pub(in crate::session) work: LocalWork,
    /// The epoch at which the state directory was last used.
    pub(in crate::session) known: Epoch,
    /// The present epoch of the volume.
    pub(in crate::session) present: Epoch,
    /// The epoch that the last rollback began, or 0.
    pub(in crate::session) rollback: Epoch,
    /// The epoch at which the cluster last started again, or 0.
    pub(in crate::session) restart: Epoch,
    /// Whether a client of another state directory has the lease.
    pub(in crate::session) has_other_holder: bool,
}

impl StartFacts {
    /// Returns `None` if the session continues with all that the state directory has.
    pub(in crate::session) fn aside_reason(self) -> Option<AsideReason> {
        let has_successor = |since: Epoch| self.has_other_holder && self.known < since;
        match (self.work, self.starts_as) {
            // Even without unpushed work, the local names are those of the abandoned state.
            _ if self.known < self.rollback => Some(AsideReason::RolledBack),
            (LocalWork::None, _) => None,
            (LocalWork::Overtaken, _) => Some(AsideReason::OtherWriter),
            (LocalWork::Forked, _) => Some(AsideReason::OtherHistory),
            (LocalWork::Continues, StartsAs::Writer) => None,
            (LocalWork::Continues, StartsAs::Standby) => Some(AsideReason::Standby),
            (LocalWork::Continues, StartsAs::Home) => {
                has_successor(self.restart.max(self.present)).then_some(AsideReason::Successor)
            }
            (LocalWork::Continues, StartsAs::Follower) => {
                has_successor(self.restart).then_some(AsideReason::Successor)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::AsideReason::{OtherHistory, OtherWriter, RolledBack, Successor};
    use super::LocalWork::{Continues, Forked, Overtaken};
    use super::StartsAs::{Follower, Home, Standby, Writer};
    use super::*;

    #[test]
    fn work_is_kept_aside_only_if_the_volume_goes_on_without_it() {
        // The state directory was last used at epoch 5. The numbers are the epochs of the volume, of its last rollback
        // and of the last start of the cluster. The flag says whether another client has the lease.
        for (starts_as, work, epochs, has_other_holder, expected) in [
            (Writer, Continues, [6, 0, 0], false, None),
            (Writer, Continues, [9, 0, 8], false, None),
            (Writer, Continues, [6, 5, 0], false, None),
            (Writer, Continues, [7, 6, 0], false, Some(RolledBack)),
            (Writer, LocalWork::None, [7, 6, 0], false, Some(RolledBack)),
            (Writer, Overtaken, [7, 0, 0], false, Some(OtherWriter)),
            (Writer, Forked, [6, 0, 0], false, Some(OtherHistory)),
            (Standby, LocalWork::None, [9, 0, 8], true, None),
            (
                Standby,
                Continues,
                [5, 0, 0],
                false,
                Some(AsideReason::Standby),
            ),
            (Home, LocalWork::None, [9, 0, 8], true, None),
            (Home, Continues, [8, 0, 8], false, None),
            (Home, Continues, [5, 0, 0], true, None),
            (Home, Continues, [6, 0, 0], true, Some(Successor)),
            (Home, Continues, [9, 0, 8], true, Some(Successor)),
            (Home, Overtaken, [6, 0, 0], false, Some(OtherWriter)),
            (Follower, Continues, [6, 0, 0], true, None),
            (Follower, Continues, [6, 0, 5], true, None),
            (Follower, Continues, [8, 0, 8], false, None),
            (Follower, Continues, [9, 0, 8], true, Some(Successor)),
            (Follower, Forked, [5, 0, 0], false, Some(OtherHistory)),
        ] {
            let [present, rollback, restart] = epochs.map(Epoch);
            let facts = StartFacts {
                starts_as,
                work,
                known: Epoch(5),
                present,
                rollback,
                restart,
                has_other_holder,
            };
            assert_eq!(facts.aside_reason(), expected, "{facts:?}");
        }
    }
}
