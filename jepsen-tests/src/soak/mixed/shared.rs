//! The event in which the machines that can write mount the volume with `--shared`, and write it together.
//!
//! What they have written becomes part of the model, so all later events must keep it.

mod unsent;
mod writers;

use super::checks::compare_state;
use super::machine::MountMode;
use super::{MixedSoak, WRITERS};
use crate::shared::programs::run_programs;
use crate::soak::compare::{PROGRAMS_DIRECTORY, compare};
use crate::soak::plan::SoakStep;
use crate::wait::{holds, wait_for};
use anyhow::Context as _;
use writers::{COUNTER, LOG, RECORD_BYTES, RecordSeeds, SharedWriters};

/// How the leading mount loses its role while all mounts write.
#[derive(Debug, Clone, Copy)]
enum LeaderChange {
    Handover,
    Kill,
}

impl MixedSoak {
    /// Nothing may be lost, not even by a kill, because every step closes its files.
    pub(super) fn share(&mut self) -> anyhow::Result<()> {
        let first = self.writer;
        self.unmount_writers();
        self.mount_shared(first)?;
        self.expect_writer(first)?;
        self.mount_missing_shared()?;
        for at in WRITERS {
            self.direct_steps_to(at)?;
            self.write_files()?;
            let next = &self.machines[(at + 1) % WRITERS.len()];
            compare(&next.dir, &self.volume.model.tree)
                .with_context(|| format!("{} does not show at once what was closed", next.name))?;
            self.report.trees += 1;
        }
        self.write_together()?;
        self.mount_missing_shared()?;
        self.move_directories_and_sleep()?;
        self.write_behind()?;
        self.fail_queued_work()?;
        self.snapshot_without_leading()?;
        for machine in &self.machines[WRITERS] {
            compare_state(&machine.dir, &self.volume.model)
                .with_context(|| format!("the shared mount {} differs", machine.name))?;
            self.report.trees += 1;
        }

        self.find_writer()?;
        self.unmount_writers();
        let other = self.choose_other();
        let next = self.choose(&[self.writer, other]);
        self.take_over_from_lost_owner(next)?;
        self.expect_no_loss()
    }

    pub(super) fn mount_shared(&mut self, at: usize) -> anyhow::Result<()> {
        self.mount(at, MountMode::Shared)?;
        let machine = &self.machines[at];
        wait_for("a shared mount to accept changes", || {
            holds(machine.accepts_changes(), machine.last_words())
        });
        Ok(())
    }

    fn mount_missing_shared(&mut self) -> anyhow::Result<()> {
        for at in WRITERS {
            if !self.machines[at].is_in_use() {
                self.mount_shared(at)?;
            }
        }
        Ok(())
    }

    /// Runs a writer on each mount while processes are replaced and the leading mount changes, and adds their files to
    /// the model.
    fn write_together(&mut self) -> anyhow::Result<()> {
        use LeaderChange::{Handover, Kill};
        let seeds = RecordSeeds::of_event(self.report.events);
        let directory = LOG.directory;
        self.carry_out(&SoakStep::RemoveDirectory { directory })?;
        for file in [LOG, COUNTER] {
            self.request(&SoakStep::Truncate { file, bytes: 0 })?;
        }
        self.request(&SoakStep::Write {
            file: COUNTER,
            offset: 0,
            bytes: RECORD_BYTES as u64,
            seed: seeds.counter(0),
        })?;
        let roots = WRITERS.map(|at| self.machines[at].dir.clone());
        let mut writers = SharedWriters::start(roots.collect(), seeds)?;
        writers.wait_for_progress()?;
        for at in [self.choose_other(), self.writer] {
            self.replace_while_in_use(at);
            writers.wait_for_progress()?;
        }
        self.find_writer()?;
        for change in self.choose::<&[LeaderChange]>(&[&[Handover], &[Kill], &[Handover, Kill]]) {
            match change {
                Handover => self.hand_leadership_over()?,
                Kill => {
                    writers.excuse(self.writer);
                    self.kill(self.writer);
                    self.find_writer()?;
                }
            }
            writers.wait_for_progress()?;
        }
        let written = writers.finish(&self.machines[self.writer].dir)?;
        self.say(format_args!("  {written}"));
        written.add_to(&mut self.volume.model.tree, seeds);
        self.history.record(&self.volume.model);
        Ok(())
    }

    /// Fills new directories on a mount with write-behind, while its process is replaced, the leading mount changes,
    /// and it is killed. All of that must arrive.
    fn write_behind(&mut self) -> anyhow::Result<()> {
        let at = self.choose_other();
        self.unmount(at);
        self.mount(at, MountMode::WriteBehind)?;
        for disturbance in 0..4 {
            self.direct_steps_to(at)?;
            for directory in 0..2 {
                self.carry_out(&SoakStep::RemoveDirectory { directory })?;
            }
            self.write_files()?;
            match disturbance {
                0 => self.replace_while_in_use(at),
                1 => self.hand_leadership_over()?,
                2 => self.replace_snapshot()?,
                _ => {
                    self.kill(at);
                    self.mount_shared(at)?;
                    self.find_writer()?;
                    self.direct_steps_to(at)?;
                }
            }
        }
        self.sync();
        self.find_writer()
    }

    fn move_directories_and_sleep(&mut self) -> anyhow::Result<()> {
        let other = self.choose_other();
        let [awake, sleeping] =
            [self.writer, other].map(|at| self.machines[at].dir.join(PROGRAMS_DIRECTORY));
        // A rollback may have brought the directory back.
        let _ = std::fs::remove_dir_all(&awake);
        std::fs::create_dir(&awake)?;
        let pid = self.machines[other]
            .pid()
            .context("a shared mount has ended")?;
        let names = [
            "directories_move",
            "sqlite_survives_a_sleep_in_a_transaction",
        ];
        run_programs([&awake, &sleeping], pid, &names);
        std::fs::remove_dir_all(&awake)?;
        self.find_writer()
    }

    fn hand_leadership_over(&mut self) -> anyhow::Result<()> {
        let next = self.choose_other();
        let holder = wait_for("the report of a shared mount", || {
            let volumes = self.cluster().status()?.volumes.into_iter();
            let mut mounts = volumes.flat_map(|volume| volume.shared_mounts);
            let found = mounts.find(|mount| self.machines[next].is(&mount.holder));
            found
                .map(|mount| mount.holder)
                .ok_or("there is none".to_owned())
        });
        self.qsfs(format_args!("volume handover {} {holder}", self.name))
            .ok();
        self.expect_writer(next)
    }

    /// Makes a snapshot on a mount that does not lead, and pushes from there. Later steps show whether it stays as it
    /// was.
    fn snapshot_without_leading(&mut self) -> anyhow::Result<()> {
        let other = self.choose_other();
        self.direct_steps_to(other)?;
        self.replace_snapshot()
    }

    /// Makes one of the snapshots anew, changes some files, and pushes.
    pub(super) fn replace_snapshot(&mut self) -> anyhow::Result<()> {
        let number = self.choose(&[0, 1, 2, 3]);
        if self.volume.model.snapshots.contains_key(&number) {
            self.request(&SoakStep::Snapshot { number })?;
        }
        self.request(&SoakStep::Snapshot { number })?;
        self.write_files()?;
        self.sync();
        Ok(())
    }
}
