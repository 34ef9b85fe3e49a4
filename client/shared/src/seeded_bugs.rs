//! Bugs that the simulation switches on, to show that its checker finds them. Without the feature `seeded-bugs`, none
//! can be switched on.

/// A mistake that an implementation of shared mounts could make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "seeded-bugs"),
    expect(unreachable_pub, reason = "only the feature exports it")
)]
pub enum SeededBug {
    /// The leader carries out a call again when the call is repeated.
    RepeatsCalls,
    /// A new leader ignores the locks that mounts reclaim.
    ForgetsLocks,
    /// A mount answers reads without a read lease, and without waiting for changes that it has heard of.
    ReadsStale,
    /// `fsync` does not wait for the queue of write-behind.
    #[doc(hidden)]
    SyncsEarly,
    /// A change outside of the owned trees overtakes the queue.
    #[doc(hidden)]
    OvertakesQueue,
    /// The leader carries out queued operations again when they are sent again.
    #[doc(hidden)]
    RepeatsQueue,
    /// A change takes effect although the work behind which it has waited is stranded.
    #[doc(hidden)]
    FollowsStranded,
    /// A file is removed although its copy is stranded or blocked.
    #[doc(hidden)]
    RemovesSources,
    /// `fsync` succeeds for changes that were stranded before it began.
    #[doc(hidden)]
    ConfirmsStranded,
    /// A queue for which the volume has no space keeps its trees and the writes to removed files.
    #[doc(hidden)]
    StaysBlocked,
    /// A mount reads in the tree of another mount without asking the owner.
    #[doc(hidden)]
    ReadsPrefix,
    /// The owner of a tree changes it although a reader has a delegation.
    #[doc(hidden)]
    BreaksDelegation,
}

#[cfg(feature = "seeded-bugs")]
thread_local! {
    static SEEDED: std::cell::Cell<Option<SeededBug>> = const { std::cell::Cell::new(None) };
}

impl SeededBug {
    /// Gives this bug, or none, to all mounts that run on this thread.
    #[cfg(feature = "seeded-bugs")]
    pub fn seed(bug: Option<Self>) {
        SEEDED.set(bug);
    }

    #[cfg(feature = "seeded-bugs")]
    pub(crate) fn is_seeded(self) -> bool {
        SEEDED.get() == Some(self)
    }

    #[cfg(not(feature = "seeded-bugs"))]
    pub(crate) const fn is_seeded(self) -> bool {
        false
    }
}
