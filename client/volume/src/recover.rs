//! Recovery: brings a state directory, in whatever condition, to a complete namespace at the newest known operation.
//!
//! ```text
//! 1. metad: head and records. If the volume went on without this state directory, set aside what was not pushed.
//! 2. Fetch the meta datafiles from recover_from to the head that are not local.
//! 3. Open the local store, which cuts the journal to a prefix.
//! 4. Replay the journals that the namespace lacks. If they do not fit it, verify all meta datafiles, and rebuild the
//!    namespace from the newest checkpoint.
//! ```
//!
//! An empty state directory and the directory of a killed mount are recovered in the same way. If the cluster was
//! restored from a backup since, [`take_back`] comes first.

pub(crate) mod download;
pub(crate) mod history;
pub(crate) mod offline;
pub(crate) mod repair;
pub mod replay;
pub(crate) mod taken_back;

use crate::cluster::may_lack_records;
use crate::error::MountError;
use crate::fetch::Fetcher;
use crate::store::StoreSettings;
use crate::store::append::{KIND_RECORD, meta_header};
use crate::store::fenced_data::set_aside;
use crate::store::ids::is_unique;
use crate::store::layout::{DatafileName, Stage, StateDir};
use crate::store::open::{OpenContext, Opened, local_names, open};
use download::MetaDownload;
use futures::stream::{self, StreamExt, TryStreamExt};
use history::{LocalHistory, set_followed, set_mark};
use qsfs_disk::datafile::{Datafile, DatafileError};
use qsfs_disk::media::{Media, OpenMode};
use qsfs_fs::namespace::Namespace;
use qsfs_link::Class;
use qsfs_proto::api::Volume;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use qsfs_zstor::record::EncodingRecord;
pub use replay::Gap;
pub use replay::follow;
use replay::{Loaded, MetaDatafile, load_namespace, load_recent};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
pub use taken_back::take_back;

/// Limit on the meta datafiles that are fetched at the same time.
const FETCHES_MAX: usize = 16;

/// The state directory to recover, and what the cluster knows of its volume.
#[derive(Clone)]
pub struct RecoverFrom {
    /// The state directory to recover. It may be empty.
    pub dir: StateDir,
    /// Access to the local disk.
    pub media: Arc<dyn Media>,
    /// The volume, read after the lease was acquired.
    pub volume: Volume,
    /// The volume's records. They must include the meta datafiles from `recover_from` on, all datafiles after the head,
    /// the local datafiles, and the datafiles that unpushed journals refer to.
    pub records: Arc<Vec<EncodingRecord>>,
    /// The newest epoch under which the local state was complete.
    pub last_epoch: Epoch,
    /// Settings of the store.
    pub settings: StoreSettings,
    /// Reads datafiles from their shards.
    pub fetcher: Arc<Fetcher>,
    /// Whether the cluster was ever restored from a backup: then local journals may refer to data that metad has no
    /// record of.
    pub began_anew: bool,
}

/// What recovery did.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveryReport {
    /// Datafiles that were set aside because another writer took over before they were pushed.
    pub set_aside: Vec<PathBuf>,
    /// Meta datafiles fetched from shards.
    pub fetched: u64,
    /// Whether the namespace was rebuilt from a checkpoint or from the whole journal.
    pub rebuilt: bool,
    /// Sequence number of the newest operation.
    pub sequence: u64,
    /// Operations that are missing in the journals.
    pub gap: Option<Gap>,
}

/// A recovered volume.
pub struct Recovered {
    /// The opened store.
    pub opened: Opened,
    /// The namespace, with all known operations applied.
    pub namespace: Arc<Namespace>,
    /// What recovery did.
    pub report: RecoveryReport,
}

/// Returns the datafiles in a state directory, and the datafiles that its unpushed journals refer to. Repairs
/// these journals first. Blocking.
pub(crate) fn local_datafiles(
    media: &Arc<dyn Media>,
    dir: &StateDir,
) -> Result<BTreeSet<DatafileId>, MountError> {
    crate::store::parity::repair_for_start(media, dir)?;
    let mut all = BTreeSet::new();
    for name in local_names(media, dir)? {
        all.insert(name.id);
        if name.stream == Stream::Data || name.stage == Stage::Pushed {
            continue;
        }
        // Errors are ignored here, because opening the store reports them.
        let _ = Datafile::inspect(
            media,
            &dir.datafile(name),
            meta_header(name.id),
            &mut |frame| {
                if frame.kind == KIND_RECORD {
                    let extents = Namespace::record_extents(frame.payload).unwrap_or_default();
                    all.extend(extents.iter().map(|extent| extent.datafile));
                }
            },
        );
    }
    Ok(all)
}

