//! The event in which `qsfs mount --replace` gives mounts new processes.

use super::machine::MountMode;
use super::{FOLLOWER, MixedSoak};
use crate::wait::{holds, wait_for};

impl MixedSoak {
    pub(super) fn replace_processes(&mut self) -> anyhow::Result<()> {
        let writer = self.writer;
        self.unmount_writers();
        // The mount with `noopen` cannot stay, because it hides the snapshots that the checks read.
        for mode in [MountMode::NoOpen, MountMode::Standby] {
            self.mount(writer, mode)?;
            self.expect_writer(writer)?;
            self.replace_process(writer)?;
        }
        let standby = self.choose_other();
        let (at, mode) = self.choose(&[
            (standby, MountMode::Standby),
            (FOLLOWER, MountMode::Follower),
        ]);
        self.mount(at, mode)?;
        self.replace_process(at)?;
        self.expect_writer(writer)?;
        self.expect_no_loss()
    }

    fn replace_process(&mut self, at: usize) -> anyhow::Result<()> {
        self.write_files()?;
        self.replace_while_in_use(at);
        self.write_files()
    }

    pub(super) fn replace_while_in_use(&mut self, at: usize) {
        self.say(format_args!("  {} is replaced", self.machines[at].name));
        // A follower refuses while its reader has a removed file open.
        wait_for("a replacement", || {
            let command = self.mount_command(self.machines[at].mode);
            self.machines[at].replace(command)
        });
        wait_for("the new process to answer commands", || {
            let status = self.machines[at].status(self.cluster());
            holds(status.is_object(), status)
        });
    }
}
