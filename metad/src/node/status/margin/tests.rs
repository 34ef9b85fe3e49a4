#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use proptest::prelude::*;
use qsfs_proto::api::BackendAddress;
use qsfs_zstor::id::{AgentId, MetadId};

/// A hosted backend that is up. Each location has one agent, whose node is called `nas`.
pub(in crate::node::status) fn backend(id: u64, location: &str) -> (Backend, BackendLoad) {
    let backend = Backend {
        id: BackendId(id),
        agent: AgentId(location.bytes().map(u64::from).sum()),
        location: location.parse().unwrap(),
        node: "nas".parse().unwrap(),
        address: BackendAddress {
            endpoint: format!("{location}:7410"),
            namespace: id.to_string(),
            password: None,
            tls: true,
        },
        capacity_bytes: 1 << 40,
        verdict: Verdict::Up,
        verdict_since_ms: 0,
        intent: Intent::Serve,
    };
    (backend, BackendLoad::default())
}

pub(in crate::node::status) fn voter(id: u64, location: &str) -> Member {
    Member {
        id: MetadId(id),
        name: format!("m{id}").parse().unwrap(),
        location: location.parse().unwrap(),
        address: format!("{location}:7400"),
        voter: true,
        healthy: true,
        leader: id == 1,
    }
}

struct Setup {
    backends: Vec<(Backend, BackendLoad)>,
    facts: BTreeMap<BackendId, BackendFacts>,
    members: Vec<Member>,
    nodes: Vec<Option<NodeInfo>>,
}

impl Setup {
    /// Each backend is given as its location and its disk, and each voter as its location. Ids begin with 1.
    fn new(backends: &[(&str, &str)], voters: &[&str]) -> Self {
        let facts = |disk| BackendFacts {
            healthy: true,
            disks: vec![format!("kernel/{disk}")],
            ..BackendFacts::default()
        };
        let numbered = || (1..).zip(backends);
        Self {
            backends: numbered().map(|(id, one)| backend(id, one.0)).collect(),
            facts: numbered()
                .map(|(id, one)| (BackendId(id), facts(one.1)))
                .collect(),
            members: (1..).zip(voters).map(|(id, at)| voter(id, at)).collect(),
            nodes: vec![None; voters.len()],
        }
    }

    fn domains(&self) -> FailureDomains<'_> {
        FailureDomains::new(&self.backends, &self.facts, &self.members, &self.nodes)
    }

    /// Lowers a budget of locations, nodes and backends, and joins the reasons.
    fn apply(&self, [locations, nodes, backends]: [u32; 3]) -> ([u32; 3], String) {
        let (left, limits) = self.domains().apply(LossBudget {
            locations,
            nodes,
            backends,
        });
        (
            [left.locations, left.nodes, left.backends],
            limits.join("; "),
        )
    }

    fn put_on(&mut self, id: u64, filesystem: &str) {
        self.facts
            .get_mut(&BackendId(id))
            .unwrap()
            .unsafe_filesystem = filesystem.into();
    }

    fn warned(&self) -> Vec<String> {
        let mut found = Vec::new();
        self.domains().find(&mut found);
        found.into_iter().map(|finding| finding.subject).collect()
    }
}

const TWO_HOMES: [(&str, &str); 2] = [("a", "sda"), ("b", "sdb")];
const THREE_VOTERS: [&str; 3] = ["a", "b", "c"];

/// With the only voter at one of two homes, the status said that either home may fail.
#[test]
fn the_metadata_nodes_limit_what_may_fail() {
    let cases: [(&[&str], _, _); 4] = [
        (&THREE_VOTERS, [1, 1, 1], ""),
        (
            &["a"],
            [0, 0, 1],
            "the only voting metadata node, m1 at a, must not fail",
        ),
        (
            &["a", "b"],
            [0, 0, 1],
            "2 of the 2 answering metadata nodes are needed for a majority",
        ),
        (
            &["a", "a", "b"],
            [0, 1, 1],
            "without a, the metadata nodes have no majority",
        ),
    ];
    for (voters, left, limit) in cases {
        assert_eq!(
            Setup::new(&TWO_HOMES, voters).apply([1; 3]),
            (left, limit.into())
        );
    }
    let mut setup = Setup::new(&TWO_HOMES, &THREE_VOTERS);
    assert_eq!(setup.apply([1, 2, 4]), ([1, 1, 4], String::new()));
    setup.members[2].healthy = false;
    assert_eq!(setup.apply([1; 3]).0, [0, 0, 1]);
    setup.members[1].healthy = false;
    assert_eq!(setup.apply([1; 3]).0, [0; 3]);
}

