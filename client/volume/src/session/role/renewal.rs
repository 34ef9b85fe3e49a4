//! Connects the renewal of the lease to a session: supplies the report for each renewal, and reacts when metad refuses
//! the epoch.
//!
//! Renewal begins before recovery, which may take longer than a lease lasts. Until [`LeaseRenewal::attach`] is called,
//! there is no mount to report on or to stop.

use crate::cluster::Cluster;
use crate::lease::{self, HeldLease, Refused};
use crate::session::history::comparison::Comparison;
use crate::session::mount::Mount;
use parking_lot::Mutex;
use qsfs_proto::api::ClientReport;
use qsfs_zstor::id::Epoch;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A lease that is renewed until this value is dropped. Dropping also releases the lease, unless `confirm` was called.
pub(in crate::session) struct KeptLease {
    pub(in crate::session) lease: HeldLease,
    pub(in crate::session) renewal: Arc<LeaseRenewal>,
    cancelled: CancellationToken,
    confirmed: bool,
}

impl KeptLease {
    pub(in crate::session) fn start(cluster: &Arc<dyn Cluster>, lease: HeldLease) -> Self {
        // A copy may lack commits and parts of the tail, so a writer must not act on its answers.
        cluster.forbid_copies(true);
        let renewal = Arc::new(LeaseRenewal::new(Arc::clone(cluster)));
        let [reported, refusing, outdated] = [(); 3].map(|()| Arc::clone(&renewal));
        let refused = move |current| {
            let refusing = Arc::clone(&refusing);
            async move { refusing.refused(current).await }
        };
        let cancelled = CancellationToken::new();
        tokio::spawn(lease::keep(
            Arc::clone(cluster),
            lease.clone(),
            move || reported.client_report(),
            move || outdated.is_outdated(),
            refused,
            cancelled.clone(),
        ));
        Self {
            lease,
            renewal,
            cancelled,
            confirmed: false,
        }
    }

    /// Notes that the session has become the writer. The session then releases the lease itself, and dropping this
    /// value does not.
    pub(in crate::session) const fn confirm(&mut self) {
        self.confirmed = true;
    }

    pub(in crate::session) fn stop_renewing(&self) {
        self.cancelled.cancel();
    }
}

impl Drop for KeptLease {
    fn drop(&mut self) {
        self.stop_renewing();
        self.renewal.cluster.forbid_copies(false);
        if !self.confirmed
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let cluster = Arc::clone(&self.renewal.cluster);
            let lease = self.lease.clone();
            runtime.spawn(async move { lease::release(cluster.as_ref(), &lease).await });
        }
    }
}

struct Attached {
    mount: Arc<Mount>,
    /// `None` when the mount is read-only.
    comparison: Option<Comparison>,
}

/// Gives the renewal of a lease its reports, and stops the session when metad refuses its epoch.
pub(in crate::session) struct LeaseRenewal {
    cluster: Arc<dyn Cluster>,
    attached: OnceLock<Attached>,
    /// The epoch of the writer that took over. It is set before anything is stopped, so that a mount that is attached
    /// later is stopped too.
    superseded_by: Mutex<Option<Epoch>>,
    /// The same epoch, which is published after everything is stopped.
    fenced: watch::Sender<Option<Epoch>>,
}

impl LeaseRenewal {
    pub(in crate::session) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self {
            cluster,
            attached: OnceLock::new(),
            superseded_by: Mutex::new(None),
            fenced: watch::channel(None).0,
        }
    }

    /// Connects the recovered mount to the renewal. Call this only once.
    pub(in crate::session) fn attach(&self, mount: Arc<Mount>, comparison: Option<Comparison>) {
        let attached = Attached { mount, comparison };
        if self.attached.set(attached).is_err() {
            tracing::warn!("a mount was attached to its lease twice");
        }
        let superseded_by = *self.superseded_by.lock();
        if let Some(epoch) = superseded_by {
            self.fence(epoch);
        }
    }

    /// Stops all writes: another writer took over.
    fn fence(&self, epoch: Epoch) {
        *self.superseded_by.lock() = Some(epoch);
        if let Some(Attached { mount, .. }) = self.attached.get() {
            mount.fence(epoch);
        }
        self.fenced.send_replace(Some(epoch));
    }

    /// Completes when another writer took over and all writes are stopped.
    pub(in crate::session) async fn until_fenced(&self) -> Epoch {
        let mut fenced = self.fenced.subscribe();
        loop {
            if let Some(epoch) = *fenced.borrow_and_update() {
                return epoch;
            }
            if fenced.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the report that goes with a renewal. It is empty during recovery.
    pub(in crate::session) fn client_report(&self) -> ClientReport {
        let attached = self.attached.get();
        attached.map_or_else(ClientReport::default, |attached| {
            attached.mount.client_report()
        })
    }

    /// Whether metad has a record of everything that counts as committed here. After metad was restored from a backup,
    /// this is false until the records have been compared.
    fn is_compared(&self) -> bool {
        match self.attached.get() {
            Some(attached) => attached.mount.cache.may_evict(),
            None => self.cluster.began_anew() == 0,
        }
    }

    /// Whether a renewed lease is of no use, because metad was restored from a backup while the mount ran, or because
    /// the mount has stopped writing on its own. A cluster that was restored by an old version still renews the lease.
    pub(in crate::session) fn is_outdated(&self) -> bool {
        let attached = self.attached.get();
        attached.is_some_and(|attached| {
            attached.comparison.is_some()
                && (!self.is_compared() || attached.mount.store.fenced().is_some())
        })
    }

    /// Called when metad has refused the epoch of the lease because `current` is newer. Finds out why, and stops all
    /// writes if another writer took over.
    pub(in crate::session) async fn refused(&self, current: Epoch) -> Refused {
        let attached = self.attached.get();
        let comparison = attached.and_then(|attached| attached.comparison.as_ref());
        let refused = match comparison {
            Some(comparison) => comparison.resume().await,
            None if !self.is_compared() => Ok(Refused::Later),
            None => Ok(Refused::TakenOver),
        };
        match refused {
            Ok(Refused::TakenOver) => {
                self.fence(current);
                Refused::TakenOver
            }
            Ok(refused) => refused,
            Err(error) => {
                tracing::warn!(%error, "what was committed cannot be compared with the restored metadata nodes yet; it \
                    is retried");
                Refused::Later
            }
        }
    }
}
