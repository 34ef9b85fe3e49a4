//! Tells the filesystem of a follower what the replay of another writer's changes is about to do, and tells a shared
//! mount about every operation.

use super::{Action, Namespace, NamespaceError, Operation};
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

/// Learns of every operation that is applied to a namespace, whether it is executed here or replayed.
pub trait OperationListener: Send + Sync {
    /// Runs just before readers see the operation, while no other operation can run. `record` is the journal record of
    /// the operation.
    fn applying(&self, operation: &Operation, record: &[u8]);
}

impl Namespace {
    /// Sets the listener. Does nothing if a listener is already set.
    pub fn listen(&self, listener: Arc<dyn OperationListener>) {
        let _ = self.while_locked(|| self.listener.set(listener));
    }

    pub(super) fn tell_listener(&self, operation: &Operation, record: &[u8]) {
        if let Some(listener) = self.listener.get() {
            listener.applying(operation, record);
        }
    }

    /// Tells the observer about an operation that was executed for a shared mount. Like a replayed operation, it may
    /// come from another machine.
    pub(super) fn observe_forwarded(&self, operation: &Operation) {
        if (operation.also.iter()).any(|action| matches!(action, Action::NoteResult { .. })) {
            self.observe_after(ReplayStep::Operation(operation));
        }
    }

    /// Only logs a failure, because the step cannot be undone any more.
    fn observe_after(&self, step: ReplayStep<'_>) {
        if let Some(Err(error)) = self
            .observer
            .get()
            .map(|observer| observer.after(self, step))
        {
            tracing::warn!(%error, "open files may show outdated contents until they are opened again");
        }
    }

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
        self.observe_after(step);
        committed
    }
}
