//! Compares what this client committed with the records that metad has. This happens at every mount, and when metad is
//! restored from a backup while the mount runs. After such a restore, the cluster is said to have "begun anew".
//!
//! ```text
//! metad refuses the epoch held, only because the cluster began anew -> acquire the lease again, announce the key
//!   no record, local copy      -> mark it `.sealed` and push it again, in the old order
//!   no record, no local copy   -> give metad the saved record again, or report the contents as lost
//! -> write to `client.toml` that this is done -> commit under the new epoch
//! ```
//!
//! metad refuses commits under an epoch from before its restore. So until all of this is done the head does not move,
//! and no journal is committed whose predecessors have no record. An interrupted comparison is repeated from the
//! beginning.

use crate::cluster::all_records;
use crate::error::MountError;
use crate::fetch::search::{find_shard, has_enough_shards};
use crate::lease::{self, Refused};
use crate::push::transfer::TransferContext;
use crate::push::{COMMIT_DEADLINE, KnownRecords, Pusher};
use crate::recover::history::LocalHistory;
use crate::session::damage::lost::LostContents;
use crate::session::deferred_checkpoint::lacks_late_checkpoint;
use crate::session::history::rollback::RollbackWatch;
use crate::session::mount::Mount;
use crate::session::requests::keys;
use crate::state::ClientFile;
use crate::store::saved_records::SavedRecords;
use parking_lot::Mutex;
use qsfs_fs::namespace::Namespace;
use qsfs_proto::api::{MetadError, Mutation, ShardReport, Volume};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The maximum number of saved records that are sent to metad in one commit.
const BATCH: usize = 64;
/// The maximum time to wait for agents to register with the restored metadata nodes.
const AGENTS_WAIT: Duration = Duration::from_secs(20);
const AGENTS_LOOK_EVERY: Duration = Duration::from_secs(1);

/// Repeats the comparison for a running mount.
pub(in crate::session) struct Comparison {
    pub(in crate::session) context: TransferContext,
    pub(in crate::session) holder_id: ClientId,
    pub(in crate::session) rollbacks: Arc<RollbackWatch>,
    /// This token is cancelled when the session ends.
    pub(in crate::session) tasks: CancellationToken,
    pub(in crate::session) client_file: Arc<Mutex<ClientFile>>,
    pub(in crate::session) mount: Arc<Mount>,
    pub(in crate::session) pusher: Pusher,
}

impl Comparison {
    /// Handles metad's refusal of the epoch of the lease. If the only reason is that metad was restored from a backup,
    /// this acquires a new epoch and continues under that epoch.
    pub(in crate::session) async fn resume(&self) -> Result<Refused, MountError> {
        let context = &self.context;
        let cluster = context.cluster.as_ref();
        let volume = match cluster.volume_by_id(context.volume).await {
            Err(MetadError::NoSuchVolume(_)) => return Ok(Refused::TakenOver),
            found => found.map_err(MountError::metad("look up the volume"))?,
        };
        let began_anew = cluster.began_anew();
        if !is_free(&volume, began_anew, context.epoch.get(), self.holder_id)
            || self.rollbacks.is_abandoned_at(volume.epoch).await?
            || self.has_forked(&volume, began_anew).await?
        {
            return Ok(Refused::TakenOver);
        }
        tracing::warn!(
            "the metadata nodes were restored from an older state; comparing what was committed since with their \
             records"
        );
        let key = context.key.lock().clone();
        let lease =
            lease::acquire_with_key(cluster, context.volume, self.holder_id, true, &key).await?;
        // Pushing again would undo a rollback that came just before the lease.
        if self.rollbacks.is_abandoned_at(lease.epoch.get()).await? {
            lease::release(cluster, &lease).await;
            return Ok(Refused::TakenOver);
        }
        // The backup may be from before a key rotation, so announce the key again. Any kit that metad accepts must be
        // able to decrypt all committed data.
        keys::announce(cluster, &lease, context.store.dir(), &key).await?;
        let epoch = lease.epoch.get();
        let volume = cluster.volume_by_id(context.volume).await;
        let volume = volume.map_err(MountError::metad("look up the volume"))?;
        let records = all_records(cluster, context.volume, None).await;
        let mut records = records.map_err(MountError::metad("list the volume's records"))?;
        let datafiles: Arc<BTreeSet<_>> =
            Arc::new(records.iter().map(|record| record.datafile).collect());
        let known = KnownRecords {
            head: volume.head,
            datafiles: Arc::clone(&datafiles),
        };
        let again = self.pusher.take_back(known).await?;
        let namespace = self.mount.filesystem.namespace();
        let mut missing = live_elsewhere(context, namespace)?;
        missing.retain(|id, _| !datafiles.contains(id));
        let (given, lost) = give_saved(context, epoch, missing, namespace).await?;
        records.extend(given);
        let file = {
            let mut file = self.client_file.lock();
            file.set_epoch(epoch);
            file.set_began_anew(began_anew);
            file.clone()
        };
        // Save the epoch before anything is committed under it. Otherwise a later mount would mistake it for the epoch
        // of another writer.
        file.save(context.store.dir())?;
        self.mount.compared(began_anew, &records, lost);
        // The restored metad may lack the checkpoint that this mount has not fetched, and the journals before it.
        if self.mount.deferred.missing_bytes().is_some() {
            self.mount
                .checkpoint_wanted
                .store(true, std::sync::atomic::Ordering::Release);
        }
        // A recovery from the backends also finds a checkpoint that was stored and never committed.
        if let Some(adopted) = records
            .iter()
            .find(|record| record.datafile == volume.head.recover_from)
            && lacks_late_checkpoint(&context.store, volume.head.datafile, volume.head)
        {
            self.mount.deferred.defer(adopted.clone());
        }
        context.epoch.set(epoch);
        keys::send_label_secret(context, &self.tasks);
        tracing::warn!(
            %epoch, datafiles = again.len(),
            "this mount continues; datafiles that the restored metadata nodes have no record of are pushed again"
        );
        // If this fails, the queue retries automatically.
        let _ = self.pusher.retry_now().await;
        Ok(Refused::Resumed)
    }

