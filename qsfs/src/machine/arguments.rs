//! The options of `qsfs init` and `qsfs join`, and how they change what an earlier run has saved.

use super::disks::{self, DiskArgument};
use super::file::{Machine, MountMode};
use super::options::{self, ServiceOption, ServiceOptions};
use super::{DATA_DIR, questions, systemd};
use crate::output::notice;
use crate::quiet_disks::QuietArguments;
use anyhow::{bail, ensure};
use clap::Args;
use qsfs_admin::address;
use qsfs_admin::internal::ParseError;
use qsfs_proto::internal::Signatures;
use qsfs_zstor::id::{LocationName, NodeName, VolumeName};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct InitArguments {
    #[command(flatten)]
    pub(super) machine: MachineArguments,
    /// Name of the first volume [default: files]
    #[arg(long, value_name = "NAME")]
    pub(super) volume: Option<VolumeName>,
    /// File to write the recovery kit to; later, a newer kit of the volume [default: ./NAME.kit; in the foreground,
    /// DATA/NAME.kit]
    #[arg(long, value_name = "FILE")]
    pub(super) kit: Option<PathBuf>,
    /// How long the cluster keeps earlier states, whatever clients do, such as 30d [default: off]
    #[arg(long, value_name = "DURATION", value_parser = crate::volume::parse_retain)]
    pub(super) retain: Option<Duration>,
    /// Signatures of all certificates; ml-dsa is quantum-safe
    #[arg(
        long,
        value_name = "ecdsa|ml-dsa",
        env = "QSFS_SIGNATURES",
        default_value_t
    )]
    pub(super) signatures: Signatures,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    /// The token that the previous machine has printed. A machine without disks needs only a kit
    #[arg(env = "QSFS_TOKEN", hide_env_values = true)]
    pub(super) token: Option<String>,
    /// File with the token, which keeps it out of process lists; - is standard input
    #[arg(long, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
    /// Recovery kit of the volume to mount. Without it, this machine cannot read the files
    #[arg(long, value_name = "FILE")]
    pub(super) kit: Option<PathBuf>,
    /// Run a metadata node even without disks, as the third vote for two homes
    #[arg(long)]
    pub(super) voter: bool,
    #[command(flatten)]
    pub(super) machine: MachineArguments,
}

/// The options that both commands have.
#[derive(Debug, Args)]
pub(super) struct MachineArguments {
    /// Where this machine stands, such as home. Machines that can fail together have the same location
    #[arg(long, value_name = "NAME")]
    location: Option<LocationName>,
    /// Directory on a disk to store data in; its files stay as they are. Repeat this for each disk. SIZE limits what is
    /// stored there [default: nearly the whole disk]
    #[arg(long = "disk", value_name = "DIR[=SIZE]")]
    pub(super) disks: Vec<DiskArgument>,
    #[command(flatten)]
    pub(super) quiet: QuietArguments,
    /// Where to mount the volume [default: /mnt/NAME]
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// How to mount it [default: home on a machine with a metadata node, otherwise reader]
    #[arg(long, value_name = "MODE", ignore_case = true)]
    mount_as: Option<MountMode>,
    /// Give the mount an option of `qsfs mount` or of its -o, such as fsync=remote or allow_offline. Repeat this for
    /// each option; earlier options stay
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = options::parse_for_mount)]
    mount_option: Vec<ServiceOption>,
    /// Remove an option of the mount
    #[arg(long, value_name = "NAME", value_parser = options::parse_name)]
    unset_mount_option: Vec<String>,
    /// Do not mount the volume on this machine
    #[arg(long, conflicts_with_all = ["mount", "mount_as", "mount_option"])]
    no_mount: bool,
    /// Also serve the volume over S3 at this address, such as :9000. All mounts that write must then be shared
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = crate::s3::parse_address)]
    s3: Option<SocketAddr>,
    /// Give the gateway an option of `qsfs s3 serve`, such as tls-cert=FILE. Repeat this for each option; earlier
    /// options stay
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = options::parse_for_gateway)]
    s3_option: Vec<ServiceOption>,
    /// Remove an option of the gateway
    #[arg(long, value_name = "NAME", value_parser = options::parse_name)]
    unset_s3_option: Vec<String>,
    /// Stop serving the volume over S3
    #[arg(long, conflicts_with_all = ["s3", "s3_option"])]
    no_s3: bool,
    /// Name of this machine [default: host name]
    #[arg(long)]
    name: Option<NodeName>,
    /// Host name or IP address at which the other machines reach this one [default: the address that leads to the
    /// cluster, or the only one]
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    advertise: Option<String>,
    /// IP address to listen on [default: all]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<IpAddr>,
    /// Port of the metadata node. The agent's port is higher by 10 [default: 7400]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65_525))]
    port: Option<u16>,
    /// Directory for keys, metadata and settings. Any other than the default implies --foreground
    #[arg(long, value_name = "DATA", default_value = DATA_DIR)]
    pub(super) data: PathBuf,
    /// Run all processes until this command is stopped, instead of setting up services [default without systemd]
    #[arg(short, long)]
    foreground: bool,
}

