//! Fault: a completely full disk, so that a write of the node fails.

use super::{FaultRun, HEALED_WITHIN};
use anyhow::bail;
use qsfs_proto::client::MetadClient;
use qsfs_proto::status::Finding;
use qsfs_zstor::id::ClientId;
use std::time::{Duration, Instant};

/// Name of the finding in the status.
const FINDING: &str = "METAD_DISK_FULL";
/// Time limit for a new term after the leader was paused. The late replies of an earlier pause look like a slow link,
/// for which followers wait up to 30 seconds longer.
const TERM_WITHIN: Duration = Duration::from_secs(35);
/// Time for the resumed leader to learn of the new term, and for the node to report that it cannot save it.
const REPORT_WITHIN: Duration = Duration::from_secs(5);

impl FaultRun {
    /// Fills the disk of a running node, and forces new terms until the node fails to save one. (Its log has
    /// reserved space, which lasts longer than a run.) Then kills the node and starts it on the full disk. Both
    /// times it must report the full disk and wait; it must continue without a restart when there is space
    /// again. If this is the only fault, the status of the other nodes must report it too.
    pub(super) fn fill(&mut self, of: usize, alone: bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + HEALED_WITHIN;
        let from = self.testbed.log_bytes(of);
        while !self.has_reported_full_disk(of, from)? {
            if Instant::now() > deadline {
                let name = self.testbed.name(of);
                bail!("{name} still works after {HEALED_WITHIN:?} on a full disk");
            }
            self.testbed.fill(of)?;
            self.force_term(of, from)?;
        }
        self.full += 1;
        if alone {
            self.wait_until_others_report(of)?;
        }
        let from = self.testbed.log_bytes(of);
        self.testbed.kill(of)?;
        self.testbed.fill(of)?;
        self.testbed.serve(of)?;
        let deadline = Instant::now() + HEALED_WITHIN;
        while !self.has_reported_full_disk(of, from)? {
            if Instant::now() > deadline {
                let name = self.testbed.name(of);
                bail!("{name} was started on a full disk and did not report it");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        self.full += 1;
        Ok(())
    }

    /// Whether the log of a node, after `from` bytes, says that its disk is full, which disk, and what to do.
    /// Fails if the node exits instead of waiting for space.
    fn has_reported_full_disk(&mut self, of: usize, from: usize) -> anyhow::Result<bool> {
        let log = self.testbed.log_from(of, from);
        let data = self.testbed.data(of);
        let wanted = [
            "is full",
            "takes no part",
            "make room",
            &data.to_string_lossy(),
        ];
        if log
            .lines()
            .any(|line| wanted.iter().all(|word| line.contains(word)))
        {
            return Ok(true);
        }
        if self.testbed.dead()?.iter().any(|(number, _)| *number == of) {
            let name = self.testbed.name(of);
            let last = log.lines().last().unwrap_or_default();
            bail!("{name} exited on a full disk instead of waiting for space: {last}");
        }
        Ok(false)
    }

    /// Waits until every other node, asked individually, reports the full disk.
    fn wait_until_others_report(&mut self, of: usize) -> anyhow::Result<()> {
        for other in self.others(of) {
            let client = self.client_of(&[other])?.stale();
            self.wait_for_findings(&client, of, |findings| !findings.is_empty())?;
        }
        Ok(())
    }

    /// Waits until the status no longer reports the full disk.
    pub(super) fn wait_until_finding_is_gone(&mut self, of: usize) -> anyhow::Result<()> {
        let client = self.client_of(&self.others(of))?;
        self.wait_for_findings(&client, of, <[Finding]>::is_empty)
    }

    fn others(&self, of: usize) -> Vec<usize> {
        let mut others = self.testbed.expected();
        others.retain(|number| *number != of);
        others
    }

    fn client_of(&self, numbers: &[usize]) -> anyhow::Result<MetadClient> {
        let own = ClientId::from_bytes([0xaf; ClientId::LEN]);
        let endpoints = numbers.iter().map(|number| self.testbed.address(*number));
        Ok(MetadClient::new(
            endpoints.collect(),
            self.context.identity(),
            own,
        )?)
    }

    fn wait_for_findings(
        &mut self,
        client: &MetadClient,
        of: usize,
        wanted: impl Fn(&[Finding]) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + HEALED_WITHIN;
        loop {
            let status = self.runtime.block_on(client.status());
            if let Ok(status) = &status {
                let name = self.testbed.name(of);
                let all = status.findings.iter();
                let findings: Vec<_> = all
                    .filter(|found| found.name == FINDING && found.subject == name)
                    .cloned()
                    .collect();
                if wanted(&findings) {
                    return Ok(());
                }
            }
            self.check_unexpected_exits()?;
            if Instant::now() > deadline {
                let name = self.testbed.name(of);
                bail!("{FINDING} of {name} is still wrong after {HEALED_WITHIN:?}: {status:?}");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Pauses the leader until there is a new term, which the node must save.
    fn force_term(&mut self, of: usize, from: usize) -> anyhow::Result<()> {
        let Some(leader) = self.leader() else {
            std::thread::sleep(Duration::from_millis(50));
            return Ok(());
        };
        self.testbed.pause(leader);
        let deadline = Instant::now() + TERM_WITHIN;
        while Instant::now() < deadline && !self.has_reported_full_disk(of, from)? {
            if self.leader().is_some_and(|next| next != leader) {
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        self.testbed.resume(leader);
        let deadline = Instant::now() + REPORT_WITHIN;
        while Instant::now() < deadline && !self.has_reported_full_disk(of, from)? {
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}
