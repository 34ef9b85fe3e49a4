//! `qsfs support-bundle`: collect logs and state in a tar archive.
//!
//! It takes only the output of listings and logs, never a file with keys. Join tokens, which a bootstrap prints, are
//! removed from the logs.

use crate::output::print;
use crate::units;
use anyhow::Context as _;
use clap::Args;
use futures::future::join_all;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::token::JoinToken;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

/// At most this many bytes are taken from the end of each log file.
const LOG_BYTES_MAX: u64 = 16 << 20;
const COMMAND_DEADLINE: Duration = Duration::from_secs(60);

/// The commands whose output is collected, each with its file name in the archive.
const COMMANDS: [(&str, &str); 11] = [
    ("status.json", "qsfs status --json"),
    ("doctor.txt", "qsfs doctor"),
    ("processes.json", "qsfs version --all --json"),
    ("members.json", "qsfs metad members --json"),
    ("settings.json", "qsfs metad settings --json"),
    ("volumes.json", "qsfs volume list --json"),
    ("version.txt", "qsfs version"),
    ("kernel.txt", "uname -a"),
    ("mounts.txt", "findmnt --types fuse.qsfs"),
    ("disks.txt", "df --local"),
    (
        "journal.log",
        "journalctl --unit qsfs-* --lines 50000 --no-pager",
    ),
];

#[derive(Debug, Args)]
pub(crate) struct BundleArguments {
    /// Archive to write
    #[arg(default_value = "qsfs-support.tar")]
    file: PathBuf,
    /// Another log file to include, besides those of the services and of mounts with a default state directory; may be
    /// repeated
    #[arg(long = "log", value_name = "FILE")]
    logs: Vec<PathBuf>,
}

/// Runs `qsfs support-bundle`. What cannot be collected is replaced by the reason.
pub(crate) async fn run(
    arguments: &BundleArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let path = arguments.file.display();
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&arguments.file);
    let mut archive = tar::Builder::new(file.with_context(|| format!("creating {path}"))?);
    let mut add = |name: &str, content: io::Result<Vec<u8>>| {
        let text = content.map_or_else(
            |error| format!("not available: {error}\n"),
            |bytes| without_tokens(&String::from_utf8_lossy(&bytes)),
        );
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(units::now_ms() / 1_000);
        archive
            .append_data(&mut header, format!("qsfs-support/{name}"), text.as_bytes())
            .with_context(|| format!("writing {path}"))
    };
    let outputs = join_all(COMMANDS.map(|(_, line)| output(line, cluster))).await;
    for ((name, _), content) in COMMANDS.iter().zip(outputs) {
        add(name, content)?;
    }
    for log in mount_logs(cluster)
        .unwrap_or_default()
        .iter()
        .chain(&arguments.logs)
    {
        add(
            &format!("logs/{}", log.to_string_lossy().replace('/', "_")),
            end_of(log),
        )?;
    }
    archive
        .finish()
        .with_context(|| format!("writing {path}"))?;
    print(&format!(
        "wrote {path}; it has names and addresses, but no keys, passwords, tokens or file contents\n"
    ))
}

async fn output(line: &str, cluster: &ClusterChoice) -> io::Result<Vec<u8>> {
    let mut words = line.split(' ');
    let mut command = match words.next().unwrap_or_default() {
        "qsfs" => Command::from(cluster.command()?),
        program => Command::new(program),
    };
    command
        .args(words)
        .envs(
            cluster
                .file()
                .map(|file| (qsfs_proto::context::CONTEXT_VARIABLE, file)),
        )
        .kill_on_drop(true);
    let output = tokio::time::timeout(COMMAND_DEADLINE, command.output()).await??;
    Ok([output.stdout, output.stderr].concat())
}

fn mount_logs(cluster: &ClusterChoice) -> anyhow::Result<Vec<PathBuf>> {
    let mounts = cluster.connect()?.state_dir()?.join("mounts").read_dir()?;
    Ok(mounts
        .flatten()
        .map(|dir| dir.path().join("mount.log"))
        .filter(|log| log.exists())
        .collect())
}

fn end_of(log: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(log)?;
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(LOG_BYTES_MAX),
    ))?;
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    // Refuse a kit or a cluster file that was given as a log by mistake.
    if String::from_utf8_lossy(&bytes).contains("PRIVATE KEY") {
        return Err(io::Error::other("the file contains a key"));
    }
    Ok(bytes)
}

fn without_tokens(text: &str) -> String {
    let words = text.split_inclusive(char::is_whitespace);
    words
        .map(|word| {
            if word.trim().parse::<JoinToken>().is_ok() {
                "[token]\n"
            } else {
                word
            }
        })
        .collect()
}
