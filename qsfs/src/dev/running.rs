//! Finds the dev cluster for a command that was given no `--data-dir`.

use super::layout::DevLayout;
use anyhow::bail;
use qsfs_proto::context::CONTEXT_VARIABLE;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Returns the data directory of the dev cluster to which a process of this user belongs. Such a process is recognised
/// by its standard error, which is `D/NAME/log`.
fn cluster_of(process: &Path) -> Option<PathBuf> {
    let is_own = process.metadata().ok()?.uid() == nix::unistd::geteuid().as_raw();
    let log = process
        .join("fd/2")
        .read_link()
        .ok()
        .filter(|log| is_own && log.ends_with("log"))?;
    log.ancestors()
        .nth(2)
        .filter(|dir| DevLayout::exists(dir))
        .map(Path::to_owned)
}

pub(super) fn find() -> anyhow::Result<DevLayout> {
    let named = std::env::var_os(CONTEXT_VARIABLE).and_then(|file| std::path::absolute(file).ok());
    if let Some(dir) = named
        .as_deref()
        .and_then(Path::parent)
        .filter(|dir| DevLayout::exists(dir))
    {
        return DevLayout::load(dir);
    }
    let processes = Path::new("/proc").read_dir()?.flatten();
    let dirs: BTreeSet<_> = processes
        .filter_map(|process| cluster_of(&process.path()))
        .collect();
    match Vec::from_iter(dirs).as_slice() {
        [dir] => DevLayout::load(dir),
        [] => bail!(
            "no dev cluster is running; start one with `qsfs dev DIR`, or give a stopped one with --data-dir"
        ),
        several => {
            bail!("several dev clusters are running; choose one with --data-dir: {several:?}")
        }
    }
}
