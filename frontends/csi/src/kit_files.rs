//! The places where the driver keeps a recovery kit: a secret, and a directory that only the driver's user can read.

use anyhow::Context as _;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The field of a secret that holds the recovery kit.
pub(crate) const KIT: &str = "kit";

pub(crate) fn create_private_dir(dir: &Path) -> anyhow::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("creating {}", dir.display()))
}

/// Writes a kit, and a cluster file with its certificate, to a directory. Returns their paths. The cluster file
/// lists the given addresses first.
pub(crate) fn save_kit(
    kit: &qsfs_volume::kit::RecoveryKit,
    dir: &Path,
    given_addresses: &[String],
) -> anyhow::Result<(PathBuf, PathBuf)> {
    let files = (dir.join("volume.kit"), dir.join("cluster.toml"));
    create_private_dir(dir)?;
    kit.save(&files.0)?;
    let endpoints = qsfs_proto::internal::given_first(given_addresses, &kit.endpoints);
    kit.context().with_endpoints(endpoints).save(&files.1)?;
    Ok(files)
}
