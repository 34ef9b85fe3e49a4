//! Leases that the leader renews in its memory.

use super::*;

const TTL_MS: u64 = 3_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_add_nothing_to_the_log_and_still_protect_the_volume() {
    let cluster = start_with(ClusterSettings {
        lease_ttl_ms: TTL_MS,
        ..settings()
    })
    .await;
    let _agents = [
        fake_agent(&cluster, &cluster.tokens[0], "loc1").await,
        fake_agent(&cluster, &cluster.tokens[1], "loc2").await,
    ];
    let client = &cluster.client;
    client.mutate(create_volume()).await.unwrap();
    let (volume, epoch) = (VOLUME, acquire(client).await);
    let renew = async || {
        let report = Default::default();
        let renewal = Mutation::RenewLease {
            volume,
            epoch,
            report,
        };
        client.mutate(renewal).await.unwrap();
        let lease = client.volume_by_id(volume).await.unwrap().lease.unwrap();
        let applied = client.status().await.unwrap().quorum.applied;
        (applied, lease.expires_ms)
    };

    // Renew until the lease in the log has expired. A young cluster has entries of its own for a while.
    let unlogged = async {
        let mut since = renew().await;
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let now = renew().await;
            if now.0 != since.0 {
                since = now;
            } else if now.1 > since.1 + TTL_MS {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, unlogged).await.unwrap();

    let acquisition = Mutation::AcquireLease {
        volume,
        client: ClientId::from_bytes([2; 16]),
        holder: "other:1".into(),
        takeover: false,
    };
    for attempt in [acquisition, Mutation::RemoveVolume { volume }] {
        renew().await;
        let refused = client.mutate(attempt).await;
        assert!(
            matches!(refused, Err(MetadError::Held { .. })),
            "{refused:?}"
        );
    }
}
