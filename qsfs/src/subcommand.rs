//! Runs another command of this program as a child process.

use crate::exit::{self, CommandError};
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
        .and_then(|code| code.try_into().ok())
        .unwrap_or(exit::ERROR);
    Err(CommandError::new(code, String::from_utf8_lossy(&output.stderr).trim()).into())
}
