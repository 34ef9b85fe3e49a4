//! Which members lose their entries after a push.

use crate::world::SimulatedCluster;
use qsfs_tail::TailCluster as _;
use qsfs_tail::entry::TailItem;
use qsfs_tail::protocol::{ReplicaAction, ReplicaRequest};
use qsfs_tail::writer::{TailDemand, TailWriter};
use qsfs_types::api::TailLog;
use qsfs_zstor::id::DatafileId;
use std::sync::Arc;
use std::time::Duration;

/// A home returned just after a push that it had missed. The request to trim still reached it, so it had neither the
/// tail nor the datafiles.
#[tokio::test(start_paused = true)]
async fn a_member_that_has_missed_the_push_keeps_its_entries() {
    let world = SimulatedCluster::new(1, None);
    world.0.lock().fault_rate = 0.0;
    let mut writer = TailWriter::new(Arc::new(world.clone()), TailLog::default(), DatafileId(0));
    let demand = TailDemand {
        across_locations: true,
        remote_fsync: false,
    };
    writer.open(demand).await.unwrap();
    let item = TailItem {
        sequence: 1,
        place: None,
        bytes: "change".into(),
    };
    writer.append(DatafileId(1), &[item]).await.unwrap();
    let segment = world.0.lock().log.segments[0].clone();

    world.0.lock().unlisted = Some(segment.members[0]);
    assert!(writer.trim(DatafileId(1)));
    // The clock is paused, so every request has arrived after this.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let mut kept = Vec::new();
    for member in segment.members {
        let request = ReplicaRequest {
            segment: segment.id,
            action: ReplicaAction::Inspect,
        };
        let answer = world.call(member, request).await.unwrap();
        kept.push(answer.next - answer.first);
    }
    assert_eq!(kept, [1, 0]);
}
