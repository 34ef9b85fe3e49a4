//! A session that begins without the cluster, and joins the cluster when it answers again.
//!
//! ```text
//! begin:     recover from the local journals -> read-only, without a lease
//! reconnect: compare -> acquire the lease -> compare again -> take over the tail -> start the push
//! ```
//!
//! An offline session accepts no change, so it cannot fork the volume. It joins the cluster only if a normal start
//! would keep everything that the session shows. In every other case a normal start would switch to another history,
//! in which the same inode numbers mean other files. The session cannot do that while programs use it, so it stays as
//! it is, and leaves the decision to the next mount.

#![expect(
    clippy::result_large_err,
    reason = "`MountError` is a released type, and these errors are rare"
)]

use crate::error::MountError;
use crate::lease::{self, HeldLease};
use crate::recover::history::LocalHistory;
use crate::recover::local_datafiles;
use crate::session::Session;
use crate::session::deferred_checkpoint::lacks_late_checkpoint;
use crate::session::role::RoleEvent;
use crate::session::role::main_home::{HomeMountKind, MainHome};
use crate::session::start::continuation::LocalWork;
use crate::session::start::inputs::{local_work, records_for_recovery};
use crate::session::view::VolumeView;
use crate::store::LocalStore;
use crate::store::ids::is_unique;
use crate::store::layout::Stage;
use crate::tail::link::TailLink;
use qsfs_proto::api::Head;
use qsfs_tail::reader::TailReader;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::block_in_place;

/// Why an offline session has not joined the cluster. Only `Failed` is tried again.
#[derive(Debug, thiserror::Error)]
enum ReconnectError {
    #[error(transparent)]
    Failed(#[from] MountError),
    #[error(
        "another client has become the writer, and the volume lacks changes that this mount shows"
    )]
    TakenOver,
    #[error("the metadata nodes were restored from a backup")]
    Restored,
    #[error("the volume was rolled back")]
    RolledBack,
    #[error("the key of the volume was rotated, and the new recovery kit is needed")]
    KeyRotated,
    #[error("the volume was renamed")]
    Renamed,
    #[error("the state directory does not fit the volume, and needs a full recovery")]
    Mismatch,
}

type RecordsById<'a> = BTreeMap<DatafileId, &'a EncodingRecord>;

impl Session {
    /// Takes the first role of a session that begins offline. `cause` says why the cluster cannot be used.
    pub(in crate::session) async fn wait_for_cluster(
        &self,
        cause: &str,
        view: &VolumeView,
    ) -> Result<(), MountError> {
        self.change_role(RoleEvent::NoCluster, view).await?;
        self.set_problem(waiting_text(cause));
        tracing::warn!(%cause, "the volume is opened from its state directory, and is read-only for now");
        self.fetcher.note_metad_is_away();
        Ok(())
    }

    /// Returns a message for users if the session has begun offline and has not joined the cluster.
    pub(in crate::session) fn offline_problem(&self) -> Option<String> {
        let is_offline = self.mount.role.get().is_offline();
        is_offline.then(|| self.following.age.borrow().problem.clone())
    }

    fn set_problem(&self, problem: String) {
        self.following.age.send_modify(|age| age.problem = problem);
    }

    /// Takes the role that a normal start would take now. After an error, the session is still offline.
    pub(in crate::session) async fn reconnect(&self, view: &VolumeView) -> Result<(), MountError> {
        // A front end that keeps its role is mounted again instead.
        let must_wait = |kind| kind != HomeMountKind::InPlace || view.main == MainHome::Unknown;
        if self.terms.home_kind().is_some_and(must_wait) {
            return Ok(());
        }
        match self.join_cluster(view).await {
            Ok(()) => Ok(()),
            Err(ReconnectError::Failed(error)) => {
                self.set_problem(waiting_text(&error.to_string()));
                Err(error)
            }
            Err(reason) => {
                let problem = format!(
                    "this mount stays read-only in its former state, because {reason}. Unmount it and mount it again; \
                     changes that cannot be pushed are then kept aside for `qsfs cache export`"
                );
                self.change_role(RoleEvent::CannotContinue, view).await?;
                tracing::error!("{problem}");
                self.set_problem(problem);
                Ok(())
            }
        }
    }

