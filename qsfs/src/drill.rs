//! `qsfs drill`: mounts a volume from its recovery kit alone, as after the loss of its client, and compares it with the
//! live volume.

mod from_disks;
mod kit_mount;
pub(crate) mod schedule;

use crate::output::{notice, print, print_json, printable};
use crate::progress;
use crate::scratch::{KitArguments, LiveMount, ScratchVolume, until_interrupted};
use anyhow::Context as _;
use clap::Args;
use kit_mount::KitMount;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::{ClusterConnection, CommandError};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{DrillResult, Mutation};
use qsfs_proto::clock::now_ms;
use qsfs_recovery::drill::{TreeComparison, settle};
use std::path::PathBuf;
use std::time::{Instant, SystemTime};
use tokio::task::spawn_blocking;

#[derive(Debug, Args)]
pub(crate) struct DrillArguments {
    #[command(flatten)]
    volume: KitArguments,
    /// Rehearse with only these disks and the kit, as after the loss of the whole cluster; repeat this for each disk
    #[arg(
        long,
        value_name = "DISK",
        requires = "kit",
        conflicts_with = "schedule"
    )]
    from: Vec<PathBuf>,
    /// File with the key and the server of the bucket, as for `qsfs mirror` [default: the variables of AWS]
    #[arg(long, value_name = "FILE", requires = "from")]
    credentials: Option<PathBuf>,
    /// Number of random files of which up to 1 MiB is read
    #[arg(long, value_name = "N", default_value_t = 100)]
    sample: usize,
    /// Let the writer of the volume repeat the drill: daily, weekly, monthly, a duration, or off
    #[arg(long, value_name = "INTERVAL", value_parser = schedule::parse, conflicts_with = "state")]
    schedule: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(arguments: &DrillArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    if !arguments.from.is_empty() {
        let outcome = until_interrupted(from_disks::rehearse(arguments, cluster)).await?;
        let advice = "`qsfs extract --list` with the same kit and disks shows whether disks are missing, and \
                      `qsfs fsck --read-data` looks for damage";
        return verdict(&report(outcome, arguments.json)?, advice);
    }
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
    let mount = KitMount::start(&scratch);
    let rehearsal = compare(scratch.live.as_ref(), mount, arguments.sample);
    let result = report(until_interrupted(rehearsal).await?, arguments.json)?;
    let advice = "check the kit with `qsfs key verify-kit`, and the volume with `qsfs fsck`";
    let verdict = verdict(&result, advice);
    // The status and the schedule are about the present.
    if scratch.options.retained_state.is_none() {
        let record = Mutation::RecordDrill { volume, result };
        connection
            .apply(record)
            .await
            .context("recording the drill")?;
    }
    if let Some(every_ms) = arguments.schedule.filter(|_| !arguments.json) {
        let every = crate::units::seconds(every_ms / 1_000);
        print(&format!(
            "the writer of the volume, whichever machine that is, repeats the drill every {every}\n"
        ))?;
    }
    verdict
}

/// Prints the result of a rehearsal, and returns it.
fn report(outcome: anyhow::Result<DrillResult>, as_json: bool) -> anyhow::Result<DrillResult> {
    let mut result = outcome.unwrap_or_else(|error| DrillResult {
        problem: qsfs_admin::message(&error),
        ..DrillResult::default()
    });
    result.ended_ms = now_ms();
    if as_json {
        print_json("drill", &result)?
    } else {
        print(&format!("drill {}\n", describe(&result)))?
    }
    Ok(result)
}

fn verdict(result: &DrillResult, advice: &str) -> anyhow::Result<()> {
    match result.problem() {
        None => Ok(()),
        Some(_) => Err(CommandError::new(ErrorKind::FindingsRemain, advice).into()),
    }
}

/// Describes the result of a drill in one line.
pub(crate) fn describe(result: &DrillResult) -> String {
    if let Some(problem) = result.problem() {
        return format!("failed: {}", printable(problem));
    }
    let how = if result.compared {
        "match the live volume"
    } else {
        "were read; only the present of a volume that is mounted on this machine is compared"
    };
    format!(
        "passed in {:.1} s, first byte after {:.1} s: {} files and directories {how}",
        result.total_ms as f64 / 1e3,
        result.first_byte_ms as f64 / 1e3,
        result.entries
    )
}

/// Lets the live mount push, starts the second mount, and compares the two.
async fn compare(
    live: Option<&LiveMount>,
    mount: impl Future<Output = anyhow::Result<KitMount>>,
    sample: usize,
) -> anyhow::Result<DrillResult> {
    let spinner = progress::spinner("mounting from the kit");
    let since = match live {
        Some(live) => settle(&live.client, &live.report)
            .await
            .context("pushing the live volume")?,
        None => SystemTime::now(),
    };
    let begun = Instant::now();
    let mount = mount.await?;
    spinner.set_message("comparing");
    let comparison = TreeComparison {
        copy: mount.mountpoint.clone(),
        live: live.map(|live| live.report.mountpoint.clone()),
        since,
        sample,
    };
    let (result, accepted) = spawn_blocking(move || comparison.run_and_list(begun)).await??;
    for path in accepted {
        notice(&printable(&format!(
            "left out /{}, whose loss was accepted",
            path.display()
        )));
    }
    Ok(result)
}