    /// Whether the restored volume has a head that this writer has never seen. The journals of this writer do not
    /// continue that head.
    async fn has_forked(&self, volume: &Volume, began_anew: u64) -> Result<bool, MountError> {
        let cluster = &self.context.cluster;
        let store = &self.context.store;
        let head = cluster.records(volume.id, &[volume.head.datafile]).await;
        let head = head.map_err(MountError::metad("list the volume's records"))?;
        let has_forked = tokio::task::block_in_place(|| {
            let local = LocalHistory::read(store.media(), store.dir());
            local.map(|local| head.iter().any(|head| !local.continues(head, began_anew)))
        })?;
        if has_forked {
            tracing::error!(
                "the metadata nodes were restored from a backup with changes of another writer that this mount lacks"
            );
        }
        Ok(has_forked)
    }
}

/// Whether metad was restored after the epoch `held` was acquired, and no other client has acquired the lease since.
/// `began_anew` is the epoch at which the restored cluster started.
fn is_free(volume: &Volume, began_anew: u64, held: Epoch, client: ClientId) -> bool {
    // An epoch up to ours means that the cluster was restored by a version that did not raise the epochs.
    let untouched = volume.epoch == Epoch(began_anew) || volume.epoch <= held;
    // This client acquired the lease in an attempt that was interrupted.
    let ours = volume
        .lease
        .as_ref()
        .is_some_and(|lease| lease.client == client);
    held < Epoch(began_anew) && (untouched || ours)
}

/// Returns the datafiles that files use and that are not local, with their live bytes. Each of these datafiles needs a
/// record in metad to be readable. Blocking.
pub(in crate::session) fn live_elsewhere(
    context: &TransferContext,
    namespace: &Namespace,
) -> Result<BTreeMap<DatafileId, u64>, MountError> {
    let store = &context.store;
    let live = namespace.live_datafiles()?.into_iter();
    Ok(live
        .filter(|(id, bytes)| {
            *bytes > 0 && !store.is_open(*id) && store.catalog().get(*id).is_none()
        })
        .collect())
}

/// Sends metad the locally saved records of the `missing` datafiles, for which metad has no records. Returns the
/// records that metad accepted, and the contents that remain lost.
pub(in crate::session) async fn give_saved(
    context: &TransferContext,
    epoch: Epoch,
    mut missing: BTreeMap<DatafileId, u64>,
    namespace: &Arc<Namespace>,
) -> Result<(Vec<EncodingRecord>, LostContents), MountError> {
    if missing.is_empty() {
        return Ok((Vec::new(), LostContents::none()));
    }
    let store = &context.store;
    let media = Arc::clone(store.media());
    let dir = store.dir().clone();
    let saved = tokio::task::spawn_blocking(move || SavedRecords::load(&media, &dir)).await;
    let mut saved = saved.map_err(|error| MountError::Task(error.to_string()))?;
    saved.retain(|id, _| missing.contains_key(id));
    await_agents(context, &saved).await?;
    let mut found = Vec::new();
    let mut reports = Vec::new();
    for record in saved.into_values() {
        let (record, absent) = relocate(context, record).await;
        // After a restore, the verification looks for the shards. Otherwise nobody would notice that they are gone.
        if context.cluster.began_anew() > record.epoch.0
            || has_enough_shards(&context.backends, &record).await
        {
            reports.extend(absent);
            found.push(record);
        }
    }
    let given = give(context, epoch, &found).await?;
    for record in &given {
        missing.remove(&record.datafile);
    }
    if !given.is_empty() {
        tracing::warn!(
            datafiles = given.len(),
            "gave metad the records of datafiles again that are only on the backends"
        );
    }
    reports.retain(|report: &ShardReport| !missing.contains_key(&report.datafile));
    if !reports.is_empty() {
        let told = context
            .cluster
            .mutate(Mutation::ReportShards { reports }, COMMIT_DEADLINE);
        if let Err(error) = told.await {
            tracing::warn!(%error, "missing shards could not be reported; the next scrub finds them");
        }
    }
    Ok((given, LostContents::find(missing, namespace).await?))
}

