//! Staging: starts and ends the one `qsfs mount` that a volume has on a node.
//!
//! ```text
//! STATE/staged/NAME    the request, from before the mount until after its end
//! STATE/published/     the requests of the pods, until their changes are pushed
//! STATE/mounts/ID/     kit, cluster file and state directory of the mount
//! ```

use crate::kit_files::{KIT, create_private_dir, save_kit};
use crate::requests::{is_read_only, is_shared, name, path, unsupported};
use crate::v1 as csi;
use crate::volume_dir::VolumeDir;
use anyhow::{Context as _, Result, bail};
use nix::mount::{MntFlags, umount2};
use prost::Message as _;
use qsfs_admin::program;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_volume::kit::RecoveryKit;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use tonic::Status;

pub(crate) struct Mounts {
    pub(crate) dir: PathBuf,
    pub(crate) cache_bytes: u64,
    /// The addresses of metad that mounts try before those of their kits.
    pub(crate) given_addresses: Vec<String>,
}

/// The mount options that only shared mounts accept.
const SHARED_OPTIONS: [&str; 3] = ["leader_async", "write_behind", "never_lead"];

/// A volume that is or was staged.
pub(crate) struct StagedVolume {
    pub(crate) request: csi::NodeStageVolumeRequest,
    pub(crate) kit: RecoveryKit,
    pub(crate) dir: VolumeDir,
}

/// Whether a volume is mounted at this path, even if the process of the mount is dead.
pub(crate) fn is_mounted(path: impl AsRef<Path>) -> bool {
    MountedVolume::find(path.as_ref()).is_some()
}

/// The entries of a directory that may not exist yet.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    // A name that ends with `.new` is a temporary file of `atomic_file`.
    entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_none_or(|end| end != "new"))
}

impl StagedVolume {
    /// Returns the request that unstages the volume.
    pub(crate) fn location(&self) -> csi::NodeUnstageVolumeRequest {
        csi::NodeUnstageVolumeRequest {
            volume_id: self.request.volume_id.clone(),
            staging_target_path: self.request.staging_target_path.clone(),
        }
    }

    /// Pushes everything and ends the mount. The mount stays if the push fails.
    async fn end(&self) -> Result<()> {
        let (_lock, path) = (self.dir.lock()?, self.request.staging_target_path.as_str());
        if self.dir.report().await?.is_some() {
            self.dir.push().await?;
        }
        while is_mounted(path) {
            // This also ends the copies of the mount that other containers have, which would keep its process running.
            umount2(path, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH)
                .with_context(|| format!("unmounting {path}"))?;
        }
        self.dir.wait_until_unused().map(drop)
    }
}

impl Mounts {
    fn request_file(&self, volume: &str) -> Result<PathBuf> {
        Ok(self.dir.join("staged").join(name(volume)?))
    }

    fn volume_of(&self, request: csi::NodeStageVolumeRequest) -> Result<StagedVolume, Status> {
        let text = request.secrets.get(KIT).ok_or_else(|| Status::invalid_argument(
                "the recovery kit is missing; the storage class needs csi.storage.k8s.io/node-stage-secret-name"))?;
        let kit = RecoveryKit::parse(text, Path::new("in the secret"))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        // A read-only mount gets a separate directory, because it must neither show nor delete the changes that a
        // fenced writer has left on this node.
        let suffix = if request.volume_capability.as_ref().is_some_and(is_read_only) {
            ".ro"
        } else {
            ""
        };
        Ok(StagedVolume {
            dir: VolumeDir(self.dir.join(format!("mounts/{}{suffix}", kit.volume_id))),
            kit,
            request,
        })
    }

