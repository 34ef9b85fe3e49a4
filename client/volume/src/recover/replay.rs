//! Replays the local meta stream into the namespace, and rebuilds the namespace from it if necessary.

use crate::error::MountError;
use crate::store::LocalStore;
use crate::store::append::{
    KIND_CHECKPOINT_BEGIN, KIND_CHECKPOINT_END, KIND_CHECKPOINT_ROWS, KIND_RECORD, meta_header,
};
use crate::store::layout::{DatafileName, Stage, StateDir};
use qsfs_disk::datafile::{Datafile, FrameView, ScanReport};
use qsfs_disk::media::Media;
use qsfs_fs::namespace::{Namespace, NamespaceError};
use qsfs_zstor::id::{DatafileId, Stream};
use std::path::PathBuf;
use std::sync::Arc;

/// A namespace at the end of the journal.
pub(super) struct Loaded {
    pub(super) namespace: Namespace,
    /// Whether the namespace was rebuilt from a checkpoint or from the whole journal.
    pub(super) rebuilt: bool,
    /// Operations that the journals lack.
    pub(super) gap: Option<Gap>,
}

/// A gap in the journal: operations that are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// Sequence number of the last operation before the gap.
    pub after: u64,
    /// Sequence number of the first operation after the gap.
    pub before: u64,
    /// Whether the local namespace has the missing operations: a checkpoint then closes the gap. If not, the namespace
    /// ends before the gap.
    pub known_here: bool,
}

/// What the first frame of a meta datafile says.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Beginning {
    /// A checkpoint at this operation.
    Checkpoint(u64),
    /// A journal whose first record follows this operation.
    After(u64),
}

impl Beginning {
    /// Returns `None` if the file has no frame, or is damaged.
    pub(crate) fn of(media: &Arc<dyn Media>, file: &MetaDatafile) -> Option<Self> {
        let frame = Datafile::first_frame(media, &file.path, meta_header(file.id)).ok()??;
        match frame.kind {
            KIND_CHECKPOINT_BEGIN => number(&frame.payload).ok().map(Self::Checkpoint),
            KIND_RECORD => {
                let first = Namespace::record_sequence(&frame.payload).ok()?;
                first.checked_sub(1).map(Self::After)
            }
            _ => None,
        }
    }
}

/// Opens the namespace, and replays the newest journals without reading the older meta datafiles. Returns `None` unless
/// that brings it to the end of the journal.
pub(super) fn load_recent(
    dir: &StateDir,
    store: &LocalStore,
    recover_from: DatafileId,
) -> Result<Option<Loaded>, MountError> {
    Namespace::reset(&dir.rebuilt_names())?;
    let Ok(namespace) = open_namespace(dir) else {
        return Ok(None);
    };
    let (files, applied) = (metas(store, recover_from), namespace.applied_sequence());
    let last_known = |(index, file)| match Beginning::of(store.media(), file)? {
        Beginning::Checkpoint(sequence) => (sequence <= applied).then_some((index + 1, sequence)),
        Beginning::After(sequence) => (sequence <= applied).then_some((index, sequence)),
    };
    let Some((first, begun_at)) = files.iter().enumerate().rev().find_map(last_known) else {
        return Ok(None);
    };
    let is_loaded = replay(store, &namespace, &files[first..], begun_at).is_ok_and(|replayed| {
        replayed.end == namespace.applied_sequence() && replayed.gap.is_none() && !replayed.is_torn
    });
    Ok(is_loaded.then_some(Loaded {
        namespace,
        rebuilt: false,
        gap: None,
    }))
}

/// Whether the namespace is known to end with this meta datafile, or before it. After a power cut, it may have
/// operations that no journal has, and another writer has used their numbers again.
pub(super) fn has_no_later_operation(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    file: &MetaDatafile,
) -> bool {
    let mut end = 0;
    let is_read = match Beginning::of(media, file) {
        Some(Beginning::Checkpoint(sequence)) => {
            end = sequence;
            true
        }
        _ => visit(media, file, |frame| {
            end = Namespace::record_sequence(frame.payload)?;
            Ok(())
        })
        .is_ok(),
    };
    is_read && open_namespace(dir).is_ok_and(|namespace| namespace.applied_sequence() <= end)
}