/// Recovers a volume from its state directory and the cluster.
pub async fn recover(from: RecoverFrom) -> Result<Recovered, MountError> {
    let recovered = recover_as(from, RecoveryGoal::AllJournals).await?;
    log_set_aside(&recovered.report);
    Ok(recovered)
}

/// Logs an error for each datafile that recovery has set aside.
pub(crate) fn log_set_aside(report: &RecoveryReport) {
    for path in &report.set_aside {
        tracing::error!(
            path = %path.display(),
            "the volume went on without this datafile: another writer took over, the volume was rolled back, or this \
             state directory was put back to an earlier copy. It is kept aside, and `qsfs cache export` gets its files \
             back"
        );
    }
}

/// What the caller of a recovery needs beside the namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecoveryGoal {
    /// The checkpoint and its journals are local afterwards.
    AllJournals,
    /// The caller fetches the checkpoint later, if the namespace does not need it.
    Session,
    /// Unpushed datafiles are set aside, even if no other writer has moved the head yet.
    Superseded,
}

/// Like [`recover`], with a choice of the goal.
pub(crate) async fn recover_as(
    from: RecoverFrom,
    goal: RecoveryGoal,
) -> Result<Recovered, MountError> {
    crate::store::received::discard(from.media.as_ref(), &from.dir)?;
    let mut report = RecoveryReport::default();
    let by_id: BTreeMap<DatafileId, &EncodingRecord> = from
        .records
        .iter()
        .map(|record| (record.datafile, record))
        .collect();
    let head = from.volume.head;
    let written_by = by_id
        .get(&head.datafile)
        .map_or(Epoch(0), |record| record.epoch);
    if goal == RecoveryGoal::Superseded
        || (written_by > from.last_epoch && !is_only_behind(&from, &by_id)?)
    {
        report.set_aside = keep_superseded(&from, &by_id)?;
    }
    adopt_committed(&from, &by_id)?;
    reset_foreign_namespace(&from, &by_id)?;
    if from.began_anew {
        taken_back::leave_out_damaged(&from)?;
    }
    let check = CopyCheck::at_start(&from);
    let may_defer = goal == RecoveryGoal::Session && check == CopyCheck::Length;
    let late = late_checkpoint(&from, &by_id)?.filter(|_| may_defer);
    let unrecorded = drop_released(&from, &by_id, late.is_some())?;
    let start = match from.began_anew {
        true => taken_back::start(&from)?.max(head.recover_from),
        false => head.recover_from,
    };
    let wanted: Vec<&EncodingRecord> = by_id
        .range(start..=head.datafile.max(start))
        .map(|(_, record)| *record)
        .filter(|record| record.stream == Stream::Meta)
        .collect();
    // `drop_released` may have found a gap.
    let check = CopyCheck::at_start(&from);
    let late = late.filter(|_| check == CopyCheck::Length);
    let needed = &wanted[usize::from(late.is_some() && late == wanted.first().copied())..];
    report.fetched = fetch_missing(&from, needed, check).await?;
    let (opened, recent) = blocking(&from, move |from| {
        let opened = open_store(from, start)?;
        let recent = match check {
            CopyCheck::Length => load_recent(&from.dir, &opened.store, start)?,
            CopyCheck::Frames => None,
        };
        Ok((opened, recent))
    })
    .await?;
    if check == CopyCheck::Length && recent.is_none() {
        report.fetched += fetch_missing(&from, &wanted, CopyCheck::Frames).await?;
        if let Some(late) = late {
            let name = download::pushed_meta(late.datafile);
            opened
                .store
                .catalog()
                .insert_fetched(name, late.plain_bytes);
        }
    }
    blocking(&from, move |from| {
        let Loaded {
            namespace,
            rebuilt,
            gap,
        } = recent.map_or_else(|| load_namespace(&from.dir, &opened.store, start), Ok)?;
        for id in unrecorded {
            if namespace.live_bytes(id)? == 0 {
                opened.store.drop_local(id);
            }
        }
        set_mark(&from.media, &from.dir, &from.dir.gap(), gap.is_some())?;
        report.rebuilt = rebuilt;
        report.gap = gap;
        report.sequence = namespace.applied_sequence();
        Ok(Recovered {
            opened,
            namespace: Arc::new(namespace),
            report,
        })
    })
    .await
}

