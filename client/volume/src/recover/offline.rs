//! Recovery without the cluster: brings a state directory to the newest state that its own journals describe.
//!
//! It decides nothing that needs the records of metad. So it sets nothing aside and removes no committed datafile, and
//! a normal recovery afterwards has the same result as it would have had before. All calls block.

use super::download::pushed_meta;
use super::replay::{Beginning, Loaded, MetaDatafile, load_namespace, load_recent, visit};
use super::{Recovered, RecoveryReport, state_file};
use crate::error::MountError;
use crate::store::append::{KIND_RECORD, meta_header};
use crate::store::layout::{DatafileName, Stage, StateDir};
use crate::store::open::{OpenContext, local_names, open};
use crate::store::saved_records::SavedRecords;
use crate::store::{StoreSettings, received, synced_point};
use qsfs_disk::datafile::{Datafile, FrameView};
use qsfs_disk::media::Media;
use qsfs_fs::namespace::Namespace;
use qsfs_proto::api::Head;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Returns the error for a state directory that cannot be used without the cluster.
pub(crate) fn unusable(dir: &StateDir, reason: &str) -> MountError {
    MountError::StateFile {
        step: "start offline from",
        path: dir.root().to_owned(),
        reason: format!("{reason}; mount the volume once while the cluster answers"),
    }
}

/// Recovers a state directory, and returns it with the newest head that it knows to be committed.
pub(crate) fn recover(
    media: &Arc<dyn Media>,
    dir: &StateDir,
) -> Result<(Recovered, Head), MountError> {
    let names = local_names(media, dir)?;
    if !names.iter().any(|name| name.stream == Stream::Meta) {
        return Err(unusable(dir, "it has no journal of the volume"));
    }
    let committed = committed_metas(media, dir, &names);
    let id_of = |file: Option<&MetaDatafile>| file.map(|file| file.id).unwrap_or_default();
    let head = Head {
        datafile: id_of(committed.first()),
        recover_from: id_of(committed.last()),
    };
    // Without the beginning of each file, the checkpoint may not have been recognised.
    if (committed.iter()).any(|file| Beginning::of(media, file).is_none()) {
        verify(media, dir, &committed)?;
    }
    if has_doubtful_data(media, dir, &names)? {
        return Err(unusable(
            dir,
            "only metad knows whether the last writes before a crash are complete",
        ));
    }
    received::discard(media.as_ref(), dir)?;
    let context = OpenContext {
        settings: StoreSettings::default(),
        last_known_id: names.last().map(|name| name.id).unwrap_or_default(),
        // The session checks this assumption when the cluster answers again.
        committed: &|_| true,
        extents: &|record| Namespace::record_extents(record).map_err(|error| error.to_string()),
    };
    let opened = open(Arc::clone(media), dir.clone(), context)?;
    let load = || {
        if !media.exists(&dir.gap())
            && let Some(recent) = load_recent(dir, &opened.store, head.recover_from)?
        {
            return Ok(recent);
        }
        verify(media, dir, &committed)?;
        let loaded = load_namespace(dir, &opened.store, head.recover_from)?;
        match loaded.gap {
            Some(_) => Err(unusable(dir, "it lacks journals of the volume")),
            None => Ok(loaded),
        }
    };
    let Loaded {
        namespace, rebuilt, ..
    } = load().inspect_err(|_| opened.store.stop())?;
    let recovered = Recovered {
        report: RecoveryReport {
            rebuilt,
            sequence: namespace.applied_sequence(),
            ..RecoveryReport::default()
        },
        opened,
        namespace: Arc::new(namespace),
    };
    Ok((recovered, head))
}

/// Returns the committed meta datafiles from the newest one back to the newest checkpoint.
fn committed_metas(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    names: &[DatafileName],
) -> Vec<MetaDatafile> {
    let mut files = Vec::new();
    let is_committed =
        |name: &&DatafileName| (name.stream, name.stage) == (Stream::Meta, Stage::Pushed);
    for name in names.iter().rev().filter(is_committed) {
        let file = MetaDatafile {
            id: name.id,
            path: dir.datafile(*name),
        };
        let beginning = Beginning::of(media, &file);
        files.push(file);
        if let Some(Beginning::Checkpoint(_)) = beginning {
            break;
        }
    }
    files
}

/// Fails if one of these files is damaged. A normal recovery would fetch it again.
fn verify(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    files: &[MetaDatafile],
) -> Result<(), MountError> {
    let is_intact = |file: &&MetaDatafile| {
        visit(media, file, |_| Ok(()))
            .is_ok_and(|scan| scan.ends_marked && scan.torn_bytes_cut == 0)
    };
    match files.iter().find(|file| !is_intact(file)) {
        Some(file) => {
            let name = pushed_meta(file.id).file_name();
            Err(unusable(dir, &format!("its copy {name} is damaged")))
        }
        None => Ok(()),
    }
}

/// Whether a journal record that was never synced refers to a datafile that is neither local nor known to be committed.
/// If that datafile was evicted, the record must stay. If a power cut has destroyed it, the record must be cut.
fn has_doubtful_data(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    names: &[DatafileName],
) -> Result<bool, MountError> {
    let synced = synced_point::read(media, dir)
        .map_err(|source| state_file("read", &dir.synced_point(), &source))?;
    let mut missing: BTreeSet<DatafileId> = BTreeSet::new();
    let is_open = |name: &&DatafileName| (name.stream, name.stage) == (Stream::Meta, Stage::Open);
    for name in names.iter().filter(is_open) {
        let durable_bytes = synced.map_or(0, |synced| synced.durable_bytes(name.id));
        let mut collect = |frame: FrameView<'_>| {
            if frame.kind == KIND_RECORD && frame.offset >= durable_bytes {
                let extents = Namespace::record_extents(frame.payload).unwrap_or_default();
                missing.extend(extents.iter().map(|extent| extent.datafile));
            }
        };
        // Errors are ignored here, because opening the store reports them.
        let _ = Datafile::inspect(
            media,
            &dir.datafile(*name),
            meta_header(name.id),
            &mut collect,
        );
    }
    for name in names {
        missing.remove(&name.id);
    }
    if missing.is_empty() {
        return Ok(false);
    }
    let saved = SavedRecords::load(media, dir);
    Ok(missing.iter().any(|id| !saved.contains_key(id)))
}
