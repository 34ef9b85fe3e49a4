//! Connects the hosts of the lab with an overlay network, whose configuration is that of `docs/guide/network.md`.
//!
//! Only what the page tells its reader to fill in is replaced: keys, names and addresses. The directory `/etc/nebula`
//! becomes one per host. The hub is `ams`, and the second hub of Nebula is the client `c2`.

use super::{LabHost, LabNetwork};
use crate::wait::{holds, wait_for};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use tempfile::TempDir;

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/network.md");

/// A recipe of the manual.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum OverlayKind {
    /// WireGuard, with all traffic through one hub
    #[value(name = "wireguard")]
    WireGuard,
    /// Nebula, with two hubs and direct paths where NAT allows them
    Nebula,
}

impl OverlayKind {
    /// The programs that the lab needs for this overlay and for NAT.
    pub const fn programs(self) -> &'static [&'static str] {
        match self {
            Self::WireGuard => &["conntrack", "sysctl", "wg", "wg-quick", "wireguard-go"],
            Self::Nebula => &["conntrack", "nebula", "nebula-cert"],
        }
    }

    /// The hosts that have a public address.
    pub const fn hubs(self) -> &'static [LabHost] {
        match self {
            Self::WireGuard => &[LabHost::Ams],
            Self::Nebula => &[LabHost::Ams, LabHost::C2],
        }
    }

    const fn device(self) -> &'static str {
        match self {
            Self::WireGuard => "wg0",
            Self::Nebula => "nebula1",
        }
    }
}

/// The keys and configurations of all hosts.
pub(super) struct Overlay {
    kind: OverlayKind,
    dir: TempDir,
}

/// The address of a host in the overlay.
pub(super) fn overlay_address(host: LabHost) -> IpAddr {
    let number = u8::try_from(host.index() + 1).expect("a lab has few hosts");
    Ipv4Addr::new(10, 99, 0, number).into()
}

/// The code block of the manual that begins with this comment.
fn block(comment: &str) -> String {
    let manual = fs::read_to_string(MANUAL).expect("the manual is in the source tree");
    let found = manual
        .split_once(&format!("\n# {comment}\n"))
        .and_then(|(_, rest)| rest.split_once("```"));
    let (block, _) = found.unwrap_or_else(|| panic!("the manual has no block {comment:?}"));
    block.to_owned()
}

impl Overlay {
    /// Writes the files of all hosts.
    pub(super) fn configure(kind: OverlayKind, network: &LabNetwork) -> Self {
        let dir = tempfile::Builder::new().prefix("qsfs-overlay-").tempdir();
        let overlay = Self {
            kind,
            dir: dir.expect("a temporary directory can be made"),
        };
        for &host in network.hosts() {
            fs::create_dir(overlay.home(host)).expect("a directory can be made");
        }
        match kind {
            OverlayKind::WireGuard => overlay.configure_wireguard(network),
            OverlayKind::Nebula => overlay.configure_nebula(network),
        }
        overlay
    }

    fn home(&self, host: LabHost) -> PathBuf {
        self.dir.path().join(host.name())
    }

    fn shell(&self, network: &LabNetwork, host: LabHost, script: &str) -> String {
        let home = self.home(host);
        network.shell(host, &format!("cd '{}'\n{script}", home.display()))
    }

    fn write(&self, network: &LabNetwork, host: LabHost, name: &str, text: &str) {
        let public = |hub| network.public_address(hub, 1).to_string();
        let text = text
            .replace("ams.example.org", &public(LabHost::Ams))
            .replace("vps.example.org", &public(LabHost::C2));
        fs::write(self.home(host).join(name), text).expect("a file can be written");
    }