#[test]
fn one_machine_may_lose_a_disk_unless_its_metadata_node_is_on_it() {
    let mut setup = Setup::new(&[("a", "sda"), ("a", "sdb")], &["a"]);
    let on = |disk: &str| NodeInfo {
        disks: vec![format!("kernel/{disk}")],
        ..NodeInfo::default()
    };
    setup.nodes = vec![Some(on("mmcblk0"))];
    assert_eq!(setup.apply([0, 0, 1]), ([0, 0, 1], String::new()));
    setup.nodes = vec![Some(on("sdb"))];
    let limit = "metadata node m1 shares a disk (sdb) with backend 2";
    assert_eq!(setup.apply([0, 0, 1]), ([0; 3], limit.into()));
}

/// `qsfs doctor` found two backends on one disk, while the status said that one of them may fail.
#[test]
fn backends_on_one_disk_fail_together() {
    let mut setup = Setup::new(&[("a", "sda"), ("a", "sda")], &THREE_VOTERS);
    let limit = "backends 1, 2 share one disk (sda)";
    assert_eq!(setup.apply([0, 0, 1]), ([0; 3], limit.into()));
    for (backend, _) in &mut setup.backends {
        backend.address.tls = false;
        setup.facts.get_mut(&backend.id).unwrap().disks.clear();
    }
    assert!(setup.apply([0, 0, 1]).1.ends_with("(0-db at a:7410)"));
    // A disk with more backends than may fail is still only a part of a location that may fail.
    let shared = [
        ("a", "sda"),
        ("a", "sda"),
        ("a", "sda"),
        ("b", "sdb"),
        ("b", "sdc"),
    ];
    assert_eq!(
        Setup::new(&shared, &THREE_VOTERS).apply([1, 1, 2]).0,
        [1; 3]
    );
    let trial = Setup::new(&[("a", "sda"), ("b", "sda")], &THREE_VOTERS);
    assert_eq!(trial.apply([1; 3]).0, [1, 1, 0]);
}

/// With a backend on `rclone mount`, a location could "still fail" although nothing had left the machine.
#[test]
fn a_backend_that_may_not_keep_data_counts_as_failed_and_is_a_finding() {
    let mut setup = Setup::new(&TWO_HOMES, &THREE_VOTERS);
    for filesystem in ["fuse.rclone", "tmpfs"] {
        setup.put_on(2, filesystem);
        assert_eq!(setup.apply([1; 3]).0, [0; 3]);
        assert_eq!(setup.warned(), ["2"]);
    }
    setup.backends[1].0.intent = Intent::Drain;
    assert!(setup.warned().is_empty(), "it is empty, and gets no shards");
}

#[test]
fn a_trial_in_memory_is_told_so_without_a_finding() {
    let mut setup = Setup::new(&[("a", "memory"), ("b", "memory")], &THREE_VOTERS);
    setup.put_on(1, "tmpfs");
    setup.put_on(2, "tmpfs");
    assert!(setup.warned().is_empty());
    let (left, limits) = setup.apply([1; 3]);
    assert!(left == [1, 1, 0] && limits.contains("(tmpfs)"), "{limits}");
    setup.put_on(2, "fuse.s3fs");
    assert_eq!(setup.warned(), ["2"]);
}

proptest! {
    /// The model tries every set of disks.
    #[test]
    fn no_set_of_disks_that_may_fail_takes_more_backends_than_may_fail(
        disks in prop::collection::vec(0..5_usize, 1..9),
        spare in 0..5_u32,
    ) {
        let names = ["sda", "sdb", "sdc", "sdd", "sde"];
        let backends: Vec<_> = disks.iter().map(|disk| ("a", names[*disk])).collect();
        let ([.., may_fail], _) = Setup::new(&backends, &THREE_VOTERS).apply([0, 0, spare]);
        prop_assert!(may_fail <= spare);
        for failed in (0..32_u32).filter(|set| set.count_ones() <= may_fail) {
            let lost = disks.iter().filter(|disk| failed & (1 << **disk) != 0).count();
            prop_assert!(lost <= spare as usize);
        }
    }
}
