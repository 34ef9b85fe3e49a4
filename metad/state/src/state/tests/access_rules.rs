//! The limit on the access rules of a volume.

use super::*;
use qsfs_types::api::Secret;

fn set(cluster: &mut MemoryCluster, number: u128, value: &str) -> bool {
    let set = Mutation::SetAccessRule {
        volume: VOLUME,
        name: number.to_be_bytes(),
        value: Secret(value.to_owned()),
    };
    cluster.mutate(set).is_ok()
}

/// With a full table, a restore brought back the public buckets and the removed keys that had got no rule.
#[test]
fn a_full_table_still_takes_the_rules_that_keep_access_ended() {
    let mut cluster = MemoryCluster::new();
    assert!((0..4_096).all(|number| set(&mut cluster, number, "private")));
    // A node of 0.10.0 may still be a member, and would refuse this.
    assert!(!set(&mut cluster, 5_000, "back-1"));
    let term = Command::BeginTerm {
        term: 1,
        id: 1,
        index: 1,
    };
    cluster.internal(term).unwrap();
    assert!(!set(&mut cluster, 5_000, "private"));
    assert!(set(&mut cluster, 5_001, "removed"));
    assert!(set(&mut cluster, 5_002, "back-1"));
}
