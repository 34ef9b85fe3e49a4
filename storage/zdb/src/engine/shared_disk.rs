//! Coordination between the namespaces of an engine. Only one namespace compacts at a time. If a namespace runs out of
//! disk space, the others on the same disk compact too, even if they are idle, but keep the history of their keys.

use super::threads::NamespaceInner;
use parking_lot::Mutex;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

/// All open namespaces of an engine.
#[derive(Default)]
pub(super) struct SharedDisk {
    /// Held while compacting, so that compaction uses at most one core and one disk.
    pub(super) turn: Mutex<()>,
    all: Mutex<Vec<Weak<NamespaceInner>>>,
}

impl std::fmt::Debug for SharedDisk {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("SharedDisk").finish_non_exhaustive()
    }
}

impl SharedDisk {
    pub(super) fn add(&self, shared: &Arc<NamespaceInner>) {
        let mut all = self.all.lock();
        all.retain(|one| one.strong_count() > 0);
        all.push(Arc::downgrade(shared));
    }
}

impl NamespaceInner {
    /// Ask the other namespaces on this disk to free space. Returns the namespaces that are compacting.
    pub(super) fn ask_others_for_space(self: &Arc<Self>) -> Vec<Arc<Self>> {
        let device = |shared: &Self| shared.store.identity.read().0.device;
        let all: Vec<_> = self.shared_disk.all.lock().clone();
        let others = all.iter().filter_map(Weak::upgrade);
        others
            .filter(|other| !Arc::ptr_eq(self, other) && device(other) == device(self))
            .filter(|other| other.free_space_for_others())
            .collect()
    }

    fn free_space_for_others(self: &Arc<Self>) -> bool {
        self.store.needs_space.store(false, Ordering::Relaxed);
        self.store.free_bytes();
        self.start_maintenance();
        self.maintenance.is_running()
    }
}
