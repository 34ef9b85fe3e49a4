//! The calls of a node. Each pod gets a bind mount of the staged volume.

use crate::calls::is_refusal;
use crate::mounts::{Mounts, StagedVolume, is_mounted};
use crate::problems::{self, Problem};
use crate::requests::{is_read_only, mode, path, unsupported};
use crate::v1::volume_capability::access_mode::Mode;
use crate::v1::volume_usage::Unit;
use crate::v1::{self as csi, node_client::NodeClient};
use anyhow::{Context as _, Result, bail};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::{FsFlags, statvfs};
use qsfs_fuse_client::fuse::MountedVolume;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use tonic::{Status, transport::Channel};

pub(crate) struct NodeDriver {
    pub(crate) id: String,
    pub(crate) mounter: Option<PathBuf>,
    pub(crate) mounts: Mounts,
}

async fn connect(mounter: &Path) -> Result<NodeClient<Channel>> {
    let address = format!("unix://{}", mounter.display());
    NodeClient::connect(address.clone())
        .await
        .with_context(|| format!("connecting to the pod qsfs-mounts of this node at {address}"))
}

fn bind(from: &Path, to: &Path, flags: MsFlags) -> Result<()> {
    mount(
        Some(from),
        to,
        None::<&str>,
        MsFlags::MS_BIND | flags,
        None::<&str>,
    )
    .with_context(|| format!("mounting at {}", to.display()))
}

fn detach(path: &Path) -> Result<()> {
    while is_mounted(path) {
        umount2(path, MntFlags::MNT_DETACH)
            .with_context(|| format!("unmounting {}", path.display()))?;
    }
    Ok(())
}

/// Returns the intermediate path at which a mount is made read-only before it is bound to its target. A later change of
/// flags would not reach other mount namespaces.
fn read_only_step(target: &Path) -> PathBuf {
    target.with_added_extension("ro")
}

impl NodeDriver {
    pub(crate) async fn stage(&self, request: &csi::NodeStageVolumeRequest) -> Result<()> {
        let Some(mounter) = &self.mounter else {
            return self.mounts.stage(request).await;
        };
        Ok(connect(mounter)
            .await?
            .node_stage_volume(request.clone())
            .await
            .map(drop)?)
    }

    pub(crate) async fn unstage(&self, request: &csi::NodeUnstageVolumeRequest) -> Result<()> {
        let Some(mounter) = &self.mounter else {
            return self.mounts.unstage(request).await;
        };
        Ok(connect(mounter)
            .await?
            .node_unstage_volume(request.clone())
            .await
            .map(drop)?)
    }

    /// Removes the bind mount of a pod and pushes the pod's changes. The push must happen here, because Kubernetes
    /// counts the pod as gone after this call, and waits for nothing else.
    pub(crate) async fn unpublish(&self, request: &csi::NodeUnpublishVolumeRequest) -> Result<()> {
        let target = path(&request.target_path)?;
        for dir in [target, &read_only_step(target)] {
            detach(dir)?;
            if dir.exists() {
                fs::remove_dir(dir).with_context(|| format!("removing {}", dir.display()))?;
            }
        }
        if let Some(volume) = self.mounts.find(&request.volume_id)? {
            self.push(&volume)
                .await
                .context("pushing the changes of the pod")?;
        }
        self.mounts.note_unpublished(&request.target_path)
    }

    async fn push(&self, volume: &StagedVolume) -> Result<()> {
        if volume
            .request
            .volume_capability
            .as_ref()
            .is_some_and(is_read_only)
        {
            return Ok(());
        }
        if volume.dir.report().await?.is_none() {
            if !volume.dir.has_unpushed()? {
                return Ok(());
            }
            if !self.mounts.is_wanted(volume) {
                return self.unstage(&volume.location()).await;
            }
            match self.stage(&volume.request).await {
                Err(error) if is_refusal(&error) => return volume.dir.report_stranded().await,
                staged => staged?,
            }
        }
        volume.dir.push().await
    }

