//! The five hosts of the lab, their links, and the bytes that they send to each other.

use nix::sched::{CloneFlags, unshare};
use qsfs_wan::{AccessLink, AddressPlan, EmulatedNetwork, LinkProfile};
use std::net::IpAddr;
use std::time::Duration;

/// Rate of a link that is no obstacle, in Mbit/s.
const WIDE_MBIT: f64 = 1_000.0;

/// A machine of the lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabHost {
    /// The site that creates the cluster. Its metad is the first leader.
    Ams,
    /// The second site.
    Par,
    /// The third site, which the profile `far` moves away.
    Syd,
    /// The first client.
    C1,
    /// The second client.
    C2,
}

impl LabHost {
    /// The hosts with a metad and an agent.
    pub const SITES: [Self; 3] = [Self::Ams, Self::Par, Self::Syd];
    /// All hosts.
    pub const ALL: [Self; 5] = [Self::Ams, Self::Par, Self::Syd, Self::C1, Self::C2];

    /// The host name, which is also the location of a site.
    pub fn name(self) -> &'static str {
        ["ams", "par", "syd", "c1", "c2"][self as usize]
    }
}

/// The hosts and their links.
pub struct LabNetwork {
    network: EmulatedNetwork,
    plan: AddressPlan,
    /// The links of the profile, by host.
    links: Vec<AccessLink>,
}

impl LabNetwork {
    /// Creates the hosts.
    ///
    /// # Panics
    /// If the machine does not allow that.
    pub fn new(profile: &LinkProfile, plan: AddressPlan) -> Self {
        let sites = LabHost::SITES.len();
        let links = profile.links(sites, LabHost::ALL.len() - sites);
        Self {
            network: EmulatedNetwork::new(&links, plan).expect("the lab can make its network"),
            plan,
            links,
        }
    }

    /// Runs `work` on a host. The sockets and processes that it creates have the network and the name of the host.
    ///
    /// # Panics
    /// If `work` does.
    pub fn on<T: Send>(&self, host: LabHost, work: impl FnOnce() -> T + Send) -> T {
        self.network.hosts()[host as usize].enter(|| {
            unshare(CloneFlags::CLONE_NEWUTS).expect("root can make a namespace");
            std::fs::write("/proc/sys/kernel/hostname", host.name()).expect("it can be named");
            work()
        })
    }

    /// The address with which a host starts.
    pub fn address(&self, host: LabHost) -> IpAddr {
        self.plan.address(host as usize, 1)
    }

    /// The round trip between two hosts over the idle links of the profile.
    pub fn round_trip(&self, one: LabHost, other: LabHost) -> Duration {
        2 * (self.links[one as usize].delay + self.links[other as usize].delay)
    }

    /// Gives a host another address, as a new DSL session does.
    ///
    /// # Panics
    /// If the kernel refuses.
    pub fn change_address(&self, host: LabHost) {
        let changed = self.network.hosts()[host as usize].set_address(2);
        changed.expect("an address can be changed");
    }

    /// Gives a host the link of the profile with these changes.
    pub fn change_link(&self, host: LabHost, change: impl FnOnce(&mut AccessLink)) {
        let mut link = self.links[host as usize];
        change(&mut link);
        self.network.set_link(host as usize, link);
    }

    /// From now on, all packets from and to a host vanish.
    pub fn unplug(&self, host: LabHost) {
        self.change_link(host, |link| link.loss_percent = 100.0);
    }

    /// Runs `work` over fast links without loss, and then returns to the profile. The round trips stay, because
    /// processes remember them.
    pub fn with_wide_links<T>(&self, work: impl FnOnce() -> T) -> T {
        for host in LabHost::ALL {
            self.change_link(host, |link| {
                link.up_mbit = WIDE_MBIT;
                link.down_mbit = WIDE_MBIT;
                link.loss_percent = 0.0;
            });
        }
        let result = work();
        for host in LabHost::ALL {
            self.change_link(host, |_| {});
        }
        result
    }

    /// Runs `work`, and returns what the hosts have sent meanwhile.
    pub fn count_bytes(&self, work: impl FnOnce()) -> SentBytes {
        let sent = |from: LabHost, to: LabHost| self.network.sent_bytes(from as usize, to as usize);
        let before = LabHost::ALL.map(|from| LabHost::ALL.map(|to| sent(from, to)));
        work();
        let since = |from, to| sent(from, to) - before[from as usize][to as usize];
        SentBytes(LabHost::ALL.map(|from| LabHost::ALL.map(|to| since(from, to))))
    }
}

/// Bytes of IP packets by sender and receiver, with all headers and repetitions.
#[derive(Debug, Clone, Copy)]
pub struct SentBytes([[u64; LabHost::ALL.len()]; LabHost::ALL.len()]);

impl SentBytes {
    /// The bytes from any of these senders to any of these receivers.
    pub fn between(&self, senders: &[LabHost], receivers: &[LabHost]) -> u64 {
        let rows = senders.iter().map(|from| &self.0[*from as usize]);
        rows.flat_map(|row| receivers.iter().map(|to| row[*to as usize]))
            .sum()
    }

    /// The bytes from a host.
    pub fn sent_by(&self, host: LabHost) -> u64 {
        self.between(&[host], &LabHost::ALL)
    }

    /// The bytes to a host.
    pub fn sent_to(&self, host: LabHost) -> u64 {
        self.between(&LabHost::ALL, &[host])
    }
}
