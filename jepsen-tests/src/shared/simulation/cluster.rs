//! A model of what metad, the tail and the backends do for one volume, and the way of one machine to them.

use super::network::{MountNetwork, TrafficPath, message_delay};
use super::trees::TreeHistory;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_zstor::id::{DatafileId, Epoch};
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The default lifetime of a lease.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(10);
/// For how long a released lease is kept for the successor.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(5);
/// The time after which a request without an answer is given up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Who may write the volume.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LeaseModel {
    pub(super) epoch: Epoch,
    /// The holder stays after the lease has expired, until another machine acquires it.
    pub(super) holder: Option<usize>,
    /// When the lease was last acquired, renewed or released.
    pub(super) changed_at: Duration,
    /// The machine to which the holder is asked to hand the volume over.
    pub(super) successor: Option<usize>,
}

impl LeaseModel {
    pub(super) fn is_free_for(&self, machine: usize, now: Duration) -> bool {
        match (self.holder, self.successor) {
            (Some(holder), _) => holder == machine || now > self.changed_at + LEASE_TTL,
            (None, Some(next)) => next == machine || now > self.changed_at + SUCCESSOR_WAIT,
            (None, None) => true,
        }
    }

    pub(super) fn acquire(&mut self, machine: usize, now: Duration) -> Option<Epoch> {
        self.is_free_for(machine, now).then(|| {
            self.epoch = self.epoch.next();
            self.holder = Some(machine);
            self.changed_at = now;
            self.epoch
        })
    }

    /// Returns false if the epoch is over.
    pub(super) fn renew(&mut self, epoch: Epoch, now: Duration) -> bool {
        if self.epoch == epoch {
            self.changed_at = now;
        }
        self.epoch == epoch
    }

    pub(super) fn release(&mut self, epoch: Epoch, now: Duration) {
        if self.renew(epoch, now) {
            self.holder = None;
        }
    }
}

#[derive(Default)]
pub(super) struct ClusterModel {
    pub(super) lease: LeaseModel,
    /// The records that every later leader recovers. Operation `n` has the index `n - 1`.
    pub(super) tail: Vec<Bytes>,
    /// The epoch whose leader has last recovered the tail. Until then, the former leader can still append.
    pub(super) tail_epoch: Epoch,
    /// The contents of all datafiles. Each machine knows which parts it has.
    pub(super) datafiles: BTreeMap<DatafileId, Vec<u8>>,
    /// The datafiles that can be fetched from the backends.
    pub(super) committed: BTreeSet<DatafileId>,
    /// What all files together may take. Only the leader finds out that a write does not fit.
    pub(super) file_bytes_max: Option<u64>,
}

impl ClusterModel {
    /// Adds the records that follow the first `known` records. Returns false if a later leader has the tail.
    pub(super) fn append(&mut self, epoch: Epoch, known: usize, records: &[Bytes]) -> bool {
        if self.tail_epoch == epoch {
            self.tail.truncate(known);
            self.tail.extend_from_slice(records);
        }
        self.tail_epoch == epoch
    }
}

/// What all machines of a simulation have in common.
#[derive(Default)]
pub(super) struct MountWorld {
    pub(super) network: Mutex<MountNetwork>,
    pub(super) cluster: Mutex<ClusterModel>,
    /// Until this time, programs make their calls without long pauses.
    pub(super) busy_until: Mutex<Duration>,
    pub(super) trees: Mutex<TreeHistory>,
}

impl MountWorld {
    pub(super) fn now(&self) -> Duration {
        self.network.lock().now
    }
}

/// Sends the requests of one machine to the cluster.
pub(super) struct ClusterAccess {
    pub(super) world: Arc<MountWorld>,
    pub(super) machine: usize,
    pub(super) rng: Mutex<StdRng>,
}

impl ClusterAccess {
    /// Returns `None` if the request or its answer was lost. `request` gets the time of the cluster.
    pub(super) async fn ask<T>(
        &self,
        request: impl FnOnce(&mut ClusterModel, Duration) -> T,
    ) -> Option<T> {
        self.travel(TrafficPath::ToCluster).await?;
        let now = self.world.now();
        let answer = request(&mut self.world.cluster.lock(), now);
        self.travel(TrafficPath::FromCluster).await?;
        Some(answer)
    }

    /// Repeats a request until it is answered.
    pub(super) async fn insist<T>(&self, request: impl Fn(&mut ClusterModel, Duration) -> T) -> T {
        loop {
            if let Some(answer) = self.ask(&request).await {
                return answer;
            }
        }
    }

    /// Waits for as long as a message takes on this path. Returns `None` after a timeout if the message is lost.
    pub(super) async fn travel(&self, path: TrafficPath) -> Option<()> {
        let delay = message_delay(&mut self.rng.lock());
        tokio::time::sleep(delay).await;
        if self.world.network.lock().is_cut(self.machine, path) {
            tokio::time::sleep(REQUEST_TIMEOUT).await;
            return None;
        }
        Some(())
    }
}
