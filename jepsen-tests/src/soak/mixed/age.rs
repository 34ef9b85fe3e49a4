//! Events that a cluster meets only in the course of months.

use super::MixedSoak;
use crate::soak::plan::{FilePlace, SoakStep};
use crate::wait::{holds, wait_for};
use rustix::fs::XattrFlags;

/// More than the journals after which a small volume gets a checkpoint.
const PUSHES: usize = 140;

/// More than the extents from which compaction joins them.
const SMALL_WRITES: u64 = 2_100;
const SMALL_WRITE_BYTES: u64 = 16;

impl MixedSoak {
    fn copied_bytes(&self) -> u64 {
        let report = self.qsfs_patiently("gc ~/mnt --json").stdout;
        let report: serde_json::Value = serde_json::from_str(&report).expect("it is JSON");
        report["space"]["copied_bytes"].as_u64().expect("a number")
    }

    pub(super) fn join_extents(&mut self) -> anyhow::Result<()> {
        let file = FilePlace {
            directory: 0,
            name: 0,
        };
        self.qsfs_patiently("limit ~/mnt --compaction-limit pause");
        self.carry_out(&SoakStep::Truncate { file, bytes: 0 })?;
        // A file that is written backwards has an extent for each write.
        for number in (0..SMALL_WRITES).rev() {
            self.carry_out(&SoakStep::Write {
                file,
                offset: number * SMALL_WRITE_BYTES,
                bytes: SMALL_WRITE_BYTES,
                seed: number,
            })?;
        }
        self.sync();
        let before = self.copied_bytes();
        self.qsfs_patiently("limit ~/mnt --compaction-limit off");
        wait_for("the copies", || {
            let copied = self.copied_bytes() - before;
            holds(copied >= (SMALL_WRITES - 50) * SMALL_WRITE_BYTES, copied)
        });
        self.expect_no_loss()
    }

    pub(super) fn push_until_checkpoint(&mut self) -> anyhow::Result<()> {
        // After a megabyte of journal, the checkpoint is uploaded in the background.
        let root = self.path("~/mnt");
        for _ in 0..20 {
            rustix::fs::setxattr(&root, "user.ballast", &vec![1; 50_000], XattrFlags::empty())?;
        }
        rustix::fs::removexattr(&root, "user.ballast")?;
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
