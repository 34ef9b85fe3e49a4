//! `machine.toml`: what `qsfs init` or `qsfs join` has decided for this machine.

use super::options::ServiceOptions;
use super::services::Service;
use super::systemd;
use crate::quiet_disks::AppliedQuiet;
use crate::volumes::MachineVolume;
use anyhow::Context as _;
use qsfs_admin::address::{self, DaemonAddresses};
use qsfs_admin::internal::{AGENT_PORT, METAD_PORT, ParseError};
use qsfs_agent::internal::configured_addresses;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::spare;
use qsfs_metad::node::datadir::DataDir;
use qsfs_web::HttpAddress;
use qsfs_zstor::id::LocationName;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "machine.toml";

/// The address of a gateway that is given none.
pub const GATEWAY_ADDRESS: &str = "127.0.0.1:9000";

/// Parses the address at which a gateway listens.
pub fn parse_gateway_address(text: &str) -> Result<SocketAddr, ParseError> {
    match text
        .to_lowercase()
        .replace("localhost:", "127.0.0.1:")
        .parse()
    {
        Ok(HttpAddress::At(address)) => Ok(address),
        _ => Err(ParseError::new(
            "write an IP address and a port, such as 127.0.0.1:9000, [::1]:9000 or :9000",
        )),
    }
}

/// The roles and places of a machine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    /// The directory of the file. The metadata node and the agent have their own directories in it.
    #[serde(skip)]
    pub(super) data: PathBuf,
    /// Whether every step has been taken.
    pub is_complete: bool,
    /// Whether every step had been taken before the change that is not complete yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) was_complete: bool,
    /// Whether the machine has created its cluster, instead of joining one.
    pub(super) is_first: bool,
    pub(super) name: String,
    pub(super) location: Option<LocationName>,
    pub(super) listen: Option<IpAddr>,
    /// The host name or IP address at which others reach the machine.
    pub(super) advertise: Option<String>,
    /// The port of the metadata node, if it is not the usual one.
    pub(super) port: Option<u16>,
    pub(super) has_metad: bool,
    /// The first volume. Its fields are those of the file itself, where earlier versions look for them.
    #[serde(flatten)]
    pub(super) first_volume: MachineVolume,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) further_volumes: Vec<MachineVolume>,
    /// The position of the volume that [`Self::volume`] returns.
    #[serde(skip)]
    pub(super) chosen: usize,
    /// Whether systemd runs the processes, so that their files in `/etc/default` own the options.
    pub(super) has_units: bool,
    /// Set if `qsfs recover mirror` has set the machine up.
    pub(super) recovery: Option<RecoveryStage>,
    /// The mirrors, the kit and the state of that command. With these, it only starts the machine again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) recovered_with: Vec<String>,
    pub(super) applied: AppliedQuiet,
    /// The disks that the set-up was given. The agent knows what has become of them.
    pub(super) backends: Vec<PlannedBackend>,
}

/// Whether the volume has come back from its mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum RecoveryStage {
    Unfinished,
    Done,
}

/// A backend, and the disk that the user has given for it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PlannedBackend {
    pub(super) disk: PathBuf,
    pub(super) dir: PathBuf,
    pub(super) capacity_bytes: u64,
    /// The part of later growth of its filesystem that the backend gets, until the agent has been told so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) growth_permille: Option<u16>,
    /// Whether the agent has got the backend.
    pub(super) is_added: bool,
}

/// The address of a metadata node or an agent, as the options of a set-up would give it.
pub(super) struct PresentAddress {
    pub(super) listen: IpAddr,
    pub(super) advertise: String,
    pub(super) port: u16,
}

fn host_of(endpoint: &str) -> Option<String> {
    let (host, _) = endpoint.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']).to_owned())
}

impl Machine {
    /// Returns the machine of a data directory, if it has one, with the present settings of its services.
    pub fn load(data: &Path) -> anyhow::Result<Option<Self>> {
        let mut machine = Self::read(data)?;
        if let Some(machine) = machine.as_mut().filter(|machine| machine.has_units) {
            for position in machine.positions().rev() {
                machine.chosen = position;
                systemd::read_settings(machine)?;
                // A further volume can also be taken away with `systemctl disable`.
                if position > 0 && !systemd::is_enabled(machine, Service::Mount) {
                    machine.volume_mut().mount = None;
                }
            }
        }
        Ok(machine)
    }

