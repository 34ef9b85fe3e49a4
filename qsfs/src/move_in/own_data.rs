//! Recognises what must not move into a volume, because QSFS needs it to serve or open that volume.

use qsfs_agent::internal::MARKER_FILE;
use qsfs_volume::kit::RecoveryKit;
use std::fs::Metadata;
use std::path::{Path, PathBuf};

/// A directory that has both names belongs to a machine, a metadata node, an agent or a mount.
const SIGNS: [[&str; 2]; 4] = [
    ["machine.toml", "machine.lock"],
    ["node.toml", "identity"],
    ["agent.toml", "identity"],
    ["client.toml", "datafiles"],
];
const KIT_BYTES_MAX: u64 = 1 << 20;

pub(super) struct OwnData {
    directories: Vec<PathBuf>,
}

impl OwnData {
    pub(super) fn new(state_dir: &Path) -> Self {
        let cluster_file = qsfs_admin::cluster_file::user_path().ok();
        let configuration = cluster_file.as_deref().and_then(Path::parent);
        let data = Path::new(crate::machine::DATA_DIR);
        let directories = [state_dir, data].into_iter().chain(configuration);
        Self {
            directories: directories
                .filter_map(|dir| dir.canonicalize().ok())
                .collect(),
        }
    }

    pub(super) fn has_directory(&self, dir: &Path) -> bool {
        let has = |name: &&str| dir.join(name).exists();
        has(&MARKER_FILE)
            || SIGNS.iter().any(|names| names.iter().all(has))
            || self.directories.iter().any(|own| own == dir)
    }
}

/// Whether this is a recovery kit. Only files with "kit" in their names are read to find that out.
pub(super) fn is_kit(path: &Path, found: &Metadata) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    found.is_file()
        && found.len() <= KIT_BYTES_MAX
        && name.to_lowercase().contains("kit")
        && RecoveryKit::load(path).is_ok()
}
