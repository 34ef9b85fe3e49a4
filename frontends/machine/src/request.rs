//! What `qsfs init` and `qsfs join` ask for, and how that changes what an earlier run has saved.

#[cfg(test)]
mod tests;

use super::disks::{self, DiskArgument};
use super::file::Machine;
use super::options::{ServiceOption, ServiceOptions};
use super::{questions, systemd};
use crate::frontend::Frontend;
use crate::quiet_disks::QuietArguments;
use crate::services::Service;
use crate::volumes::MountMode;
use anyhow::{bail, ensure};
use qsfs_admin::address;
use qsfs_admin::internal::{METAD_PORT, ParseError};
use qsfs_proto::api::Secret;
use qsfs_proto::internal::Signatures;
use qsfs_zstor::id::{LocationName, NodeName, VolumeName};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What `qsfs init` asks for.
#[derive(Debug)]
pub struct InitRequest {
    /// What concerns the machine.
    pub machine: MachineRequest,
    /// The name of the first volume, or of one to add.
    pub volume: Option<VolumeName>,
    /// Where the recovery kit is written. On a machine that has its volume, it is a newer kit to read.
    pub kit: Option<PathBuf>,
    /// How long the cluster keeps earlier states.
    pub retain: Option<Duration>,
    /// The losses that a new volume must survive.
    pub survive: Option<qsfs_admin::internal::SurviveOption>,
    /// The signatures of a new cluster.
    pub signatures: Signatures,
}

/// What `qsfs join` asks for. It is not `Debug`, because the token is a secret.
pub struct JoinRequest {
    /// What concerns the machine.
    pub machine: MachineRequest,
    /// The token, if one was given.
    pub token: Option<String>,
    /// Why the file of a token cannot be read. Only a machine that has joined can do without it.
    pub token_file_error: Option<anyhow::Error>,
    /// The recovery kit of the volume to mount.
    pub kit: Option<PathBuf>,
    /// Whether the machine shall run a metadata node even without disks.
    pub voter: bool,
    /// Whether a volume that is only at one home keeps its policy.
    pub keep_policy: bool,
}

/// What both commands can ask for. A field that is `None` or empty leaves the saved setting as it is.
#[derive(Debug, Default)]
pub struct MachineRequest {
    /// Where the machine stands.
    pub location: Option<LocationName>,
    /// The disks to store data on.
    pub disks: Vec<DiskArgument>,
    /// The settings that let these disks sleep.
    pub quiet: QuietArguments,
    /// Where the volume is mounted.
    pub mount: Option<PathBuf>,
    /// How it is mounted.
    pub mount_as: Option<MountMode>,
    /// The options that the mount gets.
    pub mount_option: Vec<ServiceOption>,
    /// The names of the options that the mount loses.
    pub unset_mount_option: Vec<String>,
    /// Whether the mount is removed.
    pub no_mount: bool,
    /// The address of the gateway.
    pub s3: Option<SocketAddr>,
    /// The options that the gateway gets.
    pub s3_option: Vec<ServiceOption>,
    /// The names of the options that the gateway loses.
    pub unset_s3_option: Vec<String>,
    /// Whether the gateway is removed.
    pub no_s3: bool,
    /// The webhook for notifications, as the owner has typed it.
    pub notify: Option<Secret>,
    /// The name of the machine.
    pub name: Option<NodeName>,
    /// The host at which others reach the machine.
    pub advertise: Option<String>,
    /// The address to listen on.
    pub listen: Option<IpAddr>,
    /// The port of the metadata node.
    pub port: Option<u16>,
    /// The directory for keys, metadata and settings.
    pub data: PathBuf,
    /// Whether the command runs the processes itself, instead of systemd.
    pub is_foreground: bool,
    /// Whether the machine can mount at all.
    pub has_fuse: bool,
}

/// Parses the host at which others reach a machine.
pub fn parse_host(text: &str) -> Result<String, ParseError> {
    let host = text.trim().trim_matches(['[', ']']);
    let is_valid = match host.parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified(),
        Err(_) => {
            !host.contains([':', '@']) && address::parse_endpoint(&format!("{host}:1")).is_ok()
        }
    };
    let advice = "write a host name or an IP address, without a port; --port sets the port";
    is_valid
        .then(|| host.to_owned())
        .ok_or_else(|| ParseError::new(advice))
}

