//! `qsfs fsck`: verify a whole volume.

mod accept_loss;
mod restore;

use crate::output::{print, print_json, printable};
use crate::scratch::{KitArguments, ScratchVolume, until_interrupted};
use crate::{progress, units};
use accept_loss::AcceptArguments;
use clap::{ArgGroup, Args};
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::ParseError;
use qsfs_admin::local_volume::with_session;
use qsfs_admin::{CommandError, connection};
use qsfs_proto::ErrorKind;
use qsfs_recovery::fsck::{FsckOptions, FsckReport, check_in_detail};
use qsfs_recovery::internal::{FsckOutcome, FsckProgress};
use restore::RestoreArguments;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("needs_writer").args(["accept_loss", "from"]).multiple(true)))]
pub(crate) struct FsckArguments {
    #[command(flatten)]
    volume: KitArguments,
    /// Also read and decrypt the data, or this percentage of the datafiles
    #[arg(long, value_name = "PERCENT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "100", value_parser = parse_percent)]
    read_data: Option<f64>,
    /// Rebuild missing and corrupt shards, and wait for it
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    restore: RestoreArguments,
    /// Begin anew instead of continuing an interrupted check
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    accept: AcceptArguments,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn parse_percent(text: &str) -> Result<f64, ParseError> {
    let number = text.trim().trim_end_matches('%').trim().parse().ok();
    number
        .filter(|percent| (0.0..=100.0).contains(percent))
        .ok_or_else(|| ParseError::new("write a number from 0 to 100"))
}

pub(crate) async fn run(arguments: &FsckArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let scratch = ScratchVolume::prepare(&arguments.volume, cluster).await?;
    let check_once = async || Box::pin(check(arguments, &scratch)).await;
    let sources = arguments.restore.find(&scratch)?;
    let copies = arguments
        .accept
        .prepare_copies(&scratch, sources.as_ref())?;
    let copies = copies.as_ref();
    let rests = copies.map(|copies| copies.dir.as_path());
    let check_and_restore = async || {
        let saved = (rests, arguments.accept.is_given());
        let outcome = Box::pin(arguments.restore.around(&scratch, saved, &check_once)).await?;
        let may_have_remains =
            arguments.repair && sources.is_none() && !outcome.report.problems.is_empty();
        match may_have_remains && Box::pin(restore::from_remains(&scratch)).await? {
            true => check_once().await,
            false => Ok(outcome),
        }
    };
    let checking = arguments
        .accept
        .around(&scratch, cluster, copies, check_and_restore);
    let outcome = until_interrupted(Box::pin(checking)).await??;
    if arguments.json {
        print_json("fsck", &outcome)?
    } else {
        print(&render(&outcome))?
    }
    if arguments.accept.is_plan() {
        return arguments
            .accept
            .print_plan(&scratch, &outcome, copies)
            .await;
    }
    if outcome.report.problems.is_empty() && !arguments.repair {
        arguments.accept.mention_retained_losses(&scratch).await;
    }
    Ok(verdict(&outcome, arguments.repair)?)
}

async fn check(arguments: &FsckArguments, scratch: &ScratchVolume) -> anyhow::Result<FsckOutcome> {
    let read_percent = arguments.read_data.unwrap_or(0.0);
    let path = connection::state_dir(&scratch.context)?.join(format!("fsck-{}", scratch.source()));
    let saved = FsckProgress::open(&path, read_percent, arguments.restart);
    if let checked @ 1.. = saved.datafiles() {
        eprintln!(
            "continuing an interrupted check after {checked} datafiles; --restart begins anew"
        );
    }
    let bar = progress::bytes("reading names");
    let progress = |done, total| {
        bar.set_message("checking shards");
        bar.set_length(total);
        bar.set_position(done);
    };
    let options = FsckOptions {
        identity: scratch.context.identity(),
        read_percent,
        repair: arguments.repair,
        progress: &progress,
    };
    let checked = with_session(scratch.options.clone(), async |session| {
        check_in_detail(session, &options, saved).await
    })
    .await;
    bar.finish_and_clear();
    Ok(checked??)
}

/// Returns the error with which the command ends if the report has problems.
fn verdict(outcome: &FsckOutcome, repair: bool) -> Result<(), CommandError> {
    let report = &outcome.report;
    let (kind, text) = if !(report.unreadable_files.is_empty()
        && report.unreadable_snapshots.is_empty()
        && outcome.unreadable_in_snapshots.is_empty())
    {
        (
            ErrorKind::DataUnavailable,
            "some data cannot be read; bring backends back, or run this again with `--repair --from SOURCE` for a \
             mirror or an old disk. If that is not enough, add `--accept-loss`, which saves what is left",
        )
    } else if report.problems.is_empty()
        && outcome
            .restore
            .as_ref()
            .is_some_and(|restore| !restore.not_restored.is_empty())
    {
        (
            ErrorKind::FindingsRemain,
            "these files can be read, but other states of the volume have lost data; see `qsfs status`",
        )
    } else if report.problems.is_empty() && !outcome.incomplete_files.is_empty() {
        (
            ErrorKind::FindingsRemain,
            "a mount with --write-behind has not sent the rest of these files; start that mount, replace them, or \
             accept their parts with `touch -a`",
        )
    } else if report.problems.is_empty() {
        return Ok(());
    } else if repair {
        (
            ErrorKind::FindingsRemain,
            "problems remain, but no file is known to be unreadable; see `qsfs status`",
        )
    } else {
        (
            ErrorKind::FindingsRemain,
            "there are problems, but no file is known to be unreadable; run this again with --repair",
        )
    };
    Err(CommandError::new(kind, text))
}

fn render(outcome: &FsckOutcome) -> String {
    let report = &outcome.report;
    let mut lines: Vec<_> = outcome.restore.iter().flat_map(restore::lines).collect();
    lines.extend_from_slice(&report.problems);
    lines.extend(
        report
            .unreadable_files
            .iter()
            .map(|path| format!("cannot be read: {path}")),
    );
    for file in &outcome.unreadable_in_snapshots {
        let noun = if file.snapshots.len() == 1 {
            "snapshot"
        } else {
            "snapshots"
        };
        let names = file.snapshots.join(", ");
        lines.push(format!("cannot be read in {noun} {names}: {}", file.path));
    }
    lines.extend((outcome.incomplete_files.iter()).map(|path| format!("incomplete: {path}")));
    lines.extend(accept_loss::lines(outcome));
    if outcome.snapshots_may_have_more {
        lines.push(
            "too many files are affected to look for all of them in the snapshots".to_owned(),
        );
    }
    if outcome.snapshots_may_have_more || outcome.unreadable_in_snapshots.is_empty() {
        lines.extend(report.unreadable_snapshots.iter().map(|name| {
        format!(
            "cannot be read: earlier versions of files in snapshot {name}, and perhaps before it"
        )
    }));
    }
    let FsckReport {
        inodes,
        datafiles,
        repaired,
        ..
    } = report;
    lines.push(format!(
        "checked {inodes} files and directories in {datafiles} datafiles, decrypted {}; \
         repaired {repaired}, problems {}",
        units::bytes(report.read_bytes),
        report.problems.len()
    ));
    lines.iter().map(|line| printable(line) + "\n").collect()
}
