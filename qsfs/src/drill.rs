//! `qsfs drill`: mounts a volume from its recovery kit alone, as after the loss of its client, and compares it with the live volume.

mod compare;
pub(crate) mod schedule;

use crate::connection::ClusterConnection;
use crate::daemon::StartReport;
use crate::exit::{self, CommandError};
use crate::scratch::{KitArguments, ScratchVolume, until_interrupted};
use crate::table::{print, print_json, printable};
use crate::{progress, units};
use anyhow::{Context as _, bail};
use clap::Args;
use compare::TreeComparison;
use qsfs_fuse_client::control::Request;
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_fuse_client::kit::RecoveryKit;
use qsfs_proto::api::{DrillResult, Mutation};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};
use tokio::task::spawn_blocking;

/// How much older than its mount the state of a follower may be.
const FOLLOWER_DELAY: Duration = Duration::from_secs(5);

/// Arguments of `qsfs drill`.
#[derive(Debug, Args)]
pub(crate) struct DrillArguments {
    #[command(flatten)]
    volume: KitArguments,
    /// Number of random files of which up to 1 MiB is read
    #[arg(long, value_name = "N", default_value_t = 100)]
    sample: usize,
    /// Let the writer of the volume repeat the drill: daily, weekly, monthly, a duration, or off
    #[arg(long, value_name = "INTERVAL", value_parser = schedule::parse)]
    schedule: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs `qsfs drill`.
pub(crate) async fn run(arguments: &DrillArguments, cluster: Option<&Path>) -> anyhow::Result<()> {
    let scratch = ScratchVolume::prepare(&arguments.volume, cluster).await?;
    let connection = ClusterConnection::without_file(scratch.context.clone())?;
    let volume = connection.volume(&arguments.volume.volume).await?.id;
    if let Some(every_ms) = arguments.schedule {
        connection
            .apply(Mutation::ScheduleDrills { volume, every_ms })
            .await?;
        if every_ms == 0 {
            return if arguments.json {
                print_json("drill", &())
            } else {
                print("no further drills are scheduled\n")
            };
        }
    }
    let outcome = until_interrupted(rehearse(&scratch, arguments.sample)).await?;
    let mut result = outcome.unwrap_or_else(|error| DrillResult {
        problem: exit::message(&error),
        ..DrillResult::default()
    });
    result.ended_ms = units::now_ms();
    if arguments.json {
        print_json("drill", &result)?
    } else {
        print(&format!("drill {}\n", describe(&result)))?
    }
    let passed = result.problem.is_empty();
    connection
        .apply(Mutation::RecordDrill { volume, result })
        .await
        .context("recording the drill")?;
    if passed {
        Ok(())
    } else {
        Err(CommandError::new(
            exit::FINDINGS,
            "check the kit with `qsfs key verify-kit`, and the volume with `qsfs fsck`",
        )
        .into())
    }
}

/// The result for people.
pub(crate) fn describe(result: &DrillResult) -> String {
    if !result.problem.is_empty() {
        return format!("failed: {}", printable(&result.problem));
    }
    let how = if result.compared {
        "match the live volume"
    } else {
        "were read; mount the volume on this machine to compare them"
    };
    format!(
        "passed in {:.1} s, first byte after {:.1} s: {} files and directories {how}",
        result.total_ms as f64 / 1e3,
        result.first_byte_ms as f64 / 1e3,
        result.entries
    )
}

/// The process of the second mount, which ends with this.
struct DrillMount(Child, PathBuf);

impl Drop for DrillMount {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        let _ = MountedVolume::find(&self.1).map(|mounted| mounted.unmount(true));
    }
}

async fn rehearse(scratch: &ScratchVolume, sample: usize) -> anyhow::Result<DrillResult> {
    let (spinner, mut since) = (
        progress::spinner("mounting from the kit"),
        SystemTime::now(),
    );
    match &scratch.live {
        Some((_, report)) if report.read_only => since -= FOLLOWER_DELAY,
        Some((writer, _)) => drop(
            writer
                .ask(
                    &Request::Sync {
                        timeout_ms: None,
                        allow_degraded: true,
                    },
                    |_| {},
                )
                .await
                .context("pushing the live volume")?,
        ),
        None => {}
    }
    let (begun, options) = (Instant::now(), &scratch.options);
    // Neither the cluster file of this machine nor the addresses that it remembers may help.
    let (home, cluster_file) = (scratch.dir.path(), scratch.dir.path().join("cluster.toml"));
    RecoveryKit::load(&scratch.kit)?
        .context()
        .save(&cluster_file)?;
    std::fs::create_dir(&options.mountpoint)?;
    let mut command = Command::new(std::env::current_exe()?);
    command
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .env("HOME", home)
        .arg("--cluster")
        .arg(cluster_file);
    command
        .args([
            "mount",
            "--foreground",
            "--report-start",
            "--metrics=off",
            "-o",
            "ro,nosuid,nodev",
            options.volume.as_str(),
        ])
        .arg(&options.mountpoint);
    command
        .arg("--kit")
        .arg(&scratch.kit)
        .arg("--state-dir")
        .arg(&options.state_dir);
    let mut mount = DrillMount(
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?,
        options.mountpoint.clone(),
    );
    let output = mount.0.stdout.take().context("its output is piped")?;
    if let StartReport::Failed { error, .. } =
        spawn_blocking(|| StartReport::receive(output)).await?
    {
        bail!("the kit does not mount the volume: {error}");
    }
    spinner.set_message("comparing");
    let live = scratch
        .live
        .as_ref()
        .map(|(_, report)| report.mountpoint.clone());
    let comparison = TreeComparison {
        copy: mount.1.clone(),
        live,
        since,
        sample,
    };
    spawn_blocking(move || comparison.run(begun)).await?
}