fn open_namespace(dir: &StateDir) -> Result<Namespace, NamespaceError> {
    // The store of the namespace panics on some damage of its files.
    let opened = std::panic::catch_unwind(|| Namespace::open(&dir.names()));
    opened.unwrap_or(Err(NamespaceError::Unusable("its files are damaged")))
}

/// Opens the namespace and replays the journal. Rebuilds the namespace if it cannot be opened, if the replay fails, or
/// if the namespace and the journal end at different operations.
pub(super) fn load_namespace(
    dir: &StateDir,
    store: &LocalStore,
    recover_from: DatafileId,
) -> Result<Loaded, MountError> {
    let files: Vec<MetaDatafile> = metas(store, recover_from);
    Namespace::reset(&dir.rebuilt_names())?;
    let replay_all = |namespace: &Namespace| {
        replay(store, namespace, &files, 0).map(|replayed| (replayed.end, replayed.gap))
    };
    match open_namespace(dir) {
        Ok(namespace) => match replay_all(&namespace) {
            Ok((end, gap)) if end == namespace.applied_sequence() => {
                return Ok(Loaded {
                    namespace,
                    rebuilt: false,
                    gap,
                });
            }
            // A new namespace needs the checkpoint, and so does one whose journals the checkpoint has replaced.
            Ok((end, None)) if end > namespace.applied_sequence() => {}
            Err(MountError::Namespace(NamespaceError::Gap { .. })) => {}
            Ok((end, _)) => {
                let applied = namespace.applied_sequence();
                tracing::warn!(
                    applied,
                    journal = end,
                    "the namespace and its journal end at different operations; the namespace is rebuilt"
                );
            }
            Err(error) => {
                tracing::warn!(%error, "the journal does not fit the namespace, which is rebuilt")
            }
        },
        Err(error) => tracing::warn!(%error, "the namespace cannot be opened and is rebuilt"),
    }
    Namespace::reset(&dir.names())?;
    let namespace = Namespace::open(&dir.names())?;
    load_checkpoint(store.media(), &namespace, &files)?;
    let gap = match replay_all(&namespace) {
        Ok((end, _)) if end != namespace.applied_sequence() => {
            let last = files.last().map_or(0, |file| file.id.0);
            let reason = format!(
                "the journal ends with operation {}, but {end} was expected",
                namespace.applied_sequence()
            );
            return Err(MountError::Meta {
                datafile: last,
                reason,
            });
        }
        Ok((_, gap)) => gap,
        Err(MountError::Namespace(NamespaceError::Gap { applied, found })) => Some(Gap {
            after: applied,
            before: found,
            known_here: false,
        }),
        Err(error) => return Err(error),
    };
    namespace.flush()?;
    Ok(Loaded {
        namespace,
        rebuilt: true,
        gap,
    })
}

/// A local meta datafile.
#[derive(Debug, Clone)]
pub struct MetaDatafile {
    /// The id that the header of the file must have.
    pub id: DatafileId,
    /// Where the file is on the local disk.
    pub path: PathBuf,
}

/// Returns the sealed meta datafiles from an id on.
pub(super) fn metas(store: &LocalStore, recover_from: DatafileId) -> Vec<MetaDatafile> {
    let wanted = |file: &Arc<crate::store::catalog::LocalFile>| {
        file.name.stream == Stream::Meta && file.name.id >= recover_from
    };
    let all = store.catalog().all();
    all.iter()
        .filter(|file| wanted(file))
        .map(|file| MetaDatafile {
            id: file.name.id,
            path: store.path_of(file),
        })
        .collect()
}

/// Calls `each` with every frame of a meta datafile, until the first error.
pub fn visit(
    media: &Arc<dyn Media>,
    file: &MetaDatafile,
    mut each: impl FnMut(FrameView<'_>) -> Result<(), NamespaceError>,
) -> Result<ScanReport, MountError> {
    let mut failed = None;
    let mut show = |frame: FrameView<'_>| {
        if failed.is_none() {
            failed = each(frame).err();
        }
    };
    let inspected = Datafile::inspect(media, &file.path, meta_header(file.id), &mut show);
    let meta = |reason: String| MountError::Meta {
        datafile: file.id.0,
        reason,
    };
    let (_, report) = inspected.map_err(|error| meta(error.to_string()))?;
    // Report damage rather than the error of `each`, which may be a consequence of the damage.
    if let Some(damage) = report.damaged.first() {
        return Err(meta(format!(
            "{} is damaged at byte {}; if it is a `.pushed` file, remove it: it is fetched again",
            file.path.display(),
            damage.offset
        )));
    }
    failed.map_or(Ok(report), |error| Err(error.into()))
}

