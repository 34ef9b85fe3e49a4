//! Checks the stripes of a volume on the backends. For a repair, it reports bad shards to metad and waits until they
//! are rebuilt.

use super::{FsckOptions, FsckProgress, FsckReport};
use crate::restore::shard_report;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use qsfs_fs::namespace::FileExtent;
use qsfs_link::Class;
use qsfs_proto::api::{Mutation, ShardReport};
use qsfs_shards::{PieceFault, ShardClients, StoredObject, StripeHealth};
use qsfs_volume::error::MountError;
use qsfs_volume::internal::{ContentFaults, report_contents};
use qsfs_volume::push::COMMIT_DEADLINE;
use qsfs_volume::push::policy::meets_policy;
use qsfs_volume::push::transfer::TransferContext;
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The maximum number of stripes that are checked concurrently.
const STRIPES_MAX: usize = 8;
/// The same for a check that reads no data. Such a check mostly waits for round trips.
const UNREAD_STRIPES_MAX: usize = 64;
const RECORDS_PER_PAGE: u32 = 1000;
const REPORTS_PER_REQUEST: usize = 512;
const REPAIR_LOOK_EVERY: Duration = Duration::from_secs(1);
/// If no rebuild makes progress for this long, the check stops waiting and leaves the repair to the cluster.
const REPAIR_STALL_MAX: Duration = Duration::from_secs(30);

/// A stripe that has bad shards or unreadable chunks, or is below the policy.
pub(super) struct BadStripe {
    record: EncodingRecord,
    shards: Vec<(u32, PieceFault)>,
    /// The chunks that cannot be read.
    lost: BTreeSet<u64>,
    below_policy: bool,
    has_wrong_parity: bool,
}

impl BadStripe {
    /// Whether some of these bytes of the datafile cannot be read.
    pub(super) fn has_lost(&self, range: Range<u64>) -> bool {
        let chunk_bytes = u64::from(self.record.chunk_bytes);
        self.lost
            .range(range.start / chunk_bytes..range.end.div_ceil(chunk_bytes))
            .next()
            .is_some()
    }

    /// Returns the parts of an extent in this datafile that cannot be read.
    pub(super) fn lost_parts(&self, extent: &FileExtent) -> Vec<FileExtent> {
        let chunk_bytes = u64::from(self.record.chunk_bytes);
        let end = extent.offset + extent.bytes;
        let chunks = self
            .lost
            .range(extent.offset / chunk_bytes..end.div_ceil(chunk_bytes));
        let chunks = Vec::from_iter(chunks.copied());
        let runs = chunks.chunk_by(|one, next| one + 1 == *next);
        let bytes = |run: &[u64]| run[0] * chunk_bytes..(run[run.len() - 1] + 1) * chunk_bytes;
        runs.filter_map(|run| extent.stored_in(&bytes(run)))
            .collect()
    }

    /// Returns reports for the missing and corrupt shards. Unreachable backends are skipped.
    fn reports(&self) -> impl Iterator<Item = ShardReport> {
        self.shards
            .iter()
            .filter_map(|bad| shard_report(&self.record, *bad))
    }

    /// Describes the problems. Returns `None` if unreachable backends are the only problem, because each of these
    /// backends is reported once for all stripes.
    fn describe(&self) -> Option<String> {
        let shard = |report: ShardReport| {
            format!(
                "shard {} on backend {} is {:?}",
                report.shard, report.backend, report.state
            )
            .to_lowercase()
        };
        let mut parts: Vec<_> = self.reports().map(shard).collect();
        parts.extend(
            self.below_policy
                .then(|| "it is below the policy".to_owned()),
        );
        parts.extend(self.has_wrong_parity.then(|| {
            "its parity does not fit its data, so the loss of a disk may cost it".to_owned()
        }));
        parts.extend(
            (!self.lost.is_empty())
                .then(|| format!("{} of its chunks cannot be read", self.lost.len())),
        );
        (!parts.is_empty())
            .then(|| format!("datafile {}: {}", self.record.datafile, parts.join("; ")))
    }
}

/// Lists the records of the volume page by page, because all of them may not fit into the memory.
fn records(context: &TransferContext) -> impl Stream<Item = Result<EncodingRecord, MountError>> {
    let pages = stream::try_unfold(DatafileId(0), move |after| async move {
        let page = context
            .cluster
            .list_records(context.volume, None, after, RECORDS_PER_PAGE);
        let page = page
            .await
            .map_err(MountError::metad("list the volume's records"))?;
        let last = page.last().map(|record| record.datafile);
        Ok::<_, MountError>(last.map(|last| (stream::iter(page).map(Ok), last)))
    });
    pages.try_flatten()
}

