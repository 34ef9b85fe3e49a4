//! Gives the cluster back the datafiles that it cannot read, from mirrors and from disks that it no longer uses.
//!
//! ```text
//! lost record -> its object, chunk by chunk from any copy -> shards with the hashes of the record -> offers
//! ```
//!
//! No record changes its contents, so snapshots and retained states are healed too. No session is needed, because the
//! lost datafile may be a journal.

pub(crate) mod earlier_states;
pub(crate) mod from_mirror;
mod object;
mod sources;

use crate::disks::index::PieceIndex;
use crate::disks::mirror::set::MirrorSet;
use crate::scratch_table::ScratchError;
use futures::stream::{self, StreamExt};
use object::{GatheredObject, WantedObject};
use qsfs_link::Class;
use qsfs_mirror::internal::MirrorError;
use qsfs_proto::api::{MetadError, Mutation, ShardReport};
use qsfs_proto::identity::Identity;
use qsfs_proto::tls::{TlsError, client_config};
use qsfs_shards::{PieceFault, ShardClients, StripeHealth};
use qsfs_volume::backends::{Backends, ZdbConnector};
use qsfs_volume::cluster::Cluster;
use qsfs_volume::internal::{LostShards, ReproducedStripe, StoreAgainError};
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::push::COMMIT_DEADLINE;
use qsfs_volume::push::transfer::TransferError;
use qsfs_zstor::codec::StripeError;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const RECORDS_PER_PAGE: u32 = 1_000;
/// Each one may keep a datafile in memory.
const DATAFILES_AT_ONCE: usize = 2;
/// After so many datafiles in a row have failed for a reason that is not their own, the others are not tried.
const FAILURES_MAX: usize = 3;

