//! Retained states and lease holders, as callers see them.

use super::*;
use qsfs_proto::client::Timing;
use qsfs_proto::query::{Answer, Query};

/// A cluster with a volume, and its backends. The agents must be kept, so that the backends stay up.
async fn with_volume() -> (Cluster, [FakeAgent; 2], Vec<BackendId>) {
    let cluster = start().await;
    let agents = [
        fake_agent(&cluster, &cluster.tokens[0], "loc1").await,
        fake_agent(&cluster, &cluster.tokens[1], "loc2").await,
    ];
    let backends = agents
        .iter()
        .flat_map(|agent| agent.backends.clone())
        .collect();
    cluster.client.mutate(create_volume()).await.unwrap();
    (cluster, agents, backends)
}

/// A listing passed over all records that a state does not have in one call, so a flood of commits made it time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_records_between_those_of_a_state_is_skipped_in_parts() {
    const FLOOD: u64 = 66 * 1_024;
    let (cluster, _agents, backends) = with_volume().await;
    // Without optimization and on a busy machine, one part takes longer than the usual deadline.
    let timing = Timing {
        attempt: DEADLINE,
        read: DEADLINE,
        ..Timing::default()
    };
    let context = &cluster.context;
    let id = ClientId::from_bytes([9; 16]);
    let client =
        &MetadClient::with_timing(context.endpoints().to_vec(), context.identity(), id, timing)
            .unwrap();
    let volume = VOLUME;
    let epoch = acquire(client).await;
    for datafile in [1, FLOOD + 2] {
        commit(client, epoch, datafile, &backends).await;
    }
    client
        .mutate(Mutation::SetRetention {
            volume,
            retain_ms: 86_400_000,
        })
        .await
        .unwrap();
    for first in (2..FLOOD + 2).step_by(256) {
        let records = (first..first + 256)
            .map(|id| record(id, epoch, &backends))
            .collect();
        let head = None;
        client
            .mutate(Mutation::CommitDatafiles {
                volume,
                epoch,
                records,
                head,
            })
            .await
            .unwrap();
    }
    let state = client.history(volume).await.unwrap().remove(0);
    let part = client.ask(Query::ListStateRecords {
        volume,
        state: state.number,
        stream: None,
        after: DatafileId(1),
        limit: 10,
    });
    let part = part.await;
    assert!(matches!(part, Ok(Answer::Skipped(_))), "{part:?}");
    let then = client.at_state(state);
    let mut listed = vec![DatafileId(0)];
    while let [record] = &then
        .list_records(volume, None, listed[listed.len() - 1], 10)
        .await
        .unwrap()[..]
    {
        listed.push(record.datafile);
    }
    assert_eq!(listed, [0, 1, FLOOD + 2].map(DatafileId));
}

/// A mount whose certificate got another name kept its lease, but agents refused all its writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_renewed_with_another_certificate_gets_that_holder() {
    let (cluster, _agents, _) = with_volume().await;
    let admin = &cluster.client;
    let request = qsfs_proto::identity::KeyRequest::new().unwrap();
    let certificate = admin
        .issue_client_certificate(request.csr_pem(), Some(VOLUME))
        .await
        .unwrap();
    let identity = request
        .finish(certificate, cluster.context.identity().ca_pem().to_owned())
        .unwrap();
    let name = identity.client_name();
    let context = cluster.context.clone().with_identity(identity);
    let renamed = context.client(ClientId::from_bytes([9; 16])).unwrap();

    let epoch = acquire(admin).await;
    assert_eq!(
        admin.lease_holder(VOLUME).await.unwrap(),
        cluster.context.identity().client_name()
    );
    let report = Default::default();
    renamed
        .mutate(Mutation::RenewLease {
            volume: VOLUME,
            epoch,
            report,
        })
        .await
        .unwrap();
    assert_eq!(admin.lease_holder(VOLUME).await.unwrap(), name);
}
