//! Staging: starts and ends the one `qsfs mount` that a volume has on a node.
//!
//! ```text
//! STATE/staged/NAME    the request, from before the mount until after its end
//! STATE/mounts/ID/     kit, cluster file and state directory of the mount
//! ```

use super::requests::{is_read_only, name, path, unsupported};
use super::{KIT, create_private_dir, save_kit};
use crate::{exit, subcommand};
use anyhow::{Result, bail};
use prost::Message as _;
use qsfs_csi as csi;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_fuse_client::control::{Answer, Client, Report, Request};
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_fuse_client::kit::RecoveryKit;
use qsfs_fuse_client::store::layout::StateDir;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Status;

/// Time for an answer of a mount or the cluster.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(10);

pub(super) struct Mounts {
    pub(super) dir: PathBuf,
    pub(super) cache_bytes: u64,
}

/// A volume that is or was staged.
pub(super) struct StagedVolume {
    pub(super) request: csi::Stage,
    pub(super) kit: RecoveryKit,
    pub(super) dir: PathBuf,
}

/// Also true if the process of the mount is dead.
pub(super) fn is_mounted(path: impl AsRef<Path>) -> bool {
    MountedVolume::find(path.as_ref()).is_some()
}

impl StagedVolume {
    /// `None` if the mount does not run.
    pub(super) async fn report(&self) -> Result<Option<Box<Report>>, Status> {
        let client = Client::new(StateDir::new(self.dir.join("state")).control_socket());
        match tokio::time::timeout(ANSWER_MAX, client.ask(&Request::Report, |_| {})).await {
            Ok(Ok(Answer::Report(report))) => Ok(Some(report)),
            Ok(_) => Ok(None),
            Err(_) => Err(Status::unavailable(
                "the process of the mount does not answer",
            )),
        }
    }

    /// Runs a command on the staging path.
    async fn run(&self, words: &[&str]) -> Result<()> {
        let lock = self.lock()?;
        let (kit, cluster) = save_kit(&self.kit, &self.dir)?;
        let mut command = subcommand::new(&cluster, words)?;
        if words[0] == "mount" {
            command
                .arg("--kit")
                .arg(kit)
                .arg("--state-dir")
                .arg(self.dir.join("state"));
        }
        subcommand::run(command.arg(&self.request.path).stdin(lock))
            .await
            .map(drop)
    }

    /// Commands inherit this lock, because they go on when the driver is killed.
    fn lock(&self) -> Result<File> {
        create_private_dir(&self.dir)?;
        let lock = File::open(&self.dir)?;
        lock.try_lock()
            .map_err(|_| Status::aborted("an earlier mount or unmount is running; try again"))?;
        Ok(lock)
    }

    /// Returns whether everything was pushed.
    async fn unmount(&self) -> Result<bool> {
        match self.run(&["umount"]).await {
            Err(error) if !is_mounted(&self.request.path) => {
                tracing::warn!("{} is kept: {error:#}", self.dir.display());
                Ok(false)
            }
            ended => ended.map(|()| true),
        }
    }
}

impl Mounts {
    fn request_file(&self, volume: &str) -> Result<PathBuf> {
        Ok(self.dir.join("staged").join(name(volume)?))
    }

    fn volume_of(&self, request: csi::Stage) -> Result<StagedVolume, Status> {
        let text = request.secrets.get(KIT).ok_or_else(|| Status::invalid_argument("the recovery kit is missing; the storage class needs csi.storage.k8s.io/node-stage-secret-name"))?;
        let kit = RecoveryKit::parse(text, Path::new("in the secret"))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        // A reader must neither show nor delete what a fenced writer has left here.
        let suffix = if request.capability.as_ref().is_some_and(is_read_only) {
            ".ro"
        } else {
            ""
        };
        Ok(StagedVolume {
            dir: self.dir.join(format!("mounts/{}{suffix}", kit.volume_id)),
            kit,
            request,
        })
    }

    pub(super) fn find(&self, volume: &str) -> Result<Option<StagedVolume>> {
        match fs::read(self.request_file(volume)?) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(self.volume_of(csi::Stage::decode(&bytes?[..])?)?)),
        }
    }

    /// Never with `--takeover`: the lease of a dead node ends by itself, and a living writer must keep the volume.
    async fn mount(&self, volume: &StagedVolume) -> Result<()> {
        let capability = volume.request.capability.clone().unwrap_or_default();
        let mut options = capability.filesystem.clone().unwrap_or_default().options;
        options.push("allow_other".into());
        options.extend(is_read_only(&capability).then(|| "ro".into()));
        let name = volume
            .request
            .volume
            .parse::<qsfs_zstor::id::VolumeName>()
            .map_err(|error| Status::not_found(error.to_string()))?;
        fs::create_dir_all(&volume.request.path).or_else(|error| {
            if is_mounted(&volume.request.path) {
                Ok(())
            } else {
                Err(error)
            }
        })?;
        volume
            .run(&[
                "mount",
                name.as_str(),
                &format!("-o={}", options.join(",")),
                "--cache-limit",
                &self.cache_bytes.to_string(),
            ])
            .await
    }

    /// Also replaces a mount that is dead or fenced.
    pub(super) async fn stage(&self, request: &csi::Stage) -> Result<()> {
        path(&request.path)?;
        if let Some(why) = unsupported(request.capability.as_slice())? {
            bail!(Status::failed_precondition(why));
        }
        let (volume, former) = (
            self.volume_of(request.clone())?,
            self.find(&request.volume)?,
        );
        if let Some(former) = &former {
            former.lock()?;
            if let Some(report) = former.report().await?
                && is_mounted(&former.request.path)
            {
                if (&former.request.path, &former.request.capability)
                    != (&request.path, &request.capability)
                {
                    bail!(Status::already_exists(format!(
                        "the volume is staged in another way, at {}",
                        former.request.path
                    )));
                }
                if report.fenced_by.is_none() {
                    return Ok(());
                }
                former.unmount().await?;
            }
        }
        let (file, is_new) = (self.request_file(&request.volume)?, !volume.dir.exists());
        create_private_dir(&self.dir.join("staged"))?;
        atomic_file::replace(&file, &request.encode_to_vec(), FileMode::Private)?;
        let mounted = self.mount(&volume).await;
        // Kubernetes does not unstage after a refusal, so the key would stay here.
        if mounted.is_err() && is_new && !is_mounted(&request.path) {
            fs::remove_dir_all(&volume.dir)?;
            fs::remove_file(file)?;
        }
        mounted
    }

    pub(super) async fn unstage(&self, request: &csi::VolumePath) -> Result<()> {
        path(&request.path)?;
        let Some(volume) = self
            .find(&request.volume)?
            .filter(|volume| volume.request.path == request.path)
        else {
            return Ok(());
        };
        volume.lock()?;
        // A mount that died may have data that nobody else has.
        if volume.report().await?.is_none()
            && let Err(error) = self.mount(&volume).await
            && ![exit::HELD, exit::NO_SUCH_VOLUME, exit::WRONG_KEY].contains(&exit::code_of(&error))
        {
            return Err(error);
        }
        let is_pushed = volume.unmount().await?;
        if is_pushed && !volume.dir.join("state/aside").exists() {
            fs::remove_dir_all(&volume.dir)?;
        }
        Ok(fs::remove_file(self.request_file(&request.volume)?)?)
    }
}
