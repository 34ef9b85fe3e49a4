//! Opens a volume from its recovery kit in a temporary directory, apart from every mount.

use crate::{connection, mount, shutdown_signals, snapshot};
use anyhow::Context as _;
use clap::Args;
use qsfs_fuse_client::control::{Answer, Client, Report, Request};
use qsfs_fuse_client::fuse::detach_dead_mount;
use qsfs_fuse_client::run::MountOptions;
use qsfs_fuse_client::store::layout::StateDir;
use qsfs_proto::context::Context;
use qsfs_zstor::id::VolumeName;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

#[derive(Debug, Args)]
pub(crate) struct KitArguments {
    /// Name of the volume
    pub(crate) volume: VolumeName,
    /// Recovery kit [default: that of a mount or a volume created on this machine]
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
}

/// The directory is removed when this is dropped.
pub(crate) struct ScratchVolume {
    /// For a read-only session there, with a mount point that does not exist yet.
    pub(crate) options: MountOptions,
    pub(crate) context: Context,
    pub(crate) kit: PathBuf,
    /// A mount of the volume on this machine.
    pub(crate) live: Option<(Client, Box<Report>)>,
    pub(crate) dir: TempDir,
    _in_use: File,
}

impl ScratchVolume {
    pub(crate) async fn prepare(
        arguments: &KitArguments,
        cluster: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let (name, mut live) = (arguments.volume.as_str(), None);
        if let Some(client) = snapshot::mount_of(Path::new(name), cluster).await?
            && let Ok(Answer::Report(report)) = client.ask(&Request::Report, |_| {}).await
        {
            live = Some((client, report));
        }
        let kit = arguments
            .kit
            .clone()
            .or_else(|| Some(StateDir::new(&live.as_ref()?.1.state_dir).kit()));
        let mut options = mount::unmounted_options(name, kit.as_deref(), None, cluster, true)?;
        mount::check_volume(&options).await?;
        let context = options.context.clone().context("no cluster is known")?;
        if kit.is_none() {
            options.state_dir = crate::volume::rename::follow(&context, &arguments.volume).await?;
            options.kit = Some(connection::kit_path(
                &connection::state_dir(&context)?,
                &arguments.volume,
            ));
        }
        let kit = kit
            .into_iter()
            .chain([StateDir::new(&options.state_dir).kit()])
            .chain(options.kit.take())
            .find(|kit| kit.exists());
        let kit = kit.with_context(|| {
            format!(
                "this machine has no key of volume {name}; give its recovery kit with --kit FILE"
            )
        })?;
        let parent = connection::state_dir(&context)?.join("scratch");
        let (dir, _in_use) = private_dir(&parent)
            .with_context(|| format!("creating a directory in {}", parent.display()))?;
        (options.kit, options.state_dir, options.mountpoint) = (
            Some(kit.clone()),
            dir.path().join("state"),
            dir.path().join("mnt"),
        );
        Ok(Self {
            options,
            context,
            kit,
            live,
            dir,
            _in_use,
        })
    }
}

/// Creates a locked directory, and removes those that killed commands have left.
fn private_dir(parent: &Path) -> std::io::Result<(TempDir, File)> {
    fs::create_dir_all(parent)?;
    let one_at_a_time = File::open(parent)?;
    one_at_a_time.lock()?;
    for old in parent.read_dir()?.flatten().map(|entry| entry.path()) {
        if File::open(&old).is_ok_and(|dir| dir.try_lock().is_ok())
            && detach_dead_mount(&old.join("mnt")).is_ok()
            && !mount::is_mounted(&old.join("mnt"))
        {
            let _ = fs::remove_dir_all(old);
        }
    }
    let dir = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir_in(parent)?;
    let lock = File::open(dir.path())?;
    lock.lock()?;
    Ok((dir, lock))
}

/// Drops the work at a signal, so that it cleans up.
pub(crate) async fn until_interrupted<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    shutdown_signals::token()?
        .run_until_cancelled(work)
        .await
        .context("interrupted")
}
