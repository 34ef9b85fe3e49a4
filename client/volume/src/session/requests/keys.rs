//! Rotation of the volume key.
//!
//! A new key is saved in the state directory, then announced to metad, and only then used. So whatever is committed can
//! be read with a kit that metad accepts. metad gets the verifier of a key before the key itself is announced, so that
//! the present key can always be proven.

use crate::backlog::WaitLimit;
use crate::cluster::Cluster;
use crate::cluster::all_records;
use crate::control::Progress;
use crate::error::MountError;
use crate::fetch::FetchError;
use crate::kit::RecoveryKit;
use crate::lease::{ACQUIRE_DEADLINE, HeldLease};
use crate::push::transfer::TransferContext;
use crate::session::damage::LostDatafiles;
use crate::session::{Session, SyncError};
use crate::store::layout::StateDir;
use qsfs_proto::api::{MetadError, Mutation, Secret, Volume};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::internal::VolumeBreaks;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use qsfs_zstor::internal::RetiredKeys;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Time between two checks of what is left to re-encrypt.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// Pauses before the secret for the cluster's label is sent again, after metad has not accepted it.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Re-encryption fails if no datafile is replaced for this long. The time spent in pushes that make progress does not
/// count.
const STALL_MAX: Duration = Duration::from_secs(1_800);
/// If more headers than this cannot be read although no loss is known, the backends are probably away.
const UNREAD_HEADERS_MAX: usize = 8;
/// So many datafiles are looked up at once to see whether they are re-encrypted.
const LOOKUP_DATAFILES: usize = 256;

fn wrong_key(volume: &Volume, reason: impl ToString) -> MountError {
    MountError::WrongKey {
        volume: volume.name.to_string(),
        reason: reason.to_string(),
    }
}

/// Returns the key for the present of a volume. Retired keys open data again if a break has gone back behind their
/// retirement.
pub(in crate::session) fn after_breaks(key: &VolumeKey, breaks: &VolumeBreaks) -> VolumeKey {
    let usable = key.after_setback(breaks.setback_for(key.retired().count));
    if usable.retired() != key.retired() {
        tracing::warn!(
            "the volume has gone back to an earlier state, so this mount accepts data with retired keys again; run \
             `qsfs key reencrypt` to retire them"
        );
    }
    usable
}

/// Tells metad the id of the key in the state directory, if that key is a later rotation than the one that metad knows.
pub(in crate::session) async fn announce(
    cluster: &dyn Cluster,
    lease: &HeldLease,
    dir: &StateDir,
    key: &VolumeKey,
) -> Result<(), MountError> {
    if key.generations().count() == 1 {
        return Ok(());
    }
    let kit = RecoveryKit::load(&dir.kit())?;
    let volume = cluster
        .volume_by_id(lease.volume)
        .await
        .map_err(MountError::metad("look up the volume"))?;
    kit.verify(&volume)
        .map_err(|error| wrong_key(&volume, error))?;
    if kit.key_id != volume.key_id {
        let rotated = Volume {
            key_id: kit.key_id,
            epoch: lease.epoch.get(),
            ..volume.clone()
        };
        let sent = send_verifier(cluster, &kit, &rotated).await;
        sent.map_err(MountError::metad("announce the new key"))?;
        let rotate = Mutation::RotateKey {
            volume: volume.id,
            epoch: lease.epoch.get(),
            key_id: kit.key_id,
        };
        cluster
            .mutate(rotate, ACQUIRE_DEADLINE)
            .await
            .map_err(MountError::metad("announce the new key"))?;
    }
    Ok(())
}