/// Why a datafile was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// No source has the beginning of the object.
    #[error(
        "the given mirrors and disks do not have it, but `qsfs extract` may find its files there"
    )]
    NoCopy,
    /// All sources lack the same chunk.
    #[error(
        "all its copies lack the same part; add --accept-loss to this command to save the rest"
    )]
    NoChunk,
    /// The mirrors have got the object only after it was damaged.
    #[error(
        "the given mirrors have got only what was left of it, but `qsfs extract` may find its files there"
    )]
    OnlyRemains,
    /// The hashes of the record are unknown, or are those of another encryption.
    #[error(
        "its copy does not have the hashes of the record, so only the writer can store its contents anew"
    )]
    OtherHashes,
    /// A recovery has found nothing of the datafile, so only the writer can bring its contents back.
    #[error("it has no record, so only the writer can store anew what the sources have of it")]
    NoRecord,
    /// The shards have their hashes, and the sources are not asked for better ones.
    #[error("it was damaged before it was stored, so only the writer can store its contents anew")]
    Undecryptable,
    /// A recovery cannot do without this journal or checkpoint.
    #[error(
        "the journal {0} is damaged in every copy, so this state cannot become a volume. Give another mirror too, or \
         an earlier state with --state; `qsfs extract` gets what is left of this one"
    )]
    NoJournal(DatafileId),
    /// Only a retired key opens the object.
    #[error("datafile {0} has a retired key")]
    RetiredKey(DatafileId),
    /// No shard is lost for good.
    #[error(
        "its shards are on backends that are only down; bring them back, or run `qsfs backend give-up`"
    )]
    BackendsDown,
    /// A source has the object, but delivers nothing of it.
    #[error(
        "no byte of {0} can be read, so nothing is given up. Check that disk and its cable, and try again. If the file \
         of a mirror is lost for good, delete it"
    )]
    UnreadableSource(String),
    /// A second read of a source has failed for bytes that the first one has got.
    #[error(
        "reads of {0} fail only at times, so nothing is given up. Check that disk and its cable, and try again, or \
         with a copy of it"
    )]
    UnsteadySource(String),
    /// A mirror does not answer.
    #[error(transparent)]
    Mirror(#[from] MirrorError),
    /// The shards cannot be stored.
    #[error(transparent)]
    Store(#[from] StoreAgainError),
    /// The object cannot be kept on the local disk.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// The index of the disks cannot be read.
    #[error(transparent)]
    Index(#[from] ScratchError),
    /// The record contradicts itself.
    #[error(transparent)]
    Record(#[from] StripeError),
    /// A request to metad has failed.
    #[error(transparent)]
    Metad(#[from] MetadError),
    /// The certificate of this machine is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl RestoreError {
    /// Whether the sources have given all that they have.
    const fn is_final(&self) -> bool {
        matches!(
            self,
            Self::NoCopy
                | Self::NoChunk
                | Self::OnlyRemains
                | Self::OtherHashes
                | Self::RetiredKey(_)
        )
    }

    /// Whether the next datafile will probably fail in the same way, perhaps after minutes.
    const fn is_general(&self) -> bool {
        match self {
            Self::NoCopy
            | Self::NoChunk
            | Self::OnlyRemains
            | Self::OtherHashes
            | Self::NoRecord
            | Self::Undecryptable
            | Self::NoJournal(_)
            | Self::RetiredKey(_)
            | Self::BackendsDown
            | Self::Record(_)
            | Self::Store(StoreAgainError::NoBackend | StoreAgainError::UnknownHashes) => false,
            Self::Mirror(_)
            | Self::UnreadableSource(_)
            | Self::UnsteadySource(_)
            | Self::Store(_)
            | Self::Transfer(_)
            | Self::Index(_)
            | Self::Metad(_)
            | Self::Tls(_) => true,
        }
    }
}

/// What has become of the lost datafiles. It is a part of the output of `qsfs fsck --json`.
#[derive(Debug, Default, Serialize)]
pub struct RestoreReport {
    /// The datafiles that the cluster can read again.
    pub restored: BTreeSet<u64>,
    /// The others, each with the reason.
    pub not_restored: BTreeMap<u64, String>,
    /// Those of which the sources have only what was left after the damage.
    #[serde(skip)]
    pub only_remains: BTreeSet<u64>,
    /// An old disk that may have more than it has given.
    #[serde(skip)]
    pub failing_disk: Option<std::path::PathBuf>,
    /// Those that are saved whole for the writer.
    #[serde(skip)]
    pub whole: BTreeSet<u64>,
}

/// The copies of a volume outside its cluster.
pub struct OutsideCopies<'a> {
    /// The kit of the volume.
    pub kit: &'a RecoveryKit,
    /// The pieces on the given disks.
    pub disks: Option<&'a Arc<PieceIndex>>,
    /// The given mirrors.
    pub mirrors: &'a MirrorSet,
    /// A private directory, for a datafile that does not fit into the memory.
    pub scratch: &'a Path,
    /// A directory that gets the objects that cannot be restored, for the writer.
    pub rests: Option<&'a Path>,
    /// Whether the rest will be given up. A source that fails then stops the run, and incomplete objects are saved too.
    pub precedes_loss: bool,
}

/// Restores the lost datafiles of one volume.
pub struct DatafileRestorer<'a> {
    copies: OutsideCopies<'a>,
    shards: LostShards,
    clients: ShardClients,
}

impl<'a> DatafileRestorer<'a> {
    /// Asks metad for the backends.
    pub async fn connect(
        cluster: Arc<dyn Cluster>,
        identity: &Identity,
        copies: OutsideCopies<'a>,
    ) -> Result<Self, RestoreError> {
        let clients =
            ShardClients::new(&cluster.backends().await?, identity)?.in_class(Class::Background);
        let connector = Arc::new(ZdbConnector {
            tls: client_config(identity)?,
        });
        let backends = Arc::new(Backends::new(Arc::clone(&cluster), connector));
        Ok(Self {
            copies,
            shards: LostShards { cluster, backends },
            clients,
        })
    }

    /// Restores what metad knows to be unreadable, except the datafiles that have failed in `report`. Returns whether
    /// any was restored. `progress` gets the bytes that are done and all bytes.
    pub async fn run(
        &self,
        report: &mut RestoreReport,
        progress: &dyn Fn(u64, u64),
    ) -> Result<bool, RestoreError> {
        let mut lost = self.find_lost().await?;
        lost.retain(|id, _| !report.not_restored.contains_key(&id.0));
        let all_bytes = lost.values().sum();
        let mut outcomes = stream::iter(lost)
            .map(async |(id, bytes)| (id, bytes, self.restore(id).await))
            .buffer_unordered(DATAFILES_AT_ONCE);
        let mut done_bytes = 0;
        let mut failures = 0;
        let mut has_restored = false;
        while let Some((id, bytes, outcome)) = outcomes.next().await {
            done_bytes += bytes;
            progress(done_bytes, all_bytes);
            match outcome {
                Ok(false) => {}
                Ok(true) => {
                    report.restored.insert(id.0);
                    has_restored = true;
                    failures = 0;
                }
                Err(error) => {
                    failures += usize::from(error.is_general());
                    // Nothing must be given up that another attempt could restore.
                    if failures == FAILURES_MAX || (self.copies.precedes_loss && !error.is_final())
                    {
                        return Err(error);
                    }
                    if matches!(error, RestoreError::OnlyRemains) {
                        report.only_remains.insert(id.0);
                    }
                    if matches!(error, RestoreError::OtherHashes) {
                        report.whole.insert(id.0);
                    }
                    report.restored.remove(&id.0);
                    report.not_restored.insert(id.0, error.to_string());
                }
            }
        }
        Ok(has_restored)
    }

    /// Saves what the sources have of those damaged datafiles that no shard can restore, because they have no record or
    /// do not decrypt.
    pub async fn save_for_writer(
        &self,
        datafiles: &[u64],
        report: &mut RestoreReport,
    ) -> Result<(), RestoreError> {
        for &id in datafiles {
            if report.not_restored.contains_key(&id) {
                continue;
            }
            let record = self
                .shards
                .record(self.copies.kit.volume_id, DatafileId(id));
            let record = record.await?;
            let (wanted, mut reason) = match &record {
                Some(record) if self.shards.is_readable(record) => (
                    WantedObject::Recorded(record, &self.clients),
                    RestoreError::Undecryptable,
                ),
                _ => (
                    WantedObject::Unrecorded(DatafileId(id)),
                    RestoreError::NoRecord,
                ),
            };
            match object::gather(&self.copies, wanted).await {
                Ok(versions) => {
                    self.save(DatafileId(id), &versions[0])?;
                    report.whole.extend(versions[0].is_whole().then_some(id));
                    // A mirror copies what does not decrypt as if it were whole.
                    let is_undecryptable = matches!(reason, RestoreError::Undecryptable);
                    if !versions[0].is_whole() {
                        reason = RestoreError::NoChunk;
                        if is_undecryptable || versions[0].is_only_remains() {
                            report.only_remains.insert(id);
                        }
                    }
                }
                Err(error) if error.is_final() || !self.copies.precedes_loss => reason = error,
                Err(error) => return Err(error),
            }
            report.not_restored.insert(id, reason.to_string());
        }
        Ok(())
    }

    fn save(&self, datafile: DatafileId, object: &GatheredObject) -> Result<(), TransferError> {
        let is_wanted = self.copies.precedes_loss || object.is_whole();
        let dir = self.copies.rests.filter(|_| is_wanted);
        dir.map_or(Ok(()), |dir| object.save(&dir.join(datafile.0.to_string())))
            .map_err(TransferError::Spool)
    }

    /// Reads the journals and checkpoints, and reports their bad shards to metad.
    pub async fn check_journals(&self) -> Result<(), RestoreError> {
        let mut after = DatafileId(0);
        while let Some(page) = self.next_page(Some(Stream::Meta), &mut after).await? {
            for record in page {
                let Ok(health) = StripeHealth::check(&self.clients, &record, true).await else {
                    continue;
                };
                let reports: Vec<_> = health
                    .bad_shards()
                    .filter_map(|bad| shard_report(&record, bad))
                    .collect();
                if !reports.is_empty() {
                    self.shards
                        .cluster
                        .mutate(Mutation::ReportShards { reports }, COMMIT_DEADLINE)
                        .await?;
                }
            }
        }
        Ok(())
    }

    async fn next_page(
        &self,
        stream: Option<Stream>,
        after: &mut DatafileId,
    ) -> Result<Option<Vec<EncodingRecord>>, MetadError> {
        let volume = self.copies.kit.volume_id;
        let page = self
            .shards
            .cluster
            .list_records(volume, stream, *after, RECORDS_PER_PAGE)
            .await?;
        let Some(last) = page.last() else {
            return Ok(None);
        };
        *after = last.datafile;
        Ok(Some(page))
    }

    /// Returns the unreadable datafiles with their sizes. The leader's list has those of retained states too, but it
    /// follows the records with a delay.
    async fn find_lost(&self) -> Result<BTreeMap<DatafileId, u64>, MetadError> {
        self.shards.backends.refresh(Duration::ZERO).await?;
        let size = |record: &EncodingRecord| (record.datafile, record.object_bytes);
        let mut lost = BTreeMap::new();
        let mut after = DatafileId(0);
        while let Some(page) = self.next_page(None, &mut after).await? {
            lost.extend(
                page.iter()
                    .filter(|record| !self.shards.is_readable(record))
                    .map(size),
            );
        }
        let mut next = Some(0);
        while let Some(first) = next {
            let page = self
                .shards
                .cluster
                .lost_records(self.copies.kit.volume_id, DatafileId(first))
                .await?;
            lost.extend(page.iter().map(size));
            next = page.last().and_then(|last| last.datafile.0.checked_add(1));
        }
        Ok(lost)
    }

    async fn reproduce(&self, record: &EncodingRecord) -> Result<ReproducedStripe, RestoreError> {
        let versions =
            object::gather(&self.copies, WantedObject::Recorded(record, &self.clients)).await?;
        let mut versions = versions.into_iter();
        let best = versions.next().ok_or(RestoreError::NoCopy)?;
        self.save(record.datafile, &best)?;
        if best.is_only_remains() {
            return Err(RestoreError::OnlyRemains);
        }
        let stripe = versions.fold(best.into_stripe(record), |best, next| {
            best.or_else(|error| next.into_stripe(record).or(Err(error)))
        })?;
        if let Some(dir) = self.copies.rests {
            // An incomplete version was not saved, and the directory is temporary anyway.
            let _ = std::fs::remove_file(dir.join(record.datafile.0.to_string()));
        }
        Ok(stripe)
    }

    /// Returns false if the datafile has been repaired or released meanwhile.
    async fn restore(&self, datafile: DatafileId) -> Result<bool, RestoreError> {
        let volume = self.copies.kit.volume_id;
        let unreadable = async || {
            let record = self.shards.record(volume, datafile).await?;
            Ok::<_, MetadError>(record.filter(|record| !self.shards.is_readable(record)))
        };
        let Some(record) = unreadable().await? else {
            return Ok(false);
        };
        let is_wanted = match self.shards.can_store(&record).await {
            // The sources may still have its contents.
            Err(StoreAgainError::UnknownHashes) => true,
            answer => answer?,
        };
        // Without sources, a datafile that lacks whole shards would be read in vain.
        let has_sources = self.copies.disks.is_some() || !self.copies.mirrors.is_empty();
        if !has_sources && !self.shards.may_have_remains(&record) {
            return Err(RestoreError::NoCopy);
        }
        if is_wanted {
            let stripe = self.reproduce(&record).await?;
            self.shards.store(record, stripe).await?;
        }
        match unreadable().await? {
            Some(_) => Err(RestoreError::BackendsDown),
            None => Ok(true),
        }
    }
}

/// Returns the report of a bad shard for metad, unless its backend is only unreachable.
pub(crate) fn shard_report(
    record: &EncodingRecord,
    (shard, fault): (u32, PieceFault),
) -> Option<ShardReport> {
    let state = match fault {
        PieceFault::Unreachable => return None,
        PieceFault::Missing => ShardState::Missing,
        PieceFault::Corrupt => ShardState::Corrupt,
    };
    Some(ShardReport {
        volume: record.volume,
        datafile: record.datafile,
        shard,
        backend: record.shards[shard as usize].backend,
        state,
        by_scrub: false,
    })
}
