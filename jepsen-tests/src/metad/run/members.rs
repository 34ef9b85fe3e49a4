//! Faults: membership changes while clients are working.

use super::super::testbed::NODES_MAX;
use super::{FaultRun, HEALED_WITHIN, VOTERS};
use anyhow::{Context as _, bail};
use std::time::{Duration, Instant};

impl FaultRun {
    /// Adds two nodes and waits until they vote.
    pub(super) fn grow(&mut self) -> anyhow::Result<()> {
        for number in VOTERS..NODES_MAX {
            let token = self.token()?;
            self.testbed.join(number, &token)?;
        }
        self.wait_for_voters(NODES_MAX).map(drop)
    }

    /// Removes the two nodes: one while it is running, the other after it was stopped. A leader is stopped
    /// first.
    pub(super) fn shrink(&mut self) -> anyhow::Result<()> {
        for number in VOTERS..NODES_MAX {
            let leads = self
                .members()?
                .iter()
                .any(|member| member.leader && self.testbed.at(&member.address) == Some(number));
            if leads || number == NODES_MAX - 1 {
                self.testbed.stop(&[number])?;
            }
            self.remove(number)?;
            self.testbed.kill(number)?;
            self.testbed.wipe(number)?;
        }
        self.wait_for_voters(VOTERS).map(drop)
    }

    /// Deletes the disk of a node, removes the node, and adds a new one with its name.
    pub(super) fn replace(&mut self, of: usize) -> anyhow::Result<()> {
        let before = self.members()?;
        self.testbed.kill(of)?;
        self.testbed.wipe(of)?;
        self.remove(of)?;
        let token = self.token()?;
        self.testbed.join(of, &token)?;
        let known = self.ids.clone();
        let members = self.wait_for_voters(VOTERS)?;
        let name = self.testbed.name(of).to_owned();
        let own = self.testbed.address(of);
        let new = members.iter().find(|member| member.address == own);
        let old = before.iter().find(|member| member.address == own);
        let new = new.context("it is no member")?.id.0;
        let old = old.context("it was no member")?.id.0;
        if known.contains(&new) || new <= old {
            self.trouble.push(format!(
                "{name} came back as {new}, which was used before ({known:?})"
            ));
        }
        Ok(())
    }

    /// Removes a node with the `qsfs` command. Retried if the leader changes meanwhile.
    fn remove(&mut self, number: usize) -> anyhow::Result<()> {
        let name = self.testbed.name(number).to_owned();
        self.retry_command(
            &["metad", "remove", &name, "--apply"],
            "no metadata node is named",
        )
        .map(drop)
    }

    fn token(&self) -> anyhow::Result<String> {
        let output = self.retry_command(&["token", "create", "--role", "metad"], "\0")?;
        let found = output
            .split_whitespace()
            .find(|word| word.starts_with("qsfs1-"));
        Ok(found.context("no token was printed")?.to_owned())
    }

    /// Runs a command until it succeeds, or fails with `done_before`, which means that an earlier attempt
    /// succeeded.
    fn retry_command(&self, arguments: &[&str], done_before: &str) -> anyhow::Result<String> {
        let deadline = Instant::now() + HEALED_WITHIN;
        loop {
            let (code, output) = self.testbed.qsfs(arguments)?;
            if code == 0 || output.contains(done_before) {
                return Ok(output);
            }
            if Instant::now() > deadline {
                bail!("qsfs {} ended with {code}: {output}", arguments.join(" "));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}