/// Sends metad the verifier of the key that `volume` has.
async fn send_verifier(
    cluster: &dyn Cluster,
    kit: &RecoveryKit,
    volume: &Volume,
) -> Result<(), MetadError> {
    let Some(set) = kit.set_verifier(volume) else {
        return Ok(());
    };
    match cluster.mutate(set, ACQUIRE_DEADLINE).await {
        // An older metad checks no proofs.
        Ok(_) | Err(MetadError::Invalid(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Gives the verifier to a volume whose key was made by an older version. After a failure the next writer tries again.
async fn add_verifier(context: &TransferContext, epoch: Epoch) {
    let path = context.store.dir().kit();
    let Ok(Ok(kit)) = tokio::task::spawn_blocking(move || RecoveryKit::load(&path)).await else {
        return;
    };
    let cluster = context.cluster.as_ref();
    let sending = async {
        let volume = cluster.volume_after_earlier_reads(context.volume).await?;
        send_verifier(cluster, &kit, &Volume { epoch, ..volume }).await
    };
    match sending.await {
        Err(error @ MetadError::Exists(_)) => {
            tracing::warn!(%error, "metad would refuse the proof of this key")
        }
        Err(error) => tracing::debug!(%error, "cannot store the verifier of the key"),
        Ok(()) => {}
    }
}

/// Sends metad the secret with which the recovery kit opens the label of the cluster. The call is repeated until metad
/// accepts it or `cancelled` is cancelled. Older versions of metad never accept it.
/// The verifier of the key follows.
pub(in crate::session) fn send_label_secret(
    context: &TransferContext,
    cancelled: &CancellationToken,
) {
    let (context, epoch) = (context.clone(), context.epoch.get());
    let sending = async move {
        let mut pauses = RETRY_PAUSES;
        loop {
            let salt = context.cluster.label_salt();
            let secret = Secret(context.key.lock().salted_label_secret(salt));
            let set = Mutation::SetLabelSecret {
                volume: context.volume,
                epoch,
                secret,
            };
            match context.cluster.mutate(set, ACQUIRE_DEADLINE).await {
                Ok(_) => return add_verifier(&context, epoch).await,
                Err(MetadError::Fenced { .. }) => return,
                Err(error) => {
                    tracing::info!(%error, "the cluster does not know yet that this kit may recover it");
                    tokio::time::sleep(pauses.next_pause()).await;
                }
            }
        }
    };
    tokio::spawn(cancelled.clone().run_until_cancelled_owned(sending));
}

/// Whether re-encryption waits for this datafile. A checkpoint replaces even a journal that is lost.
fn is_awaited(record: &EncodingRecord, lost: &BTreeSet<DatafileId>) -> bool {
    record.stream == Stream::Meta || !lost.contains(&record.datafile)
}

/// How far a list of datafiles is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lookup {
    All,
    /// Up to the first batch of which none is released.
    WhileReleased,
}

/// Returns datafiles of this list that have no record. `present` returns those of a batch that have one.
async fn find_released<F: Future<Output = Result<BTreeSet<DatafileId>, MetadError>>>(
    datafiles: &[DatafileId],
    reach: Lookup,
    present: impl Fn(Vec<DatafileId>) -> F,
) -> Result<BTreeSet<DatafileId>, MetadError> {
    let mut released = BTreeSet::new();
    for batch in datafiles.chunks(LOOKUP_DATAFILES) {
        let (present, before) = (present(batch.to_vec()).await?, released.len());
        released.extend(batch.iter().filter(|id| !present.contains(id)));
        if reach == Lookup::WhileReleased && released.len() == before {
            break;
        }
    }
    Ok(released)
}

impl Session {
    /// Encrypts with the key of this kit from now on. That key must be the present key or a rotation of it.
    pub async fn use_kit(&self, path: &Path) -> Result<(), MountError> {
        let _one_at_a_time = self.rotating.lock().await;
        let dir = self.local().dir();
        let kit = RecoveryKit::load(path)?;
        let present = RecoveryKit::load(&dir.kit())?;
        if !kit.has_key_of(&present) {
            return Err(wrong_key(
                &self.volume,
                "the kit does not contain the key that this mount uses",
            ));
        }
        let kit = kit.with_retired_of(&present);
        kit.save(&dir.kit())?;
        if let Some(lease) = &self.lease() {
            announce(self.context.cluster.as_ref(), lease, dir, &kit.key).await?;
        }
        self.set_key(&kit.key);
        if self.lease().is_some() {
            send_label_secret(&self.context, &self.tasks);
        }
        Ok(())
    }

    /// Makes the session read and write with this key.
    pub(in crate::session) fn set_key(&self, key: &VolumeKey) {
        let key = self.rollbacks.usable_key(key);
        self.fetcher.set_key(key.clone());
        *self.context.key.lock() = key;
    }

    /// Retires the oldest keys in the state directory and in this session.
    async fn retire_keys(&self, count: usize) -> Result<(), MountError> {
        let _one_at_a_time = self.rotating.lock().await;
        let retired = RetiredKeys {
            count,
            epoch: self.context.epoch.get(),
        };
        let path = self.local().dir().kit();
        let mut kit = RecoveryKit::load(&path)?;
        kit.key = kit.key.with_retired(retired);
        kit.save(&path)?;
        let key = self.context.key.lock().with_retired(retired);
        self.set_key(&key);
        let retire = Mutation::RetireKeys {
            volume: self.volume.id,
            epoch: retired.epoch,
            count: count as u64,
        };
        if let Err(error) = self
            .context
            .cluster
            .mutate(retire, crate::push::COMMIT_DEADLINE)
            .await
        {
            tracing::warn!(%error, "metad has not noted that keys are retired, so a takeover would bring them back");
        }
        Ok(())
    }

    /// Rewrites all datafiles that are encrypted with a former key, and waits until the old datafiles are released.
    /// The former keys are then retired in the kit of the state directory. Returns the size of these datafiles.
    pub async fn reencrypt(
        &self,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<u64, MountError> {
        let failed = |error: SyncError| MountError::Reencrypt(error.to_string());
        let push = async || {
            let limit = WaitLimit::NoProgressFor(STALL_MAX);
            self.sync_within(limit, true, &|_| {}).await.map_err(failed)
        };
        let former_keys = self.context.key.lock().generations().count() - 1;
        // Finish the running pushes first, because a push that began before the rotation still uses the former key.
        push().await?;
        let mut left = self.with_former_keys().await?;
        let mut lost = self.lost_datafiles().await?;
        let bytes = |records: &[EncodingRecord]| {
            records.iter().map(|record| record.plain_bytes).sum::<u64>()
        };
        let total_bytes = bytes(&left);
        self.mount
            .compaction
            .require(left.iter().map(|record| record.datafile).collect());
        if left.iter().any(|record| record.stream == Stream::Meta) {
            self.mount.checkpoint_wanted.store(true, Ordering::Release);
        }
        let mut deadline = Instant::now() + STALL_MAX;
        while left.iter().any(|record| is_awaited(record, &lost)) {
            progress(Progress {
                done_bytes: total_bytes - bytes(&left),
                total_bytes,
                datafiles_waiting: left.len() as u64,
                ..Progress::default()
            });
            // Sealing a journal triggers a checkpoint and compaction. Committing the journal releases the datafiles
            // that the checkpoint and the compaction have replaced.
            let mount = Arc::clone(&self.mount);
            let sealing = tokio::task::spawn_blocking(move || mount.seal_journal());
            sealing
                .await
                .map_err(|error| MountError::Task(error.to_string()))?;
            let pushing = Instant::now();
            push().await?;
            deadline += pushing.elapsed();
            tokio::time::sleep(LOOK_EVERY).await;
            lost = self.lost_datafiles().await?;
            let before = left.len();
            // Compaction rewrites the datafiles in the order of their ids, but leaves out some for a while.
            let reach = match Instant::now() > deadline {
                true => Lookup::All,
                false => Lookup::WhileReleased,
            };
            let awaited = left.iter().filter(|record| is_awaited(record, &lost));
            let awaited = Vec::from_iter(awaited.map(|record| record.datafile));
            self.drop_released(&mut left, &awaited, reach).await?;
            if left.len() < before {
                deadline = Instant::now() + STALL_MAX;
            } else if Instant::now() > deadline {
                return Err(MountError::Reencrypt(format!(
                    "{before} datafiles cannot be rewritten; see the log of the mount"
                )));
            }
        }
        let unreadable = Vec::from_iter(left.iter().map(|record| record.datafile));
        self.drop_released(&mut left, &unreadable, Lookup::All)
            .await?;
        if !left.is_empty() {
            return Err(MountError::Reencrypt(format!(
                "all other data has the newest key, but {} unreadable datafiles were left out. `qsfs fsck {}` names \
                 their files and the next step",
                left.len(),
                self.volume.name
            )));
        }
        let key = self.context.key.lock().clone();
        let kit = RecoveryKit::load(&self.local().dir().kit());
        if kit.is_ok_and(|kit| kit.key.generations().count() > key.generations().count()) {
            return Err(MountError::Reencrypt(
                "a rollback has brought back a key from before the last rotation, so a former kit opens all data. Run \
                 `qsfs key rotate` again, and then repeat this command"
                    .to_owned(),
            ));
        }
        if former_keys > 0 {
            self.retire_keys(former_keys).await?;
        }
        Ok(total_bytes)
    }

    /// Removes the records of those `candidates` that metad has released.
    async fn drop_released(
        &self,
        records: &mut Vec<EncodingRecord>,
        candidates: &[DatafileId],
        reach: Lookup,
    ) -> Result<(), MountError> {
        let present = |ids: Vec<DatafileId>| async move {
            let found = self.context.cluster.records(self.volume.id, &ids).await?;
            Ok(found.iter().map(|record| record.datafile).collect())
        };
        let released = find_released(candidates, reach, present).await;
        let released = released.map_err(MountError::metad("look up the volume's records"))?;
        records.retain(|record| !released.contains(&record.datafile));
        Ok(())
    }

    async fn lost_datafiles(&self) -> Result<BTreeSet<DatafileId>, MountError> {
        let lost = LostDatafiles::list(&self.context).await;
        Ok(lost
            .map_err(MountError::metad("list the lost datafiles"))?
            .all)
    }

    async fn records(&self) -> Result<Vec<EncodingRecord>, MountError> {
        let records = all_records(self.context.cluster.as_ref(), self.volume.id, None).await;
        records.map_err(MountError::metad("list the volume's records"))
    }

    /// A datafile that cannot be read counts as having a former key.
    async fn with_former_keys(&self) -> Result<Vec<EncodingRecord>, MountError> {
        let key = self.context.key.lock().clone();
        let mut found = Vec::new();
        let lost = self.lost_datafiles().await?;
        let mut unread = 0..UNREAD_HEADERS_MAX;
        for record in self.records().await? {
            if lost.contains(&record.datafile) {
                found.push(record);
                continue;
            }
            match self.fetcher.object(record.datafile).await {
                Ok(object) if !object.has_key(&key) => found.push(record),
                Ok(_) | Err(FetchError::NoRecord(_)) => {}
                Err(FetchError::TooFewShards(..) | FetchError::Header(_))
                    if unread.next().is_some() =>
                {
                    found.push(record)
                }
                Err(error) => {
                    return Err(MountError::Reencrypt(format!(
                        "datafile {}: {error}",
                        record.datafile
                    )));
                }
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// Returns how many datafiles are found released and looked up, if the first 300 and the last one are released.
    async fn look_up(datafiles: u64, reach: Lookup) -> Result<(usize, usize), MetadError> {
        let asked = Cell::new(0);
        let present = |ids: Vec<DatafileId>| {
            asked.set(asked.get() + ids.len());
            let kept = |id: &DatafileId| (300..datafiles - 1).contains(&id.0);
            std::future::ready(Ok(ids.into_iter().filter(kept).collect()))
        };
        let ids = Vec::from_iter((0..datafiles).map(DatafileId));
        let released = find_released(&ids, reach, present).await?;
        Ok((released.len(), asked.get()))
    }

    #[tokio::test]
    async fn a_round_looks_up_as_many_datafiles_in_any_volume() -> Result<(), MetadError> {
        for datafiles in [1_000, 10_000] {
            let found = look_up(datafiles, Lookup::WhileReleased).await?;
            assert_eq!(found, (300, 3 * LOOKUP_DATAFILES));
        }
        assert_eq!(look_up(1_000, Lookup::All).await?, (301, 1_000));
        Ok(())
    }
}