async fn blocking<T: Send + 'static>(
    from: &RecoverFrom,
    work: impl FnOnce(&RecoverFrom) -> Result<T, MountError> + Send + 'static,
) -> Result<T, MountError> {
    let from = from.clone();
    let task = tokio::task::spawn_blocking(move || work(&from));
    task.await
        .map_err(|error| MountError::Task(error.to_string()))?
}

/// How much of the local copies of committed meta datafiles is checked before they are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopyCheck {
    /// That is enough for those whose operations the namespace has. A replay verifies the others.
    Length,
    Frames,
}

impl CopyCheck {
    /// Only a pass through all journals finds a gap among old ones, which a lost record or a restore can leave.
    fn at_start(from: &RecoverFrom) -> Self {
        let cluster = from.fetcher.cluster();
        let is_restored = from.began_anew
            && (may_lack_records(cluster) || from.last_epoch.0 < cluster.began_anew());
        match is_restored || from.media.exists(&from.dir.gap()) || !from.dir.names().exists() {
            true => Self::Frames,
            false => Self::Length,
        }
    }
}

/// Whether all that the state directory has is part of the volume, so that later writers have only added to it.
fn is_only_behind(
    from: &RecoverFrom,
    records: &BTreeMap<DatafileId, &EncodingRecord>,
) -> Result<bool, MountError> {
    let local = LocalHistory::read(&from.media, &from.dir)?;
    let newest = local
        .newest_meta()
        .filter(|name| records.contains_key(&name.id));
    let Some(newest) = newest.filter(|_| !local.has_unpushed()) else {
        return Ok(false);
    };
    // Writers of older versions use ids again.
    let is_same = |name: &DatafileName| {
        (records.get(&name.id))
            .is_none_or(|record| is_unique(name.id) && local.is_same(*name, record))
    };
    let file = MetaDatafile {
        id: newest.id,
        path: from.dir.datafile(newest),
    };
    Ok(CopyCheck::at_start(from) == CopyCheck::Length
        && local_names(&from.media, &from.dir)?.iter().all(is_same)
        && replay::has_no_later_operation(&from.media, &from.dir, &file))
}

/// Sets aside the unpushed datafiles, because the volume has changed without them. Local copies of committed datafiles
/// stay.
fn keep_superseded(
    from: &RecoverFrom,
    records: &BTreeMap<DatafileId, &EncodingRecord>,
) -> Result<Vec<PathBuf>, MountError> {
    // Remove the namespace first, so that an interruption never leaves a namespace without its journals.
    Namespace::reset(&from.dir.names())?;
    // These datafiles are another writer's. An interrupted recovery has fetched them, so they are not set aside.
    let theirs = |name: &DatafileName| {
        let record = records.get(&name.id);
        record.is_some_and(|record| record.epoch > from.last_epoch || record.stream != name.stream)
    };
    for name in local_names(&from.media, &from.dir)? {
        if name.stage == Stage::Pushed && theirs(&name) {
            remove(&from.media, &from.dir, name)?;
        }
    }
    let label = format!("epoch-{}", from.last_epoch);
    let moved = set_aside(&from.media, &from.dir, &label, |name| {
        !records.contains_key(&name.id)
    })?;
    if !moved.is_empty() {
        tracing::info!(
            datafiles = moved.len(),
            label,
            "datafiles that were not pushed are set aside"
        );
    }
    Ok(moved)
}

/// Removes the namespace unless the newest local journal is part of the volume or is still to be pushed. In any other
/// case the namespace may belong to another history, in which the same sequence numbers mean other operations.
fn reset_foreign_namespace(
    from: &RecoverFrom,
    records: &BTreeMap<DatafileId, &EncodingRecord>,
) -> Result<(), MountError> {
    let local = LocalHistory::read(&from.media, &from.dir)?;
    let fits = |name: DatafileName| {
        let record = records.get(&name.id);
        name.stage != Stage::Pushed || record.is_some_and(|record| local.is_same(name, record))
    };
    if !local.newest_meta().is_some_and(fits) {
        Namespace::reset(&from.dir.names())?;
    }
    Ok(())
}

