//! How the owner gets back to "ok": by the commands that the status prints, and by the procedures of the manual.
//!
//! The owner gets files back only where a finding names them.

use super::judge::Found;
use super::{LAPTOP, Owner, PAPERS, PHOTOS, UP_MBIT, Without, mount_point};
use crate::household::{DAY, HOUR, MINUTE, Name, SECOND};
use crate::kernel::ProcessId;
use crate::status::{BackendState, BackendStatus, Finding, Status, between, commands_in};
use crate::violation::{Verdict, Violation};
use std::time::Duration;

/// The pauses after which the owner looks at the status again, while it gives nothing to do.
const PAUSES: [Duration; 8] = [
    SECOND.saturating_mul(15),
    SECOND.saturating_mul(30),
    MINUTE,
    MINUTE.saturating_mul(2),
    MINUTE.saturating_mul(15),
    HOUR.saturating_mul(2),
    DAY,
    DAY.saturating_mul(3),
];
const SKIPPED_FROM: Duration = MINUTE.saturating_mul(15);
/// The owner gives up after acting so often without getting to "ok".
const ACTIONS_MAX: usize = 20;
/// The owner gives up what so many exports in a row have left out.
const EXPORTS_MAX: u32 = 4;
const SPARE_MOUNT_POINT: &str = "/mnt/spare";
const RESCUED: &str = "/var/rescued";
/// The exit code of an export that lacks something.
const INCOMPLETE: i32 = 3;

impl Owner {
    /// Switches everything on, replaces what is lost, and follows the advice until the status is ok. Then judges.
    pub(crate) fn settle(&mut self) -> Verdict {
        self.household.note("the owner puts everything in order");
        for name in self.machines() {
            self.set_line(name, true);
            let location = self.household.machines[name].location;
            self.household
                .change_line(location, |line| line.up_mbit = line.up_mbit.max(UP_MBIT[0]));
            self.switch_on(name);
        }
        self.household.wait(PAUSES[0]);
        for name in std::mem::take(&mut self.blank) {
            self.reinstall(name)?;
        }
        self.follow_advice()?;
        self.is_in_doubt = false;
        self.judge_volumes()?;
        self.household.check_logs()
    }

    fn follow_advice(&mut self) -> Verdict {
        let (mut pauses, mut actions) = (PAUSES.iter(), 0);
        // A machine reports stranded data only some time after its start, so the owner looks twice.
        let mut was_settled = false;
        while actions < ACTIONS_MAX {
            for name in self.servers.clone() {
                self.household.restart_ended_services(name);
            }
            let statuses: Vec<_> = self
                .servers
                .clone()
                .into_iter()
                .map(|name| self.household.status(name))
                .collect();
            let findings = statuses
                .iter()
                .flatten()
                .flat_map(|status| &status.findings);
            let mut seen: Vec<_> = findings
                .map(|found| format!("{} {}: {}", found.name, found.subject, found.text))
                .collect();
            seen.sort();
            seen.dedup();
            self.household.note(format_args!(
                "the status has {} findings\n{}",
                seen.len(),
                seen.join("\n")
            ));
            let mut has_acted = false;
            for status in statuses.iter().flatten() {
                has_acted = has_acted || self.act_on(status, pauses.len() < PAUSES.len() / 2)?;
            }
            if !has_acted && pauses.len() < PAUSES.len() / 2 {
                has_acted = self.take_over_without_leader(&statuses);
            }
            let is_settled = !has_acted
                && statuses
                    .iter()
                    .all(|status| status.as_ref().is_some_and(Status::is_settled));
            if is_settled && was_settled {
                let mut volumes = statuses.iter().flatten().flat_map(|status| &status.volumes);
                self.survives_a_home = volumes.all(|volume| volume.loss_budget.locations > 0);
                return Ok(());
            }
            was_settled = is_settled;
            if has_acted || is_settled {
                pauses = PAUSES.iter();
                actions += 1;
            }
            match pauses.next() {
                Some(&pause) if pause < SKIPPED_FROM => self.household.wait(pause),
                Some(&pause) => self.household.skip(pause),
                None => break,
            }
        }
        let texts = self
            .servers
            .clone()
            .into_iter()
            .map(|name| format!("{name}: {}", self.household.ask(name, "status").text()));
        Err(Violation::NeverOk(texts.collect()))
    }

