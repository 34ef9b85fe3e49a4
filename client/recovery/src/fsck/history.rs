//! Detects a volume in which two histories are mixed. Writers of older versions could leave such a volume after a fork.
//!
//! The shards of such a volume are intact. But its journals hold an operation twice, or a datafile does not have the
//! bytes that the journal describes.

use qsfs_fs::namespace::Operation;
use qsfs_fs::store_api::DataExtent;
use qsfs_volume::error::MountError;
use qsfs_volume::recover::replay::{MetaDatafile, visit};
use qsfs_volume::session::Session;
use qsfs_volume::store::append::KIND_RECORD;
use qsfs_volume::store::layout::Stage;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::{BTreeMap, BTreeSet};

/// The first and the last extent of a datafile in the newest journal that refers to it. Older journals may
/// refer to a released datafile whose id an older version has used again.
type ExtentSamples = BTreeMap<DatafileId, [DataExtent; 2]>;

/// Adds the contradictions in the journals since the checkpoint to `problems`, and returns the datafiles whose bytes
/// differ from what the journal says.
///
/// For `read_percent` percent of the live datafiles, the first and the last extent are read, and each is checked
/// against its checksum in the journal. `stored_crc` reads an extent and returns its checksum, or `None` if it skips
/// the extent.
pub(super) async fn check(
    session: &Session,
    read_percent: f64,
    stored_crc: impl AsyncFn(DataExtent) -> Option<u32>,
    problems: &mut Vec<String>,
) -> Result<BTreeSet<DatafileId>, MountError> {
    let mut foreign = BTreeSet::new();
    for (id, extents) in scan_journals(session, problems)? {
        let is_live = session.filesystem.namespace().live_bytes(id)? > 0;
        if !is_live || rand::random_range(0.0..100.0) >= read_percent {
            continue;
        }
        let [first, last] = extents;
        for extent in [first].into_iter().chain((last != first).then_some(last)) {
            if stored_crc(extent)
                .await
                .is_some_and(|crc| crc != extent.crc)
            {
                foreign.insert(id);
            }
        }
    }
    problems.extend(foreign.iter().map(|id| {
        format!("datafile {id}: it has other bytes than were written to the files that use it")
    }));
    Ok(foreign)
}

fn scan_journals(
    session: &Session,
    problems: &mut Vec<String>,
) -> Result<ExtentSamples, MountError> {
    let store = session.local();
    let mut samples = ExtentSamples::new();
    let mut last = 0;
    for file in store.catalog().at(Stream::Meta, Stage::Pushed) {
        let journal = MetaDatafile {
            id: file.name.id,
            path: store.path_of(&file),
        };
        let mut named = ExtentSamples::new();
        let mut repeated = None;
        visit(store.media(), &journal, |frame| {
            if frame.kind != KIND_RECORD {
                return Ok(());
            }
            let operation = Operation::decode(frame.payload)?;
            if operation.sequence <= last {
                repeated.get_or_insert(operation.sequence);
            }
            last = last.max(operation.sequence);
            for extent in &operation.all_extents() {
                named.entry(extent.datafile).or_insert([*extent; 2])[1] = *extent;
            }
            Ok(())
        })?;
        samples.extend(named);
        problems.extend(repeated.map(|sequence| {
            format!(
                "journal {} repeats operation {sequence} of an earlier journal: two writers have continued the same \
                 state, and files that were written since may be wrong",
                journal.id
            )
        }));
    }
    Ok(samples)
}