/// Marks each sealed datafile as pushed if metad has its record. The last mount committed it and ended before marking
/// it.
fn adopt_committed(
    from: &RecoverFrom,
    records: &BTreeMap<DatafileId, &EncodingRecord>,
) -> Result<(), MountError> {
    let committed = |name: &DatafileName| {
        records
            .get(&name.id)
            .is_some_and(|record| record.stream == name.stream && record.epoch <= from.last_epoch)
    };
    let names = local_names(&from.media, &from.dir)?;
    let sealed = names.iter().filter(|name| name.stage == Stage::Sealed);
    let mut adopted = false;
    for name in sealed.filter(|name| committed(name)) {
        let pushed = DatafileName {
            stage: Stage::Pushed,
            ..*name
        };
        let path = from.dir.datafile(*name);
        from.media
            .rename(&path, &from.dir.datafile(pushed))
            .map_err(|source| state_file("rename", &path, &source))?;
        adopted = true;
    }
    if adopted {
        let dir = from.dir.datafiles();
        from.media
            .sync_dir(&dir)
            .map_err(|source| state_file("sync directory", &dir, &source))?;
    }
    Ok(())
}

/// Returns the checkpoint of the head, if the state directory lacks it and has journals before and after it.
fn late_checkpoint<'a>(
    from: &RecoverFrom,
    records: &BTreeMap<DatafileId, &'a EncodingRecord>,
) -> Result<Option<&'a EncodingRecord>, MountError> {
    let mut local = local_names(&from.media, &from.dir)?;
    local.retain(|name| (name.stream, name.stage) == (Stream::Meta, Stage::Pushed));
    let id = from.volume.head.recover_from;
    let gap = local.binary_search_by_key(&id, |name| name.id).err();
    let is_late = gap.is_some_and(|at| 0 < at && at < local.len());
    Ok(records.get(&id).copied().filter(|_| is_late))
}

/// Removes local copies of datafiles that metad has released in the meantime. Keeps and returns the data datafiles
/// whose records a restore may have lost: only the namespace can tell whether files use them. With `keeps_old`, the
/// journals before the checkpoint stay, for an offline start.
fn drop_released(
    from: &RecoverFrom,
    records: &BTreeMap<DatafileId, &EncodingRecord>,
    keeps_old: bool,
) -> Result<Vec<DatafileId>, MountError> {
    let recover_from = from.volume.head.recover_from;
    download::remove_parts_before(&from.media, &from.dir, recover_from);
    let mut unrecorded = Vec::new();
    for name in local_names(&from.media, &from.dir)? {
        let old = name.stream == Stream::Meta && name.id < recover_from;
        if old && keeps_old {
            continue;
        }
        if name.stage == Stage::Pushed && (old || !records.contains_key(&name.id)) {
            if name.stream == Stream::Meta && !old {
                set_mark(&from.media, &from.dir, &from.dir.gap(), true)?;
            }
            match from.began_anew && name.stream == Stream::Data && is_unique(name.id) {
                true => unrecorded.push(name.id),
                false => remove(&from.media, &from.dir, name)?,
            }
        }
    }
    Ok(unrecorded)
}

/// Removes a local datafile with its checksums.
pub(crate) fn remove(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    name: DatafileName,
) -> Result<(), MountError> {
    let mut paths = vec![dir.datafile(name)];
    let side = dir.page_sums(name.id);
    if name.stream == Stream::Data && media.exists(&side) {
        paths.push(side);
    }
    for path in paths {
        media
            .remove(&path)
            .map_err(|source| state_file("remove", &path, &source))?;
    }
    Ok(())
}

fn state_file(step: &'static str, path: &Path, source: &std::io::Error) -> MountError {
    MountError::StateFile {
        step,
        path: path.to_owned(),
        reason: source.to_string(),
    }
}

/// Returns the committed meta datafiles whose local copies are damaged or unreadable. Such a copy stays until a fetched
/// copy replaces it, because the shards may be lost too.
fn find_damaged(
    from: &RecoverFrom,
    wanted: &[&EncodingRecord],
    check: CopyCheck,
) -> BTreeSet<DatafileId> {
    let mut damaged = BTreeSet::new();
    for record in wanted {
        let name = DatafileName {
            id: record.datafile,
            stream: Stream::Meta,
            stage: Stage::Pushed,
        };
        let path = from.dir.datafile(name);
        if !from.media.exists(&path) {
            continue;
        }
        let pushed = (record.datafile, record.plain_bytes);
        if let Err(reason) = verify_pushed(&from.media, &path, pushed, check) {
            tracing::warn!(
                path = %path.display(), %reason,
                "the local copy of a committed datafile is damaged; it is fetched again"
            );
            damaged.insert(name.id);
        }
    }
    damaged
}

