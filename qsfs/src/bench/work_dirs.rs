//! The two temporary directories of `qsfs bench`, and the blocking work in them.

use super::workloads::Stop;
use anyhow::Context as _;
use qsfs_admin::write_back;
use qsfs_zstor::random::os_random;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// One directory in the mount, and one on the disk of its state directory.
pub(super) struct WorkDirs {
    pub(super) name: String,
    pub(super) mount: PathBuf,
    pub(super) disk: PathBuf,
    ending: CancellationToken,
    /// The running workload holds this lock, so that it creates no file after the removal.
    working: Arc<Mutex<()>>,
}

impl WorkDirs {
    /// Chooses the paths, and creates nothing yet.
    pub(super) fn new(dir: &Path, state_dir: &Path) -> Self {
        let name = format!("qsfs-bench-{:016x}", os_random::<u64>());
        Self {
            mount: dir.join(&name),
            disk: state_dir.join(&name),
            name,
            ending: CancellationToken::new(),
            working: Arc::default(),
        }
    }

    pub(super) async fn create(&self) -> anyhow::Result<()> {
        for dir in [&self.mount, &self.disk] {
            self.work(dir, Duration::ZERO, |dir, _| {
                DirBuilder::new().mode(0o700).create(dir)
            })
            .await?;
        }
        Ok(())
    }

    /// Runs a workload on a path. The workload is asked to stop after `time`, and when the removal begins.
    pub(super) async fn work<T: Send + 'static>(
        &self,
        path: &Path,
        time: Duration,
        workload: impl FnOnce(&Path, Stop<'_>) -> io::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let working = Arc::clone(&self.working).lock_owned().await;
        let ending = self.ending.clone();
        let until = Instant::now() + time;
        let path = path.to_owned();
        tokio::task::spawn_blocking(move || {
            let _working = working;
            let done = workload(&path, &|| ending.is_cancelled() || Instant::now() >= until);
            done.with_context(|| format!("cannot measure with {}", path.display()))
        })
        .await?
    }

    /// Stops the running workload, and removes both directories.
    pub(super) async fn remove(&self, deadline: Instant) -> anyhow::Result<()> {
        self.ending.cancel();
        // If the mount hangs, half of the time remains for the removal.
        let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let _idle = timeout_at(halfway, self.working.lock()).await;
        let (mount, disk) =
            tokio::join!(remove(&self.mount, deadline), remove(&self.disk, deadline));
        mount.and(disk)
    }
}

async fn remove(dir: &Path, deadline: Instant) -> anyhow::Result<()> {
    let path = dir.to_owned();
    let removed = write_back::run_until(dir, deadline, move || match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    });
    removed
        .await
        .flatten()
        .with_context(|| format!("test files are left; remove {} later", dir.display()))
}