    async fn join_cluster(&self, view: &VolumeView) -> Result<(), ReconnectError> {
        // Compare first, so that a session that cannot continue never takes the lease away from other clients.
        self.compare(view).await?;
        let cluster = self.context.cluster.as_ref();
        let key = self.context.key.lock().clone();
        // Only the cluster knows whether the volume has gone back to data with a retired key.
        if key.retired().count > 0 && !self.rollbacks.is_abandoned_now().await? {
            self.set_key(&key);
        }
        let is_home = self.terms.home.is_some();
        let lease = match self.terms.read_only || !self.may_ask_for_lease(view) {
            true => None,
            false => lease::if_free(
                lease::acquire_at_start(
                    cluster,
                    self.volume.id,
                    self.terms.holder_id,
                    &key,
                    is_home,
                )
                .await,
            )?,
        };
        let Some(lease) = lease else {
            if self.holds_unpushed_changes() {
                return Err(ReconnectError::TakenOver);
            }
            self.context.epoch.set(view.volume.epoch);
            self.change_role(RoleEvent::NoLease, view).await?;
            tracing::info!("this mount is read-only, and follows the writer of the volume now");
            return Ok(());
        };
        let lease = self.hold(lease, view).await?;
        if let Err(error) = self.compare_and_prepare(&lease).await {
            self.change_role(RoleEvent::TakeoverFailed, view).await?;
            return Err(error);
        }
        Ok(self.accept_writes(view).await?)
    }

    /// Whether the session was asked to write, and has changes that are not pushed.
    pub(in crate::session) fn holds_unpushed_changes(&self) -> bool {
        !self.terms.read_only && self.local().unpushed_bytes() > 0
    }

    /// Repeats the comparison under the lease, because another client may have written just before it was acquired.
    async fn compare_and_prepare(&self, lease: &HeldLease) -> Result<(), ReconnectError> {
        let view = VolumeView::read(self.context.cluster.as_ref(), self.volume.id).await?;
        self.compare(&view).await?;
        Ok(self.prepare_to_write(lease, &view).await?)
    }

    /// Fails unless the volume continues the local state, or the local state continues the volume. Then does what a
    /// normal recovery would do in that case, and prepares the follower.
    async fn compare(&self, view: &VolumeView) -> Result<(), ReconnectError> {
        let cluster = self.context.cluster.as_ref();
        let store = self.local();
        let volume = &view.volume;
        if self.rollbacks.is_abandoned_at(volume.epoch).await? {
            return Err(ReconnectError::RolledBack);
        }
        if volume.name != self.volume.name {
            return Err(ReconnectError::Renamed);
        }
        if !self.has_key_of(volume) {
            return Err(ReconnectError::KeyRotated);
        }
        let records = records_for_recovery(cluster, store.media(), store.dir(), volume).await?;
        let listed = self.context.backends.refresh(Duration::ZERO).await;
        listed.map_err(MountError::metad("list the backends"))?;
        self.apply_settings(view);
        // Read this after the records, so that it covers a restore in the meantime.
        let began_anew = cluster.began_anew();
        if began_anew != self.client_file.lock().began_anew() {
            return Err(ReconnectError::Restored);
        }
        let by_id: RecordsById<'_> = records
            .iter()
            .map(|record| (record.datafile, record))
            .collect();
        if store.unpushed_bytes() > 0 {
            if block_in_place(|| self.is_superseded(view, &records, began_anew))? {
                return Err(ReconnectError::TakenOver);
            }
            // The last mount may have committed datafiles without getting the answer.
            let committed: Vec<_> = by_id.keys().copied().collect();
            block_in_place(|| store.adopt_committed(&committed)).map_err(MountError::from)?;
        }
        let head = committed_head(store);
        // A restore raises the epoch to `began_anew`, which is 0 without a restore.
        let is_after_restore = self.client_file.lock().epoch().0 >= began_anew;
        if !is_part_of_volume(store, head, volume.head, &by_id, is_after_restore) {
            return Err(ReconnectError::Mismatch);
        }
        if store.unpushed_bytes() > 0 && !self.can_push(view, head, &by_id).await? {
            return Err(ReconnectError::Mismatch);
        }
        let first_journal = match lacks_late_checkpoint(store, head, volume.head) {
            true => DatafileId::default(),
            false => volume.head.recover_from.min(head),
        };
        block_in_place(|| drop_released(store, first_journal, &by_id, began_anew > 0));
        self.following
            .follower
            .lock()
            .await
            .resume_at(head, began_anew);
        Ok(())
    }