    /// Reads the file of a data directory, if it has one.
    pub(super) fn read(data: &Path) -> anyhow::Result<Option<Self>> {
        let path = data.join(FILE_NAME);
        let failed = || format!("reading {}", path.display());
        let bytes = match spare::read(&path, Self::is_written_so) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(failed)?,
        };
        let mut saved: Self =
            toml::from_str(&qsfs_proto::text::decode(&bytes)).with_context(failed)?;
        data.clone_into(&mut saved.data);
        for volume in std::iter::once(&mut saved.first_volume).chain(&mut saved.further_volumes) {
            let of_options = volume
                .mount_options
                .as_ref()
                .map(ServiceOptions::mount_mode);
            volume.mount_as = of_options.or(volume.mount_as);
        }
        Ok(Some(saved))
    }

    /// Whether a set-up could have written these bytes. A damaged name of a field is no error when the file is read.
    fn is_written_so(bytes: &[u8]) -> bool {
        let text = qsfs_proto::text::decode(bytes);
        let machine = toml::from_str::<Self>(&text).ok();
        let known = machine.and_then(|machine| toml::Table::try_from(machine).ok());
        let found = text.parse::<toml::Table>().ok();
        known
            .zip(found)
            .is_some_and(|(known, found)| found.keys().all(|key| known.contains_key(key)))
    }

    /// Takes name, location and address from the metadata node of this machine.
    pub(super) fn around_metad(self) -> anyhow::Result<Self> {
        let (node, ..) = DataDir::read(&self.metad_dir())?;
        let listen: Option<SocketAddr> = node.listen.parse().ok();
        Ok(Self {
            has_metad: true,
            name: node.name.to_string(),
            location: Some(node.location),
            listen: listen.map(|listen| listen.ip()),
            advertise: host_of(&node.advertise),
            port: listen
                .map(|listen| listen.port())
                .filter(|port| *port != METAD_PORT),
            ..self
        })
    }

    /// Returns the addresses that the metadata node and the agent have now, in this order. They own these addresses,
    /// which the commands `set-address` change.
    pub(super) fn present_addresses(&self) -> Vec<PresentAddress> {
        let of_metad = DataDir::read(&self.metad_dir())
            .ok()
            .and_then(|(node, ..)| {
                let listen: SocketAddr = node.listen.parse().ok()?;
                Some(PresentAddress {
                    listen: listen.ip(),
                    advertise: host_of(&node.advertise)?,
                    port: listen.port(),
                })
            });
        let of_agent = configured_addresses(&self.agent_dir()).and_then(|(listen, endpoint)| {
            Some(PresentAddress {
                listen: listen.ip(),
                advertise: host_of(&endpoint)?,
                port: listen.port().checked_sub(AGENT_PORT - METAD_PORT)?,
            })
        });
        of_metad.into_iter().chain(of_agent).collect()
    }

    pub(super) fn save(&self) -> anyhow::Result<()> {
        let text = format!(
            "# Written by `qsfs init` or `qsfs join`. To change it, repeat that command.\n{}",
            toml::to_string(self)?
        );
        let path = self.data.join(FILE_NAME);
        atomic_file::replace(&path, text.as_bytes(), FileMode::Private)?;
        spare::update(&path);
        Ok(())
    }

    pub(super) fn metad_dir(&self) -> PathBuf {
        self.data.join("metad")
    }

    pub(super) fn agent_dir(&self) -> PathBuf {
        self.data.join("agent")
    }

    /// The directory of a gateway that runs without systemd.
    pub(super) fn gateway_dir(&self) -> PathBuf {
        match self.chosen {
            0 => self.data.join("s3"),
            _ => self.data.join(format!("s3-{}", self.volume().first_name())),
        }
    }

    /// The file with the keys of a join whose outcome is not known yet.
    pub(super) fn join_keys(&self) -> PathBuf {
        self.data.join("join-keys")
    }

    pub(super) fn metad_exists(&self) -> bool {
        self.metad_dir().join("node.toml").exists()
    }

    /// Whether the agent has a certificate, even if it does not have its backends yet.
    pub(super) fn agent_exists(&self) -> bool {
        let identity = self.agent_dir().join(qsfs_admin::internal::IDENTITY_DIR);
        identity.join(qsfs_proto::identity::CERT_FILE).exists()
    }

    /// Whether a cluster knows, or may know, this machine as a node. Its name and its addresses are then fixed.
    pub(super) fn is_node(&self) -> bool {
        self.metad_exists()
            || self.agent_exists()
            || (self.join_keys().exists() && self.location.is_some())
    }

    /// Whether a set-up has ended once. Such a machine always starts, even if a later change has to wait.
    pub fn is_set_up(&self) -> bool {
        self.is_complete || self.was_complete
    }

    /// Notes that there are steps to take.
    pub(super) fn begin_change(&mut self) {
        self.was_complete = self.is_set_up();
        self.is_complete = false;
    }

    pub(super) fn location(&self) -> anyhow::Result<&LocationName> {
        let advice = "say where this machine stands, such as --location home";
        self.location.as_ref().context(advice)
    }

    pub(super) fn metad_addresses(&self) -> DaemonAddresses {
        self.addresses(self.port.unwrap_or(METAD_PORT))
    }

    pub(super) fn agent_addresses(&self) -> DaemonAddresses {
        let distance = AGENT_PORT - METAD_PORT;
        self.addresses(self.port.map_or(AGENT_PORT, |port| port + distance))
    }

    fn addresses(&self, port: u16) -> DaemonAddresses {
        let advertise = self
            .advertise
            .as_ref()
            .map(|host| match host.parse::<IpAddr>() {
                Ok(ip) => SocketAddr::new(ip, port).to_string(),
                Err(_) => format!("{host}:{port}"),
            });
        address::complete(
            (self.listen.map(|ip| SocketAddr::new(ip, port)), port),
            advertise,
            None,
        )
    }
}
