//! Staged checkpoints, for which nothing waits. They hold nothing new, so they stay out of the catalog and the queue.
//!
//! ```text
//! journal J closes, id C is reserved, rows are dumped: all at the same operation -> write C as a part
//!     -> a journal after C is committed -> upload in the background -> commit with the next journal -> rename C
//! ```
//!
//! - C has exactly the operations up to the end of J. So it fits every history that includes J, also one that has gone
//!   on from a later journal after a rollback.
//! - No piece of C is stored before a later journal is committed, and C has the epoch of that journal. So a search of
//!   the disks never takes C for the newest state, or for a push that was cut off.
//! - A later mount continues the upload. It encrypts C under the same salt, and sends nothing unless that gives the
//!   same bytes.
//! - If the mount ends between the commit and the rename, the next start takes the part for a finished download.
//!
//! The note that describes C has a checksum, and is not synced. Without it, another checkpoint is taken.

use super::checkpoint::{self, CheckpointError};
use super::interrupted::InterruptedUploads;
use super::transfer::{self, StoredStripe, TransferContext, TransferError};
use super::upload::{AGE_MAX, Upload};
use super::{PushCommand, Pusher, unfinished};
use crate::recover::download::{pushed_meta, remove_parts_before};
use crate::store::LocalStore;
use crate::store::append::meta_header;
use crate::store::catalog::LocalFile;
use qsfs_disk::datafile::Datafile;
use qsfs_fs::namespace::Namespace;
use qsfs_proto::api::{Head, MetadError};
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::codec::PIECE_BYTES;
use qsfs_zstor::id::{DatafileId, Epoch, Salt, Stream};
use qsfs_zstor::internal::ObjectSum;
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Pauses after a failed upload. They grow long, because an attempt may have to encrypt gigabytes.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));
/// By the end of this time, metad has noticed a location that is off.
const BELOW_POLICY_PAUSE: Duration = Duration::from_secs(120);
/// A location that is off for longer may never return, while the journals grow.
const ABSENCE_WAIT_MAX: Duration = Duration::from_hours(72);
/// Time between two checks whether an absent location has returned.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How often a commit is tried. metad may refuse one because of the journal in it.
const COMMITS_MAX: usize = 2;
/// The pause before another checkpoint is taken after a failure. Each attempt costs a dump and two journals.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(3_600);
/// Time between two checks whether the journal before a checkpoint is sealed.
const SEAL_LOOK_EVERY: Duration = Duration::from_millis(10);

/// Why a staged checkpoint is given up.
#[derive(Debug, thiserror::Error)]
enum DropReason {
    #[error("the volume does not continue the journal before it")]
    OtherHistory,
    #[error("a newer checkpoint has replaced it")]
    Replaced,
    #[error("the metadata nodes have not accepted it")]
    NotCommitted,
    #[error(transparent)]
    LocalDisk(TransferError),
}

/// The journal that ends with the last operation of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct LastJournal {
    id: DatafileId,
    bytes: u64,
}

/// What a later mount needs to continue an upload, apart from its placements.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct BegunUpload {
    salt: Salt,
    sum: ObjectSum,
    policy: Policy,
    geometry: Geometry,
    begun: SystemTime,
}

/// The note about a staged checkpoint.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StagedCheckpoint {
    pub(crate) id: DatafileId,
    bytes: u64,
    taken: SystemTime,
    /// `None` until the checkpoint is complete.
    after: Option<LastJournal>,
    upload: Option<BegunUpload>,
}

fn metas(store: &LocalStore) -> impl DoubleEndedIterator<Item = Arc<LocalFile>> {
    let files = store.catalog().all().into_iter();
    files.filter(|file| file.name.stream == Stream::Meta)
}

fn journal_before(store: &LocalStore, id: DatafileId) -> Option<LastJournal> {
    let file = metas(store).rfind(|file| file.name.id < id)?;
    Some(LastJournal {
        id: file.name.id,
        bytes: file.bytes,
    })
}

