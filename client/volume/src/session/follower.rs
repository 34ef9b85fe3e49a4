//! A follower: a read-only session that applies what the writer pushes, and then its tail.
//!
//! After a restore of metad, the volume may lack changes that the follower shows, and may continue with a different
//! history. The same inode numbers then refer to other files, so the follower cannot switch to that history while
//! programs use it. The follower keeps its state until the volume again has the newest journal that the follower
//! applied. After a rollback, the follower keeps its state for good.

use super::deferred_checkpoint::{DEFERRED_BYTES_MIN, DeferredCheckpoint, drop_replaced};
use super::history::rollback::RollbackWatch;
use super::role::dead_end::ShownHistory;
use super::view::VolumeView;
use crate::Frontend;
use crate::cluster::{records_after, records_from};
use crate::error::MountError;
use crate::fetch::Fetcher;
use crate::push::transfer::TransferContext;
use crate::recover::download::{MetaDownload, pushed_meta};
use crate::recover::history::set_followed;
use crate::recover::replay::MetaDatafile;
use crate::recover::{fetch_meta, follow};
use crate::store::ids::IdGeneration;
use crate::store::layout::Stage;
use crate::tail::link::TailLink;
use crate::tail::receiver::{Reading, TailReceiver};
use crate::tail::restored;
use futures::future::join_all;
use qsfs_fs::namespace::Namespace;
use qsfs_fs::store_api::StoreError;
use qsfs_proto::api::{TailLog, Volume};
use qsfs_tail::TailError;
use qsfs_tail::reader::{MayDiscard, TailReader, take_over};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;
use tokio::sync::{Mutex, watch};
use tokio::task::block_in_place;

/// A follower that has missed more datafiles than this before a checkpoint loads the checkpoint.
const REPLACED_IDS_MAX: u64 = 64;

/// How current a follower is.
#[derive(Debug, Clone)]
pub(super) struct FollowerAge {
    /// The follower has everything that the cluster had at this time.
    pub(super) current_at: Instant,
    /// Why the follower has nothing newer.
    pub(super) problem: String,
}

/// The part of a follower that a shared mount uses while the follower waits for the network.
pub(super) struct FollowerReplica {
    /// Its lock is held while operations are applied.
    pub(super) receiver: parking_lot::Mutex<TailReceiver>,
    /// The newest epoch of the volume that is known to continue the history of the namespace.
    pub(super) checked_epoch: watch::Sender<Epoch>,
    pub(super) deferred: Arc<DeferredCheckpoint>,
    /// The last restore of metad that the follower has lived through, and after which the volume still had its head.
    pub(super) checked_restore: AtomicU64,
    /// What the follower has found since that restore.
    history: parking_lot::Mutex<ShownHistory>,
}

/// The part of a session that follows another writer. It rests while the session writes.
pub(super) struct Following {
    pub(super) follower: Arc<tokio::sync::Mutex<Follower>>,
    pub(super) replica: Arc<FollowerReplica>,
    pub(super) age: watch::Sender<FollowerAge>,
    /// Since when the volume has a key that this session lacks.
    pub(super) lacks_key_since: parking_lot::Mutex<Option<Instant>>,
    /// The front end whose caches must expire before a former writer replays anything.
    pub(super) frontend: OnceLock<Weak<dyn Frontend>>,
}

impl Following {
    pub(super) fn new(
        follower: Follower,
        replica: Arc<FollowerReplica>,
        current_at: Instant,
    ) -> Self {
        Self {
            follower: Arc::new(follower.into()),
            replica,
            age: watch::Sender::new(FollowerAge {
                current_at,
                problem: String::new(),
            }),
            lacks_key_since: parking_lot::Mutex::default(),
            frontend: OnceLock::new(),
        }
    }
}

