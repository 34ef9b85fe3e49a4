//! Opens a volume from its recovery kit in a temporary directory, apart from every mount.

use crate::disks::GivenDisks;
use crate::disks::find::check_outside;
use crate::{shutdown_signals, volume_access};
use anyhow::Context as _;
use clap::Args;
use qsfs_admin::connection;
use qsfs_admin::history::{StateName, find_state};
use qsfs_admin::internal::ClusterChoice;
pub(crate) use qsfs_admin::internal::{MOUNT_POINT, TemporaryDir};
use qsfs_admin::local_volume;
use qsfs_proto::context::Context;
use qsfs_volume::VolumeOptions;
use qsfs_volume::control::{Client, Report, requests};
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::id::{ClientId, VolumeName};
use qsfs_zstor::random::os_rng;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub(crate) struct KitArguments {
    /// Name of the volume
    pub(crate) volume: VolumeName,
    /// Recovery kit [default: that of a mount or a volume created on this machine]
    #[arg(long, value_name = "FILE")]
    pub(crate) kit: Option<PathBuf>,
    /// Check a retained state instead of the present: a time, or a number from `qsfs history`
    #[arg(long, value_name = "STATE")]
    pub(crate) state: Option<StateName>,
}

/// A mount of the volume on this machine.
pub(crate) struct LiveMount {
    pub(crate) client: Client,
    pub(crate) report: Report,
}

impl LiveMount {
    pub(crate) async fn find(
        volume: &VolumeName,
        cluster: &ClusterChoice,
    ) -> anyhow::Result<Option<Self>> {
        let mount = volume_access::mount_of(Path::new(volume.as_str()), cluster);
        let Some(client) = mount.await? else {
            return Ok(None);
        };
        let report = client.call(requests::Report).await.ok();
        Ok(report.map(|report| Self { client, report }))
    }
}

/// Creates a directory for the index and the names of a volume that is read from disks.
pub(crate) fn dir_for_disks(
    state_dir: Option<&Path>,
    disks: &GivenDisks,
) -> anyhow::Result<TemporaryDir> {
    let state_dir = match state_dir {
        Some(dir) => dir.to_owned(),
        None => connection::state_dir(&disks.kit.context())?,
    };
    check_outside(&state_dir, &disks.backends)?;
    TemporaryDir::new(&state_dir)
}

/// All that is needed to open a volume in a temporary directory. The directory is removed when this value is dropped.
pub(crate) struct ScratchVolume {
    /// The options of a read-only session in `dir`.
    pub(crate) options: VolumeOptions,
    pub(crate) context: Context,
    pub(crate) kit: PathBuf,
    /// `None` for a retained state too, which cannot be compared with the present.
    pub(crate) live: Option<LiveMount>,
    pub(crate) dir: TemporaryDir,
}

impl ScratchVolume {
    /// Returns the path for a mount of the volume. It does not exist yet.
    pub(crate) fn mountpoint(&self) -> PathBuf {
        self.dir.path().join(MOUNT_POINT)
    }

    /// Returns what is opened, as `qsfs mount` takes it.
    pub(crate) fn source(&self) -> String {
        match self.options.retained_state {
            Some(number) => format!("{}@{number}", self.options.volume),
            None => self.options.volume.to_string(),
        }
    }

    pub(crate) async fn prepare(
        arguments: &KitArguments,
        cluster: &ClusterChoice,
    ) -> anyhow::Result<Self> {
        let name = arguments.volume.as_str();
        let mut live = LiveMount::find(&arguments.volume, cluster).await?;
        let kit = arguments
            .kit
            .clone()
            .or_else(|| Some(StateDir::new(&live.as_ref()?.report.state_dir).kit()));
        let mut options = local_volume::options_in(cluster, &name.parse()?, kit.as_deref(), None)?;
        options.read_only = true;
        local_volume::check_volume(&options).await?;
        let context = options.context.clone().context("no cluster is known")?;
        if kit.is_none() {
            options.state_dir =
                qsfs_admin::renamed_volume::follow(&context, &arguments.volume).await?;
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
        let dir = TemporaryDir::new(&connection::state_dir(&context)?)?;
        if let Some(state) = arguments.state {
            let client = context.client(ClientId::random(&mut os_rng()))?;
            let volume = client.volume(&arguments.volume).await?;
            options.retained_state = Some(find_state(&client, &volume, state).await?.number);
            live = None;
        }
        options.kit = Some(kit.clone());
        options.state_dir = dir.path().join("state");
        Ok(Self {
            options,
            context,
            kit,
            live,
            dir,
        })
    }
}

/// Runs `work` until a signal arrives. The future is then dropped, which removes its temporary files and mounts.
pub(crate) async fn until_interrupted<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    shutdown_signals::token()?
        .run_until_cancelled(work)
        .await
        .context("interrupted")
}