/// Returns the size of every datafile that has a record.
pub(super) async fn recorded_sizes(
    context: &TransferContext,
) -> Result<BTreeMap<DatafileId, u64>, MountError> {
    let sizes = records(context).map_ok(|record| (record.datafile, record.plain_bytes));
    sizes.try_collect().await
}

async fn listed_as_lost(context: &TransferContext) -> Result<BTreeSet<DatafileId>, MountError> {
    let mut lost = BTreeSet::<DatafileId>::new();
    loop {
        let first = lost.last().map_or(DatafileId(0), |last| last.next());
        let page = context.cluster.lost_records(context.volume, first).await;
        let page = page.map_err(MountError::metad("list the lost datafiles"))?;
        if page.is_empty() {
            return Ok(lost);
        }
        lost.extend(page.iter().map(|record| record.datafile));
    }
}

/// Chooses `percent` percent of the datafiles, rounded up. With the same seed, the choice hardly changes when datafiles
/// are added or released.
fn sample(sizes: &BTreeMap<DatafileId, u64>, percent: f64, seed: u64) -> BTreeSet<DatafileId> {
    let mut ids: Vec<_> = sizes.keys().copied().collect();
    ids.sort_by_cached_key(|id| {
        let mut hasher = DefaultHasher::new();
        (seed, id).hash(&mut hasher);
        hasher.finish()
    });
    let wanted = ids.len() as f64 * percent / 100.0;
    let taken = ids
        .into_iter()
        .enumerate()
        .take_while(|(taken, _)| (*taken as f64) < wanted);
    taken.map(|(_, id)| id).collect()
}

/// Whether a stripe depends on a corrupt shard, so that only its contents tell what is lost. `faults` are those that
/// the headers and lengths of its pieces show.
fn needs_corrupt_shard(record: &EncodingRecord, faults: &[(u32, PieceFault)]) -> bool {
    let mut sound = 0;
    let mut has_corrupt = false;
    for (index, shard) in (0..).zip(&record.shards) {
        let fault = faults.iter().find(|(other, _)| *other == index);
        match (fault.map(|(_, fault)| fault), shard.state) {
            (Some(PieceFault::Unreachable), _) => {}
            (Some(PieceFault::Corrupt), _) | (_, ShardState::Corrupt) => has_corrupt = true,
            (fault, _) => sound += usize::from(fault.is_none()),
        }
    }
    has_corrupt && sound < record.geometry.data()
}

fn all_chunks(record: &EncodingRecord) -> BTreeSet<u64> {
    (0..record.plain_bytes.div_ceil(record.chunk_bytes.into())).collect()
}

/// The bad shards of a stripe, the chunks that cannot be read, and whether its parity is wrong.
type StripeFaults = (Vec<(u32, PieceFault)>, BTreeSet<u64>, bool);

pub(super) struct StripeChecker<'a> {
    context: &'a TransferContext,
    options: &'a FsckOptions<'a>,
    /// Limits the stripes whose data is in memory.
    reading: Semaphore,
    /// The sizes of the datafiles that were read because they are damaged.
    damaged: Mutex<BTreeMap<DatafileId, u64>>,
    /// The datafiles that metad lists as lost.
    listed: Mutex<BTreeSet<DatafileId>>,
}

impl<'a> StripeChecker<'a> {
    pub(super) fn new(context: &'a TransferContext, options: &'a FsckOptions<'a>) -> Self {
        Self {
            context,
            options,
            reading: Semaphore::new(STRIPES_MAX),
            damaged: Mutex::default(),
            listed: Mutex::default(),
        }
    }

    pub(super) async fn clients(&self) -> Result<ShardClients, MountError> {
        let backends = self.context.cluster.backends().await;
        let backends = backends.map_err(MountError::metad("list the backends"))?;
        Ok(ShardClients::new(&backends, self.options.identity)
            .map_err(|error| MountError::Identity(error.to_string()))?
            .in_class(Class::Background))
    }