/// Why the local copy of a committed meta datafile cannot be used.
#[derive(Debug, thiserror::Error)]
enum DamagedCopy {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Datafile(#[from] DatafileError),
    #[error("it has {bytes} bytes, {pushed_bytes} were pushed")]
    Length { bytes: u64, pushed_bytes: u64 },
    #[error("its frames do not verify")]
    Frames,
}

/// Checks that a committed meta datafile is complete, and perhaps that every frame verifies.
fn verify_pushed(
    media: &Arc<dyn Media>,
    path: &Path,
    (id, pushed_bytes): (DatafileId, u64),
    check: CopyCheck,
) -> Result<(), DamagedCopy> {
    let bytes = media.open(path, OpenMode::Read)?.length()?;
    if bytes != pushed_bytes {
        return Err(DamagedCopy::Length {
            bytes,
            pushed_bytes,
        });
    }
    if check == CopyCheck::Length {
        return Ok(());
    }
    let (_, report) = Datafile::inspect(media, path, meta_header(id), &mut |_| {})?;
    if report.torn_bytes_cut > 0 || !report.damaged.is_empty() {
        return Err(DamagedCopy::Frames);
    }
    Ok(())
}

async fn fetch_missing(
    from: &RecoverFrom,
    wanted: &[&EncodingRecord],
    check: CopyCheck,
) -> Result<u64, MountError> {
    let datafiles = from.dir.datafiles();
    from.media
        .create_dir_all(&datafiles)
        .map_err(|source| state_file("create", &datafiles, &source))?;
    let newest = LocalHistory::read(&from.media, &from.dir)?.newest_meta();
    if wanted.last().map(|record| record.datafile) > newest.map(|name| name.id) {
        set_followed(&from.media, &from.dir, true)?;
    }
    let damaged = find_damaged(from, wanted, check);
    let local: BTreeSet<DatafileId> = local_names(&from.media, &from.dir)?
        .iter()
        .map(|name| name.id)
        .collect();
    let missing: Vec<EncodingRecord> = wanted
        .iter()
        .filter(|record| !local.contains(&record.datafile) || damaged.contains(&record.datafile))
        .map(|record| (*record).clone())
        .collect();
    if missing.is_empty() {
        return Ok(0);
    }
    tracing::info!(
        datafiles = missing.len(),
        "fetching meta datafiles from their shards"
    );
    let count = missing.len() as u64;
    stream::iter(
        missing
            .into_iter()
            .map(|record| fetch_meta(&from.dir, &from.media, &from.fetcher, &from.volume, record)),
    )
    .buffer_unordered(FETCHES_MAX)
    .try_collect::<Vec<()>>()
    .await?;
    from.media
        .sync_dir(&datafiles)
        .map_err(|source| state_file("sync directory", &datafiles, &source))?;
    Ok(count)
}

/// Fetches a meta datafile into the state directory and marks it as pushed. It continues an interrupted attempt.
pub async fn fetch_meta(
    dir: &StateDir,
    media: &Arc<dyn Media>,
    fetcher: &Arc<Fetcher>,
    volume: &Volume,
    record: EncodingRecord,
) -> Result<(), MountError> {
    let download = MetaDownload::begin(dir, media, fetcher, volume, record).await?;
    download.finish(Class::Read).await
}

/// Opens the local store. Journals before `start` are not needed.
fn open_store(from: &RecoverFrom, start: DatafileId) -> Result<Opened, MountError> {
    let of = |stream| move |record: &&EncodingRecord| record.stream == stream;
    let data: BTreeSet<DatafileId> = from
        .records
        .iter()
        .filter(of(Stream::Data))
        .map(|record| record.datafile)
        .collect();
    let last_record = from
        .records
        .iter()
        .map(|record| record.datafile)
        .max()
        .unwrap_or_default();
    let opened = open(
        Arc::clone(&from.media),
        from.dir.clone(),
        OpenContext {
            settings: from.settings,
            last_known_id: last_record.max(from.volume.head.datafile).max(start),
            // After a restore, records may be missing. Lost datafiles are found later, when the records are compared
            // with the namespace.
            committed: &|id| data.contains(&id) || from.began_anew,
            extents: &|record| Namespace::record_extents(record).map_err(|error| error.to_string()),
        },
    )?;
    let found = &opened.report;
    if let Some(cut) = &found.cut_at {
        tracing::warn!(records = found.records_cut, %cut, "the journal was cut: what came after was never synced");
    }
    Ok(opened)
}