impl MachineRequest {
    /// Takes over the given parts of an address to which the metadata node or the agent has moved. The saved ones stay
    /// valid until then, because a container repeats its command.
    fn follow_moved_address(&self, machine: &mut Machine) {
        for present in machine.present_addresses() {
            if self.advertise.as_ref() == Some(&present.advertise) {
                machine.advertise.clone_from(&self.advertise);
            }
            if self.listen == Some(present.listen) {
                machine.listen = self.listen;
            }
            if self.port == Some(present.port) {
                machine.port = self.port;
            }
        }
    }

    /// Sets the name, the location and the disks. A terminal is asked for what is missing.
    pub(super) fn apply_place(
        &self,
        machine: &mut Machine,
        frontend: &dyn Frontend,
    ) -> anyhow::Result<()> {
        self.follow_moved_address(machine);
        let given = Machine {
            name: self
                .name
                .as_ref()
                .map_or(machine.name.clone(), NodeName::to_string),
            location: self.location.clone().or(machine.location.clone()),
            listen: self.listen.or(machine.listen),
            advertise: self.advertise.clone().or(machine.advertise.clone()),
            port: self.port.or(machine.port),
            ..machine.clone()
        };
        let present = machine.present_addresses().into_iter().next();
        let present = present.map(|present| present.advertise);
        if given != *machine && machine.is_node() {
            bail!(
                "this machine has joined its cluster as {} at {}, with the address {}; repeat the command with those \
                 values. `qsfs metad set-address` and `qsfs agent set-address` change an address",
                machine.name,
                machine.location()?,
                present.or(machine.advertise.clone()).unwrap_or_default()
            );
        }
        *machine = given;
        if machine.name.is_empty() {
            machine.name = address::host_name();
        }
        let mut disks = self.disks.clone();
        if disks.is_empty() && machine.backends.is_empty() && !machine.is_set_up() {
            disks = questions::disks(frontend, machine.is_first)?;
        }
        // A container must start again even if its SSD is missing.
        if !machine.is_set_up() {
            self.quiet.check()?;
        }
        disks::plan(machine, &disks, frontend)?;
        // A role that this command adds must not get an address that the machine has left.
        let gets_role = (machine.has_metad && !machine.metad_exists())
            || (!machine.backends.is_empty() && !machine.agent_exists());
        if gets_role && self.advertise.is_none() && present.is_some() {
            machine.advertise = present;
        }
        ensure!(
            !self.quiet.is_given() || !machine.backends.is_empty(),
            "--tails and --maintenance-at concern the data disks of this machine, and it has none; give --disk DIR"
        );
        if machine.location.is_none() && (machine.has_metad || !machine.backends.is_empty()) {
            machine.location = questions::ask(
                frontend,
                "Where does this machine stand? Give the place a short name, such as home",
            )?;
        }
        Ok(())
    }