impl StagedCheckpoint {
    /// Writes a checkpoint, unless it is cancelled meanwhile. Operations and seals go on. Blocking.
    pub(crate) fn take(
        store: &LocalStore,
        namespace: &Namespace,
        cancelled: &CancellationToken,
    ) -> Result<Option<Self>, CheckpointError> {
        let (id, rows) = namespace.dump_after(|| store.rotate_and_reserve())?;
        let mut staged = Self {
            id,
            bytes: 0,
            taken: SystemTime::now(),
            after: None,
            upload: None,
        };
        staged.save(store);
        let write = || -> Result<bool, CheckpointError> {
            let mut file = Datafile::create(store.media(), &store.dir().part(id), meta_header(id))?;
            let (sequence, check) = (rows.sequence(), rows.check());
            let rows = rows.take_while(|_| !cancelled.is_cancelled());
            checkpoint::write(&mut file, sequence, rows)?;
            if cancelled.is_cancelled() {
                return Ok(false);
            }
            checkpoint::read_back(store, id, &file, check)?;
            file.trim().and_then(|()| file.mark())?;
            staged.bytes = file.len();
            // This takes as long as the local disk needs. Until then, no other checkpoint could be sealed either.
            let is_sealed = || (store.open_journals().iter()).all(|open| open.header().id > id.0);
            while !is_sealed() && !cancelled.is_cancelled() {
                std::thread::sleep(SEAL_LOOK_EVERY);
            }
            Ok(is_sealed())
        };
        match write() {
            Ok(true) => {
                staged.after = journal_before(store, id);
                staged.save(store);
                Ok(Some(staged))
            }
            unfinished => {
                let _ = store.media().remove(&store.dir().part(id));
                unfinished::remove(store.dir().staged_checkpoint());
                unfinished.map(|_| None)
            }
        }
    }

    /// Returns the checkpoint that an earlier writer has left in the state directory. Blocking.
    pub(crate) fn load(store: &LocalStore) -> Option<Self> {
        let text = std::fs::read(store.dir().staged_checkpoint()).ok()?;
        let (crc, staged): (u32, Self) = serde_json::from_slice(&text).ok()?;
        (crc == staged.crc().ok()?).then_some(staged)
    }

    fn crc(&self) -> serde_json::Result<u32> {
        serde_json::to_vec(self).map(|text| crc32fast::hash(&text))
    }

    /// Makes the note say that the upload had other bytes, as it has after an upgrade of the compression.
    #[cfg(test)]
    pub(crate) fn forget_sum(mut self, store: &LocalStore) -> Option<Salt> {
        self.upload.as_mut()?.sum = ObjectSum::default();
        self.save(store);
        self.upload.map(|upload| upload.salt)
    }

    fn save(&self, store: &LocalStore) {
        let path = store.dir().staged_checkpoint();
        let write = || std::fs::write(&path, serde_json::to_vec(&(self.crc()?, self))?);
        if let Err(error) = write() {
            tracing::warn!(
                path = %path.display(), %error,
                "cannot note the checkpoint; after a restart, its upload begins anew"
            );
        }
    }

