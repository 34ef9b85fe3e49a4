//! Runs another command of this program as a child process.

use crate::exit::CommandError;
use qsfs_proto::ErrorKind;
use std::path::Path;
use tokio::process::Command;

/// A command with this cluster file. Signals for the process group of the caller do not reach it.
pub(crate) fn new(cluster: &Path, words: &[&str]) -> std::io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("--cluster")
        .arg(cluster)
        .args(words)
        .process_group(0);
    Ok(command)
}

/// Returns its standard output, or an error with its message and exit code.
pub(crate) async fn run(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let output = command.output().await?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let code = output
        .status
        .code()
        .and_then(|code| u8::try_from(code).ok());
    let kind = code.map_or(ErrorKind::Other, ErrorKind::from_exit_code);
    Err(CommandError::new(kind, String::from_utf8_lossy(&output.stderr).trim()).into())
}