/// Waits until the agents that joined after the backup have registered again, which gives their backends new ids. Until
/// then, the shards on those backends would seem to be missing.
async fn await_agents(
    context: &TransferContext,
    saved: &BTreeMap<DatafileId, EncodingRecord>,
) -> Result<(), MountError> {
    // One shard of each backend is enough.
    let mut samples = BTreeMap::new();
    for record in saved.values() {
        for (shard, place) in record.shards.iter().enumerate() {
            samples.entry(place.backend).or_insert((record, shard));
        }
    }
    let deadline = Instant::now() + AGENTS_WAIT;
    loop {
        let refresh = context.backends.refresh(AGENTS_LOOK_EVERY).await;
        refresh.map_err(MountError::metad("list the backends"))?;
        let mut found = Vec::new();
        for (backend, (record, shard)) in &samples {
            let is_listed = context.backends.describe(*backend).is_some();
            if is_listed
                || find_shard(&context.backends, record, *shard)
                    .await
                    .is_some()
            {
                found.push(*backend);
            }
        }
        samples.retain(|backend, _| !found.contains(backend));
        if samples.is_empty() || Instant::now() >= deadline {
            return Ok(());
        }
        tokio::time::sleep(AGENTS_LOOK_EVERY).await;
    }
}

/// Commits the records, and returns those that metad accepted.
async fn give(
    context: &TransferContext,
    epoch: Epoch,
    records: &[EncodingRecord],
) -> Result<Vec<EncodingRecord>, MountError> {
    let commit = |records: Vec<EncodingRecord>| {
        let mutation = Mutation::CommitDatafiles {
            volume: context.volume,
            epoch,
            records,
            head: None,
        };
        context.cluster.mutate(mutation, COMMIT_DEADLINE)
    };
    let mut given = Vec::new();
    for batch in records.chunks(BATCH) {
        match commit(batch.to_vec()).await {
            Ok(_) => given.extend_from_slice(batch),
            Err(error) if is_final(&error) => {
                for record in batch {
                    match commit(vec![record.clone()]).await {
                        Ok(_) => given.push(record.clone()),
                        Err(error) if is_final(&error) => {
                            let datafile = record.datafile;
                            tracing::error!(%datafile, %error, "metad refuses the saved record of a datafile");
                        }
                        Err(error) => return Err(metad(error)),
                    }
                }
            }
            Err(error) => return Err(metad(error)),
        }
    }
    Ok(given)
}

fn metad(error: MetadError) -> MountError {
    MountError::metad("give metad the records of committed datafiles again")(error)
}

/// Whether metad refused the records themselves, so that a retry is useless. After any other error the commit may
/// succeed later.
const fn is_final(error: &MetadError) -> bool {
    matches!(
        error,
        MetadError::Invalid(_)
            | MetadError::NotFound(_)
            | MetadError::Exists(_)
            | MetadError::PolicyUnmet(_)
    )
}

/// Updates a saved record so that the restored metad accepts it. A backend that joined after the backup has a new id
/// now, so a shard on a backend that metad does not list is searched for on the listed backends. Also returns reports
/// of the shards that were not found, so that they get rebuilt.
async fn relocate(
    context: &TransferContext,
    mut record: EncodingRecord,
) -> (EncodingRecord, Vec<ShardReport>) {
    record.version = 0;
    let mut absent = Vec::new();
    for shard in 0..record.shards.len() {
        record.shards[shard].state = ShardState::Stored;
        if context
            .backends
            .describe(record.shards[shard].backend)
            .is_some()
        {
            continue;
        }
        let used = record.shards.iter().map(|shard| shard.backend).collect();
        let others = context.backends.candidates_anywhere(&used);
        let place = find_shard(&context.backends, &record, shard).await;
        if place.is_none()
            && let Some(other) = others.first()
        {
            absent.push(ShardReport {
                volume: record.volume,
                datafile: record.datafile,
                shard: u32::try_from(shard).unwrap_or(u32::MAX),
                backend: other.backend,
                state: ShardState::Missing,
                by_scrub: false,
            });
        }
        if let Some(place) = place.or_else(|| others.first().map(|other| other.backend)) {
            record.shards[shard].backend = place;
        }
    }
    (record, absent)
}