    pub(crate) async fn publish(&self, request: &csi::NodePublishVolumeRequest) -> Result<()> {
        let staging = Path::new(&request.staging_target_path);
        let target = path(&request.target_path)?;
        if let Some(why) = unsupported(request.volume_capability.as_slice())? {
            bail!(Status::failed_precondition(why));
        }
        let volume = self
            .mounts
            .find(&request.volume_id)?
            .filter(|volume| volume.request.staging_target_path == request.staging_target_path);
        let volume = volume.ok_or_else(|| {
            Status::failed_precondition(format!(
                "the volume is not staged at {staging:?}; delete the pod"
            ))
        })?;
        // Restart the mount if it has died, because Kubernetes does not stage the volume again in that case.
        self.stage(&volume.request).await?;
        let capability = request.volume_capability.clone().unwrap_or_default();
        let staged_flags = statvfs(staging)?.flags();
        let read_only = request.readonly
            || is_read_only(&capability)
            || staged_flags.contains(FsFlags::ST_RDONLY);
        let step = read_only_step(target);
        detach(&step)?;
        if is_mounted(target)
            && let Ok(found) = statvfs(target)
        {
            if target.metadata()?.dev() != staging.metadata()?.dev()
                || found.flags().contains(FsFlags::ST_RDONLY) != read_only
            {
                bail!(Status::already_exists(
                    "another volume, or this one with other access, is published there"
                ));
            }
            return Ok(());
        }
        detach(target)?;
        let last_target = volume.dir.0.join("published");
        if mode(&capability) == Mode::SingleNodeSingleWriter
            && fs::read_to_string(&last_target).is_ok_and(is_mounted)
        {
            bail!(Status::failed_precondition(
                "another pod has the volume, which is ReadWriteOncePod"
            ));
        }
        fs::write(last_target, &request.target_path)?;
        self.mounts.note_published(request)?;
        fs::create_dir_all(target)?;
        if !read_only {
            return bind(staging, target, MsFlags::empty());
        }
        // Carry these flags over, because a remount would clear them. They have the same values in `FsFlags` and
        // `MsFlags`.
        let kept = MsFlags::from_bits_truncate(
            (staged_flags & (FsFlags::ST_NOSUID | FsFlags::ST_NODEV | FsFlags::ST_NOEXEC)).bits(),
        );
        let options = MountedVolume::find(staging).map(|staged| staged.options());
        let kept = match options
            .unwrap_or_default()
            .iter()
            .any(|option| option == "nosymfollow")
        {
            true => kept | MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW),
            false => kept,
        };
        fs::create_dir_all(&step)?;
        bind(staging, &step, MsFlags::empty())?;
        bind(
            staging,
            &step,
            MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | kept,
        )?;
        bind(&step, target, MsFlags::empty())?;
        detach(&step)?;
        Ok(fs::remove_dir(step)?)
    }

    pub(crate) async fn statistics(
        &self,
        request: &csi::NodeGetVolumeStatsRequest,
    ) -> Result<csi::NodeGetVolumeStatsResponse> {
        if request.volume_path.is_empty() {
            bail!(Status::invalid_argument("the path is missing"));
        }
        let volume = self
            .mounts
            .find(&request.volume_id)?
            .filter(|_| is_mounted(&request.volume_path));
        let volume = volume.ok_or_else(|| {
            Status::not_found(format!(
                "the volume is not mounted at {}",
                request.volume_path
            ))
        })?;
        let mut usage = Vec::new();
        let mut problems = problems::in_cluster(&volume).await;
        let (space, problem) = problems::at_path(&volume, &request.volume_path).await;
        problems.extend(problem);
        if let Some(space) = space {
            let of = |unit: Unit, size: u64, counts: [u64; 3]| {
                let [total, free, available] = counts
                    .map(|count| i64::try_from(count.saturating_mul(size)).unwrap_or(i64::MAX));
                csi::VolumeUsage {
                    available,
                    total,
                    used: total - free,
                    unit: unit.into(),
                }
            };
            usage.push(of(
                Unit::Bytes,
                space.fragment_size(),
                [
                    space.blocks(),
                    space.blocks_free(),
                    space.blocks_available(),
                ],
            ));
            usage.push(of(
                Unit::Inodes,
                1,
                [space.files(), space.files_free(), space.files_available()],
            ));
        }
        let problems: Vec<_> = problems.iter().map(Problem::to_string).collect();
        let abnormal = !problems.is_empty();
        Ok(csi::NodeGetVolumeStatsResponse {
            usage,
            volume_condition: Some(csi::VolumeCondition {
                abnormal,
                message: if abnormal {
                    problems.join("; ")
                } else {
                    "healthy".to_owned()
                },
            }),
        })
    }
}
