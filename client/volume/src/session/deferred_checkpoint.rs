//! Fetches a checkpoint in the background, for a follower that already has every operation in it.
//!
//! Only the next start of the mount needs that checkpoint, so neither following nor a takeover waits for it. Until it
//! is local, the state directory keeps the checkpoint and the journals before it.

use super::view::VolumeView;
use crate::error::MountError;
use crate::fetch::Fetcher;
use crate::recover::download::{MetaDownload, pushed_meta, remove_parts_before};
use crate::store::LocalStore;
use crate::store::layout::Stage;
use qsfs_link::Class;
use qsfs_proto::api::{Head, Volume};
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::block_in_place;

/// A smaller checkpoint is fetched at once, because it arrives together with the header of its datafile.
pub(super) const DEFERRED_BYTES_MIN: u64 = qsfs_zstor::codec::PIECE_BYTES as u64;
/// Pauses after the checkpoint could not be fetched.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

/// The checkpoint of the head, while it is not local.
#[derive(Default)]
pub(super) struct DeferredCheckpoint(watch::Sender<Option<EncodingRecord>>);

impl DeferredCheckpoint {
    pub(super) fn defer(&self, record: EncodingRecord) {
        self.0.send_replace(Some(record));
    }

    /// The size of the checkpoint that is missing, if one is.
    pub(super) fn missing_bytes(&self) -> Option<u64> {
        self.0.borrow().as_ref().map(|record| record.plain_bytes)
    }

    pub(super) fn is_missing(&self, id: DatafileId) -> bool {
        (self.0.borrow().as_ref()).is_some_and(|record| record.datafile == id)
    }

    fn end(&self, id: DatafileId) {
        self.0
            .send_if_modified(|missing| missing.take_if(|record| record.datafile == id).is_some());
    }

    /// Fetches each deferred checkpoint, until the future is dropped.
    pub(super) async fn run(
        &self,
        store: &LocalStore,
        fetcher: &Arc<Fetcher>,
        mut views: watch::Receiver<VolumeView>,
    ) {
        let mut deferred = self.0.subscribe();
        while let Ok(Some(record)) = deferred
            .wait_for(Option::is_some)
            .await
            .map(|record| record.clone())
        {
            let id = record.datafile;
            let volume = views.borrow().volume.clone();
            let fetching = async {
                let mut pauses = RETRY_PAUSES;
                while let Err(error) = fetch(store, fetcher, &volume, record.clone()).await {
                    tracing::warn!(%error, "cannot fetch the newest checkpoint; it is tried again");
                    tokio::time::sleep(pauses.next_pause()).await;
                }
                self.end(id);
                // A writer does not know of this copy if it releases the checkpoint just now. So the copy is looked for
                // once more when the checkpoint is replaced.
                std::future::pending().await
            };
            let replaced = async {
                let view = views
                    .wait_for(|view| view.volume.head.recover_from > id)
                    .await;
                view.map(|view| view.volume.head.recover_from)
            };
            let newer = tokio::select! {
                () = fetching => None,
                newer = replaced => newer.ok(),
            };
            let Some(newer) = newer else { return };
            self.end(id);
            block_in_place(|| {
                remove_parts_before(store.media(), store.dir(), newer);
                drop_replaced(store, newer);
            });
        }
    }
}

async fn fetch(
    store: &LocalStore,
    fetcher: &Arc<Fetcher>,
    volume: &Volume,
    record: EncodingRecord,
) -> Result<(), MountError> {
    let id = record.datafile;
    let bytes = record.plain_bytes;
    let download = MetaDownload::begin(store.dir(), store.media(), fetcher, volume, record).await?;
    download.finish(Class::Background).await?;
    store.catalog().insert_fetched(pushed_meta(id), bytes);
    block_in_place(|| drop_replaced(store, id));
    tracing::info!(datafile = %id, "the newest checkpoint is local");
    Ok(())
}

/// Whether the checkpoint of the volume was committed after later journals that are local. The journals that it has
/// replaced are then needed until it is fetched. `head` is the newest local journal.
pub(super) fn lacks_late_checkpoint(store: &LocalStore, head: DatafileId, volume: Head) -> bool {
    let journals = store.catalog().at(Stream::Meta, Stage::Pushed);
    let replaced = journals.first().map(|first| first.name.id);
    replaced.is_some_and(|first| first < volume.recover_from)
        && volume.recover_from < head
        && store.catalog().get(volume.recover_from).is_none()
}

/// Drops the local journals before a checkpoint, if the checkpoint is local. Blocking.
pub(super) fn drop_replaced(store: &LocalStore, checkpoint: DatafileId) {
    if store.catalog().get(checkpoint).is_none() {
        return;
    }
    let mut replaced = store.catalog().at(Stream::Meta, Stage::Pushed);
    replaced.retain(|file| file.name.id < checkpoint);
    for file in &replaced {
        store.drop_local(file.name.id);
    }
    if !replaced.is_empty() {
        // This machine may have staged a checkpoint when it was the writer.
        remove_parts_before(store.media(), store.dir(), checkpoint);
    }
}
