//! Mounts the volume on the machines, and finds out which of them writes.

use super::history::StateHistory;
use super::machine::MountMode;
use super::{FOLLOWER, MixedSoak, SNAPSHOT, WRITERS};
use crate::soak::model::VolumeModel;
use crate::soak::plan::SoakStep;
use crate::soak::volume::snapshot_name;
use crate::wait::wait_for;
use anyhow::anyhow;
use std::fs;
use std::process::{Command, ExitStatus};

/// The number of the snapshot that is mounted. Steps use other numbers.
pub(super) const MOUNTED_SNAPSHOT: u8 = 9;

impl MixedSoak {
    /// Mounts on a machine. A mount that the machine has is unmounted first.
    pub(super) fn try_mount(&mut self, at: usize, mode: MountMode) -> Result<(), ExitStatus> {
        self.unmount(at);
        self.say(format_args!(
            "  {} mounts: {mode:?}",
            self.machines[at].name
        ));
        let command = self.mount_command(mode);
        self.machines[at].mount(command, mode)
    }

    pub(super) fn mount_command(&self, mode: MountMode) -> Command {
        let source = match mode {
            MountMode::Snapshot => format!("{}@{}", self.name, snapshot_name(MOUNTED_SNAPSHOT)),
            MountMode::Retained(number) => format!("{}@{number}", self.name),
            _ => self.name.clone(),
        };
        let mut command = self.cluster().binary().command();
        command.env("QSFS_METRICS", "off");
        command.args(self.words(format_args!("mount {source} --kit {}", self.kit)));
        self.clock.apply_to(&mut command);
        command
    }

    /// The same for a mount that must not be refused.
    pub(super) fn mount(&mut self, at: usize, mode: MountMode) -> anyhow::Result<()> {
        self.try_mount(at, mode).map_err(|status| {
            let name = self.machines[at].name;
            let words = self.machines[at].last_words();
            anyhow!("{name} cannot mount ({status}): {words}")
        })
    }

    pub(super) fn unmount(&mut self, at: usize) {
        if self.machines[at].is_in_use() {
            self.note(format_args!("  {} unmounts", self.machines[at].name));
        }
        self.machines[at].unmount(&self.volume.cluster);
    }

    /// Unmounts on all machines that can write. The writer comes last, so that no other machine takes over.
    pub(super) fn unmount_writers(&mut self) {
        let writer = self.writer;
        for at in WRITERS.filter(|at| *at != writer).chain([writer]) {
            self.unmount(at);
        }
    }

    pub(super) fn kill(&mut self, at: usize) {
        self.say(format_args!("  {} is killed", self.machines[at].name));
        self.machines[at].kill();
    }

    /// Mounts on every machine that has no mount.
    pub(super) fn mount_missing(&mut self) -> anyhow::Result<()> {
        for at in WRITERS {
            if !self.machines[at].is_in_use() {
                self.mount(at, MountMode::Standby)?;
            }
            // Events that check what was kept aside have done so.
            let _ = fs::remove_dir_all(self.machines[at].state.join("aside"));
        }
        if !self.machines[FOLLOWER].is_in_use() {
            self.mount(FOLLOWER, MountMode::Follower)?;
        }
        if !self.machines[SNAPSHOT].is_in_use() {
            let number = MOUNTED_SNAPSHOT;
            if !self.volume.model.snapshots.contains_key(&number) {
                self.request(&SoakStep::Snapshot { number })?;
                self.sync();
            }
            self.machines[SNAPSHOT].history = StateHistory::new(VolumeModel {
                tree: self.volume.model.snapshots[&number].clone(),
                ..VolumeModel::default()
            });
            self.mount(SNAPSHOT, MountMode::Snapshot)?;
        }
        Ok(())
    }

    /// One of the machines that could write, but does not.
    pub(super) fn choose_other(&mut self) -> usize {
        (self.writer + self.choose(&[1, 2])) % WRITERS.len()
    }

    /// Makes sure that a machine is a standby that can take over.
    pub(super) fn prepare_standby(&mut self, at: usize) -> anyhow::Result<()> {
        let machine = &self.machines[at];
        if machine.is_in_use() && machine.mode == MountMode::Standby && machine.excuse.is_none() {
            return Ok(());
        }
        self.mount(at, MountMode::Standby)
    }

    /// Allows all present mounts to stop following.
    pub(super) fn excuse_all(&mut self, excuse: &'static str) {
        for machine in &mut self.machines {
            machine.excuse = Some(excuse);
        }
    }

    /// Waits until a machine has the lease and accepts changes. Further steps go to that machine.
    pub(super) fn find_writer(&mut self) -> anyhow::Result<()> {
        let writer = wait_for("a writer", || {
            let willing: Vec<_> = WRITERS
                .filter(|at| self.machines[*at].accepts_changes())
                .collect();
            if willing.is_empty() {
                return Err("no machine accepts changes".to_owned());
            }
            let status = self.cluster().status()?;
            let holder = status.volumes.iter().find_map(|one| one.writer.as_deref());
            let has_lease = |at: &usize| self.machines[*at].is(holder.unwrap_or_default());
            let found = willing.into_iter().find(has_lease);
            found.ok_or_else(|| format!("{holder:?} has the lease, and accepts no changes"))
        });
        if writer != self.writer {
            self.say(format_args!("  {} writes", self.machines[writer].name));
        }
        self.writer = writer;
        self.direct_steps_to(writer)
    }

    /// Lets further steps go to the mount of this machine.
    pub(super) fn direct_steps_to(&self, at: usize) -> anyhow::Result<()> {
        self.note(format_args!("  steps go to {}", self.machines[at].name));
        let link = self.cluster().mount();
        let _ = fs::remove_file(link);
        Ok(std::os::unix::fs::symlink(&self.machines[at].dir, link)?)
    }

    /// Waits until this machine is the writer.
    pub(super) fn expect_writer(&mut self, at: usize) -> anyhow::Result<()> {
        self.find_writer()?;
        let found = self.machines[self.writer].name;
        let expected = self.machines[at].name;
        anyhow::ensure!(found == expected, "{found} writes instead of {expected}");
        Ok(())
    }
}