    /// Does the first thing that a status asks for, and returns whether there was any. Data is given up only if
    /// `has_waited` says that nothing else has helped.
    fn act_on(&mut self, status: &Status, has_waited: bool) -> Verdict<bool> {
        if let Some(finding) = status
            .findings
            .iter()
            .find(|finding| finding.name == "METAD_WENT_BACK")
        {
            return self.bring_newest_state_back(finding);
        }
        let Some(&leader) = self
            .servers
            .iter()
            .find(|name| **name == status.quorum.leader)
        else {
            return Ok(false);
        };
        if self.replace_dead_disks(leader, status)? {
            return Ok(true);
        }
        for finding in &status.findings {
            let volume = self
                .volumes
                .iter()
                .copied()
                .find(|volume| *volume == finding.subject);
            let has_acted = match (finding.name.as_str(), volume) {
                // The search may find more, and the export needs those disks.
                ("DATA_STRANDED", Some(volume)) if !status.has("SEARCHING_DISKS") => {
                    self.rescue_stranded(volume, &finding.text)?
                }
                ("STATE_SET_ASIDE", Some(volume)) if !status.has("SEARCHING_DISKS") => {
                    self.rescue_set_aside(volume, status)?
                }
                ("FOLLOWER_BEHIND" | "STANDBY_NOT_READY", _)
                    if finding.text.contains("restart its service") =>
                {
                    self.restart_named(&finding.text)?
                }
                ("AT_RISK_UNKNOWN", Some(volume)) if finding.text.contains(" min ") => {
                    self.free_volume(volume)?
                }
                ("DATA_UNREADABLE", Some(volume)) if has_waited => {
                    self.give_up_unreadable(volume, &finding.text)?
                }
                ("CHANGE_LOST", _) => self
                    .household
                    .run(leader, "takeover --dismiss-changes --apply")
                    .is_ok(),
                ("DISK_NEEDED" | "BACKEND_FULL" | "NEEDED_COPY_DELETED", _) => {
                    self.buy_room(status)?
                }
                _ => false,
            };
            if has_acted {
                return Ok(true);
            }
        }
        if self.restart_idle_mounts(status)? {
            return Ok(true);
        }
        // `qsfs takeover` takes only the first volume from a silent writer.
        Ok(status.is_settled()
            && (self.free_volume(PAPERS)? || self.take_advised_policies(status)?))
    }

    fn bring_newest_state_back(&mut self, finding: &Finding) -> Verdict<bool> {
        let Some(line) = commands_in(&finding.text).next() else {
            return Ok(false);
        };
        let place = finding
            .text
            .split_once(line)
            .map_or("", |(_, rest)| rest.split('.').next().unwrap_or(rest));
        let Some(name) = self
            .servers
            .iter()
            .copied()
            .find(|name| place.contains(name))
        else {
            return Ok(false);
        };
        let kits: Vec<&str> = self.kits.values().map(String::as_str).collect();
        let kits = if line.starts_with("recover") {
            format!("--kit {}", kits.join(" "))
        } else {
            String::new()
        };
        self.household.must(name, &format!("{line} {kits}"))?;
        self.main = name;
        Ok(true)
    }

