//! Makes sure that copies are safe, and only then removes their originals.

use super::copy;
use crate::control::call_with_progress;
use crate::mount_users::{self, Device};
use qsfs_volume::control::{self, Client, MountLocation, requests};
use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::runtime::Handle;

/// Files that are read back at once. Each small file would otherwise wait for the network alone.
const READERS: usize = 8;

/// A file that has a copy in the volume.
pub(super) struct Copied {
    /// Each hard link of the original, with its name in the volume.
    pub(super) names: Vec<(PathBuf, PathBuf)>,
    /// The original as it was before the copy was made or found.
    pub(super) original: Metadata,
    /// Whether this run has made the copy, so that it may also remove it.
    pub(super) is_own: bool,
}

/// Why an original stays.
#[derive(Debug, thiserror::Error)]
pub(super) enum Kept {
    #[error("a program is changing it")]
    Changed,
    #[error("the volume has another file of that name; rename or remove one of them")]
    Conflict,
    #[error(
        "the volume has an older file of that name; if an interrupted move has left it, remove it from the volume"
    )]
    OlderConflict,
    #[error("it is a hard link of a file whose name is taken in the volume")]
    LinkOfConflict,
    #[error("its copy was different when it was read back")]
    Differs,
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// Fails if the volume was unmounted, so that copies would go to the disk below its mount point.
pub(super) fn check_mounted(mount: &MountLocation) -> anyhow::Result<()> {
    let is_mounted = control::find(&mount.root).is_ok_and(|found| found.socket == mount.socket);
    anyhow::ensure!(
        is_mounted,
        "{} is not mounted any more",
        mount.root.display()
    );
    Ok(())
}

/// Waits until all copies are stored at full policy, and drops what this machine has cached of them.
pub(super) fn store(mount: &MountLocation) -> anyhow::Result<()> {
    check_mounted(mount)?;
    let client = Client::new(mount.socket.clone());
    let sync = requests::Sync {
        timeout_ms: None,
        allow_degraded: false,
    };
    Handle::current().block_on(async {
        crate::write_back::write_back(mount, crate::write_back::CommandDeadline::new(None)).await?;
        call_with_progress("storing", &client, sync).await?;
        client.call(requests::Evict).await?;
        Ok(())
    })
}

impl Copied {
    /// Gives the copy a further name, unless the file that has its first name is evidently somebody else's.
    pub(super) fn link(&self, to: &Path) -> Result<(), Kept> {
        let first = &self.names[0].1;
        let found = first.symlink_metadata()?;
        if !copy::has_attributes_of(&found, &self.original) || found.size() != self.original.size()
        {
            return Err(Kept::LinkOfConflict);
        }
        Ok(fs::hard_link(first, to)?)
    }

    fn compare(&self) -> Result<(), Kept> {
        let mut compared = BTreeSet::new();
        for (from, to) in &self.names {
            if compared.insert(to.symlink_metadata()?.ino())
                && !copy::is_equal(from, &self.original, to)?
            {
                return Err(if self.is_own {
                    Kept::Differs
                } else if to.symlink_metadata()?.modified()? < self.original.modified()? {
                    Kept::OlderConflict
                } else {
                    Kept::Conflict
                });
            }
        }
        Ok(())
    }

    /// Removes the original if the comparison has passed, and if it still holds.
    fn remove_original(
        &self,
        compared: Result<(), Kept>,
        written: &BTreeSet<u64>,
    ) -> Result<(), Kept> {
        let is_at_rest = !written.contains(&self.original.ino())
            && self
                .names
                .iter()
                .all(|(from, _)| copy::is_unchanged(from, &self.original));
        let checked = if is_at_rest {
            compared
        } else {
            Err(Kept::Changed)
        };
        // An outdated copy would be a conflict for the next run. It stays if the original is gone.
        if self.is_own && matches!(checked, Err(Kept::Changed | Kept::Differs)) {
            for (_, to) in self
                .names
                .iter()
                .filter(|(from, _)| from.symlink_metadata().is_ok())
            {
                fs::remove_file(to)?;
            }
        }
        checked?;
        Ok(self
            .names
            .iter()
            .try_for_each(|(from, _)| fs::remove_file(from))?)
    }
}

/// Reads the stored copies back, and removes each original whose copy is equal. `device` has the originals.
pub(super) fn remove_originals(files: &[Copied], device: Device) -> Vec<Result<(), Kept>> {
    let results: Vec<OnceLock<Result<(), Kept>>> = files.iter().map(|_| OnceLock::new()).collect();
    let next = AtomicUsize::new(0);
    std::thread::scope(|threads| {
        for _ in 0..READERS {
            threads.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(file) = files.get(index) else { break };
                    results[index].get_or_init(|| file.compare());
                }
            });
        }
    });
    // What a program writes to a removed file would be lost.
    let open =
        mount_users::written_files(device).filter_map(|link| Some(link.metadata().ok()?.ino()));
    let written: BTreeSet<u64> = open
        .chain(mount_users::mapped_files(device).into_keys())
        .collect();
    let results = results
        .into_iter()
        .map(|result| result.into_inner().expect("every file was compared"));
    files
        .iter()
        .zip(results)
        .map(|(file, compared)| file.remove_original(compared, &written))
        .collect()
}
