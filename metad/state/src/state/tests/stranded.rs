//! Reports of changes that exist only on one client.

use super::*;
use qsfs_types::api::{MetadError, StrandedData};

fn report(number: u8, epoch: Option<Epoch>) -> Mutation {
    Mutation::SetStranded {
        volume: VOLUME,
        client: client(number),
        data: epoch.map(|epoch| StrandedData {
            host: "laptop".into(),
            state_dir: "/state".into(),
            epoch,
            kept_aside: false,
        }),
    }
}

/// For each report, whether it is stranded.
fn stranded(cluster: &MemoryCluster) -> Vec<bool> {
    let state = cluster.state();
    let volume = state.existing_volume(VOLUME).unwrap();
    let reports = state.stranded_reports(VOLUME).unwrap();
    reports.iter().map(|one| one.is_stranded(&volume)).collect()
}

#[test]
fn a_report_counts_from_the_takeover_until_it_is_withdrawn() {
    let mut cluster = MemoryCluster::new();
    let first = cluster.acquire(1, false);
    cluster.mutate(report(1, first)).unwrap();
    cluster.mutate(report(1, first)).unwrap();
    assert_eq!(stranded(&cluster), [false]);
    let second = cluster.acquire(2, true);
    cluster.mutate(report(2, second)).unwrap();
    assert_eq!(stranded(&cluster), [true, false]);
    cluster.mutate(report(2, None)).unwrap();
    assert_eq!(stranded(&cluster), [true]);
    cluster.mutate(report(1, None)).unwrap();
    assert!(stranded(&cluster).is_empty());
}

#[test]
fn a_report_with_an_endless_path_is_refused() {
    let mut mutation = report(1, Some(Epoch(1)));
    if let Mutation::SetStranded {
        data: Some(data), ..
    } = &mut mutation
    {
        data.state_dir = "/x".repeat(4_096);
    }
    let refusal = MemoryCluster::new().mutate(mutation);
    assert!(matches!(refusal, Err(MetadError::Invalid(_))));
}