    /// Uploads and commits the checkpoint, or gives it up. Returns when the next one may be taken. `ask_for_journal`
    /// must have a journal pushed soon.
    pub(crate) async fn push(
        self,
        context: &TransferContext,
        pusher: &Pusher,
        ask_for_journal: &(dyn Fn() + Sync),
    ) {
        let (id, store) = (self.id, &context.store);
        let pushed = tokio::select! {
            biased;
            pushed = self.commit(context, pusher, ask_for_journal) => pushed,
            // An earlier mount may have committed it, or a recovery has found it on the backends.
            () = until_head(pusher, |head| head.recover_from >= id) => {
                (pusher.status().head.recover_from == id).then_some(()).ok_or(DropReason::Replaced)
            }
        };
        let has_failed = matches!(
            pushed,
            Err(DropReason::NotCommitted | DropReason::LocalDisk(_))
        );
        match &pushed {
            Ok(()) => tracing::info!(datafile = %id, "the checkpoint is committed"),
            Err(reason) if has_failed => {
                tracing::warn!(datafile = %id, %reason, "a checkpoint is dropped; another one is taken in an hour");
            }
            Err(reason) => tracing::info!(datafile = %id, %reason, "a checkpoint is dropped"),
        }
        if pushed.is_err() {
            // If this fails, the agents delete the pieces after two days.
            let _ = unfinished::abandon_earlier(context, id).await;
        }
        tokio::task::block_in_place(|| {
            // If this mount has not committed it itself, the part spares its download.
            let recover_from = pusher.status().head.recover_from;
            if recover_from != id {
                let _ = store.media().remove(&store.dir().part(id));
            }
            remove_parts_before(store.media(), store.dir(), recover_from);
            unfinished::forget(store, &[id]);
            unfinished::remove(store.dir().staged_checkpoint());
        });
        if has_failed {
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
        }
    }

    async fn commit(
        self,
        context: &TransferContext,
        pusher: &Pusher,
        ask_for_journal: &(dyn Fn() + Sync),
    ) -> Result<(), DropReason> {
        let (id, store) = (self.id, &context.store);
        for _ in 0..COMMITS_MAX {
            if pusher.status().head.recover_from == id {
                return Ok(());
            }
            self.check_history(store)?;
            if !metas(store).any(|file| file.name.id > id) {
                ask_for_journal();
            }
            until_head(pusher, |head| head.datafile > id).await;
            let mut stripe = self.upload(context).await?;
            if !stripe.full_policy {
                // A location may have gone off just now. The journals that it has are safer than this stripe.
                tokio::time::sleep(BELOW_POLICY_PAUSE).await;
                stripe = self.upload(context).await?;
            }
            self.check_history(store)?;
            let (answer, committed) = oneshot::channel();
            let _ = (pusher.commands)
                .send(PushCommand::Carry(Box::new(stripe), answer))
                .await;
            ask_for_journal();
            if committed.await.is_ok() {
                return Ok(());
            }
        }
        Err(DropReason::NotCommitted)
    }

    /// The local journals of a writer are those of the volume, and those that it is about to push.
    fn check_history(&self, store: &LocalStore) -> Result<(), DropReason> {
        match self.after.is_some() && self.after == journal_before(store, self.id) {
            true => Ok(()),
            false => Err(DropReason::OtherHistory),
        }
    }

    /// Returns the epoch of the first journal after the checkpoint, or `None` if metad does not have that journal.
    async fn epoch(&self, context: &TransferContext) -> Result<Option<Epoch>, MetadError> {
        let next = metas(&context.store).find(|file| file.name.id > self.id);
        let next = Vec::from_iter(next.map(|file| file.name.id));
        let records = context.cluster.records(context.volume, &next).await?;
        Ok(records.first().map(|record| record.epoch))
    }

    /// Stores all shards, however long that takes. It waits for an absent location first.
    async fn upload(&self, context: &TransferContext) -> Result<StoredStripe, DropReason> {
        let mut context = context.clone();
        // These bytes are no progress for those who wait for the push.
        context.stored_bytes = Arc::default();
        let mut pauses = RETRY_PAUSES;
        let may_wait = || self.taken.elapsed().is_ok_and(|age| age < ABSENCE_WAIT_MAX);
        while context.backends.is_any_location_absent() && may_wait() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        let epoch = loop {
            match self.epoch(&context).await {
                Ok(epoch) => break epoch.ok_or(DropReason::OtherHistory)?,
                Err(_) => tokio::time::sleep(pauses.next_pause()).await,
            }
        };
        let file = Arc::new(checkpoint_file(self.id, self.bytes, Some(epoch)));
        let interrupted = InterruptedUploads::default();
        if let Some(upload) = resume(&context, &file).await {
            interrupted.keep(self.id, upload);
        }
        loop {
            match transfer::transfer_or_continue(&context, &file, &interrupted, || {}).await {
                Ok(stripe) => return Ok(stripe),
                Err(error) if error.is_local() => return Err(DropReason::LocalDisk(error)),
                Err(error) => {
                    tracing::warn!(datafile = %self.id, %error, "cannot upload a checkpoint; it is tried again");
                }
            }
            if interrupted.is_empty() {
                // The journals may need that space before the next attempt.
                let _ = unfinished::abandon_earlier(&context, self.id).await;
            }
            tokio::time::sleep(pauses.next_pause()).await;
        }
    }
}