    /// Whether the volume has gone on without the unpushed datafiles. Blocking.
    fn is_superseded(
        &self,
        view: &VolumeView,
        records: &[EncodingRecord],
        began_anew: u64,
    ) -> Result<bool, MountError> {
        let store = self.local();
        let local = LocalHistory::read(store.media(), store.dir())?;
        let epoch = self.client_file.lock().epoch();
        let work = local_work(
            &local,
            (self.terms.client, epoch),
            view,
            records,
            began_anew,
        );
        Ok(matches!(work, LocalWork::Overtaken | LocalWork::Forked))
    }

    /// Whether the unpushed journals come right after the head of the volume, have all their data, and include the
    /// tail.
    async fn can_push(
        &self,
        view: &VolumeView,
        head: DatafileId,
        records: &RecordsById<'_>,
    ) -> Result<bool, MountError> {
        let store = self.local();
        let needed = block_in_place(|| local_datafiles(store.media(), store.dir()))?;
        let exists =
            |id: &DatafileId| records.contains_key(id) || store.catalog().get(*id).is_some();
        if head != view.volume.head.datafile || !needed.iter().all(exists) {
            return Ok(false);
        }
        let tail = TailReader::new(TailLink::of(&self.context));
        Ok(tail.last_sequence(&view.tail.log).await
            <= self.filesystem.namespace().applied_sequence())
    }
}

/// Returns the message of a session that waits for the cluster.
pub(in crate::session) fn waiting_text(cause: &str) -> String {
    format!(
        "this mount is read-only and has only its local data and the disks of its home, until it can use the cluster \
         again ({cause})"
    )
}

/// Returns the newest committed journal that the namespace includes.
fn committed_head(store: &LocalStore) -> DatafileId {
    let journals = store.catalog().at(Stream::Meta, Stage::Pushed);
    journals
        .iter()
        .map(|file| file.name.id)
        .max()
        .unwrap_or_default()
}

/// Whether the local journals up to `head` are a part of the history that leads to the head of the volume.
/// `is_after_restore` says that the state directory has written or followed the volume since the last restore of metad.
fn is_part_of_volume(
    store: &LocalStore,
    head: DatafileId,
    volume: Head,
    records: &RecordsById<'_>,
    is_after_restore: bool,
) -> bool {
    if head < volume.recover_from {
        // A checkpoint has replaced the local journals. All commits since the last restore are of one history.
        return is_after_restore;
    }
    let is_local = |record: &&EncodingRecord| {
        let file = store.catalog().get(record.datafile);
        file.is_some_and(|file| {
            (file.name.stream, file.bytes) == (Stream::Meta, record.plain_bytes)
        })
    };
    let first = match lacks_late_checkpoint(store, head, volume) {
        true => volume.recover_from.next(),
        false => volume.recover_from,
    };
    let up_to_head = records.range(first..=head).map(|(_, record)| *record);
    let mut journals = up_to_head.filter(|record| record.stream == Stream::Meta);
    let is_known = head == DatafileId::default() || records.contains_key(&head);
    head <= volume.datafile && is_known && journals.all(|record| is_local(&record))
}

/// Drops the local copies of released data, and the journals before `first_journal`. Blocking.
fn drop_released(
    store: &LocalStore,
    first_journal: DatafileId,
    records: &RecordsById<'_>,
    was_restored: bool,
) {
    for file in store.catalog().all() {
        let id = file.name.id;
        let is_released = match file.name.stream {
            Stream::Meta => id < first_journal,
            // This may be a last copy, which the cache finds out before it evicts the copy.
            Stream::Data if was_restored && is_unique(id) && !records.contains_key(&id) => false,
            Stream::Data => records.get(&id).is_none_or(|record| {
                (record.stream, record.plain_bytes) != (Stream::Data, file.bytes)
            }),
        };
        if is_released {
            // This leaves datafiles alone that are not committed.
            store.evict(id);
        }
    }
}
