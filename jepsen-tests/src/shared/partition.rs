//! Drops packets in a sandbox for a while.
//!
//! No process may be started while a mount is cut off. It would inherit the open files of the workload and close them
//! in `exec`, which waits for their buffered writes, and so for the end of the partition. Therefore one shell, which
//! starts before the partition, both adds and removes the rules.

use anyhow::{Context as _, ensure};
use std::io::Read as _;
use std::process::{Child, Command, Stdio};

/// Prints a line when the rules are in force, and removes them when its input ends.
const SCRIPT: &str = r#"nft "add table inet shared { $1; }" || exit; echo; read -r line; nft delete table inet shared"#;

/// Rules of the firewall that are in force.
pub(super) struct MountPartition {
    shell: Child,
}

impl MountPartition {
    /// Applies these rules of nftables to all packets that are sent.
    pub(super) fn begin(rules: &str) -> anyhow::Result<Self> {
        ensure!(std::process::id() == 1, "partitions need a sandbox");
        let chain = format!("chain out {{ type filter hook output priority 0; {rules}; }}");
        let mut shell = Command::new("sh")
            .args(["-c", SCRIPT, "sh", &chain])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start sh")?;
        let output = shell.stdout.as_mut().expect("it is piped");
        output
            .read_exact(&mut [0])
            .with_context(|| format!("nft cannot add `{chain}`"))?;
        Ok(Self { shell })
    }

    /// Returns when the rules are removed.
    pub(super) fn end(mut self) -> anyhow::Result<()> {
        drop(self.shell.stdin.take());
        let status = self.shell.wait()?;
        ensure!(status.success(), "nft cannot remove its rules: {status}");
        Ok(())
    }
}
