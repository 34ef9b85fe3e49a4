//! Work of write-behind that never arrives: the volume is full, another machine takes its directory, or its owner is
//! lost. All of it happens in the directory of the programs, which is no part of the model.

use super::super::MixedSoak;
use super::super::machine::MountMode;
use crate::dev_cluster::shell;
use crate::soak::compare::PROGRAMS_DIRECTORY;
use crate::wait::{holds, wait_for};
use anyhow::ensure;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Removes a tree in the way that the manual gives for directories whose names have not all arrived.
fn remove_incomplete(tree: &Path) -> io::Result<()> {
    fs::remove_dir_all(tree).or_else(|_| {
        let mut find = Command::new("find");
        find.arg(tree)
            .args("-type d -exec touch -a {} ;".split(' '));
        // The removal shows whether this has worked.
        find.output()?;
        fs::remove_dir_all(tree)
    })
}

impl MixedSoak {
    fn work_directory(&self, at: usize) -> PathBuf {
        self.machines[at].dir.join(PROGRAMS_DIRECTORY)
    }

    fn limit_upload(&self, at: usize, rate: &str) {
        let dir = self.machines[at].dir.display();
        self.qsfs(format_args!("limit {dir} --upload-limit {rate}"))
            .ok();
    }

    /// Lets the queue of one machine fail in both ways, and mounts that machine as before.
    pub(super) fn fail_queued_work(&mut self) -> anyhow::Result<()> {
        let laptop = self.choose_other();
        self.unmount(laptop);
        self.mount(laptop, MountMode::Laptop)?;
        self.machines[laptop].excuse = Some("its queued work cannot be sent");
        fs::create_dir(self.work_directory(self.writer))?;
        self.strand_a_copy(laptop)?;
        self.overfill(laptop)?;
        self.discard_stranded(laptop);
        remove_incomplete(&self.work_directory(self.writer))?;
        self.unmount(laptop);
        self.mount_shared(laptop)?;
        self.find_writer()
    }

    fn discard_stranded(&self, at: usize) {
        let state = self.machines[at].state.display();
        wait_for("the mount to confirm all that is left", || {
            self.qsfs(format_args!(
                "cache discard --state-dir {state} --accept-loss --apply"
            ));
            let synced = self.qsfs(format_args!(
                "sync {} --allow-degraded",
                self.machines[at].dir.display()
            ));
            holds(synced.code == 0, synced.stderr)
        });
    }

    fn strand_a_copy(&mut self, laptop: usize) -> anyhow::Result<()> {
        let (desk, on_laptop) = (
            self.work_directory(self.writer),
            self.work_directory(laptop),
        );
        shell(
            &desk,
            "mkdir old; for n in 1 2 3; do head -c 1M /dev/urandom > old/$n; done",
        );
        self.limit_upload(laptop, "20KB");
        shell(&on_laptop, "cp -r old new");
        let mut removal = Command::new("rm")
            .args(["-r", "old"])
            .current_dir(&on_laptop)
            .spawn()?;
        self.machines[laptop].sleep();
        fs::write(desk.join("new/taken"), "")?;
        self.machines[laptop].wake();
        self.limit_upload(laptop, "off");
        ensure!(
            !removal.wait()?.success(),
            "`rm -r` has succeeded behind stranded work"
        );
        ensure!(
            fs::read_dir(desk.join("old"))?.count() == 3,
            "a file is in neither directory"
        );
        let synced = self.qsfs(format_args!(
            "sync {} --allow-degraded",
            self.machines[laptop].dir.display()
        ));
        ensure!(synced.code != 0, "`qsfs sync` has confirmed stranded work");
        self.discard_stranded(laptop);
        Ok(())
    }

    fn overfill(&mut self, laptop: usize) -> anyhow::Result<()> {
        self.limit_upload(laptop, "20KB");
        let filling = "mkdir full; for n in 1 2 3; do head -c 10M /dev/urandom > full/$n; done";
        shell(&self.work_directory(laptop), filling);
        self.qsfs(format_args!(
            "volume set {} --storage-limit 32MiB",
            self.name
        ))
        .ok();
        wait_for("the leading mount to know the limit", || {
            let free = shell(
                &self.machines[self.writer].dir,
                "df --output=avail -B 1M . | tail -1",
            );
            holds(
                free.trim()
                    .parse()
                    .is_ok_and(|mebibytes: u64| mebibytes < 30),
                free,
            )
        });
        self.limit_upload(laptop, "off");
        wait_for("the queue to be blocked", || {
            let problem =
                self.machines[laptop].status(self.cluster())["shared"]["problem"].to_string();
            holds(problem.contains("No space"), problem)
        });
        let remover = self.choose(&[laptop, self.writer]);
        wait_for("the full directory to be removed", || {
            remove_incomplete(&self.work_directory(remover).join("full"))
        });
        self.qsfs(format_args!(
            "volume set {} --storage-limit 8GiB",
            self.name
        ))
        .ok();
        Ok(())
    }

    /// Loses the only mount after it has replaced a file in a directory that it owns. Nothing is mounted before.
    pub(super) fn take_over_from_lost_owner(&mut self, next: usize) -> anyhow::Result<()> {
        let owner = (next + 1) % super::WRITERS.len();
        self.mount(owner, MountMode::WriteBehind)?;
        self.expect_writer(owner)?;
        fs::create_dir(self.work_directory(owner))?;
        shell(
            &self.work_directory(owner),
            "echo one > letter; echo two > new; mv new letter; sync letter",
        );
        self.kill(owner);
        self.machines[owner].wipe();
        self.mount(next, MountMode::Takeover)?;
        self.expect_writer(next)?;
        let letter = fs::read_to_string(self.work_directory(next).join("letter"))?;
        ensure!(letter == "two\n", "the synced file has {letter:?}");
        Ok(fs::remove_dir_all(self.work_directory(next))?)
    }
}