fn checkpoint_file(id: DatafileId, bytes: u64, staged_in: Option<Epoch>) -> LocalFile {
    LocalFile {
        name: pushed_meta(id),
        bytes,
        first_byte_ms: 0,
        barrier: DatafileId(0),
        checkpoint: true,
        dead: Vec::new(),
        copies: false,
        is_new: false,
        staged_in,
        usage: parking_lot::Mutex::default(),
    }
}

/// Returns the upload that the note describes, if it can be continued.
async fn resume(context: &TransferContext, file: &Arc<LocalFile>) -> Option<Upload> {
    let noted = tokio::task::block_in_place(|| StagedCheckpoint::load(&context.store))?;
    let earlier = noted.upload.filter(|earlier| {
        earlier.policy == context.policy() && earlier.begun.elapsed().is_ok_and(|age| age < AGE_MAX)
    })?;
    if !transfer::is_still_fitting(context, earlier.geometry).await {
        return None;
    }
    let tried = unfinished::tried(&context.store, file.name.id).await;
    // The keys of pieces do not tell how the object was cut.
    let is_alike = |record: &EncodingRecord| {
        (record.salt, record.geometry, record.piece_bytes)
            == (earlier.salt, earlier.geometry, PIECE_BYTES)
            && record.shards.len() == earlier.geometry.total()
    };
    if tried.is_empty() || !tried.iter().all(is_alike) {
        return None;
    }
    let encoded = transfer::encode(context, file, earlier.geometry, earlier.salt).await;
    // Another key, or another version of the compression, gives other bytes.
    let (mut upload, _) = encoded.ok().filter(|(_, sum)| *sum == earlier.sum)?;
    upload.resume(earlier.begun, tried);
    Some(upload)
}

/// Notes that the staged checkpoint was encrypted for a new upload.
pub(super) fn note_upload(
    context: &TransferContext,
    geometry: Geometry,
    salt: Salt,
    sum: ObjectSum,
) {
    tokio::task::block_in_place(|| {
        if let Some(mut staged) = StagedCheckpoint::load(&context.store) {
            staged.upload = Some(BegunUpload {
                salt,
                sum,
                policy: context.policy(),
                geometry,
                begun: SystemTime::now(),
            });
            staged.save(&context.store);
        }
    });
}

/// Makes a staged checkpoint that was committed an ordinary local copy. Blocking.
pub(super) fn put_in_place(store: &LocalStore, record: &EncodingRecord) {
    let file = checkpoint_file(record.datafile, record.plain_bytes, None);
    let part = store.dir().part(record.datafile);
    match store.media().rename(&part, &store.path_of(&file)) {
        Ok(()) => drop(store.catalog().insert(file)),
        Err(error) => {
            tracing::warn!(path = %part.display(), %error, "cannot rename a checkpoint; the next mount fetches it");
        }
    }
}

async fn until_head(pusher: &Pusher, is_reached: impl Fn(Head) -> bool) {
    let mut status = pusher.status.clone();
    if status.wait_for(|now| is_reached(now.head)).await.is_err() {
        // The push has ended, and the caller is about to be cancelled.
        std::future::pending().await
    }
}
