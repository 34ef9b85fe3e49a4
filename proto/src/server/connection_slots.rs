//! Slots for unauthenticated connections. When all are taken, a new connection evicts the oldest one. A legitimate
//! client needs its slot only for a moment, so an attacker that takes all slots cannot lock others out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio_util::sync::CancellationToken;

/// A fixed number of slots.
pub(super) struct EvictingSlots {
    slots_max: usize,
    occupied: Mutex<OccupiedSlots>,
}

#[derive(Default)]
struct OccupiedSlots {
    newest: u64,
    /// Tokens that evict the holders, by slot number: the oldest is first.
    slots: BTreeMap<u64, CancellationToken>,
}

/// A taken slot. Dropping it frees the slot.
pub(super) struct Slot {
    slots: Arc<EvictingSlots>,
    number: u64,
    evicted: CancellationToken,
}

impl EvictingSlots {
    pub(super) fn new(slots_max: usize) -> Arc<Self> {
        Arc::new(Self {
            slots_max,
            occupied: Mutex::default(),
        })
    }

    /// Takes a slot. If none is free, it evicts the oldest holder.
    pub(super) fn take(self: &Arc<Self>) -> Slot {
        let evicted = CancellationToken::new();
        let mut occupied = self.lock();
        if occupied.slots.len() >= self.slots_max
            && let Some((_, oldest)) = occupied.slots.pop_first()
        {
            oldest.cancel();
        }
        occupied.newest += 1;
        let number = occupied.newest;
        occupied.slots.insert(number, evicted.clone());
        Slot {
            slots: Arc::clone(self),
            number,
            evicted,
        }
    }

    fn lock(&self) -> MutexGuard<'_, OccupiedSlots> {
        // A panic under the lock cannot leave the state inconsistent.
        self.occupied.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot {
    /// Completes when the holder is evicted.
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.lock().slots.remove(&self.number);
    }
}