    /// Follows "Reinstall a machine", also if it was the only one, or "A machine is lost with its disks".
    fn reinstall(&mut self, name: Name) -> Verdict {
        if name == LAPTOP {
            // Its set-up fails while a home writes in its place, and is then repeated when nobody does.
            self.switch_on(LAPTOP);
            return Ok(());
        }
        let Some(&other) = self.running_servers().first() else {
            let line = self.prepare_recovery(name);
            self.household.must(name, &line)?;
            return self.finish_recovery(name);
        };
        if self.main == name {
            self.household.must(other, "takeover --apply")?;
            self.main = other;
        }
        if self
            .household
            .must(self.main, "metad members")?
            .contains(name)
        {
            self.household.must(
                self.main,
                &format!("--local-admin metad remove {name} --apply"),
            )?;
        }
        match self.join(name) {
            // It cannot mount while the volume is unreadable. The status leads on from there.
            Err(Violation::Refused { output, .. })
                if output.contains("the mount did not start") =>
            {
                Ok(())
            }
            joined => joined,
        }
    }

    /// Switches a reinstalled machine on, and returns the command that recovers the metadata from its disks.
    pub(crate) fn prepare_recovery(&mut self, name: Name) -> String {
        self.household.machine(name).services.clear();
        self.household.power_on(name);
        let (machine, address) = (&self.household.machines[name], self.household.address(name));
        let disks: Vec<&str> = machine
            .hardware
            .disks
            .iter()
            .map(|(_, at)| at.as_str())
            .collect();
        let kits: Vec<String> = self
            .kits
            .values()
            .map(|kit| format!("--kit {kit}"))
            .collect();
        let (disks, kits, location) = (disks.join(" "), kits.join(" "), machine.location);
        format!(
            "recover --from-backends {disks} {kits} --location {location} --advertise {address}:7400 --apply"
        )
    }

    /// Gives a recovered cluster its disks back, and mounts the volumes.
    pub(crate) fn finish_recovery(&mut self, name: Name) -> Verdict {
        self.blank.remove(name);
        // The recovered node listens on all addresses.
        let options = self.server_options(name).replace("--listen", "--advertise");
        self.household.set_up(name, &format!("join {options}"))?;
        self.mount_further_volumes(name);
        Ok(())
    }

    /// Follows "Replace a disk", and retires the backends that will not return.
    fn replace_dead_disks(&mut self, leader: Name, status: &Status) -> Verdict<bool> {
        if let Some((id, name, at)) = self.replaced_disks.pop() {
            self.household.must(
                name,
                &format!("backend replace {id} {at}/qsfs=15GiB --apply"),
            )?;
            return Ok(true);
        }
        let mut has_acted = false;
        let absent = status
            .backends
            .iter()
            .filter(|backend| backend.state == BackendState::Other);
        for backend in absent.filter(|backend| self.dead_backends.contains(&backend.id)) {
            let id = backend.id;
            // The retirement is refused until the shards are rebuilt.
            self.household.run(
                leader,
                &format!("--local-admin backend give-up {id} --apply"),
            );
            has_acted |= self
                .household
                .run(
                    leader,
                    &format!("--local-admin backend retire {id} --apply"),
                )
                .is_ok();
        }
        Ok(has_acted)
    }

    /// Lets the disks of the homes that have a limit hold more.
    fn buy_room(&mut self, status: &Status) -> Verdict<bool> {
        let mut has_bought = false;
        for (name, limit) in std::mem::take(&mut self.disk_limits) {
            let own = |backend: &&BackendStatus| {
                backend.node == name && backend.state == BackendState::Up
            };
            for backend in status
                .backends
                .iter()
                .filter(own)
                .filter(|_| !limit.is_empty())
            {
                self.household.must(
                    name,
                    &format!("backend resize {} 15GiB --apply", backend.id),
                )?;
                has_bought = true;
            }
        }
        Ok(has_bought)
    }

    /// Takes over at the server that knows most, if all say that there is no leader.
    fn take_over_without_leader(&mut self, statuses: &[Option<Status>]) -> bool {
        let answers = self.servers.iter().zip(statuses);
        let known: Vec<_> = answers
            .filter_map(|(name, status)| Some((*name, status.as_ref()?)))
            .collect();
        let newest = known.iter().max_by_key(|(_, status)| status.quorum.applied);
        let is_stuck = known.iter().all(|(_, status)| status.has("NO_QUORUM"));
        newest.is_some_and(|&(name, _)| is_stuck && self.take_over(name, ""))
    }

