//! `qsfs extract`: copies files from the disks of a cluster or from a mirror to an ordinary directory, with only the
//! recovery kit.

mod list;

use crate::disks::find::{FoundBackend, check_outside};
use crate::disks::{
    DiskState, FormerKeys, GivenDisks, OpenDisks, describe_complete, describe_damage, failure,
    state_name,
};
use crate::exit::CommandError;
use crate::output::{print, print_json};
use crate::{progress, units};
use clap::Args;
use qsfs_proto::ErrorKind;
use qsfs_proto::units::counted;
use qsfs_recovery::internal::{
    DiskError, DiskVolume, ExtractDir, ExtractProgress, ExtractReport, StateRemark, UnusableMeta,
    escaped, extract,
};
use serde_json::{Value, json};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

/// The number of problems that are printed. The list in the target has all.
const PRINTED_PROBLEMS_MAX: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct ExtractArguments {
    /// Recovery kit of the volume; a paper kit will do
    #[arg(long, value_name = "FILE")]
    kit: PathBuf,
    /// Directory of a backend, or the place where its disk is mounted. Or a mirror: its directory, or
    /// s3://BUCKET/PREFIX. Repeat this for each disk and each mirror
    #[arg(long, value_name = "DISK", required = true)]
    from: Vec<PathBuf>,
    /// File with the key and the server of the bucket, as for `qsfs mirror` [default: the variables of AWS]
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Directory that gets the files; an interrupted extraction continues there
    #[arg(long, value_name = "DIR", required_unless_present = "list")]
    to: Option<PathBuf>,
    /// Only list the files in each PATH, the snapshots and the retained states
    #[arg(long, conflicts_with = "to")]
    list: bool,
    /// Take an earlier state instead of the newest one: a time (UTC), a name from --list, or before-takeover
    #[arg(long, value_name = "STATE")]
    state: Option<DiskState>,
    #[command(flatten)]
    former_keys: FormerKeys,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Files or directories, from the root of the volume; .snapshots/NAME is a snapshot [default: all files]
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
}

impl ExtractArguments {
    /// Prints what people read on the way. Programs get only the JSON on standard output.
    fn say(&self, text: &str) -> anyhow::Result<()> {
        if self.json {
            // Standard error may be closed; the command continues.
            let _ = std::io::stderr().write_all(text.as_bytes());
            return Ok(());
        }
        print(text)
    }

    /// Catches `--from /mnt/disk*`, of which the shell makes one disk and further paths.
    fn check_paths(&self) -> Result<(), CommandError> {
        let is_backend =
            |path: &&PathBuf| path.is_absolute() && matches!(FoundBackend::at(path), Ok(Some(_)));
        let Some(path) = self.paths.iter().find(is_backend) else {
            return Ok(());
        };
        let text = format!(
            "{0} is a disk, not a path in the volume; each disk needs its own option, as in --from {0}",
            path.display()
        );
        Err(CommandError::new(ErrorKind::Usage, text))
    }
}

pub(crate) async fn run(arguments: ExtractArguments) -> anyhow::Result<()> {
    arguments.check_paths()?;
    let mut given = GivenDisks::find(
        &arguments.kit,
        &arguments.from,
        arguments.credentials.as_deref(),
    )?;
    given.choose_keys(arguments.former_keys, arguments.state);
    let kit = given.kit.clone();
    let ended = Box::pin(run_with(&arguments, given)).await;
    ended.map_err(|error| FormerKeys::advise(&kit, error))
}

/// Opens the wanted state. Without `--state`, an interrupted extraction continues the state that it has begun.
async fn open_state(
    arguments: &ExtractArguments,
    disks: &OpenDisks,
    dir: &mut ExtractDir,
) -> anyhow::Result<DiskVolume> {
    let mut state = arguments.state;
    if let (None, Some(begun)) = (state, dir.begun_state()) {
        state = disks.find_noted(&begun).await;
        arguments.say(match state {
            Some(_) => "continuing the state that an earlier run has begun\n",
            None => "",
        })?;
    }
    let mut volume = disks.open_state(state, false).await?;
    // A user who names a state gets exactly that state.
    if arguments.state.is_none() {
        disks.allow_earlier_files(&mut volume);
    }
    let chosen = disks.mirror_state().map(|chosen| chosen.file.to_string());
    dir.choose_state(chosen.unwrap_or_default());
    Ok(volume)
}

async fn run_with(arguments: &ExtractArguments, given: GivenDisks) -> anyhow::Result<()> {
    arguments.say(&given.overview()?)?;
    let Some(target) = &arguments.to else {
        return list::run(arguments, given).await;
    };
    check_outside(target, &given.backends)?;
    let mut dir = ExtractDir::open(target).map_err(failure)?;
    let disks = given.open(&dir.scratch())?;
    let volume = open_state(arguments, &disks, &mut dir).await?;
    arguments.say(&disks.describe(&volume))?;
    let state = state_json(&disks, &volume);
    let loss = volume.remarks.iter().find(|one| one.is_loss()).cloned();
    let paths = arguments.paths.clone();
    let is_mirror = disks.given.has_only_mirrors();
    let name = disks.given.kit.volume.clone();
    let (report, damage) = spawn_blocking(move || copy(disks, volume, &paths, dir)).await??;
    arguments.say(&damage)?;
    arguments.say(&describe_complete(&name, report.complete_state.as_ref()))?;
    arguments.say(&summary(&report, target))?;
    if arguments.json {
        print_json("extraction", &report_json(state, &report))?;
    }
    Ok(verdict(&report, loss.as_ref(), is_mirror)?)
}