fn parse_host(text: &str) -> Result<String, ParseError> {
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

impl MachineArguments {
    pub(super) fn is_foreground(&self) -> bool {
        self.foreground || self.data != Path::new(DATA_DIR) || !crate::daemon::has_systemd()
    }

    /// Sets the name, the location and the disks. A terminal is asked for what is missing.
    pub(super) fn apply_place(&self, machine: &mut Machine) -> anyhow::Result<()> {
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
        if given != *machine && machine.is_node() {
            bail!(
                "this machine has joined its cluster as {} at {}, with the address {}; repeat the command with those \
                 values. `qsfs metad set-address` and `qsfs agent set-address` change an address",
                machine.name,
                machine.location()?,
                machine.advertise.as_deref().unwrap_or_default()
            );
        }
        *machine = given;
        if machine.name.is_empty() {
            machine.name = address::host_name();
        }
        let mut disks = self.disks.clone();
        if disks.is_empty() && machine.backends.is_empty() && !machine.is_complete {
            disks = questions::disks(machine.is_first)?;
        }
        // A container must start again even if its SSD is missing.
        if !machine.is_complete {
            self.quiet.check()?;
        }
        disks::plan(machine, &disks)?;
        ensure!(
            !self.quiet.is_given() || !machine.backends.is_empty(),
            "--tails and --maintenance-at concern the data disks of this machine, and it has none; give --disk DIR"
        );
        if machine.location.is_none() && (machine.has_metad || !machine.backends.is_empty()) {
            machine.location = questions::ask(
                "Where does this machine stand? Give the place a short name, such as home",
            )?;
        }
        Ok(())
    }

    /// Sets the mount and the gateway of a machine whose volume and roles are known.
    pub(super) fn apply_mount(&self, machine: &mut Machine, may_write: bool) -> anyhow::Result<()> {
        let Some(volume) = machine.volume.clone() else {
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
        let is_undecided = machine.mount_as.is_none();
        if is_undecided && machine.has_units {
            systemd::read_settings(machine)?;
        }
        self.apply_gateway(machine)?;
        if let Some(dir) = &self.mount {
            machine.mount = Some(std::path::absolute(dir)?);
        } else if self.no_mount {
            machine.mount = None;
        } else if machine.mount.is_none() && (is_undecided || self.mount_as.is_some()) {
            match Path::new("/dev/fuse").exists() {
                true => machine.mount = Some(Path::new("/mnt").join(volume.as_str())),
                false => {
                    notice("the volume is not mounted here, because this machine has no /dev/fuse")
                }
            }
        }
        let usual = match machine.has_metad {
            _ if !may_write => MountMode::Reader,
            _ if machine.s3.is_some() => MountMode::Shared,
            true => MountMode::Home,
            false => MountMode::Reader,
        };
        let kept = machine
            .mount_as
            .filter(|mode| self.s3.is_none() || *mode == MountMode::Reader);
        let mode = self.mount_as.or(kept).unwrap_or(usual);
        let is_new_mode = machine.mount_as != Some(mode);
        let is_asked = is_new_mode || self.s3.is_some();
        ensure!(
            may_write || (mode == MountMode::Reader && machine.s3.is_none()),
            "this kit can only read; leave out --mount-as and --s3, or give the full kit"
        );
        ensure!(
            !is_asked
                || machine.s3.is_none()
                || matches!(mode, MountMode::Shared | MountMode::Reader),
            "a gateway shares the volume, so the mount must be --mount-as shared or reader"
        );
        ensure!(
            !is_new_mode || mode != MountMode::Home || machine.location.is_some(),
            "--mount-as home needs the location of this machine; give --location"
        );
        ensure!(
            machine.mount.is_some() || self.mount_option.is_empty(),
            "--mount-option needs a mount, and this machine has none; give --mount DIR"
        );
        machine.mount_as = Some(mode);
        let mut options = machine.mount_options();
        if options.mount_mode() != mode {
            machine.set_mode(&mut options, mode);
        }
        change(&mut options, &self.unset_mount_option, &self.mount_option);
        if is_new_mode || options != machine.mount_options() {
            options.check_for_mount()?;
            machine.mount_options = Some(options);
        }
        Ok(())
    }

    fn apply_gateway(&self, machine: &mut Machine) -> anyhow::Result<()> {
        machine.s3 = self.s3.or(machine.s3).filter(|_| !self.no_s3);
        ensure!(
            machine.s3.is_some() || self.s3_option.is_empty(),
            "--s3-option needs a gateway, and this machine has none; give --s3 ADDRESS:PORT"
        );
        let former = machine.s3_options.clone();
        change(
            &mut machine.s3_options,
            &self.unset_s3_option,
            &self.s3_option,
        );
        if machine.s3_options != former {
            machine.s3_options.check_for_gateway()?;
        }
        Ok(())
    }
}

fn change(options: &mut ServiceOptions, unset: &[String], set: &[ServiceOption]) {
    for name in unset {
        // This is no error, because a container repeats its command.
        if !options.has(name) {
            notice(&format!(
                "the option {name} is not set, so there is nothing to remove"
            ));
        }
        options.unset(name);
    }
    options.set(set);
}

/// Chooses the address at which others reach a node, unless the user has given one.
pub(super) fn choose_address(machine: &mut Machine, token: Option<&str>) -> anyhow::Result<()> {
    if machine.advertise.is_some() {
        return Ok(());
    }
    let specific = machine.listen.filter(|ip| !ip.is_unspecified());
    let listen = machine
        .listen
        .map(|ip| SocketAddr::new(ip, crate::metad::PORT));
    let routed = address::complete((listen, crate::metad::PORT), None, token).advertise;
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
        let Some(host) = questions::ask_with(&question, parse_host)? else {
            bail!(
                "say with --advertise HOST at which address the other machines reach this one; it has: {own}"
            );
        };
        machine.advertise = Some(host);
    }
    Ok(())
}
