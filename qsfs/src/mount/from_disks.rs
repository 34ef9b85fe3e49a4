//! `qsfs mount --from DISK`: shows a volume read-only from the directories of its backends or from a mirror, without
//! a cluster.

use super::background;
use super::kind::MountRequest;
use crate::daemon::StartReport;
use crate::disks::{DiskState, FormerKeys, GivenDisks, OpenDisks, describe_complete, failure};
use crate::exit::CommandError;
use crate::{progress, shutdown_signals};
use anyhow::Context as _;
use nix::unistd::{Pid, dup2_stderr, setpgid};
use qsfs_admin::internal::ClusterChoice;
use qsfs_fuse_client::fuse::{self, FuseOptions, MountFlags, check_mount_point};
use qsfs_proto::ErrorKind;
use qsfs_proto::units::counted;
use qsfs_recovery::internal::{DiskVolume, EndangeredFiles, StateRemark, escaped};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::task::{block_in_place, spawn_blocking};

/// The number of incomplete files that are printed.
const PRINTED_FILES_MAX: usize = 20;

fn say(text: &str) {
    // Standard error may be closed; the volume is mounted anyway.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

pub(super) async fn run(
    request: &MountRequest,
    cluster: &ClusterChoice,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    let arguments = &request.arguments;
    if !arguments.foreground {
        // The child shows its messages and its progress itself, until the volume is mounted.
        let log_level = log_level.or(Some("warn"));
        let mount_point = check_mount_point(&arguments.dir)?.path;
        let command = background::command(request, cluster, log_level, &mount_point)?;
        return background::start(command, true, String::new).await;
    }
    let served = serve(request).await;
    if let (Err(error), true) = (&served, arguments.report_start) {
        background::report_failure(error);
        // The parent prints the error.
        detach_from_terminal(Path::new("/dev/null"));
    }
    served
}

/// Lets the command that has started this process end, with its pipes and its signals.
fn detach_from_terminal(log: &Path) {
    let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
    if let Ok(log) = File::options().create(true).append(true).open(log) {
        let _ = dup2_stderr(log);
    }
}

async fn serve(request: &MountRequest) -> anyhow::Result<()> {
    let arguments = &request.arguments;
    let mount_point = check_mount_point(&arguments.dir)?.path;
    let kit = arguments.kit.as_deref().context("--from needs --kit")?;
    let mut given = GivenDisks::find(kit, &arguments.from, arguments.credentials.as_deref())?;
    let former = FormerKeys {
        trust_former_keys: arguments.trust_former_keys,
    };
    // Without this option, the name may be that of a snapshot of the present.
    let state = arguments
        .source
        .snapshot
        .as_ref()
        .filter(|_| request.options.retained);
    given.choose_keys(former, state.and_then(|name| name.parse().ok()));
    let name = &arguments.source.volume;
    if !given.is_named(name) {
        let text = format!(
            "{} is the kit of volume {}, not of {name}",
            kit.display(),
            given.kit.volume
        );
        return Err(CommandError::new(ErrorKind::WrongKey, text).into());
    }
    say(&given.overview()?);
    let scratch = crate::scratch::dir_for_disks(arguments.state_dir.as_deref(), &given)?;
    let disks = given.open(scratch.path())?;
    let opened = open_source(request, &disks).await;
    let mut volume = opened.map_err(|error| FormerKeys::advise(&disks.given.kit, error))?;
    say(&disks.describe(&volume));
    let spinner = progress::spinner("looking for incomplete files");
    volume.list_stored().await.map_err(failure)?;
    let endangered = block_in_place(|| volume.endangered_files()).map_err(failure)?;
    spinner.finish_and_clear();
    if arguments.require_complete {
        check_complete(&volume, &endangered)?;
    }
    let lack = match disks.given.has_only_mirrors() {
        true => "the mirror lacks parts",
        false => "the disks lack pieces",
    };
    say(&describe_endangered(&endangered, lack, scratch.path())?);
    if endangered.count > 0 || endangered.affects_snapshots {
        let spinner = progress::spinner("looking for a complete state");
        let found = Box::pin(volume.find_complete_state()).await;
        spinner.finish_and_clear();
        let found = found.map_err(|error| error.to_string()).transpose();
        say(&describe_complete(name, found.as_ref()));
    }

    let parsed = request.options;
    let options = FuseOptions {
        mount_point,
        volume: arguments.source.to_string(),
        // Nobody can remove or repair a set-id program or a device here.
        flags: MountFlags {
            suid: false,
            dev: false,
            ..parsed.flags
        },
    };
    let shutdown = shutdown_signals::token()?;
    let filesystem = Arc::clone(&volume.filesystem);
    let runtime = Handle::current();
    let mounting = move || fuse::mount_with(&options, parsed.more_flags, filesystem, runtime);
    let handle = spawn_blocking(mounting).await??;
    say(&format!(
        "{} is mounted read-only at {}\n",
        arguments.source,
        arguments.dir.display()
    ));
    qsfs_proto::process::notify_ready();
    if arguments.report_start {
        detach_from_terminal(&scratch.path().join("mount.log"));
        StartReport::Ready.send();
    }
    shutdown.run_until_cancelled(handle.ended()).await;
    Ok(block_in_place(|| handle.unmount(true))?)
}

/// Opens the present, a snapshot or an earlier state. As in a cluster, a snapshot of the given name comes first.
async fn open_source(request: &MountRequest, disks: &OpenDisks) -> anyhow::Result<DiskVolume> {
    let parsed = request.options;
    let hide_snapshots = parsed.hide_snapshots || parsed.more_flags.noopen;
    let Some(name) = &request.arguments.source.snapshot else {
        return disks.open_state(None, hide_snapshots).await;
    };
    let state = name.parse::<DiskState>();
    if !parsed.retained {
        match disks.open_state(None, true).await {
            Ok(volume)
                if volume
                    .filesystem
                    .namespace()
                    .show_snapshot(name.as_bytes())? =>
            {
                return Ok(volume);
            }
            Err(error) if state.is_err() => return Err(error),
            _ => {}
        }
    }
    let Ok(state) = state else {
        let text = format!(
            "the volume has no snapshot or state {name}; `qsfs extract --list` shows which ones there are"
        );
        return Err(CommandError::new(ErrorKind::NotFound, text).into());
    };
    disks.open_state(Some(state), hide_snapshots).await
}

/// Fails unless the disks have all of the volume, as far as that shows without reading the files.
fn check_complete(volume: &DiskVolume, endangered: &EndangeredFiles) -> Result<(), CommandError> {
    let loss = volume.remarks.iter().find(|remark| remark.is_loss());
    let text = match (loss.map(StateRemark::to_string), endangered.paths.first()) {
        (Some(loss), _) => loss,
        (None, Some(first)) => format!(
            "the disks have too few pieces of {}, such as /{}",
            counted(endangered.count, "file"),
            escaped(first)
        ),
        (None, None) if endangered.affects_snapshots => {
            "the disks have too few pieces of files in snapshots".to_owned()
        }
        (None, None) => return Ok(()),
    };
    Err(CommandError::new(ErrorKind::DataUnavailable, text))
}

fn describe_endangered(
    endangered: &EndangeredFiles,
    lack: &str,
    scratch: &Path,
) -> anyhow::Result<String> {
    let mut text = String::new();
    if endangered.count > 0 {
        text += &format!(
            "WARNING: {lack} of {}. Reading a missing part fails with an I/O error:\n",
            counted(endangered.count, "file")
        );
        let lines = endangered.paths.iter().map(|path| escaped(path) + "\n");
        text.extend(
            lines
                .clone()
                .take(PRINTED_FILES_MAX)
                .map(|line| format!("  {line}")),
        );
        if endangered.paths.len() > PRINTED_FILES_MAX {
            let list = scratch.join("incomplete-files.txt");
            let written = fs::write(&list, lines.collect::<String>());
            written.with_context(|| format!("writing {}", list.display()))?;
            let count = endangered.paths.len();
            text += &format!("  and more; {} lists {count} of them\n", list.display());
        }
    }
    if endangered.affects_snapshots {
        text +=
            &format!("WARNING: {lack} of earlier versions of files, which only snapshots have\n");
    }
    Ok(text)
}