/// What a replay has found in meta datafiles.
struct ReplayedFiles {
    /// The newest sequence number.
    end: u64,
    /// A gap whose operations the namespace already has.
    gap: Option<Gap>,
    /// Whether a file ends with bytes that do not verify.
    is_torn: bool,
}

/// Replays all records of files that follow the operation `end`.
fn replay(
    store: &LocalStore,
    namespace: &Namespace,
    files: &[MetaDatafile],
    mut end: u64,
) -> Result<ReplayedFiles, MountError> {
    let (mut gap, mut is_torn) = (None, false);
    for file in files {
        let scan = visit(store.media(), file, |frame| {
            match frame.kind {
                KIND_RECORD => {
                    let found = Namespace::record_sequence(frame.payload)?;
                    // Replaying fails after a gap, unless the namespace already has the missing operations.
                    if found > namespace.applied_sequence() {
                        namespace.replay(frame.payload)?;
                    }
                    if found > end + 1 {
                        gap = Some(Gap {
                            after: end,
                            before: found,
                            known_here: true,
                        });
                    }
                    end = end.max(found);
                }
                KIND_CHECKPOINT_BEGIN => end = end.max(number(frame.payload)?),
                _ => {}
            }
            Ok(())
        })?;
        is_torn |= scan.torn_bytes_cut > 0;
    }
    Ok(ReplayedFiles { end, gap, is_torn })
}

/// Returns the sequence number of a complete checkpoint, or `None` if the meta datafile is not a complete checkpoint.
pub fn checkpoint_in(
    media: &Arc<dyn Media>,
    file: &MetaDatafile,
) -> Result<Option<u64>, MountError> {
    let mut checkpoint = None;
    let mut batches = 0_u64;
    let mut complete = false;
    visit(media, file, |frame| {
        match frame.kind {
            KIND_CHECKPOINT_BEGIN => checkpoint = Some(number(frame.payload)?),
            KIND_CHECKPOINT_ROWS => batches += 1,
            KIND_CHECKPOINT_END => complete = number(frame.payload)? == batches,
            _ => {}
        }
        Ok(())
    })?;
    Ok(checkpoint.filter(|_| complete))
}

/// Loads the newest complete checkpoint into the namespace and returns its id.
pub fn load_checkpoint(
    media: &Arc<dyn Media>,
    namespace: &Namespace,
    files: &[MetaDatafile],
) -> Result<Option<DatafileId>, MountError> {
    for file in files.iter().rev() {
        let Some(sequence) = checkpoint_in(media, file)? else {
            continue;
        };
        let mut loader = namespace.load()?;
        visit(media, file, |frame| match frame.kind {
            KIND_CHECKPOINT_ROWS => loader.rows(frame.payload),
            _ => Ok(()),
        })?;
        let loaded = loader.finish()?;
        if loaded != sequence {
            let reason = format!("the checkpoint says operation {sequence}, its rows say {loaded}");
            return Err(MountError::Meta {
                datafile: file.id.0,
                reason,
            });
        }
        return Ok(Some(file.id));
    }
    Ok(None)
}

pub(super) fn number(payload: &[u8]) -> Result<u64, NamespaceError> {
    let bytes = payload
        .try_into()
        .map_err(|_| NamespaceError::Checkpoint("a number in it is not 8 bytes"))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Replays meta datafiles that a follower fetched. The journals before a checkpoint are released at once, so a follower
/// that is behind loads the checkpoint instead.
pub fn follow(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    namespace: &Namespace,
    ids: &[DatafileId],
) -> Result<(), MountError> {
    for id in ids {
        let name = DatafileName {
            id: *id,
            stream: Stream::Meta,
            stage: Stage::Pushed,
        };
        let file = MetaDatafile {
            id: *id,
            path: dir.datafile(name),
        };
        if checkpoint_in(media, &file)? > Some(namespace.applied_sequence()) {
            load_checkpoint(media, namespace, &[file])?;
            continue;
        }
        visit(media, &file, |frame| match frame.kind {
            KIND_RECORD => namespace.replay(frame.payload).map(|_| ()),
            _ => Ok(()),
        })?;
    }
    Ok(())
}
