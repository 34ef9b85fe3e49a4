//! Keeps the datafiles that a fenced writer had not pushed. They are neither deleted nor merged into the volume.

use super::io_error;
use super::layout::{DatafileName, Stage, StateDir};
use super::open::{local_names, names_in};
use super::{parity, synced_point};
use crate::store::saved_records;
use qsfs_disk::media::Media;
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::id::Stream;
use std::path::PathBuf;
use std::sync::Arc;

/// Moves the datafiles that were not pushed to `aside/LABEL/` with their checksums, and returns their paths. Does
/// nothing if all are pushed.
///
/// Also moves what is needed to read these datafiles. That is the older journals, which hold the file names, and the
/// committed data that metad has dropped (`released`) or will drop because no committed journal refers to it.
pub fn set_aside(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    label: &str,
    released: impl Fn(&DatafileName) -> bool,
) -> Result<Vec<PathBuf>, StoreError> {
    let target = dir.aside().join(label);
    synced_point::forget(media, dir)
        .map_err(|source| io_error("remove", &dir.synced_point(), source))?;
    let names = local_names(media, dir)?;
    // The target has files already if an earlier call was interrupted, or if the mount moved them when it ended.
    let before = names_in(media, &target)?;
    let has_unpushed = names.iter().any(|name| name.stage != Stage::Pushed);
    if before.is_empty() && !has_unpushed {
        return Ok(Vec::new());
    }
    let pushed = |name: &&DatafileName| (name.stream, name.stage) == (Stream::Meta, Stage::Pushed);
    let head = names.iter().chain(&before).filter(pushed).max().copied();
    let goes = |name: &&DatafileName| match name.stream {
        // If nothing is unpushed, the journals were fetched after an earlier call. They belong to the volume's current
        // history and stay.
        Stream::Meta => has_unpushed,
        Stream::Data => {
            name.stage != Stage::Pushed
                || head.is_none_or(|head| name.id > head.id)
                || released(name)
        }
    };
    media
        .create_dir_all(&target)
        .map_err(|source| io_error("create", &target, source))?;
    saved_records::keep_in(dir, &target);
    let mut moved = Vec::new();
    for name in names.iter().filter(goes) {
        let from = dir.datafile(*name);
        let to = target.join(name.file_name());
        let side = dir.page_sums(name.id);
        if name.stream == Stream::Data && media.exists(&side) {
            let to = target.join(side.file_name().unwrap_or_default());
            media
                .rename(&side, &to)
                .map_err(|source| io_error("move aside", &side, source))?;
        }
        media
            .rename(&from, &to)
            .map_err(|source| io_error("move aside", &from, source))?;
        if name.stage != Stage::Pushed {
            // The parity of a small datafile is its plain text, which must not outlive a discard.
            parity::remove(&**media, dir, name.id);
            moved.push(to);
        }
    }
    for path in [&target, &dir.datafiles()] {
        media
            .sync_dir(path)
            .map_err(|source| io_error("sync directory", path, source))?;
    }
    Ok(moved)
}
