//! The mirror of the volume. One copier follows it through every event, and is killed after each. A second copier adds
//! a state to the same directory whenever the volume is known to equal the model.

use super::checks::compare_state;
use super::machine::open_log;
use super::{CLUSTER, MixedSoak};
use crate::dev_cluster::shell;
use crate::soak::model::VolumeModel;
use crate::{CommandOutput, DevCluster, DevOptions};
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::process::Child;

#[derive(Default)]
pub(super) struct SoakMirror {
    follower: Option<Child>,
    /// What the states with these numbers must contain.
    models: BTreeMap<u64, VolumeModel>,
    /// All kits, the oldest first. A rollback drops keys, so the newest kit does not open every state.
    kits: Vec<String>,
}

impl SoakMirror {
    pub(super) fn kill_follower(&mut self) {
        if let Some(mut follower) = self.follower.take() {
            let _ = follower.kill();
            let _ = follower.wait();
        }
    }
}

impl Drop for SoakMirror {
    fn drop(&mut self) {
        self.kill_follower();
    }
}

/// The copier and the schedule of snapshots also record states in which write-behind has not sent everything.
fn lacks_only_unsent_work(extracted: &CommandOutput) -> bool {
    let json: Value = serde_json::from_str(&extracted.stdout).unwrap_or_default();
    let count = |name: &str| json["extraction"][name].as_u64();
    extracted.code == 3
        && count("unsent_files").is_some_and(|unsent| Some(unsent) == count("problem_count"))
}

impl MixedSoak {
    pub(super) fn note_kit(&mut self) {
        if !self.mirror.kits.contains(&self.kit) {
            self.mirror.kits.push(self.kit.clone());
        }
    }

    pub(super) fn restart_copier(&mut self) -> anyhow::Result<()> {
        self.note_kit();
        self.mirror.kill_follower();
        let mut command = self.cluster().binary().command();
        command.args(self.words(format_args!(
            "mirror {} ~/mirror --follow --every 5s",
            self.name
        )));
        command.stderr(open_log(&self.cluster().scratch("dev/mirror").join("log")));
        self.mirror.follower = Some(command.spawn()?);
        Ok(())
    }

    /// All changes must have been pushed.
    pub(super) fn copy_to_mirror(&mut self) -> anyhow::Result<()> {
        self.note_kit();
        let output = self.qsfs_patiently(format_args!("mirror {} ~/mirror --json", self.name));
        let number = serde_json::from_str::<Value>(&output.stdout)?["mirror"]["state"].as_u64();
        self.mirror.models.insert(
            number.context("the mirror has no state")?,
            self.volume.model.clone(),
        );
        Ok(())
    }

    /// Deletes the cluster, whose processes were killed. Every state of the mirror must still be complete.
    pub(super) fn check_mirror(&mut self) -> anyhow::Result<()> {
        self.mirror.kill_follower();
        shell(self.cluster().data(), "rm -rf agent-*/data metad-*/data");
        let list = format!("extract --kit {} --from ~/mirror --list --json", self.kit);
        let listing = self.with_needed_keys(|keys| self.qsfs(format_args!("{list} {keys}")));
        let listing: Value = serde_json::from_str(&listing.ok().stdout)?;
        let states = listing["listing"]["states"]
            .as_array()
            .context("no states are listed")?;
        let numbers: Vec<u64> = states
            .iter()
            .filter_map(|state| state["name"].as_str()?.parse().ok())
            .collect();
        ensure!(
            self.mirror
                .models
                .keys()
                .all(|number| numbers.contains(number)),
            "the mirror has lost a state"
        );
        self.say(format_args!(
            "  the mirror has {} states, {} of them with a model",
            numbers.len(),
            self.mirror.models.len()
        ));
        let target = self.path("~/mirrored");
        for number in numbers {
            let mut failures = String::new();
            let is_complete = self.mirror.kits.iter().rev().any(|kit| {
                let _ = fs::remove_dir_all(&target);
                let line = format!("extract --kit {kit} --from ~/mirror --state {number} --to ~/mirrored / .snapshots");
                let output = self.qsfs(line + " --json");
                failures += &output.stderr;
                output.code == 0 || lacks_only_unsent_work(&output)
            });
            ensure!(
                is_complete,
                "state {number} of the mirror is incomplete: {failures}"
            );
            if let Some(model) = self.mirror.models.get(&number) {
                let _ = fs::remove_file(target.join("QSFS-INCOMPLETE.txt"));
                compare_state(&target, model)
                    .with_context(|| format!("state {number} of the mirror"))?;
            }
        }
        Ok(())
    }

    /// Runs a command that reads without a cluster. After a rollback or a restore, the volume may have data with a
    /// retired key again, and the command must then say how to read it.
    pub(super) fn with_needed_keys(&self, run: impl Fn(&str) -> CommandOutput) -> CommandOutput {
        const OPTION: &str = "--trust-former-keys";
        let output = run("");
        if output.code == 0 || !output.stderr.contains(OPTION) {
            return output;
        }
        self.say("  the former keys are trusted");
        run(OPTION)
    }

    /// Recovers the newest state into another cluster, which then continues the mirror.
    pub(super) fn check_recovery(&self) -> anyhow::Result<()> {
        const NEW_BYTES: u64 = 100_000;
        // The follower may have added a state with a part of the last changes, which has no model.
        let (number, model) = self
            .mirror
            .models
            .last_key_value()
            .context("the mirror has no state")?;
        let arguments: Vec<_> = CLUSTER.split_whitespace().collect();
        let new = DevCluster::start(self.cluster().binary().path(), DevOptions::with(&arguments));
        let mirror = self.path("~/mirror");
        let (mirror, kit) = (mirror.display(), self.path(&self.kit));
        let line = format!(
            "recover mirror {mirror} --kit {} --state {number} --volume back",
            kit.display()
        );
        let recovered = self
            .with_needed_keys(|keys| new.run(&format!("{line} {keys}")))
            .ok();
        self.say(format_args!(
            "  {}",
            recovered.stdout.lines().nth(2).unwrap_or_default()
        ));
        let mount = new.scratch("back");
        new.run("mount back ~/back --compaction-limit pause").ok();
        compare_state(&mount, model).context("the recovered volume")?;
        shell(
            &mount,
            &format!("head -c {NEW_BYTES} /dev/urandom > after-the-recovery"),
        );
        let objects = || {
            let found = shell(
                self.cluster().base(),
                "find mirror -name 'data-*' -printf '%s\\n'",
            );
            found.lines().flat_map(str::parse::<u64>).sum::<u64>()
        };
        let before = objects();
        new.run(&format!("mirror back {mirror}")).ok();
        let uploaded = objects() - before;
        self.say(format_args!(
            "  the next copy has uploaded {uploaded} bytes of contents"
        ));
        ensure!(
            (NEW_BYTES..NEW_BYTES * 11 / 10).contains(&uploaded),
            "{uploaded} bytes were uploaded for {NEW_BYTES} new ones"
        );
        new.run("umount ~/back").ok();
        Ok(())
    }
}
