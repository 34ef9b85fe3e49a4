//! Queues committed datafiles again that metad has no record of any more, because it was restored from a backup.

use super::lifecycle::{PushEvent, Sealed};
use super::worker::PushWorker;
use super::{PushCommand, Pusher};
use crate::error::MountError;
use crate::recover::replay::{MetaDatafile, checkpoint_in};
use crate::recover::taken_back::lacking;
use crate::store::LocalStore;
use qsfs_proto::api::Head;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The head and the datafiles that metad has of the volume now.
#[derive(Debug, Clone)]
pub struct KnownRecords {
    /// The head that metad has after the restore.
    pub head: Head,
    /// Datafiles that have a record.
    pub datafiles: Arc<BTreeSet<DatafileId>>,
}

/// The datafiles that are pushed again, or the error that kept them from being marked as unpushed on the local disk.
pub type TakenBack = Result<Vec<DatafileId>, MountError>;

impl Pusher {
    /// Queues all local datafiles again that were committed and have no record any more. metad refuses to commit these
    /// datafiles until the writer holds the lease under a new epoch.
    pub async fn take_back(&self, known: KnownRecords) -> TakenBack {
        let answer = self
            .ask(|answer| PushCommand::TakeBack(known, answer))
            .await;
        answer.map_err(|error| MountError::Task(error.to_string()))?
    }
}

impl PushWorker {
    pub(super) async fn take_back(&mut self, known: KnownRecords) -> TakenBack {
        self.restores += 1;
        // A release from before the restore would delete local copies that are queued again below.
        for release in self.releases.drain(..) {
            release.abort();
            let _ = release.await;
        }
        self.metas_from = Arc::default();
        let store = Arc::clone(&self.context.store);
        let head = known.head;
        let unmark = move || unmark(&store, &known);
        let again = tokio::task::spawn_blocking(unmark)
            .await
            .map_err(|error| MountError::Task(error.to_string()))??;
        let ids = again.iter().map(|file| file.id).collect();
        self.step(PushEvent::Restored { head, again }).await;
        Ok(ids)
    }
}

fn unmark(store: &LocalStore, known: &KnownRecords) -> Result<Vec<Sealed>, MountError> {
    let names = Vec::from_iter(store.catalog().all().iter().map(|file| file.name));
    let unknown = lacking(names, known.head.recover_from, |name| {
        known.datafiles.contains(&name.id)
    });
    let unknown = Vec::from_iter(unknown.iter().map(|name| name.id));
    let mut again = Vec::new();
    for file in store.mark_unpushed(&unknown)? {
        let id = file.name.id;
        let stream = file.name.stream;
        let meta = MetaDatafile {
            id,
            path: store.path_of(&file),
        };
        // The flag `checkpoint` is not set on datafiles that were pushed before this mount, so read the file to find
        // out.
        let checkpoint = stream == Stream::Meta
            && (file.checkpoint || checkpoint_in(store.media(), &meta)?.is_some());
        again.push(Sealed {
            id,
            stream,
            checkpoint,
            barrier: file.barrier,
            dead: Vec::new(),
        });
    }
    Ok(again)
}
