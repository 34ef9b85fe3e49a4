//! The addresses of the metadata nodes: those that the user gives, those that a client learns, and which are saved.
//!
//! ```text
//! --metad + AddressFiles + kit -> MetadClient -> LearnedAddresses::merge -> AddressFiles
//! ```
//!
//! A wrong address costs only time, because a node proves with its certificate that it belongs to the cluster. A
//! missing address can cost the way to the cluster. So a merge adds and reorders, and drops only what exceeds a limit.

mod cluster_file;
mod files;

pub(crate) use files::AddressFiles;

use crate::channel::endpoint_of;
use std::net::SocketAddr;

/// The environment variable that stands for the option `--metad`.
pub const METAD_VARIABLE: &str = "QSFS_METAD";

/// The number of numeric addresses that stay saved although they are not those of members and have not answered. A
/// former address of a node cannot be told from that of a tunnel which is closed at the moment.
const UNUSED_MAX: usize = 16;

/// Returns the addresses that the user has given with `--metad`, followed by the saved ones.
pub fn given_first(given: &[String], saved: &[String]) -> Vec<String> {
    distinct(given.iter().chain(saved))
}

/// Returns the addresses in their order, each once.
pub(crate) fn distinct<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let mut all = Vec::new();
    for address in addresses {
        if !all.contains(address) {
            all.push(address.clone());
        }
    }
    all
}

/// A short stand-in for a list of addresses, with which a client tells a node what it knows already.
pub(crate) fn digest(addresses: &[String]) -> u64 {
    let mut sorted = addresses.to_vec();
    sorted.sort_unstable();
    let hash = blake3::hash(sorted.join(" ").as_bytes());
    u64::from_le_bytes(hash.as_bytes().as_chunks::<8>().0[0])
}

/// What a client has found out about where its cluster is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LearnedAddresses {
    /// The addresses of the members, sorted. The list is empty until a node that is up to date has told them.
    members: Vec<String>,
    /// The addresses at which a node has answered or has named the leader, unless they have failed since.
    answered: Vec<String>,
}

impl LearnedAddresses {
    /// Returns the knowledge of a process that was told these members.
    pub fn of_members(addresses: Vec<String>) -> Self {
        let mut learned = Self::default();
        learned.set_members(addresses);
        learned
    }

    /// The addresses of the members; none if they are not known.
    pub fn members(&self) -> &[String] {
        &self.members
    }

    /// Returns whether the members have changed.
    pub(crate) fn set_members(&mut self, mut members: Vec<String>) -> bool {
        // A saved address that is not `host:port` would make its file unusable.
        members.retain(|address| endpoint_of(address).is_ok());
        members.sort_unstable();
        if members.is_empty() || members == self.members {
            return false;
        }
        let former = std::mem::replace(&mut self.members, members);
        self.answered.retain(|address| !former.contains(address));
        true
    }

    /// Returns whether this is news.
    pub(crate) fn note_answer(&mut self, address: &str) -> bool {
        let mut known = self.members.iter().chain(&self.answered);
        let is_new = !known.any(|known| known == address);
        if is_new {
            self.answered.push(address.to_owned());
        }
        is_new
    }

    pub(crate) fn note_failure(&mut self, address: &str) {
        self.answered.retain(|answered| answered != address);
    }

    /// Returns the list that replaces `saved`, in the order in which to try it: other ways to the cluster that have
    /// worked, such as a tunnel, then the members, then the rest. Names are never dropped.
    pub fn merge(&self, saved: &[String]) -> Vec<String> {
        if self.members.is_empty() {
            let new = self.answered.iter().filter(|new| !saved.contains(new));
            return distinct(new.chain(saved));
        }
        let is_member = |address: &&String| self.members.contains(address);
        let has_answered = |address: &&String| self.answered.contains(address);
        let all = distinct(saved.iter().chain(&self.answered).chain(&self.members));
        let (members, others): (Vec<_>, Vec<_>) = all.iter().partition(is_member);
        let (working, mut unused): (Vec<_>, Vec<_>) = others.into_iter().partition(has_answered);
        let mut numeric = 0;
        unused.retain(|address| {
            let is_numeric = address.parse::<SocketAddr>().is_ok();
            numeric += usize::from(is_numeric);
            !is_numeric || numeric <= UNUSED_MAX
        });
        distinct([working, members, unused].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, Strategy, prop_assert, prop_assert_eq, proptest};
    use proptest::test_runner::RngSeed;

    fn list(text: &str) -> Vec<String> {
        let hosts = text.split_whitespace();
        hosts.map(|host| format!("{host}:1")).collect()
    }

    fn learned(members: &str, answered: &str) -> LearnedAddresses {
        LearnedAddresses {
            members: list(members),
            answered: list(answered),
        }
    }

    #[test]
    fn what_has_worked_comes_first_and_what_has_not_comes_last() {
        for (saved, members, answered, merged) in [
            ("c a b", "a b c", "b", "c a b"),
            ("old b c", "b c new", "b", "b c new old"),
            ("tunnel", "a b", "tunnel a", "tunnel a b"),
            ("old", "a", "given", "given a old"),
            ("a b", "", "b", "a b"),
            ("a b", "", "given", "given a b"),
        ] {
            assert_eq!(learned(members, answered).merge(&list(saved)), list(merged));
        }
    }

    #[test]
    fn the_former_address_of_a_member_does_not_stay_first_because_it_once_answered() {
        let mut learned = learned("a b", "a tunnel");
        assert!(learned.set_members(list("b new")));
        assert_eq!(learned.merge(&list("tunnel a b")), list("tunnel b new a"));
    }

    fn addresses(most: usize) -> impl Strategy<Value = Vec<String>> {
        let address = (0..60_u8).prop_map(|number| match number {
            0..10 => format!("node{number}.example.org:7400"),
            _ => format!("10.0.0.{number}:7400"),
        });
        vec(address, 0..most)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(67), ..ProptestConfig::default() })]

        #[test]
        fn a_merge_is_bounded_and_final_and_drops_no_name(
            saved in addresses(50), members in addresses(6), answered in addresses(3),
        ) {
            let learned = LearnedAddresses { members, answered };
            let merged = learned.merge(&saved);
            let names = saved.iter().filter(|address| address.starts_with("node"));
            let needed = distinct(names.chain(&learned.members).chain(&learned.answered));
            prop_assert!(needed.iter().all(|address| merged.contains(address)));
            prop_assert!(learned.members.is_empty() || merged.len() <= needed.len() + UNUSED_MAX);
            prop_assert_eq!(learned.merge(&merged), merged);
        }
    }
}