/// Returns the report, and a description of the damage on the disks.
fn copy(
    disks: OpenDisks,
    volume: DiskVolume,
    paths: &[PathBuf],
    dir: ExtractDir,
) -> anyhow::Result<(ExtractReport, String)> {
    let mut names = volume.filesystem.namespace().inodes();
    if !paths.is_empty() {
        names = 0;
    }
    let planning = progress::items("listing files", names);
    let copying = progress::bytes("copying");
    let show = |step| match step {
        ExtractProgress::Planned(names) => planning.inc(names),
        ExtractProgress::CopyBegins(bytes) => {
            planning.finish_and_clear();
            copying.set_message("copying");
            copying.set_length(bytes);
            copying.reset();
        }
        ExtractProgress::Copied(bytes) => copying.inc(bytes),
        ExtractProgress::SearchBegins => copying.set_message("looking for a complete state"),
    };
    let copied = extract(
        (disks.given.kit.volume_id, volume),
        paths,
        &dir,
        &Handle::current(),
        &show,
    );
    planning.finish_and_clear();
    copying.finish_and_clear();
    let damage = disks.index().map(describe_damage).unwrap_or_default();
    // The index is in the work directory, which is removed next.
    drop(disks);
    match copied.and_then(|copied| copied.end(dir)) {
        Ok(report) => Ok((report, damage)),
        Err(error @ (DiskError::Io { .. } | DiskError::Scratch(_) | DiskError::Outage(_))) => {
            Err(anyhow::anyhow!(
                "{error}. When that is solved, the same command continues the extraction"
            ))
        }
        Err(error) => Err(failure(error)),
    }
}

fn summary(report: &ExtractReport, target: &Path) -> String {
    let mut text = String::new();
    for problem in report.problems.iter().take(PRINTED_PROBLEMS_MAX) {
        text += &format!("{problem}\n");
    }
    if let more @ 1.. = report
        .problem_count
        .saturating_sub(PRINTED_PROBLEMS_MAX as u64)
    {
        text += &format!("and {more} more\n");
    }
    text += &format!(
        "extracted {} ({}) to {}",
        counted(report.written, "file"),
        units::bytes(report.bytes),
        escaped(target)
    );
    if report.known > 0 {
        text += &format!("; it had {} already", counted(report.known, "more file"));
    }
    text.push('\n');
    if report.from_complete_state > 0 {
        let files = counted(report.from_complete_state, "file");
        text += &format!("note: {files} came from the last complete state\n");
    }
    if let Some(list) = report.list.as_deref().filter(|_| report.problem_count == 0) {
        text += &format!(
            "note: the target is incomplete, and {} says why\n",
            escaped(list)
        );
    }
    text + &notes(report)
}

/// Says in which ways the target differs from the volume although nothing has failed.
fn notes(report: &ExtractReport) -> String {
    let mut text = String::new();
    if report.other_files > 0 {
        text += &format!(
            "note: the target also has {} that this state does not have; a directory counts as one\n",
            counted(report.other_files, "file")
        );
    }
    if report.kept_directories > 0 {
        text += &format!(
            "note: {} of the target's own directories kept their owner and permissions, which differ from those in \
             the volume\n",
            report.kept_directories
        );
    }
    if report.closed > 0 {
        text += &format!(
            "note: {} files and directories have permissions only for their owner, because a directory of the target \
             admits users whom the volume keeps out\n",
            report.closed
        );
    }
    if report.has_no_permissions {
        text += "note: this filesystem has no permissions, so whoever can reach the target can read all files\n";
    }
    if report.without_owner > 0 {
        text += &format!(
            "note: {} files and directories did not keep their owner, which needs root and a filesystem with owners\n",
            report.without_owner
        );
    }
    if report.without_attributes > 0 {
        text += &format!(
            "note: {} files and directories lack attributes that only root may set, or that this filesystem does not \
             have\n",
            report.without_attributes
        );
    }
    text
}

