//! Delivers one message, to a webhook or to a program.

use super::NotifyArguments;
use super::webhook::Webhook;
use anyhow::{Context as _, anyhow, ensure};
use aws_lc_rs::hmac;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// Time limit for the delivery of one message.
const DEADLINE: Duration = Duration::from_secs(20);

/// Where notifications go. `Display` shows no secret.
pub(super) enum Destination {
    Webhook(Webhook),
    Command(PathBuf),
}

/// What happens to the output of a command.
#[derive(Clone, Copy)]
pub(super) enum CommandOutput {
    Shown,
    /// A node keeps the output out of its log, because it may contain the secrets of the command.
    Discarded,
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Webhook(webhook) => webhook.fmt(f),
            Self::Command(program) => write!(f, "the command {}", program.display()),
        }
    }
}

impl Destination {
    /// Returns a text that is equal on all nodes with this destination. Without `key`, it confirms no guess of a URL.
    pub(super) fn id(&self, key: &[u8]) -> String {
        let name = match self {
            Self::Webhook(webhook) => webhook.expose().as_bytes(),
            Self::Command(program) => program.as_os_str().as_bytes(),
        };
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), name);
        data_encoding::HEXLOWER.encode(&tag.as_ref()[..8])
    }

    pub(super) async fn send(&self, json: String, output: CommandOutput) -> anyhow::Result<()> {
        match self {
            Self::Webhook(webhook) => {
                let posted = tokio::time::timeout(DEADLINE, webhook.post(json)).await;
                posted
                    .map_err(|_| anyhow!("it has not answered within {} s", DEADLINE.as_secs()))?
            }
            Self::Command(program) => run(program, json, output, DEADLINE).await,
        }
    }
}

async fn run(
    program: &Path,
    json: String,
    output: CommandOutput,
    deadline: Duration,
) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    if matches!(output, CommandOutput::Discarded) {
        // A group of its own lets a timeout end the children of a script too. In a terminal, Ctrl-C does that.
        command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0);
    }
    for name in NotifyArguments::VARIABLES
        .into_iter()
        .chain(["NOTIFY_SOCKET"])
    {
        command.env_remove(name);
    }
    let mut child = command
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("starting it")?;
    let mut input = child.stdin.take().context("its input is piped")?;
    let finished = async {
        // A program need not read its input.
        let _ = input.write_all((json + "\n").as_bytes()).await;
        drop(input);
        child.wait().await
    };
    let Ok(status) = tokio::time::timeout(deadline, finished).await else {
        if let (CommandOutput::Discarded, Some(pid)) = (output, child.id()) {
            let _ = killpg(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
        }
        return Err(anyhow!(
            "it was killed, because it had not ended after {} s",
            deadline.as_secs()
        ));
    };
    let status = status?;
    ensure!(status.success(), "it ended with {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use qsfs_jepsen_tests::dev_cluster::shell;
    use qsfs_jepsen_tests::wait::{holds, wait_for};

    #[tokio::test]
    async fn a_hanging_command_is_killed_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        // Another process writes the script, so that no thread of this process has it open when it runs.
        shell(
            dir.path(),
            r#"printf '#!/bin/sh\nsleep 600 & echo $! > "$0.pid"; wait\n' > hang; chmod +x hang"#,
        );
        let sent = run(
            &dir.path().join("hang"),
            String::new(),
            CommandOutput::Discarded,
            Duration::from_secs(3),
        )
        .await;
        assert!(sent.unwrap_err().to_string().contains("was killed"));
        let pid = std::fs::read_to_string(dir.path().join("hang.pid")).unwrap();
        wait_for("the child to end", || {
            let line = std::fs::read(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default();
            holds(line.is_empty(), "it runs")
        });
    }
}
