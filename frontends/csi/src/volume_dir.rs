//! The directory of one volume on a node, with the kit and the state directory of the mount. The directory is never
//! removed while it has the only copy of a change.

use crate::kit_files::create_private_dir;
use anyhow::Result;
use qsfs_admin::CommandError;
use qsfs_admin::last_push::{self, PushOutcome};
use qsfs_admin::local_volume;
use qsfs_admin::local_volume::VolumeFiles;
use qsfs_admin::stranded::{connect, report as report_stranded};
use qsfs_proto::ErrorKind;
use qsfs_volume::control::requests::Call;
use qsfs_volume::control::{Client, Report, requests};
use qsfs_volume::error::MountError;
use qsfs_volume::state::{ClientFile, StateLock, lock};
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::{SharedVolume, stranded};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tonic::Status;

/// The timeout for an answer from a mount or from the cluster.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The maximum time to wait for the process of a mount to end after its last push.
const END_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VolumeDir(pub(crate) PathBuf);

impl VolumeDir {
    pub(crate) fn state(&self) -> StateDir {
        StateDir::new(self.0.join("state"))
    }

    pub(crate) fn cluster_file(&self) -> PathBuf {
        self.0.join("cluster.toml")
    }

    /// The path of a marker that exists if the last mount was shared.
    fn shared_marker(&self) -> PathBuf {
        self.0.join("shared")
    }

    pub(crate) fn note_shared(&self, is_shared: bool) -> Result<()> {
        let marker = self.shared_marker();
        if is_shared {
            fs::write(marker, "")?;
        } else if marker.exists() {
            fs::remove_file(marker)?;
        }
        Ok(())
    }

    fn client(&self) -> Client {
        Client::new(self.state().control_socket())
    }

    /// Locks the directory against concurrent mounts and unmounts. Child processes inherit this lock, because they keep
    /// running when the driver is killed.
    pub(crate) fn lock(&self) -> Result<File> {
        create_private_dir(&self.0)?;
        let lock = File::open(&self.0)?;
        lock.try_lock()
            .map_err(|_| Status::aborted("an earlier mount or unmount is running; try again"))?;
        Ok(lock)
    }

    /// Asks the mount, and returns `None` if it does not run.
    pub(crate) async fn ask<C: Call>(&self, request: C) -> Result<Option<C::Output>, Status> {
        let answer = tokio::time::timeout(ANSWER_MAX, self.client().call(request)).await;
        answer
            .map(Result::ok)
            .map_err(|_| Status::unavailable("the process of the mount does not answer"))
    }

    /// Returns the state of the mount, or `None` if it does not run.
    pub(crate) async fn report(&self) -> Result<Option<Report>, Status> {
        self.ask(requests::Report).await
    }

    pub(crate) fn has_unpushed(&self) -> Result<bool> {
        Ok(stranded::has_unpushed(&self.state())?)
    }

    /// Whether the directory has changes that only an admin may delete.
    pub(crate) fn has_own_changes(&self) -> Result<bool> {
        Ok(self.state().aside().try_exists()? || self.has_unpushed()?)
    }

    /// Returns when the running mount has pushed everything. After a takeover the mount cannot push, and metad is told
    /// of the stranded data instead.
    pub(crate) async fn push(&self) -> Result<()> {
        let pushed = last_push::run(&self.client(), |_| {}).await;
        // Use the same error kind whatever reason the mount gives, so that Kubernetes regards the call as half done and
        // repeats it.
        match pushed
            .map_err(|error| CommandError::new(ErrorKind::Other, qsfs_admin::message(&error)))?
        {
            PushOutcome::Pushed => Ok(()),
            PushOutcome::Fenced => self.report_stranded().await,
        }
    }

    pub(crate) async fn report_stranded(&self) -> Result<()> {
        report_stranded(&self.state(), Some(&self.cluster_file())).await
    }

    /// Waits until no process has the state directory. Blocking.
    pub(crate) fn wait_until_unused(&self) -> Result<StateLock> {
        let begun = Instant::now();
        loop {
            match lock(&self.state()) {
                Err(MountError::StateDirBusy(_)) if begun.elapsed() < END_MAX => {}
                locked => return Ok(locked?),
            }
        }
    }

    /// Pushes the changes that a former mount has left, and removes the directory. If some changes can no longer be
    /// pushed, the directory stays, and the changes are reported to metad as stranded data.
    pub(crate) async fn vacate(&self) -> Result<()> {
        let _lock = self.lock()?;
        drop(self.wait_until_unused()?);
        if self.has_unpushed()? {
            match self.push_unmounted().await {
                Err(error)
                    if matches!(
                        qsfs_admin::kind_of(&error),
                        ErrorKind::Held | ErrorKind::WrongKey
                    ) =>
                {
                    self.keep_aside()?
                }
                // Keep the changes, because the volume may be undeleted.
                Err(error) if qsfs_admin::kind_of(&error) == ErrorKind::NoSuchVolume => {}
                pushed => pushed?,
            }
        }
        self.report_stranded().await?;
        if self.has_own_changes()? {
            let state = self.state().root().display().to_string();
            tracing::warn!(
                "{state} has changes that were not pushed, and stays until `qsfs cache discard` is run on it"
            );
            return Ok(());
        }
        Ok(fs::remove_dir_all(&self.0)?)
    }

    async fn push_unmounted(&self) -> Result<()> {
        let state = self.state();
        let cluster = self.cluster_file();
        let (connection, kit) = connect(&state, Some(&cluster))?;
        let name = connection.client().volume_by_id(kit.volume_id).await?.name;
        let files = VolumeFiles {
            kit: None,
            state_dir: Some(state.root()),
            cluster: Some(&cluster),
        };
        let options = local_volume::options(&name.as_str().parse()?, files)?;
        if self.shared_marker().exists() {
            // A writer that is not shared would make the volume read-only for the pods on other nodes.
            return Ok(Box::pin(SharedVolume::finish_killed_mount(options)).await?);
        }
        Box::pin(local_volume::with_session(options, async |_| ())).await
    }

    fn keep_aside(&self) -> Result<()> {
        let state = self.state();
        let lock = self.wait_until_unused()?;
        let epoch = ClientFile::load(&state)?.map(|file| file.epoch());
        Ok(stranded::keep_aside(
            &state,
            epoch.unwrap_or_default(),
            &lock,
        )?)
    }
}