    /// Goes back to the safe state if the names of the files are lost, and otherwise gives up what cannot be read.
    fn give_up_unreadable(&mut self, volume: Name, text: &str) -> Verdict<bool> {
        if let [writer] = self.writers(volume)[..]
            && text.contains("--accept-loss")
        {
            self.household.run(
                writer,
                &format!("--local-admin fsck {volume} --accept-loss --apply"),
            );
            return Ok(true);
        }
        Ok(self.take_over(self.main, "--state safe"))
    }

    /// Restarts the machine whose mount a text names as `HOST:PID`.
    fn restart_named(&mut self, text: &str) -> Verdict<bool> {
        let named = self
            .machines()
            .into_iter()
            .find(|name| text.contains(&format!(" {name}:")));
        if let Some(name) = named {
            self.shut_down(name)?;
            self.switch_on(name);
        }
        Ok(named.is_some())
    }

    /// Follows "The client machine is lost", if no machine writes a volume.
    fn free_volume(&mut self, volume: Name) -> Verdict<bool> {
        if !self.volumes.contains(&volume) || !self.writers(volume).is_empty() {
            return Ok(false);
        }
        let (machine, state) = (self.main, "/var/tmp/once");
        let mount = self.mount_for_a_while(
            machine,
            &format!("{volume} --takeover --state-dir {state}"),
            volume,
        );
        self.household.stop(machine, mount)?;
        let _ = std::fs::remove_dir_all(self.household.path(machine, state));
        Ok(true)
    }

    /// Starts a further mount of a volume, and waits for it. The judge decides whether it matters if that fails.
    fn mount_for_a_while(&mut self, machine: Name, options: &str, volume: Name) -> ProcessId {
        std::fs::create_dir_all(self.household.path(machine, SPARE_MOUNT_POINT))
            .expect("creating a mount point");
        let line = format!(
            "mount {options} {SPARE_MOUNT_POINT} --foreground --kit {}",
            self.kits[volume]
        );
        self.household.note(format_args!("{machine}# qsfs {line}"));
        let mount = self.household.start(machine, &line);
        let _ = self.household.wait_for(2 * MINUTE, "a mount", |household| {
            !household.kernel.is_running(mount)
                || household.files(machine, SPARE_MOUNT_POINT).is_some()
        });
        mount
    }

    /// Restarts a laptop that should write but does not. The manual says so for mounts that are not at a home.
    fn restart_idle_mounts(&mut self, status: &Status) -> Verdict<bool> {
        let is_idle = self.writes_on_laptop
            && (self.writers(PHOTOS).len() != 1
                || status
                    .volumes
                    .iter()
                    .any(|volume| volume.name == PHOTOS && volume.writer.is_none()));
        if is_idle {
            self.shut_down(LAPTOP)?;
            self.switch_on(LAPTOP);
        }
        Ok(is_idle)
    }

