//! Knows the parked connections of a relay, and limits how many connections the relay has.
//!
//! Invariant: the relay never holds more than [`PARKED_MAX`] + 2 × [`SPLICES_MAX`] connections, which is half of an
//! agent's slots. The other half remains for pieces and tails.

use crate::relay::RelayName;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::{Notify, oneshot};

/// Maximum number of parked connections of one volume. One more replaces the oldest, so that the connections of a
/// former leader cannot keep a new leader out.
const VOLUME_PARKED_MAX: usize = 16;
/// Maximum number of parked connections of all volumes.
const PARKED_MAX: usize = 1_024;
/// Maximum number of splices of one volume, with the connections that wait for a splice. 32 mounts need 64, and the
/// splices with a former leader may remain for a while.
const VOLUME_SPLICES_MAX: usize = 192;
/// The same for all volumes.
const SPLICES_MAX: usize = 512;

type VolumeBytes = [u8; 16];
/// The volume of a parked connection, and a number that grows with every parked connection.
type ParkedKey = (VolumeBytes, u64);

/// Hands a `D`, which is a dialing connection, to the task of a parked connection.
pub(in crate::server) struct Switchboard<D> {
    state: Mutex<SwitchboardState<D>>,
    parked_one: Notify,
}

struct SwitchboardState<D> {
    /// The epoch of each parked connection, and the way to its task.
    parked: BTreeMap<ParkedKey, (u64, oneshot::Sender<D>)>,
    next_number: u64,
    splices: BTreeMap<VolumeBytes, usize>,
}

/// The entry of a parked connection, which is removed on drop.
pub(super) struct ParkedEntry<'a, D> {
    switchboard: &'a Switchboard<D>,
    key: ParkedKey,
    /// Fails if newer connections have replaced the entry.
    pub(super) dialer: oneshot::Receiver<D>,
}

/// Counts as a splice until it is dropped.
pub(super) struct CountedSplice<'a, D> {
    switchboard: &'a Switchboard<D>,
    volume: VolumeBytes,
}

impl<D> Default for Switchboard<D> {
    fn default() -> Self {
        Self {
            state: Mutex::new(SwitchboardState {
                parked: BTreeMap::new(),
                next_number: 0,
                splices: BTreeMap::new(),
            }),
            parked_one: Notify::new(),
        }
    }
}

impl<D> SwitchboardState<D> {
    /// The keys and epochs of a volume's parked connections, the oldest first.
    fn parked_of(&self, volume: VolumeBytes) -> Vec<(ParkedKey, u64)> {
        let parked = self.parked.range((volume, 0)..=(volume, u64::MAX));
        parked.map(|(key, (epoch, _))| (*key, *epoch)).collect()
    }

    fn take_newest(&mut self, name: RelayName) -> Option<oneshot::Sender<D>> {
        let parked = self.parked_of(name.volume);
        let (key, _) = parked.iter().rfind(|(_, epoch)| *epoch == name.epoch)?;
        self.parked.remove(key).map(|(_, sender)| sender)
    }
}

impl<D> Switchboard<D> {
    /// Returns `None` if there are too many parked connections.
    pub(super) fn park(&self, name: RelayName) -> Option<ParkedEntry<'_, D>> {
        let mut state = self.state.lock();
        let of_volume = state.parked_of(name.volume);
        if of_volume.len() >= VOLUME_PARKED_MAX {
            state.parked.remove(&of_volume[0].0);
        }
        if state.parked.len() >= PARKED_MAX {
            return None;
        }
        let key = (name.volume, state.next_number);
        state.next_number += 1;
        let (sender, dialer) = oneshot::channel();
        state.parked.insert(key, (name.epoch, sender));
        self.parked_one.notify_waiters();
        Some(ParkedEntry {
            switchboard: self,
            key,
            dialer,
        })
    }

    /// Waits for a parked connection with this name. The newest is the most likely to be alive.
    pub(super) async fn take_newest(&self, name: RelayName) -> oneshot::Sender<D> {
        loop {
            let parked_one = self.parked_one.notified();
            let taken = self.state.lock().take_newest(name);
            match taken {
                Some(sender) => return sender,
                None => parked_one.await,
            }
        }
    }

    /// Returns `None` if there are too many splices.
    pub(super) fn count_splice(&self, volume: VolumeBytes) -> Option<CountedSplice<'_, D>> {
        let splices = &mut self.state.lock().splices;
        let is_volume_full = splices.get(&volume) >= Some(&VOLUME_SPLICES_MAX);
        if is_volume_full || splices.values().sum::<usize>() >= SPLICES_MAX {
            return None;
        }
        *splices.entry(volume).or_default() += 1;
        Some(CountedSplice {
            switchboard: self,
            volume,
        })
    }
}

impl<D> Drop for ParkedEntry<'_, D> {
    fn drop(&mut self) {
        self.switchboard.state.lock().parked.remove(&self.key);
    }
}

impl<D> Drop for CountedSplice<'_, D> {
    fn drop(&mut self) {
        let splices = &mut self.switchboard.state.lock().splices;
        if let Some(count @ 2..) = splices.remove(&self.volume) {
            splices.insert(self.volume, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spreads the numbers over so many volumes that none of them reaches its own limit.
    fn volume(number: usize) -> VolumeBytes {
        [number.to_le_bytes()[0]; 16]
    }

    #[test]
    fn splices_are_limited_for_each_volume_and_in_total() {
        let switchboard = Switchboard::<()>::default();
        let of_one = (0..SPLICES_MAX).filter_map(|_| switchboard.count_splice(volume(0)));
        assert_eq!(Vec::from_iter(of_one).len(), VOLUME_SPLICES_MAX);
        let of_all = (0..2 * SPLICES_MAX).filter_map(|at| switchboard.count_splice(volume(at)));
        assert_eq!(Vec::from_iter(of_all).len(), SPLICES_MAX);
        assert!(switchboard.state.lock().splices.is_empty());
    }

    #[test]
    fn parked_connections_are_limited_in_total() {
        let switchboard = Switchboard::<()>::default();
        let parked = (0..2 * PARKED_MAX).filter_map(|at| {
            let volume = volume(at);
            switchboard.park(RelayName { volume, epoch: 1 })
        });
        assert_eq!(Vec::from_iter(parked).len(), PARKED_MAX);
        assert!(switchboard.state.lock().parked.is_empty());
    }
}