    fn configure_wireguard(&self, network: &LabNetwork) {
        let keys = block("On every machine, in /etc/wireguard");
        for &host in network.hosts() {
            self.shell(network, host, &keys);
        }
        let key = |host, name| {
            let key = fs::read_to_string(self.home(host).join(name));
            key.expect("the key was made").trim().to_owned()
        };
        let fill_in = |text: &str, host| {
            text.replace("10.99.0.2", &overlay_address(host).to_string())
                .replace("PRIVATE_KEY", &key(host, "private"))
                .replace("PUBLIC_KEY_OF_THE_HUB", &key(LabHost::Ams, "public"))
                .replace("PUBLIC_KEY", &key(host, "public"))
        };
        let of_hub = block("/etc/wireguard/wg0.conf on the hub");
        let of_others = block("/etc/wireguard/wg0.conf on every other machine");
        let peer_start = of_hub.find("[Peer]").expect("the hub has peers");
        let (interface, peer) = of_hub.split_at(peer_start);
        let mut hub = fill_in(interface, LabHost::Ams);
        for &host in &network.hosts()[1..] {
            hub += &fill_in(peer, host);
            self.write(network, host, "wg0.conf", &fill_in(&of_others, host));
        }
        self.write(network, LabHost::Ams, "wg0.conf", &hub);
    }

    fn configure_nebula(&self, network: &LabNetwork) {
        let commands = block("On the admin's machine");
        let (create, sign) = commands.split_once('\n').expect("there are two commands");
        let mut script = format!("cd ..\n{create}\n");
        for &host in network.hosts() {
            let name = host.name();
            let sign = sign.replace("10.99.0.1", &overlay_address(host).to_string());
            script += &sign.replace("ams", name);
            script += &format!(
                "cp ca.crt {name}/; mv {name}.crt {name}/host.crt; mv {name}.key {name}/host.key\n"
            );
            let role = match self.kind.hubs().contains(&host) {
                true => block("The rest of that file on the hubs"),
                false => block("The rest of that file on every other machine"),
            };
            let text = (block("/etc/nebula/qsfs.yml on every machine") + &role)
                .replace("/etc/nebula", &self.home(host).to_string_lossy())
                .replace("10.99.0.254", &overlay_address(LabHost::C2).to_string());
            self.write(network, host, "qsfs.yml", &text);
        }
        self.shell(network, LabHost::Ams, &script);
    }

    /// Starts the overlay on a host, and waits until the host has its address.
    pub(super) fn start(&self, network: &LabNetwork, host: LabHost) {
        // The overlay gets priority, as the links do. Otherwise a busy machine adds delays that look like queues.
        let start = match self.kind {
            // Without WireGuard in the kernel, this starts wireguard-go, which needs a `/run` per host for its socket.
            OverlayKind::WireGuard => {
                "unshare --mount sh -c 'mount -n -t tmpfs tmpfs /run && nice -n -15 wg-quick up ./wg0.conf' &>> log \
                 || { cat log; false; }"
            }
            OverlayKind::Nebula => "nice -n -15 nebula -config qsfs.yml &>> log & echo $! > pid",
        };
        self.shell(network, host, start);
        let device = self.kind.device();
        wait_for("the route of the overlay", || {
            let routes = network.shell(host, "ip route");
            holds(routes.contains(device), self.log(host))
        });
        // As on the links of the lab, the default congestion control of this machine must not matter.
        let route = format!("ip route replace 10.99.0.0/24 dev {device} congctl cubic");
        network.shell(host, &route);
    }

    /// Stops the overlay on a host, if it runs there, without a word to the other hosts.
    pub(super) fn stop(&self, network: &LabNetwork, host: LabHost) {
        let device = self.kind.device();
        // wireguard-go ends with its device.
        let script = format!(
            "if [ -e pid ]; then kill -KILL $(< pid) || true; rm pid; fi
             ip link delete {device} || true"
        );
        self.shell(network, host, &script);
    }

    /// What the overlay has printed on a host.
    pub(super) fn log(&self, host: LabHost) -> String {
        fs::read_to_string(self.home(host).join("log")).unwrap_or_default()
    }
}