    /// Sets the mount and the gateway of a machine whose volume and roles are known.
    pub(super) fn apply_mount(
        &self,
        machine: &mut Machine,
        may_write: bool,
        frontend: &dyn Frontend,
    ) -> anyhow::Result<()> {
        let Some(volume) = machine.volume().name.clone() else {
            let wants_volume = self.mount.is_some()
                || self.mount_as.is_some()
                || self.s3.is_some()
                || !self.mount_option.is_empty()
                || !self.s3_option.is_empty();
            ensure!(
                !wants_volume,
                "a mount or a gateway needs the key of its volume; give --kit FILE"
            );
            return Ok(());
        };
        // The mode is saved even without a mount, so that a repeated command does not add one.
        let is_undecided = machine.volume().mount_as.is_none();
        if is_undecided && machine.has_units {
            systemd::read_settings(machine)?;
        }
        self.apply_gateway(machine, frontend)?;
        let present = machine.volume().mount.clone();
        if let Some(dir) = &self.mount {
            machine.volume_mut().mount = Some(std::path::absolute(dir)?);
        } else if self.no_mount {
            machine.volume_mut().mount = None;
        } else if machine.volume().mount.is_none() && (is_undecided || self.mount_as.is_some()) {
            let former = machine.volume().former_mount.clone();
            let dir = former.unwrap_or_else(|| Path::new("/mnt").join(volume.as_str()));
            match self.has_fuse {
                true => machine.volume_mut().mount = Some(dir),
                false => frontend.notice(
                    "the volume is not mounted here, because this machine has no /dev/fuse",
                ),
            }
        }
        if present.is_some() && present != machine.volume().mount {
            machine.volume_mut().former_mount = present;
        }
        let usual = match machine.has_metad {
            _ if !may_write => MountMode::Reader,
            _ if machine.volume().s3.is_some() => MountMode::Shared,
            true => MountMode::Home,
            false => MountMode::Reader,
        };
        let kept = machine
            .volume()
            .mount_as
            .filter(|mode| self.s3.is_none() || *mode == MountMode::Reader);
        let mode = self.mount_as.or(kept).unwrap_or(usual);
        let is_new_mode = machine.volume().mount_as != Some(mode);
        let is_asked = is_new_mode || self.s3.is_some();
        ensure!(
            may_write || (mode == MountMode::Reader && machine.volume().s3.is_none()),
            "this kit can only read; leave out --mount-as and --s3, or give the full kit"
        );
        ensure!(
            !is_asked
                || machine.volume().s3.is_none()
                || matches!(mode, MountMode::Shared | MountMode::Reader),
            "a gateway shares the volume, so the mount must be --mount-as shared or reader"
        );
        ensure!(
            !is_new_mode || mode != MountMode::Home || machine.location.is_some(),
            "--mount-as home needs the location of this machine; give --location"
        );
        ensure!(
            machine.volume().mount.is_some() || self.mount_option.is_empty(),
            "--mount-option needs a mount, and this machine has none; give --mount DIR"
        );
        machine.volume_mut().mount_as = Some(mode);
        let mut options = machine.mount_options();
        if options.mount_mode() != mode {
            machine.set_mode(&mut options, mode);
        }
        change(
            &mut options,
            &self.unset_mount_option,
            &self.mount_option,
            frontend,
        );
        if is_new_mode || options != machine.mount_options() {
            options.check(Service::Mount, frontend)?;
            machine.volume_mut().mount_options = Some(options);
        }
        Ok(())
    }

    fn apply_gateway(&self, machine: &mut Machine, frontend: &dyn Frontend) -> anyhow::Result<()> {
        machine.volume_mut().s3 = self.s3.or(machine.volume().s3).filter(|_| !self.no_s3);
        ensure!(
            machine.volume().s3.is_some() || self.s3_option.is_empty(),
            "--s3-option needs a gateway, and this machine has none; give --s3 ADDRESS:PORT"
        );
        let former = machine.volume().s3_options.clone();
        change(
            &mut machine.volume_mut().s3_options,
            &self.unset_s3_option,
            &self.s3_option,
            frontend,
        );
        if machine.volume().s3_options != former {
            machine
                .volume()
                .s3_options
                .check(Service::Gateway, frontend)?;
        }
        Ok(())
    }
}

fn change(
    options: &mut ServiceOptions,
    unset: &[String],
    set: &[ServiceOption],
    frontend: &dyn Frontend,
) {
    for name in unset {
        // This is no error, because a container repeats its command.
        if !options.has(name) {
            frontend.notice(&format!(
                "the option {name} is not set, so there is nothing to remove"
            ));
        }
        options.unset(name);
    }
    options.set(set);
}

/// Chooses the address at which others reach a node, unless the user has given one.
pub(super) fn choose_address(
    machine: &mut Machine,
    token: Option<&str>,
    frontend: &dyn Frontend,
) -> anyhow::Result<()> {
    if machine.advertise.is_some() {
        return Ok(());
    }
    let specific = machine.listen.filter(|ip| !ip.is_unspecified());
    let listen = machine.listen.map(|ip| SocketAddr::new(ip, METAD_PORT));
    let routed = address::complete((listen, METAD_PORT), None, token).advertise;
    let routed = routed.and_then(|address| Some(address.parse::<SocketAddr>().ok()?.ip()));
    machine.advertise = specific.or(routed).map(|ip| ip.to_string());
    if machine.advertise.is_none() {
        let own: Vec<_> = address::own_addresses()
            .iter()
            .map(IpAddr::to_string)
            .collect();
        let own = if own.is_empty() {
            "none".to_owned()
        } else {
            own.join(", ")
        };
        let question =
            format!("At which address do the other machines reach this one? It has: {own}");
        let Some(host) = questions::ask_with(frontend, &question, parse_host)? else {
            bail!(
                "say with --advertise HOST at which address the other machines reach this one; it has: {own}"
            );
        };
        machine.advertise = Some(host);
    }
    Ok(())
}
