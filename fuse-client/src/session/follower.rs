//! A follower: a read-only session that applies what the writer pushes.

use crate::cluster::all_records;
use crate::error::MountError;
use crate::fetch::Fetcher;
use crate::namespace::Namespace;
use crate::push::transfer::TransferContext;
use crate::recover::{fetch_meta, follow, remove};
use crate::store::LocalStore;
use crate::store::layout::Stage;
use crate::store::open::local_names;
use crate::store_api::StoreError;
use qsfs_proto::api::Volume;
use qsfs_zstor::id::{DatafileId, Stream};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time between reads of the head.
const LOOK_EVERY: Duration = Duration::from_secs(3);

/// See the module.
pub(super) struct Follower {
    pub(super) context: TransferContext,
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) namespace: Arc<Namespace>,
    pub(super) volume: Volume,
}

impl Follower {
    /// Runs until cancelled.
    pub(super) async fn run(mut self, cancelled: CancellationToken) {
        let mut told = String::new();
        loop {
            tokio::select! {
                () = cancelled.cancelled() => return,
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
            match self.look().await {
                Ok(()) => told.clear(),
                Err(error) => {
                    let text = error.to_string();
                    if text != told {
                        tracing::warn!(%error, "this follower cannot read newer changes now; mount again if this persists");
                        told = text;
                    }
                }
            }
        }
    }

    /// Applies the journals up to the head if it has moved.
    pub(super) async fn look(&mut self) -> Result<(), MountError> {
        let cluster = &self.context.cluster;
        let volume = cluster
            .volume_by_id(self.volume.id)
            .await
            .map_err(MountError::metad("look at the head"))?;
        let known = self.volume.head.datafile;
        if volume.head.datafile <= known {
            return Ok(());
        }
        // The namespace has changes that this client never pushed: the journal of the other writer does not fit it.
        let unpushed = self.context.store.catalog().at(Stream::Meta, Stage::Sealed);
        if !unpushed.is_empty() {
            return Err(StoreError::Fenced(volume.epoch).into());
        }
        let records = all_records(cluster.as_ref(), volume.id, Some(Stream::Meta)).await;
        let mut records = records.map_err(MountError::metad("list the meta stream"))?;
        records.retain(|record| record.datafile > known && record.datafile <= volume.head.datafile);
        let ids: Vec<_> = records.iter().map(|record| record.datafile).collect();
        let store = &self.context.store;
        for record in records {
            fetch_meta(store.dir(), store.media(), &self.fetcher, &volume, record).await?;
        }
        let (store, namespace) = (Arc::clone(store), Arc::clone(&self.namespace));
        let recover_from = volume.head.recover_from;
        let replayed = tokio::task::spawn_blocking(move || {
            follow(store.media(), store.dir(), &namespace, &ids)?;
            remove_journals_before(&store, recover_from)
        });
        replayed
            .await
            .map_err(|error| MountError::Task(error.to_string()))??;
        self.volume = volume;
        Ok(())
    }
}

/// Removes the local meta datafiles that a checkpoint has replaced. Blocking.
fn remove_journals_before(store: &LocalStore, checkpoint: DatafileId) -> Result<(), MountError> {
    for name in local_names(store.media(), store.dir())? {
        if (name.stream, name.stage) == (Stream::Meta, Stage::Pushed) && name.id < checkpoint {
            // The store knows only those that were there when the mount began.
            match store.catalog().get(name.id) {
                Some(_) => store.drop_local(name.id),
                None => remove(store.media(), store.dir(), name)?,
            }
        }
    }
    Ok(())
}