    /// Checks all stripes, adds their problems to the report, and returns the stripes that were not repaired.
    pub(super) async fn run(
        &self,
        report: &mut FsckReport,
        progress: &mut FsckProgress,
    ) -> Result<BTreeMap<DatafileId, BadStripe>, MountError> {
        let cluster = &self.context.cluster;
        let clients = self.clients().await?;
        *self.listed.lock() = listed_as_lost(self.context).await?;
        let mut sizes = recorded_sizes(self.context).await?;
        let read = sample(&sizes, self.options.read_percent, progress.sample_seed);
        report.datafiles = sizes.len() as u64;
        report.read_bytes = read.iter().map(|id| sizes[id]).sum();
        let all_bytes = sizes.values().sum();
        sizes.retain(|id, _| !progress.is_intact(*id));
        let done_bytes = all_bytes - sizes.values().sum::<u64>();
        let unchecked = records(self.context).try_filter(|record| {
            // Damage may have been reported since an interrupted check.
            let is_reported = record
                .shards
                .iter()
                .any(|shard| shard.state != ShardState::Stored);
            let is_listed = self.listed.lock().contains(&record.datafile);
            ready(is_reported || is_listed || sizes.contains_key(&record.datafile))
        });
        let mut bad = self
            .check_all(&clients, unchecked, done_bytes..all_bytes, &read, progress)
            .await?;
        let mut changed_at = Instant::now();
        let mut reported = BTreeSet::new();
        let mut used_bytes = Vec::new();
        // Shards move and datafiles are released meanwhile, so a stripe whose record has changed is checked again.
        while !bad.is_empty() {
            let mut changed = Vec::new();
            let mut before = std::mem::take(&mut bad);
            let mut listed = pin!(records(self.context));
            while let Some(record) = listed.try_next().await? {
                match before.remove(&record.datafile) {
                    Some(stripe) if stripe.record == record => {
                        drop(bad.insert(record.datafile, stripe))
                    }
                    Some(_) => changed.push(record),
                    None => {}
                }
            }
            if !changed.is_empty() {
                let bytes = 0..changed.iter().map(|record| record.plain_bytes).sum();
                let changed = stream::iter(changed).map(Ok);
                bad.append(
                    &mut self
                        .check_all(&clients, changed, bytes, &read, progress)
                        .await?,
                );
                changed_at = Instant::now();
            }
            if !self.options.repair {
                break;
            }
            // Losses are reported too, so that the status shows them, and a good copy may be stored again.
            let new = bad
                .values()
                .filter(|stripe| reported.insert(stripe.record.datafile));
            for reports in new
                .flat_map(BadStripe::reports)
                .collect::<Vec<_>>()
                .chunks(REPORTS_PER_REQUEST)
            {
                let sent = cluster
                    .mutate(
                        Mutation::ReportShards {
                            reports: reports.to_vec(),
                        },
                        COMMIT_DEADLINE,
                    )
                    .await;
                sent.map_err(MountError::metad("report bad shards"))?;
            }
            // Agents re-encode a stripe with wrong parity, because it was reported when it was read.
            if bad.values().all(|stripe| !stripe.lost.is_empty())
                || changed_at.elapsed() > REPAIR_STALL_MAX
            {
                break;
            }
            tokio::time::sleep(REPAIR_LOOK_EVERY).await;
            if self.rebuilds_progress(&mut used_bytes).await {
                changed_at = Instant::now();
            }
        }
        report.read_bytes += self.damaged.lock().values().sum::<u64>();
        report.repaired = reported.iter().filter(|id| !bad.contains_key(id)).count() as u64;
        report.problems.extend(
            clients
                .failed()
                .iter()
                .map(|(id, error)| format!("the shards on backend {id} were not checked: {error}")),
        );
        report
            .problems
            .extend(bad.values().filter_map(BadStripe::describe));
        Ok(bad)
    }

    /// Whether rebuilds are running and the used space of the backends has changed since the last call. This detects
    /// progress on a slow link, where one shard takes minutes.
    async fn rebuilds_progress(&self, used_bytes: &mut Vec<u64>) -> bool {
        let cluster = &self.context.cluster;
        let Ok(facts) = cluster.backend_facts().await else {
            return false;
        };
        let before =
            std::mem::replace(used_bytes, facts.iter().map(|one| one.used_bytes).collect());
        *used_bytes != before
            && cluster
                .running_rebuilds()
                .await
                .is_ok_and(|running| running > 0)
    }

    /// Checks the stripes of these records, and returns the bad ones. The progress that is shown runs through `bytes`.
    async fn check_all(
        &self,
        clients: &ShardClients,
        records: impl Stream<Item = Result<EncodingRecord, MountError>>,
        bytes: Range<u64>,
        read: &BTreeSet<DatafileId>,
        progress: &mut FsckProgress,
    ) -> Result<BTreeMap<DatafileId, BadStripe>, MountError> {
        let mut done = bytes.start;
        let mut bad = BTreeMap::new();
        let checks = records.map_ok(|record| async move {
            Ok(self
                .check(clients, read.contains(&record.datafile), record)
                .await)
        });
        let at_once = if read.is_empty() {
            UNREAD_STRIPES_MAX
        } else {
            STRIPES_MAX
        };
        let mut checks = pin!(checks.try_buffer_unordered(at_once));
        while let Some(stripe) = checks.try_next().await? {
            done += stripe.record.plain_bytes;
            (self.options.progress)(done.min(bytes.end), bytes.end);
            if stripe.describe().is_some() {
                bad.insert(stripe.record.datafile, stripe);
            } else if stripe.shards.is_empty() {
                progress.note_intact(stripe.record.datafile);
            }
        }
        Ok(bad)
    }

