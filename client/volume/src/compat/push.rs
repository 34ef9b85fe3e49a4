//! Former items of [`crate::push`].

#![expect(deprecated, reason = "former items refer to each other")]

use crate::push::committed_data::CommitListener;
use crate::push::transfer::TransferContext;
use crate::push::{KnownRecords, Pusher, SettleError, seal_open_datafiles};
use crate::store::{LocalStore, StoreEvent, StoreEvents};
use qsfs_proto::api::Head;
use qsfs_zstor::id::{DatafileId, Epoch};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The head and the datafiles that metad has of a volume.
#[deprecated = "use `KnownRecords`"]
pub type Known = KnownRecords;

/// Seals the open datafiles and waits until they can be pushed. Returns the newest datafile that must be committed.
#[deprecated = "use `Session::sync`"]
pub async fn seal_now(store: &Arc<LocalStore>, deadline: Instant) -> Result<DatafileId, String> {
    let sealed = seal_open_datafiles(store, deadline).await;
    sealed.map_err(|error| error.to_string())
}

/// Returns the bytes that all transfers have stored so far.
#[deprecated = "use the field `TransferContext::stored_bytes`"]
pub fn stored_bytes(context: &TransferContext) -> u64 {
    context.stored_bytes.load(Ordering::Relaxed)
}

/// Callbacks of a push that was started with `Pusher::start_observed`. They run on the runtime and must not block.
#[deprecated = "use `CommittedData` and `StoreEvents`"]
pub trait PushObserver: Send + Sync + 'static {
    /// These datafiles are committed, and their local copies may be evicted.
    fn committed(&self, records: &[EncodingRecord]);
    /// Returns the datafiles of this list that no file refers to. Only these are released.
    fn still_dead(&self, datafiles: &[DatafileId]) -> Vec<DatafileId>;
    /// These datafiles were released, and must no longer be listed as dead.
    fn released(&self, datafiles: &[DatafileId]);
    /// A write was refused for lack of local space.
    fn space_wanted(&self);
    /// Datafiles were sealed, so a checkpoint may be due.
    fn sealed(&self);
    /// Another writer took over at this epoch.
    fn fenced(&self, epoch: Epoch);
}

struct ObserverAdapter(Arc<dyn PushObserver>);

impl CommitListener for ObserverAdapter {
    /// An observer may evict at once, so it learns of a commit only in `evictable`.
    fn committed(&self, _records: &[EncodingRecord]) {}

    fn evictable(&self, records: &[EncodingRecord]) {
        self.0.committed(records);
    }

    fn still_dead(&self, datafiles: &[DatafileId]) -> Vec<DatafileId> {
        self.0.still_dead(datafiles)
    }

    fn released(&self, datafiles: &[DatafileId]) {
        self.0.released(datafiles);
    }
}

impl Pusher {
    #[doc(hidden)]
    #[deprecated = "use `retry_now`"]
    pub async fn hurry(&self) -> Result<(), SettleError> {
        self.retry_now().await
    }

    /// Starts a push that handles the store's events itself and reports to an observer, as `start` did in the first
    /// release. When the lease is lost, its keeper must call `LocalStore::fence` and then `notify`.
    #[doc(hidden)]
    #[deprecated = "use `start`"]
    pub fn start_observed(
        context: TransferContext,
        head: Head,
        below_policy: BTreeSet<DatafileId>,
        events: StoreEvents,
        observer: Arc<dyn PushObserver>,
        shutdown: CancellationToken,
    ) -> (Self, JoinHandle<()>) {
        let store = Arc::clone(&context.store);
        let listener = Arc::new(ObserverAdapter(Arc::clone(&observer)));
        let below_policy = std::future::ready(below_policy);
        let (pusher, push) = Self::start_after(context, head, below_policy, listener, shutdown);
        let forwarding = forward_events(pusher.clone(), store, events, observer);
        let task = tokio::spawn(async move {
            tokio::select! {
                ended = push => {
                    if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                        std::panic::resume_unwind(panic);
                    }
                }
                () = forwarding => {}
            }
        });
        (pusher, task)
    }
}

/// Does the work of a session's event loop for an observer. It runs until it is dropped.
async fn forward_events(
    pusher: Pusher,
    store: Arc<LocalStore>,
    mut events: StoreEvents,
    observer: Arc<dyn PushObserver>,
) {
    let report_takeover = async {
        let mut status = pusher.status.clone();
        let fenced = status.wait_for(|status| status.fenced.is_some()).await;
        if let Some(epoch) = fenced.ok().and_then(|status| status.fenced) {
            observer.fenced(epoch);
        }
    };
    let forward = async {
        loop {
            match events.recv().await {
                StoreEvent::Sealed => {
                    pusher.notify();
                    observer.sealed();
                }
                StoreEvent::SealDue => {
                    let store = Arc::clone(&store);
                    if let Err(error) = tokio::task::spawn_blocking(move || store.rotate()).await {
                        tracing::error!(%error, "cannot close the open datafiles");
                    }
                }
                StoreEvent::SpaceWanted => observer.space_wanted(),
                StoreEvent::Failed | StoreEvent::Resumed => pusher.notify(),
                StoreEvent::Committed | StoreEvent::Unreadable => {}
            }
        }
    };
    tokio::join!(report_takeover, forward);
}
