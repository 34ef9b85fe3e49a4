//! Recovery without the cluster: brings a state directory to the newest state that its own journals describe.
//!
//! It decides nothing that needs the records of metad. So it sets nothing aside and removes no committed datafile, and
//! a normal recovery afterwards has the same result as it would have had before. All calls block.

use super::replay::{Loaded, MetaDatafile, load_namespace, visit};
use super::{Recovered, RecoveryReport, state_file};
use crate::error::MountError;
use crate::store::append::{KIND_CHECKPOINT_BEGIN, KIND_RECORD, meta_header};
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
    let head = verify_committed_journals(media, dir, &names)?;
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
    let loaded =
        load_namespace(dir, &opened.store, head.recover_from).and_then(|loaded| match loaded.gap {
            Some(_) => Err(unusable(dir, "it lacks journals of the volume")),
            None => Ok(loaded),
        });
    let Loaded {
        namespace, rebuilt, ..
    } = loaded.inspect_err(|_| opened.store.stop())?;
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

/// Verifies the committed journals back to the newest checkpoint, and returns the head that they form. A normal
/// recovery would fetch a damaged journal again.
fn verify_committed_journals(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    names: &[DatafileName],
) -> Result<Head, MountError> {
    let mut head = Head::default();
    let is_committed =
        |name: &&DatafileName| (name.stream, name.stage) == (Stream::Meta, Stage::Pushed);
    for name in names.iter().rev().filter(is_committed) {
        let file = MetaDatafile {
            id: name.id,
            path: dir.datafile(*name),
        };
        let mut is_checkpoint = false;
        let scan = visit(media, &file, |frame| {
            is_checkpoint |= frame.kind == KIND_CHECKPOINT_BEGIN;
            Ok(())
        });
        if !scan.is_ok_and(|scan| scan.ends_marked && scan.torn_bytes_cut == 0) {
            return Err(unusable(
                dir,
                &format!("its copy {} is damaged", name.file_name()),
            ));
        }
        head.datafile = head.datafile.max(name.id);
        head.recover_from = name.id;
        if is_checkpoint {
            break;
        }
    }
    Ok(head)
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
