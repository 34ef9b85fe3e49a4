//! What a shared mount with write-behind leaves in its state directory.

use crate::store::layout::StateDir;
use qsfs_shared::internal::STRANDED_PREFIX;
use std::path::{Path, PathBuf};

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Whether a mount has left a queue, which the next shared mount sends.
pub(crate) fn has_queue(dir: &StateDir) -> bool {
    entries(&dir.write_behind()).any(|path| path.is_file())
}

/// Returns the directories with the files whose queued changes are stranded.
pub fn stranded_trees(dir: &StateDir) -> Vec<PathBuf> {
    let is_tree = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(STRANDED_PREFIX))
    };
    let mut trees: Vec<_> = entries(&dir.aside()).filter(is_tree).collect();
    trees.sort();
    trees
}
