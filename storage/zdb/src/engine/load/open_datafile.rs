//! Opens one datafile of a namespace and adds its entries to the index.

use super::index_loader::IndexLoader;
use crate::engine::EngineError;
use crate::engine::damage::DamageReport;
use crate::engine::entry::NamespaceCounters;
use crate::engine::header_copies::HeaderCopies;
use crate::engine::manifest::ManifestEntry;
use crate::engine::snapshot::DatafileSnapshot;
use crate::engine::store::file_header;
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileId, FILE_HEADER_BYTES, Tail};
use qsfs_disk::media::Media;
use std::path::Path;
use std::sync::Arc;

pub(super) struct OpenedDatafile {
    pub(super) datafile: Datafile,
    pub(super) snapshot: Option<DatafileSnapshot>,
    pub(super) writable: bool,
}

pub(super) fn open_file(
    media: &Arc<dyn Media>,
    path: &Path,
    (number, listed): (u32, ManifestEntry),
    loader: &mut IndexLoader<'_>,
) -> Result<OpenedDatafile, DatafileError> {
    loader.header_copies = HeaderCopies::default();
    let header = file_header(number);
    let snapshot = DatafileSnapshot::open(media, loader.dir, number);
    let salt = match (listed.salt, &snapshot) {
        (0, Some(snapshot)) => snapshot.salt(),
        (salt, _) => salt,
    };
    let identified = identify(media, path, (number, salt), loader)?;
    let snapshot = snapshot.filter(|snapshot| snapshot.salt() == identified.salt);
    let covered = snapshot.as_ref().map_or(0, DatafileSnapshot::covered);
    let from = covered.min(identified.bytes);
    let counters = snapshot.as_ref().map(DatafileSnapshot::counters);
    loader.datafile_counters = loader.since_flush(counters.unwrap_or(NamespaceCounters::FIRST));
    let (datafile, report) = Datafile::open_behind(
        media,
        path,
        header,
        Tail::Keep,
        (from, listed.durable_bytes),
        &mut |frame| {
            loader.scan_frame(number, frame);
        },
    )?;
    let there = report.length.max(from);
    let wanted = covered.max(listed.durable_bytes);
    if there < wanted {
        loader.damaged.push(DamageReport {
            path: path.to_owned(),
            offset: there,
            bytes: wanted - there,
            key: None,
        });
    }
    if report.torn_bytes_cut > 0 {
        tracing::info!(
            path = %path.display(),
            bytes = report.torn_bytes_cut,
            "cut writes that were never acknowledged"
        );
    }
    loader.add_damage(number, &datafile.reader(), from, &report.damaged)?;
    if let Some(snapshot) = &snapshot {
        loader.add_snapshot(snapshot)?;
    }
    Ok(OpenedDatafile {
        datafile,
        snapshot,
        writable: there >= wanted,
    })
}

/// Read the identity of a datafile. If its header is lost but `salt` is known (not 0), write the
/// header again, which makes the other entries readable.
fn identify(
    media: &Arc<dyn Media>,
    path: &Path,
    (number, salt): (u32, u32),
    loader: &mut IndexLoader<'_>,
) -> Result<DatafileId, DatafileError> {
    let header = file_header(number);
    let lost = match Datafile::identify(media, path, header) {
        Err(lost @ DatafileError::NoHeader { .. }) => lost,
        identified => return identified,
    };
    let is_whole = matches!(
        lost,
        DatafileError::NoHeader {
            never_born: false,
            ..
        }
    );
    if salt == 0 || !is_whole {
        return Err(lost);
    }
    if let Err(error) = Datafile::renew_header(media, path, header, salt) {
        tracing::warn!(path = %path.display(), %error, "the header of a datafile is lost and cannot be written again");
        return Err(lost);
    }
    loader.damaged.push(DamageReport {
        path: path.to_owned(),
        offset: 0,
        bytes: FILE_HEADER_BYTES,
        key: None,
    });
    Datafile::identify(media, path, header)
}

/// Handle a datafile without a valid header; nothing in it can be verified. `bytes` is its length
/// now or before, or `None` if it never had entries.
pub(super) fn handle_missing_header(
    media: &Arc<dyn Media>,
    path: &Path,
    (number, bytes): (u32, Option<u64>),
    loader: &mut IndexLoader<'_>,
) -> Result<(), EngineError> {
    if let Some(bytes) = bytes {
        // Report the file and leave it in place.
        return loader.add_missing_datafile(media, number, bytes);
    }
    media
        .remove(path)
        .map_err(EngineError::io("remove", path))?;
    media
        .sync_dir(loader.dir)
        .map_err(EngineError::io("sync directory", loader.dir))
}