    pub(crate) fn find(&self, volume: &str) -> Result<Option<StagedVolume>> {
        match fs::read(self.request_file(volume)?) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(
                self.volume_of(csi::NodeStageVolumeRequest::decode(&bytes?[..])?)?,
            )),
        }
    }

    /// All staged volumes whose requests can be read.
    pub(crate) fn staged(&self) -> Vec<StagedVolume> {
        let find = |file: PathBuf| self.find(file.file_name()?.to_str()?).ok()?;
        entries(&self.dir.join("staged")).filter_map(find).collect()
    }

    /// The directories of volumes that are no longer staged.
    pub(crate) fn left_behind(&self) -> Vec<VolumeDir> {
        // The directories are listed first, because a request is written before its directory is created.
        let mut dirs: Vec<_> = entries(&self.dir.join("mounts")).map(VolumeDir).collect();
        let staged = self.staged();
        dirs.retain(|dir| staged.iter().all(|volume| volume.dir != *dir));
        dirs
    }

    fn publish_file(&self, target: &str) -> PathBuf {
        self.dir
            .join(format!("published/{}", blake3::hash(target.as_bytes())))
    }

    pub(crate) fn note_published(&self, request: &csi::NodePublishVolumeRequest) -> Result<()> {
        create_private_dir(&self.dir.join("published"))?;
        let file = self.publish_file(&request.target_path);
        Ok(atomic_file::replace(
            &file,
            &request.encode_to_vec(),
            FileMode::Private,
        )?)
    }

    pub(crate) fn note_unpublished(&self, target: &str) -> Result<()> {
        match fs::remove_file(self.publish_file(target)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Returns the publish requests of the pods that use a volume, or whose changes are still being pushed.
    pub(crate) fn published(&self, volume: &StagedVolume) -> Vec<csi::NodePublishVolumeRequest> {
        let read = |file| csi::NodePublishVolumeRequest::decode(&fs::read(file).ok()?[..]).ok();
        let all = entries(&self.dir.join("published")).filter_map(read);
        all.filter(|request| request.volume_id == volume.request.volume_id)
            .collect()
    }

    /// Whether the kubelet may still use the staging path. After a reboot nothing is mounted. The kubelet then stages
    /// the volumes that it needs again, but may never unstage the others.
    pub(crate) fn is_wanted(&self, volume: &StagedVolume) -> bool {
        is_mounted(&volume.request.staging_target_path)
            || self
                .published(volume)
                .iter()
                .any(|pod| is_mounted(&pod.target_path))
    }

    /// Replaces the process of a running mount with a process that this driver starts.
    pub(crate) async fn replace(&self, volume: &StagedVolume) -> Result<()> {
        self.mount(volume, &["--replace"]).await
    }

    /// Starts the mount, always without `--takeover`: the lease of a dead node expires by itself, and a living writer
    /// must keep the volume.
    async fn mount(&self, volume: &StagedVolume, arguments: &[&str]) -> Result<()> {
        let capability = volume.request.volume_capability.clone().unwrap_or_default();
        let mut options = capability.mount.clone().unwrap_or_default().mount_flags;
        // One storage class can serve claims of all access modes.
        options
            .retain(|option| is_shared(&capability) || !SHARED_OPTIONS.contains(&option.as_str()));
        options.push("allow_other".into());
        options.extend(is_read_only(&capability).then(|| "ro".into()));
        options.extend(is_shared(&capability).then(|| "shared".into()));
        let name = volume
            .request
            .volume_id
            .parse::<qsfs_zstor::id::VolumeName>()
            .map_err(|error| Status::not_found(error.to_string()))?;
        fs::create_dir_all(&volume.request.staging_target_path).or_else(|error| {
            if is_mounted(&volume.request.staging_target_path) {
                Ok(())
            } else {
                Err(error)
            }
        })?;
        let lock = volume.dir.lock()?;
        let (kit, cluster) = save_kit(&volume.kit, &volume.dir.0, &self.given_addresses)?;
        volume.dir.note_shared(is_shared(&capability))?;
        let mut command = program::with_cluster(
            &cluster,
            &["mount", name.as_str(), &volume.request.staging_target_path],
        )?;
        command
            .arg(format!("-o={}", options.join(",")))
            .arg(format!("--cache-limit={}", self.cache_bytes))
            .args(arguments)
            .arg("--kit")
            .arg(kit)
            .arg("--state-dir")
            .arg(volume.dir.state().root());
        program::run(command.stdin(lock)).await.map(drop)
    }

    /// Mounts a volume at its staging path. A mount there that is dead or fenced is replaced, except that a
    /// fenced shared mount stays: it rejoins the other mounts by itself, and its pods keep running.
    pub(crate) async fn stage(&self, request: &csi::NodeStageVolumeRequest) -> Result<()> {
        path(&request.staging_target_path)?;
        if let Some(why) = unsupported(request.volume_capability.as_slice())? {
            bail!(Status::failed_precondition(why));
        }
        let volume = self.volume_of(request.clone())?;
        let former = self.find(&request.volume_id)?;
        if let Some(former) = &former {
            former.dir.lock()?;
            if let Some(report) = former.dir.report().await?
                && is_mounted(&former.request.staging_target_path)
            {
                if (
                    &former.request.staging_target_path,
                    &former.request.volume_capability,
                ) != (&request.staging_target_path, &request.volume_capability)
                {
                    bail!(Status::already_exists(format!(
                        "the volume is staged in another way, at {}",
                        former.request.staging_target_path
                    )));
                }
                if report.fenced_by.is_none() || report.shared.is_some() {
                    return Ok(());
                }
                former.end().await?;
            }
        }
        let file = self.request_file(&request.volume_id)?;
        let is_new = !volume.dir.0.try_exists()?;
        create_private_dir(&self.dir.join("staged"))?;
        atomic_file::replace(&file, &request.encode_to_vec(), FileMode::Private)?;
        let mounted = self.mount(&volume, &[]).await;
        // Clean up after a failed first mount. Kubernetes does not unstage after a refusal, so the key would otherwise
        // stay on this node.
        if mounted.is_err() && is_new && !is_mounted(&request.staging_target_path) {
            fs::remove_dir_all(&volume.dir.0)?;
            fs::remove_file(file)?;
        }
        mounted
    }

    pub(crate) async fn unstage(&self, request: &csi::NodeUnstageVolumeRequest) -> Result<()> {
        path(&request.staging_target_path)?;
        let Some(volume) = self
            .find(&request.volume_id)?
            .filter(|volume| volume.request.staging_target_path == request.staging_target_path)
        else {
            return Ok(());
        };
        volume.end().await?;
        volume.dir.vacate().await?;
        for pod in self.published(&volume) {
            self.note_unpublished(&pod.target_path)?;
        }
        Ok(fs::remove_file(self.request_file(&request.volume_id)?)?)
    }
}
