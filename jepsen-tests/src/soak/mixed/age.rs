//! Events that a cluster meets only in the course of months.

use super::MixedSoak;
use crate::soak::plan::SoakStep;

/// More than the journals after which a small volume gets a checkpoint.
const PUSHES: usize = 140;

impl MixedSoak {
    pub(super) fn push_until_checkpoint(&mut self) -> anyhow::Result<()> {
        let mut head = self.status().volumes[0].head;
        let mut pushes = 0;
        while pushes < PUSHES {
            let is_quick =
                |step: &SoakStep| !matches!(step, SoakStep::Evict | SoakStep::Pause { .. });
            let step = self.steps.find(is_quick).expect("the steps have no end");
            self.carry_out(&step)?;
            self.sync();
            let new_head = self.status().volumes[0].head;
            pushes += usize::from(std::mem::replace(&mut head, new_head) != new_head);
        }
        self.expect_no_loss()
    }

    pub(super) fn carry_location_away(&mut self) -> anyhow::Result<()> {
        let location = self.choose(&["loc1", "loc2", "loc3"]);
        let agent = format!("agent-{location}-1");
        self.qsfs_patiently(format_args!("--local-admin heal away {location} 1h"));
        self.cluster().kill(&[&agent]);
        self.write_files()?;
        self.wait_status("the announced absence", |status| {
            let mut findings = status.findings.iter();
            findings.any(|finding| finding.text.contains("absence is announced"))
        });
        self.cluster().start_again(&[&agent]);
        self.qsfs_patiently(format_args!("heal back {location}"));
        self.expect_no_loss()
    }
}