/// Fails unless the target has all that was asked for.
fn verdict(
    report: &ExtractReport,
    loss: Option<&StateRemark>,
    is_mirror: bool,
) -> Result<(), CommandError> {
    let list = report.list.as_deref().map(escaped).unwrap_or_default();
    if report.problem_count == 0 && loss.is_none() {
        return Ok(());
    }
    let more_disks = "If you have more disks, run the command again with all of them";
    let lacks_key = matches!(
        loss,
        Some(StateRemark::NewerJournals {
            reason: UnusableMeta::OtherKey,
            ..
        })
    );
    let (kind, text) = if lacks_key {
        let text = "the files are of an earlier state, because the key was rotated after this kit was made. Run the \
                    command again with the newest kit, and with a new directory for --to";
        (ErrorKind::WrongKey, text.to_owned())
    } else if is_mirror && (report.incomplete > 0 || loss.is_some()) {
        let text = format!(
            "the mirror has lost objects, or the volume had lost data before, and {list} says what is missing. What is \
             left of an incomplete file has a name that ends in .qsfs-incomplete. Another state, a snapshot or another \
             mirror may have these files"
        );
        (ErrorKind::DataUnavailable, text)
    } else if matches!(loss, Some(StateRemark::GapsPassed { .. })) {
        let text = format!(
            "the changes of a lost journal are missing, and {list} lists the files that are incomplete or may be \
             outdated. {more_disks}, and with a new directory for --to"
        );
        (ErrorKind::DataUnavailable, text)
    } else if report.outdated > 0 {
        let mut files = counted(report.outdated, "outdated file");
        if report.incomplete > 0 {
            files += &format!(" and {}", counted(report.incomplete, "incomplete file"));
        }
        let text = format!(
            "{list} lists {files}. What is left of the newest version of each has a name that ends in \
             .qsfs-incomplete. {more_disks}, and with a new directory for --to"
        );
        (ErrorKind::DataUnavailable, text)
    } else if report.incomplete > 0 {
        let text = format!(
            "{list} lists {}. What is left of each has a name that ends in .qsfs-incomplete. {more_disks}. Another \
             state or a snapshot may have these files too. Of an earlier state, the disks keep all data only under \
             retention",
            counted(report.incomplete, "incomplete file")
        );
        (ErrorKind::DataUnavailable, text)
    } else if loss.is_some() {
        let text = format!(
            "the files are of an earlier state, because later changes cannot be read; {list} says why. {more_disks}, \
             and with a new directory for --to"
        );
        (ErrorKind::DataUnavailable, text)
    } else if report.unsent > 0 {
        let mut text = format!(
            "{list} lists {} of which a mount with --write-behind had sent only a part. What has arrived of a file \
             has a name that ends in .qsfs-incomplete. The rest may be in a later state, or on that machine. Its \
             mount sends it when it runs again; without the cluster, `qsfs cache export` there gets the unsent parts",
            counted(report.unsent, "path")
        );
        if let others @ 1.. = report.problem_count - report.unsent {
            text += &format!(". The list also has {}", counted(others, "other problem"));
        }
        (ErrorKind::FindingsRemain, text)
    } else if report.unsupported == report.problem_count {
        let text = format!(
            "the contents of all files have arrived, but {list} lists {} that the target cannot hold as the volume \
             has them. Repeating the command changes nothing",
            counted(report.problem_count, "name")
        );
        (ErrorKind::FindingsRemain, text)
    } else {
        let files = counted(report.problem_count, "file");
        let text = format!(
            "{list} lists {files} in which the target differs from this state. No existing file is replaced or \
             removed, so another state of the volume needs a new directory for --to"
        );
        (ErrorKind::FindingsRemain, text)
    };
    Err(CommandError::new(kind, text))
}

/// Describes the disks and the state for programs.
fn state_json(disks: &OpenDisks, volume: &DiskVolume) -> Value {
    let missing = disks.given.missing.iter().map(|backend| {
        json!({
            "id": backend.id,
            "location": backend.location,
            "node": backend.node,
            "address": backend.address.endpoint,
        })
    });
    let remarks = volume.remarks.iter();
    let remarks = remarks.map(|one| json!({ "text": one.to_string(), "is_loss": one.is_loss() }));
    json!({
        "volume": disks.given.kit.volume,
        "missing_backends": missing.collect::<Vec<_>>(),
        "changed_ms": volume.changed_ms,
        "journal": volume.head.0,
        "mirror_state": disks.mirror_state().map(|state| state.file.number),
        "tail_operations": volume.tail_operations,
        "remarks": remarks.collect::<Vec<_>>(),
    })
}

fn report_json(mut shown: Value, report: &ExtractReport) -> Value {
    let problems = report.problems.iter().map(
        |problem| json!({ "path": escaped(&problem.path), "text": problem.fault.to_string() }),
    );
    shown["problems"] = problems.collect();
    shown["list"] = report.list.as_deref().map(escaped).into();
    shown["complete_state"] = match &report.complete_state {
        Some(Ok(state)) => json!({ "name": state_name(state), "changed_ms": state.changed_ms }),
        _ => Value::Null,
    };
    for (name, count) in [
        ("files", report.written),
        ("bytes", report.bytes),
        ("known_files", report.known),
        ("directories", report.directories),
        ("incomplete_files", report.incomplete),
        ("outdated_files", report.outdated),
        ("unsent_files", report.unsent),
        ("files_from_complete_state", report.from_complete_state),
        ("problem_count", report.problem_count),
        ("without_owner", report.without_owner),
        ("without_attributes", report.without_attributes),
        ("unsupported_files", report.unsupported),
        ("other_files", report.other_files),
        ("kept_directories", report.kept_directories),
        ("closed_files", report.closed),
    ] {
        shown[name] = count.into();
    }
    shown
}