impl FollowerReplica {
    /// The namespace must be at the head.
    pub(super) fn new(context: &TransferContext, namespace: &Arc<Namespace>) -> Arc<Self> {
        Arc::new(Self {
            receiver: TailReceiver::new(&context.store, namespace).into(),
            checked_epoch: watch::Sender::new(context.epoch.get()),
            deferred: Arc::default(),
            checked_restore: AtomicU64::default(),
            history: ShownHistory::Continues.into(),
        })
    }

    /// Returns how the namespace relates to the volume, as far as the follower has found out.
    pub(super) fn history(&self) -> ShownHistory {
        match self.receiver.try_lock().map(|receiver| receiver.check()) {
            Some(Err(_)) => ShownHistory::Lost,
            _ => *self.history.lock(),
        }
    }
}

/// Applies the journals and the tail of another writer to the namespace. Its methods may be cancelled, so they do their
/// disk I/O with `block_in_place`: a separate thread would keep working after a cancellation.
pub(super) struct Follower {
    context: TransferContext,
    fetcher: Arc<Fetcher>,
    namespace: Arc<Namespace>,
    rollbacks: Arc<RollbackWatch>,
    /// The newest meta datafile that was applied.
    head: DatafileId,
    /// The epoch of the volume for which the caches are valid. `None` if that is not known.
    epoch: Option<Epoch>,
    /// The epoch of the last restore of metad that was checked: after that restore, the volume still had `head`.
    began_anew: u64,
    reader: TailReader,
    replica: Arc<FollowerReplica>,
    /// When the namespace last changed.
    pub(super) changed_at: Instant,
}

/// Updates the follower from every new view of the volume, and publishes its age. Runs until the future is dropped.
pub(super) async fn run(
    follower: Arc<Mutex<Follower>>,
    mut views: watch::Receiver<VolumeView>,
    age: watch::Sender<FollowerAge>,
) {
    let rollbacks = Arc::clone(&follower.lock().await.rollbacks);
    loop {
        let view = views.borrow_and_update().clone();
        let outcome = follower.lock().await.look(&view).await;
        let is_abandoned = rollbacks.is_abandoned();
        age.send_modify(|age| match outcome {
            Ok(()) => {
                *age = FollowerAge {
                    current_at: view.asked,
                    problem: String::new(),
                }
            }
            // This is no problem: the writer has pushed changes since this view was read, and has left them out of the
            // tail.
            Err(MountError::Tail(TailError::Gap(_))) => {}
            Err(error) => {
                let problem = error.to_string();
                // A rollback is logged even after another problem, because only a new mount ends it.
                if age.problem.is_empty() || (is_abandoned && age.problem != problem) {
                    tracing::warn!(%error, "this follower cannot read newer changes now");
                }
                age.problem = problem;
            }
        });
        if views.changed().await.is_err() {
            return;
        }
    }
}

impl Follower {
    pub(super) fn new(
        context: &TransferContext,
        fetcher: &Arc<Fetcher>,
        namespace: &Arc<Namespace>,
        rollbacks: &Arc<RollbackWatch>,
        replica: &Arc<FollowerReplica>,
        head: DatafileId,
    ) -> Self {
        *replica.history.lock() = ShownHistory::Continues;
        *replica.receiver.lock() = TailReceiver::new(&context.store, namespace);
        Self {
            context: context.clone(),
            fetcher: Arc::clone(fetcher),
            namespace: Arc::clone(namespace),
            rollbacks: Arc::clone(rollbacks),
            head,
            epoch: Some(context.epoch.get()),
            began_anew: context.cluster.began_anew(),
            reader: TailReader::new(TailLink::of(context)),
            replica: Arc::clone(replica),
            changed_at: Instant::now(),
        }
    }

