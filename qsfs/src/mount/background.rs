//! Starts a mount in the background: this program runs again with `--foreground`, and reports how its start has ended.

use super::kind::MountRequest;
use crate::daemon::{self, StartReport};
use crate::exit::{self, CommandError};
use crate::shutdown_signals::ShutdownSignals;
use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qsfs_admin::internal::ClusterChoice;
use qsfs_mirror::internal::MirrorAddress;
use qsfs_proto::ErrorKind;
use std::path::{Path, absolute};
use std::process::{Command, Stdio};

/// The environment variables that name a file or a list of directories.
const PATH_VARIABLES: [&str; 3] = [
    "AWS_SHARED_CREDENTIALS_FILE",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// Returns the command of the process that serves the mount. All its paths are absolute, because it has another working
/// directory.
pub(super) fn command(
    request: &MountRequest,
    cluster: &ClusterChoice,
    log_level: Option<&str>,
    mount_point: &Path,
) -> anyhow::Result<Command> {
    let arguments = &request.arguments;
    let mut command = cluster.command()?;
    if let Some(file) = cluster.file() {
        command.arg("--cluster").arg(absolute(file)?);
    }
    if let Some(level) = log_level {
        command.args(["--log-level", level]);
    }
    command
        .arg("mount")
        .arg(arguments.source.to_string())
        .arg(mount_point);
    command.args(["--foreground", "--report-start"]);
    for (option, path) in [
        ("--state-dir", &arguments.state_dir),
        ("--kit", &arguments.kit),
        ("--credentials", &arguments.credentials),
    ] {
        if let Some(path) = path {
            command.arg(option).arg(absolute(path)?);
        }
    }
    for from in &arguments.from {
        match MirrorAddress::parse(from).map_err(crate::mirror::failure)? {
            MirrorAddress::Directory(dir) => command.arg("--from").arg(dir),
            MirrorAddress::Bucket { .. } => command.arg("--from").arg(from),
        };
    }
    for name in PATH_VARIABLES {
        let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) else {
            continue;
        };
        if name.ends_with("_DIR") {
            let dirs = std::env::split_paths(&value).filter_map(|dir| absolute(dir).ok());
            command.env(name, std::env::join_paths(dirs)?);
        } else {
            command.env(name, absolute(value)?);
        }
    }
    for (flag, is_set) in [
        ("--trust-former-keys", arguments.trust_former_keys),
        ("--require-complete", arguments.require_complete),
        ("--takeover", arguments.takeover),
        ("--replace", arguments.replace),
        ("--shared", arguments.shared),
        ("--leader-async", arguments.leader_async),
        ("--write-behind", arguments.write_behind),
        ("--never-lead", arguments.never_lead),
    ] {
        command.args(is_set.then_some(flag));
    }
    command.args(arguments.tail.command_line());
    command.args(arguments.limits.command_line());
    command.args(request.home().map(|home| format!("--home={home}")));
    if !arguments.options.is_empty() {
        command.args(["-o", &arguments.options.join(",")]);
    }
    if let Some(seconds) = arguments.shutdown_timeout {
        command.args(["--shutdown-timeout", &seconds.to_string()]);
    }
    command.arg(format!("--metrics={}", arguments.metrics.metrics));
    if let Some(bytes) = arguments.cache_limit {
        command.args(["--cache-limit", &bytes.to_string()]);
    }
    if let Some(max_age) = arguments.cache_max_age {
        command.args(["--cache-max-age", &format!("{}ms", max_age.as_millis())]);
    }
    Ok(command)
}

/// Starts the process, and waits until the volume is mounted. If the process dies without a report, the error ends with
/// what `last_words` returns. If `may_stop`, a signal that interrupts this command stops the process too.
pub(super) async fn start(
    mut command: Command,
    may_stop: bool,
    last_words: impl FnOnce() -> String,
) -> anyhow::Result<()> {
    daemon::keep_descriptors_from_children();
    command
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let mut signals = ShutdownSignals::listen()?;
    let mut child = command.spawn().context("starting the mount")?;
    let output = child.stdout.take().context("its output is piped")?;
    let report = tokio::select! {
        report = tokio::task::spawn_blocking(move || StartReport::receive(output)) => report?,
        () = signals.next() => {
            anyhow::ensure!(may_stop, "interrupted; the new process goes on in the background");
            kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM)?;
            anyhow::bail!("interrupted; the volume is not mounted");
        }
    };
    let StartReport::Failed { code, error } = report else {
        return Ok(());
    };
    let status = child.wait()?;
    let kind = ErrorKind::from_exit_code(code);
    if kind == ErrorKind::Other && !status.success() && error == StartReport::NO_REPORT {
        anyhow::bail!(
            "the process of the mount exited with {status}{}",
            last_words()
        );
    }
    Err(CommandError::new(kind, error).into())
}

/// Tells the command that has started this process why the mount has failed.
pub(super) fn report_failure(error: &anyhow::Error) {
    StartReport::Failed {
        code: exit::code_of(error),
        error: exit::message(error),
    }
    .send();
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::cli::{Cli, QsfsCommand};
    use crate::mount::kind::tests::request;
    use clap::Parser as _;

    #[test]
    fn a_mount_in_the_background_has_all_options_of_its_command() {
        for line in [
            "v --kit /k --state-dir /s --takeover --discard-tail --cache-limit 1GiB --cache-max-age 1d -o nodev,noopen",
            "v --shared --home a --write-behind --leader-async --never-lead --replace --upload-limit 1MB",
            "v --standby --fsync remote --tail-rate 1MB --shutdown-timeout 5 --metrics off",
            "v@12 --from s3://b/p --kit /k --credentials /c --trust-former-keys --require-complete -o retained",
        ] {
            let given = request(line).unwrap();
            let command = command(
                &given,
                &ClusterChoice::default(),
                Some("debug"),
                Path::new("/mnt"),
            )
            .unwrap();
            let cli =
                Cli::parse_from(std::iter::once(command.get_program()).chain(command.get_args()));
            assert_eq!(cli.log_level.as_deref(), Some("debug"));
            let QsfsCommand::Mount(mut passed) = cli.command else {
                panic!("{command:?}");
            };
            (passed.foreground, passed.report_start) = (false, false);
            assert_eq!(format!("{passed:?}"), format!("{:?}", given.arguments));
        }
    }
}