    /// Follows "Stranded data".
    fn rescue_stranded(&mut self, volume: Name, text: &str) -> Verdict<bool> {
        let host = between(text, "only on ", ",").and_then(|host| {
            self.machines()
                .into_iter()
                .find(|name| host.starts_with(name))
        });
        let client = between(text, "(client ", ",").unwrap_or_default();
        let (machine, source, discarded) = match (host, between(text, ", in ", " (client")) {
            (Some(host), Some(dir)) if !self.has_client(host, dir, client) => {
                let line = format!(
                    "--local-admin cache discard --volume {volume} --client {client} --apply"
                );
                return Ok(self.household.run(self.main, &line).is_ok());
            }
            // Its mount is starting, and will send the changes.
            _ if text.contains("mount the volume there again") => return Ok(false),
            (Some(host), Some(dir)) => (
                host,
                format!("--state-dir {dir}"),
                format!("--state-dir {dir}"),
            ),
            _ => (
                self.main,
                format!("--kit {}", self.kits[volume]),
                format!("--volume {volume}"),
            ),
        };
        let target = self.household.path(machine, RESCUED);
        let _ = std::fs::remove_dir_all(&target);
        let export = self
            .household
            .run(machine, &format!("cache export {source} --to {RESCUED}"));
        if !matches!(export.code, Some(0 | INCOMPLETE)) {
            return Ok(false);
        }
        let mut rescued = Found::new();
        for epoch in std::fs::read_dir(target).into_iter().flatten().flatten() {
            rescued.extend(self.photos_in(&epoch.path(), "an export")?);
        }
        if !self.copy_back(volume, &rescued)? {
            return Ok(false);
        }
        self.incomplete_exports += u32::from(!export.is_ok());
        let option = match self.incomplete_exports {
            _ if export.is_ok() => "",
            // The missing disks may still be searched or repaired.
            ..EXPORTS_MAX => return Ok(false),
            _ => "--accept-loss",
        };
        self.incomplete_exports = 0;
        Ok(self
            .household
            .run(
                machine,
                &format!("cache discard {discarded} {option} --apply"),
            )
            .is_ok())
    }

    /// Whether a state directory is still that of this client. A reinstalled machine has a new one at the same path.
    fn has_client(&self, host: Name, dir: &str, client: &str) -> bool {
        let settings = std::fs::read_to_string(self.household.path(host, dir).join("client.toml"));
        settings.is_ok_and(|text| text.contains(client))
    }

    /// Mounts and extracts the state that a takeover has set aside, copies what the volume lacks, and discards it.
    fn rescue_set_aside(&mut self, volume: Name, status: &Status) -> Verdict<bool> {
        let machine = self.main;
        let mut states = status.volumes.iter().filter(|found| found.name == volume);
        let Some(state) = states.find_map(|found| Some(found.set_aside.as_ref()?.state)) else {
            return Ok(false);
        };
        let mount = self.mount_for_a_while(machine, &format!("{volume}@{state}"), volume);
        let mut rescued = self.photos_at(machine, SPARE_MOUNT_POINT, &self.photos(volume))?;
        self.household.stop(machine, mount)?;
        let mut lacking = self.photos(volume);
        lacking.retain(|name| !rescued.contains(name));
        let (absent, _) = self.extract(
            &format!("--state {state}"),
            volume,
            Without::Nothing,
            lacking.clone(),
        )?;
        rescued.extend(lacking.into_iter().filter(|name| !absent.contains(name)));
        if !self.copy_back(volume, &rescued)? {
            return Ok(false);
        }
        // The command discards the states of all volumes.
        let is_last = status
            .volumes
            .iter()
            .rfind(|found| found.set_aside.is_some())
            .is_some_and(|found| found.name == volume);
        Ok(is_last
            && self
                .household
                .run(machine, "takeover --discard-newer --apply")
                .is_ok())
    }

    /// Copies those of the rescued photos to their volume that it lacks. Returns whether they are there and pushed.
    fn copy_back(&mut self, volume: Name, rescued: &Found) -> Verdict<bool> {
        let [writer] = self.writers(volume)[..] else {
            return Ok(false);
        };
        let mut wanted = self.photos(volume);
        wanted.retain(|name| rescued.contains(name));
        let present = self.photos_at(writer, &mount_point(volume), &wanted)?;
        wanted.retain(|name| !present.contains(name));
        self.household
            .note(format_args!("{writer} gets {wanted:?} back"));
        self.rescues += wanted.len();
        for name in &wanted {
            // The volume may have a part of the photo.
            self.household
                .files(writer, &mount_point(volume))
                .map(|mut files| files.remove(name));
            if !self.store(writer, name) {
                return Ok(false);
            }
        }
        Ok(self.push(writer, volume, true))
    }
}