    fn receiver(&self) -> parking_lot::MutexGuard<'_, TailReceiver> {
        self.replica.receiver.lock()
    }

    /// Continues after `head`, for a session that began offline and has compared its state with a metad that was last
    /// restored at `began_anew`. Programs already see the namespace.
    pub(super) fn resume_at(&mut self, head: DatafileId, began_anew: u64) {
        self.head = head;
        self.epoch = None;
        self.began_anew = began_anew;
        self.receiver().begin_reading(Reading::Following);
    }

    /// Whether the state directory has unpushed changes of its own. The changes of another writer cannot be applied on
    /// top of them.
    pub(super) fn has_unpushed(&self) -> bool {
        self.context.store.unpushed_bytes() > 0
    }

    /// Whether an unreadable tail may go beyond the unpushed changes of the state directory, which is then from an
    /// image. Fails if the tail is seen to do so: only the start of a session can set the unpushed changes aside.
    pub(super) async fn may_lack_own_tail(&self, log: &TailLog) -> Result<bool, MountError> {
        if !self.has_unpushed() {
            return Ok(false);
        }
        // The start of the session has compared the ends that the log records.
        let mut open = log.clone();
        open.segments.retain(|one| one.last_sequence.is_none());
        let probe = TailReader::new(TailLink::of(&self.context));
        let (last, is_all_read) = probe.find_end(&open).await;
        if last <= self.namespace.applied_sequence() {
            return Ok(!is_all_read);
        }
        *self.replica.history.lock() = ShownHistory::Lost;
        Err(MountError::StateFile {
            step: "write to the volume with the state in",
            path: self.context.store.dir().root().to_owned(),
            reason: "it lacks changes that are in the tail, which has just become readable. To get them, restart the \
                service of the mount, or mount again"
                .to_owned(),
        })
    }

    /// Fails if the follower shows changes that are not in the volume.
    pub(super) fn check(&self) -> Result<(), MountError> {
        Ok(self.receiver().check()?)
    }

    /// Makes the follower look for its head in the volume, if the cluster has started anew since `began_anew`.
    pub(super) fn compared_with(mut self, began_anew: u64) -> Self {
        self.began_anew = self.began_anew.min(began_anew);
        self
    }

    /// Applies the journals up to the head, and the tail.
    pub(super) async fn look(&mut self, view: &VolumeView) -> Result<(), MountError> {
        self.follow_head(&view.volume, Some(&view.tail.log)).await?;
        if !self.has_unpushed() {
            let log = &view.tail.log;
            self.receiver().begin_reading(self.following(log));
            let mut sink = sink(&self.replica, &mut self.changed_at);
            let probe = TailReader::new(TailLink::of(&self.context));
            match self.reader.follow(log, &mut sink).await {
                // An idle writer does not replace an unreachable member of its tail. Ignore the error if the tail has
                // nothing beyond what was applied.
                Err(TailError::Member(..))
                    if probe.ends_by(log, self.namespace.applied_sequence()).await => {}
                followed => followed?,
            }
        }
        if self.receiver().is_ahead_of_restore() {
            *self.replica.history.lock() = ShownHistory::Ahead;
            return Err(self.ahead_of_restore());
        }
        *self.replica.history.lock() = ShownHistory::Continues;
        Ok(())
    }

    /// A follower reads only the segments of the newest writer.
    fn following(&self, log: &TailLog) -> Reading {
        match log.segments.last() {
            Some(newest) if newest.id.epoch < self.rollbacks.last_break() => {
                Reading::FollowingFormer
            }
            _ => Reading::Following,
        }
    }

    /// Fences the former writer, and reads all changes that it left behind. `view` must have been read under the new
    /// lease. Returns the tail log without the segments that are to be given up.
    pub(super) async fn read_left_tail(
        &mut self,
        view: &VolumeView,
        may_discard: MayDiscard,
    ) -> Result<TailLog, MountError> {
        self.follow_head(&view.volume, None).await?;
        let mut log = view.tail.log.clone();
        if !self.has_unpushed() {
            if self.rollbacks.has_begun(log.epoch) && restored::has_open_end(&log) {
                let head = self.receiver().committed();
                restored::find_end(&self.context, &mut log, head, may_discard).await?;
                // What a follower has passed over may be within the new limit.
                self.reader = TailReader::new(TailLink::of(&self.context));
            }
            self.receiver().begin_reading(Reading::TakingOver);
            let recovered = {
                let mut sink = sink(&self.replica, &mut self.changed_at);
                self.reader.recover(&mut log, may_discard, &mut sink).await
            };
            if self.receiver().found_foreign_tail() {
                tracing::warn!(
                    "the tail does not continue the state of the volume: its writer was put back to an earlier image, \
                     or cloned"
                );
            }
            match recovered {
                Err(error @ (TailError::Member(..) | TailError::Gap(_))) => {
                    return Err(MountError::TailUnreadable(error));
                }
                other => other?,
            }
        }
        Ok(log)
    }

    /// Adds the changes of [`Self::read_left_tail`] to the local store. Returns the tail log that the new writer
    /// continues.
    pub(super) async fn take_over(
        &mut self,
        view: &VolumeView,
        log: TailLog,
        writer: (ClientId, Epoch),
    ) -> Result<TailLog, MountError> {
        let committed = self.committed(&view.volume).await?;
        self.receiver().check_data(&committed)?;
        let oldest = view.tail.log.segments.first();
        let is_after_break =
            oldest.map_or(Epoch(0), |segment| segment.id.epoch) < self.rollbacks.last_break();
        // Tell metad first: if metad refuses, this session is still a follower. After a crash between this step and the
        // next, the local store lacks changes that the tail has, and the next mount notices that.
        let log = take_over(
            TailLink::of(&self.context).as_ref(),
            log,
            writer,
            self.namespace.applied_sequence(),
        )
        .await?;
        block_in_place(|| {
            let store = &self.context.store;
            set_followed(store.media(), store.dir(), false)?;
            let mut receiver = self.receiver();
            if is_after_break {
                receiver.renew_ids(&committed)?;
            }
            receiver.adopt(&committed)
        })?;
        Ok(log)
    }

    /// Returns the committed datafiles that a takeover must know: the newest datafiles, and the datafiles that the tail
    /// contains or refers to.
    async fn committed(&self, volume: &Volume) -> Result<BTreeSet<DatafileId>, MountError> {
        let head = volume.head.datafile;
        let wanted = self.receiver().datafiles()?;
        let records = records_from(self.context.cluster.as_ref(), volume.id, head, wanted).await;
        let records = records.map_err(MountError::metad("list the volume's records"))?;
        Ok(records.iter().map(|record| record.datafile).collect())
    }

    /// Fails if metad was restored, and the volume does not have the newest journal that was applied.
    async fn check_restore(&mut self, volume: &Volume) -> Result<(), MountError> {
        let cluster = &self.context.cluster;
        let head = self.head;
        let began_anew = cluster.began_anew();
        if began_anew == self.began_anew {
            return Ok(());
        }
        if volume.head.datafile < head {
            *self.replica.history.lock() = ShownHistory::Lost;
            return Err(self.ahead_of_restore());
        }
        if let Some(local) = self.context.store.catalog().get(head) {
            let records = cluster.records(volume.id, &[head]).await;
            let records = records.map_err(MountError::metad("list the volume's records"))?;
            let known = records.first().map(|one| (one.stream, one.plain_bytes));
            if known != Some((Stream::Meta, local.bytes)) {
                *self.replica.history.lock() = ShownHistory::Lost;
                return Err(self.ahead_of_restore());
            }
        }
        self.began_anew = began_anew;
        self.reader = TailReader::new(TailLink::of(&self.context));
        self.receiver().note_restore();
        self.replica
            .checked_restore
            .store(began_anew, Ordering::Release);
        Ok(())
    }

    fn ahead_of_restore(&self) -> MountError {
        MountError::StateFile {
            step: "follow the volume with the state in",
            path: self.context.store.dir().root().to_owned(),
            reason: "the metadata nodes were restored from a backup that lacks changes which this mount shows. It \
                keeps its state unless the machine that wrote them pushes them again. To see the volume as it is now, \
                restart its service, or unmount it and mount it again"
                .to_owned(),
        }
    }

    fn rolled_back(&self) -> MountError {
        MountError::StateFile {
            step: "follow the volume with the state in",
            path: self.context.store.dir().root().to_owned(),
            reason: "the volume was rolled back, and this mount keeps showing the state before the rollback. To see \
                the volume as it is now, restart its service, or unmount it and mount it again"
                .to_owned(),
        }
    }

    /// Applies the journals up to the head. `tail` may be read on the way, if that spares loading a checkpoint.
    async fn follow_head(
        &mut self,
        volume: &Volume,
        tail: Option<&TailLog>,
    ) -> Result<(), MountError> {
        if self.rollbacks.is_abandoned_at(volume.epoch).await? {
            return Err(self.rolled_back());
        }
        self.check()?;
        self.check_restore(volume).await?;
        if self.epoch.replace(volume.epoch) != Some(volume.epoch) {
            self.replica.checked_epoch.send_replace(volume.epoch);
            // A new writer of an older version may use the ids of released datafiles again.
            self.fetcher.clear();
            let generation = IdGeneration::new(volume, self.began_anew);
            let store = &self.context.store;
            block_in_place(|| {
                if let Some(read_cache) = self.fetcher.read_cache() {
                    read_cache.set_generation(generation);
                }
                generation.save(store.media().as_ref(), store.dir());
            });
        }
        if volume.head.datafile <= self.head {
            return self.defer_late_checkpoint(volume).await;
        }
        let store = Arc::clone(&self.context.store);
        if !store.catalog().at(Stream::Meta, Stage::Sealed).is_empty() {
            return Err(StoreError::Fenced(volume.epoch).into());
        }
        let records = records_after(
            self.context.cluster.as_ref(),
            volume.id,
            Some(Stream::Meta),
            self.head,
        )
        .await;
        let records = records.map_err(MountError::metad("list the meta stream"))?;
        if self.context.cluster.began_anew() != self.began_anew {
            return Err(self.ahead_of_restore());
        }
        // If the head has moved since the volume was read, the journals may be from after a rollback.
        let listed_head = records.last().map(|record| record.datafile);
        if listed_head != Some(volume.head.datafile) && self.rollbacks.is_abandoned_now().await? {
            return Err(self.rolled_back());
        }
        block_in_place(|| set_followed(store.media(), store.dir(), true))?;
        let checkpoint = volume.head.recover_from;
        // Skip journals that a checkpoint has replaced, because they are being released.
        for record in records
            .into_iter()
            .filter(|record| record.datafile >= checkpoint)
        {
            if record.datafile == checkpoint && self.defer_checkpoint(volume, &record, tail).await?
            {
                self.head = checkpoint;
            } else {
                self.apply_meta(volume, record).await?;
            }
        }
        block_in_place(|| {
            drop_replaced(&store, checkpoint);
            self.receiver().end_if_empty()
        })?;
        self.defer_late_checkpoint(volume).await
    }

    /// Has the checkpoint of the head fetched, if it was committed after later journals that were applied already.
    async fn defer_late_checkpoint(&self, volume: &Volume) -> Result<(), MountError> {
        let id = volume.head.recover_from;
        let journals = || self.context.store.catalog().at(Stream::Meta, Stage::Pushed);
        let is_replaced = || journals().first().is_some_and(|first| first.name.id < id);
        if self.replica.deferred.is_missing(id) || !is_replaced() {
            return Ok(());
        }
        if self.context.store.catalog().get(id).is_some() {
            block_in_place(|| drop_replaced(&self.context.store, id));
            return Ok(());
        }
        let records = self.context.cluster.records(volume.id, &[id]).await;
        let records = records.map_err(MountError::metad("list the meta stream"))?;
        // Without a record, a newer checkpoint has replaced it just now.
        if let Some(record) = records.into_iter().next() {
            self.replica.deferred.defer(record);
        }
        Ok(())
    }

    /// Fetches the next journal or checkpoint, and applies it.
    async fn apply_meta(
        &mut self,
        volume: &Volume,
        record: EncodingRecord,
    ) -> Result<(), MountError> {
        let store = &self.context.store;
        let id = record.datafile;
        let bytes = record.plain_bytes;
        fetch_meta(store.dir(), store.media(), &self.fetcher, volume, record).await?;
        let name = pushed_meta(id);
        let before = self.namespace.applied_sequence();
        block_in_place(|| {
            let mut receiver = self.receiver();
            receiver.note_committed(&MetaDatafile {
                id,
                path: store.dir().datafile(name),
            })?;
            follow(store.media(), store.dir(), &self.namespace, &[id])
        })?;
        store.catalog().insert_fetched(name, bytes);
        self.head = id;
        if self.namespace.applied_sequence() != before {
            self.changed_at = Instant::now();
        }
        Ok(())
    }

    /// Returns the journals between the head and this checkpoint, if they are few and smaller than the checkpoint. The
    /// writer releases them at once, but they stay readable for the tombstone grace.
    async fn replaced_journals(&self, checkpoint: &EncodingRecord) -> Vec<EncodingRecord> {
        // metad lists no released records, so each id is asked for.
        let ids = self.head.0 + 1..checkpoint.datafile.0;
        if ids.end.saturating_sub(ids.start) > REPLACED_IDS_MAX {
            return Vec::new();
        }
        let found = join_all(ids.map(|id| self.fetcher.record(DatafileId(id)))).await;
        let mut journals: Vec<_> = found.into_iter().flatten().collect();
        journals.retain(|record| record.stream == Stream::Meta);
        if journals
            .iter()
            .map(|record| record.plain_bytes)
            .sum::<u64>()
            >= checkpoint.plain_bytes
        {
            journals.clear();
        }
        journals
    }

    /// Leaves a large checkpoint to the background if the namespace has all its operations. Returns whether it did.
    async fn defer_checkpoint(
        &mut self,
        volume: &Volume,
        record: &EncodingRecord,
        tail: Option<&TailLog>,
    ) -> Result<bool, MountError> {
        if record.plain_bytes < DEFERRED_BYTES_MIN {
            return Ok(false);
        }
        let store = &self.context.store;
        let mut download = MetaDownload::begin(
            store.dir(),
            store.media(),
            &self.fetcher,
            volume,
            record.clone(),
        )
        .await?;
        let Some(sequence) = download.checkpoint_sequence().await? else {
            return Ok(false);
        };
        drop(download);
        // A follower can miss the last journals by a moment. If it cannot get them, it loads the checkpoint after all.
        for journal in self.replaced_journals(record).await {
            let id = journal.datafile;
            if let Err(error) = self.apply_meta(volume, journal).await {
                tracing::debug!(%error, "cannot apply a journal that a checkpoint has replaced");
                let store = &self.context.store;
                let _ = store.media().remove(&store.dir().datafile(pushed_meta(id)));
                break;
            }
        }
        if let Some(log) =
            tail.filter(|_| self.namespace.applied_sequence() < sequence && !self.has_unpushed())
        {
            // The writer went on while it took the checkpoint, and the tail still has those operations.
            self.receiver().begin_reading(self.following(log));
            let mut sink = sink(&self.replica, &mut self.changed_at);
            let _ = self.reader.follow(log, &mut sink).await;
        }
        if self.namespace.applied_sequence() < sequence {
            return Ok(false);
        }
        block_in_place(|| self.receiver().note_checkpoint(sequence))?;
        self.replica.deferred.defer(record.clone());
        Ok(true)
    }
}

fn sink(
    replica: &FollowerReplica,
    changed_at: &mut Instant,
) -> impl FnMut(Vec<qsfs_tail::entry::TailItem>) -> Result<(), TailError> {
    move |items| {
        let applied = block_in_place(|| replica.receiver.lock().apply(items));
        *changed_at = Instant::now();
        applied
    }
}
