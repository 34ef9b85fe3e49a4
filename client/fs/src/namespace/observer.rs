//! Tells the filesystem of a follower what the replay of another writer's changes is about to do.

use super::{Namespace, NamespaceError, Operation};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A change of the rows that comes from replay, not from an operation of this mount.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplayStep<'a> {
    /// One operation is applied.
    Operation(&'a Operation),
    /// A checkpoint replaces all rows.
    Checkpoint,
}

/// Receives a call before and after each replayed step. No operation runs during these calls, and the observer may read
/// the namespace.
pub(crate) trait ReplayObserver: Send + Sync {
    /// Runs while the rows still have their former state. An error prevents the step.
    fn before(&self, namespace: &Namespace, step: ReplayStep<'_>) -> Result<(), NamespaceError>;

    /// Runs when readers see the result of the step.
    fn after(&self, namespace: &Namespace, step: ReplayStep<'_>) -> Result<(), NamespaceError>;
}

impl Namespace {
    /// Whether a snapshot is shown instead of the present state.
    pub(crate) fn shows_snapshot(&self) -> bool {
        self.shown.load(Ordering::Acquire) != 0
    }

    /// Sets the observer of replayed steps. Does nothing if an observer is already set.
    pub(crate) fn observe_replay(&self, observer: Arc<dyn ReplayObserver>) {
        let _ = self.observer.set(observer);
    }

    /// Runs `commit`, which makes the step visible, between the two calls of the observer.
    pub(super) fn observed(
        &self,
        step: ReplayStep<'_>,
        commit: impl FnOnce() -> Result<(), NamespaceError>,
    ) -> Result<(), NamespaceError> {
        let Some(observer) = self.observer.get() else {
            return commit();
        };
        observer.before(self, step)?;
        let committed = commit();
        // Only log a failure, because the step cannot be undone any more.
        if let Err(error) = observer.after(self, step) {
            tracing::warn!(%error, "open files may show outdated contents until they are opened again");
        }
        committed
    }
}