    async fn check(&self, clients: &ShardClients, read: bool, record: EncodingRecord) -> BadStripe {
        let (shards, lost, has_wrong_parity) = match read {
            true => self.check_data(clients, &record).await,
            false => self.check_headers(clients, &record).await,
        };
        BadStripe {
            below_policy: !meets_policy(self.context, &record),
            record,
            shards,
            lost,
            has_wrong_parity,
        }
    }

    /// Reads the data only if the stripe is known to be damaged.
    async fn check_headers(&self, clients: &ShardClients, record: &EncodingRecord) -> StripeFaults {
        let mut lost = all_chunks(record);
        let Ok(health) = StripeHealth::check(clients, record, false).await else {
            return (Vec::new(), lost, false);
        };
        let shards: Vec<_> = health.bad_shards().collect();
        let may_be_undecryptable = self.listed.lock().contains(&record.datafile)
            && health.can_read(0..record.object_bytes);
        if may_be_undecryptable || needs_corrupt_shard(record, &shards) {
            self.damaged
                .lock()
                .insert(record.datafile, record.plain_bytes);
            return self.check_data(clients, record).await;
        }
        let key = self.context.key.lock().for_earlier_states();
        if health.can_read(0..record.object_bytes) {
            lost.clear();
        } else if let Ok(object) = StoredObject::open(clients, record, &key).await {
            for chunk in 0..object.header.chunks() {
                if health.can_read(object.header.object_range(chunk..chunk + 1)) {
                    lost.remove(&chunk.into());
                }
            }
        }
        (shards, lost, false)
    }

    async fn check_data(&self, clients: &ShardClients, record: &EncodingRecord) -> StripeFaults {
        let _turn = self.reading.acquire().await;
        let key = self.context.key.lock().for_earlier_states();
        let mut lost = all_chunks(record);
        let Ok((health, chunks)) = StripeHealth::check_chunks(clients, record, &key).await else {
            return (Vec::new(), lost, false);
        };
        lost.retain(|chunk| !u32::try_from(*chunk).is_ok_and(|chunk| chunks.contains(&chunk)));
        let shards: Vec<_> = health.bad_shards().collect();
        // A data shard may be wrong instead of the parity. Readers then get its chunks from the parity.
        let has_wrong_data = health.has_wrong_parity() && !lost.is_empty();
        // Readers also get the intact chunks of corrupt pieces.
        let has_corrupt = shards
            .iter()
            .any(|(_, fault)| *fault == PieceFault::Corrupt);
        if !lost.is_empty()
            && (has_wrong_data || has_corrupt)
            && let Ok(object) = StoredObject::open(clients, record, &key).await
        {
            for chunk in 0..object.header.chunks() {
                let range = object.header.object_range(chunk..chunk + 1);
                if !chunks.contains(&chunk)
                    && health.has_remains_of(range)
                    && object.chunk(chunk).await.is_ok()
                {
                    lost.remove(&chunk.into());
                }
            }
        }
        let is_listed = self.listed.lock().contains(&record.datafile);
        let is_parity = |(shard, _): &(u32, PieceFault)| *shard as usize >= record.geometry.data();
        let has_data_shards = shards.iter().all(is_parity);
        // If all chunks open from the data shards, an agent has failed to rebuild parity that was wrong.
        let lacks_parity = is_listed && has_data_shards && lost.is_empty() && !shards.is_empty();
        let faults = ContentFaults {
            is_undecryptable: has_wrong_data || !lost.is_empty(),
            has_wrong_parity: health.has_wrong_parity() || lacks_parity,
        };
        // Only a client finds these faults. A check of all shards also ends a report that was wrong.
        let is_news = match faults == ContentFaults::default() {
            true => shards.is_empty() && is_listed,
            false => health.can_read(0..record.object_bytes),
        };
        if is_news {
            report_contents(self.context.cluster.as_ref(), record, faults).await;
        }
        (shards, lost, health.has_wrong_parity())
    }
}
