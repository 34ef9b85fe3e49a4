//! Puts hosts of the lab behind NAT, which is that of the Linux kernel, as in most routers.
//!
//! The router has no namespace of its own. Its host keeps only a private address, to which the emulator delivers
//! nothing, and translates that address on the way out. A packet to the public address is translated back if it matches
//! an entry, and is dropped silently otherwise.

use super::{LabHost, LabNetwork};

/// Seconds after which an unused entry expires. Few routers are more forgetful.
pub const NAT_ENTRY_LIFE_S: u64 = 30;

/// How a router chooses public ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum NatKind {
    /// It keeps the port of the host, as most routers in homes do. Two such hosts can open a direct path.
    KeepsPorts,
    /// It chooses a random port for each peer, as many carriers do. Other hosts behind NAT need a relay.
    RandomPorts,
}

fn private_address(host: LabHost) -> String {
    format!("192.168.{}.2", host.index() + 1)
}

/// Each method panics if a tool fails. They need IPv4.
impl LabNetwork {
    /// From now on, a host accepts no connections, and its own connections come from its public address.
    #[doc(hidden)]
    pub fn put_behind_nat(&self, host: LabHost, kind: NatKind) {
        let private = private_address(host);
        self.shell(
            host,
            &format!(
                "ip address flush dev wan0
                 ip address add {private} dev wan0
                 ip route replace default dev wan0 congctl cubic
                 nft 'add table nat; add chain nat out {{ type nat hook postrouting priority 100; }}'
                 echo 0 > /proc/sys/net/ipv4/conf/wan0/forwarding"
            ),
        );
        self.translate(host, kind, 1);
        self.shell(
            host,
            &format!(
                "for entry in udp_timeout udp_timeout_stream tcp_timeout_established; do
                     echo {NAT_ENTRY_LIFE_S} > /proc/sys/net/netfilter/nf_conntrack_$entry
                 done"
            ),
        );
    }

    /// The router of a host gets another public address, and loses its entries. The host does not notice.
    #[doc(hidden)]
    pub fn change_public_address(&self, host: LabHost, kind: NatKind) {
        self.translate(host, kind, 2);
        self.expire_nat_entries(host);
    }

    /// All entries in the router of a host expire at once.
    #[doc(hidden)]
    pub fn expire_nat_entries(&self, host: LabHost) {
        let private = private_address(host);
        // The exit code is 1 if there was no entry.
        self.shell(host, &format!("conntrack -D -s {private} || [ $? = 1 ]"));
    }

    fn translate(&self, host: LabHost, kind: NatKind, last_part: u8) {
        let public = self.public_address(host, last_part);
        let flags = match kind {
            NatKind::KeepsPorts => "",
            NatKind::RandomPorts => "fully-random",
        };
        let rule = format!("add rule nat out oifname wan0 snat to {public} {flags}");
        self.shell(host, &format!("nft 'flush chain nat out; {rule}'"));
    }
}
