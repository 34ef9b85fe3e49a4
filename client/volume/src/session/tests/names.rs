//! The extra parity of journals never holds up a push.

use super::*;
use qsfs_proto::api::BackendFacts;
use qsfs_zstor::id::BackendId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_journal_is_pushed_at_full_policy_whether_or_not_its_extra_copies_fit() {
    for (full, free_bytes, geometry) in [
        (&[][..], 1 << 40, "1+3"),
        (&[2, 4], 1 << 40, "1+3"),
        (&[], 1 << 20, "1+1"),
    ] {
        let cluster = FakeCluster::new("1+1", 1, 1);
        let facts = |id| BackendFacts {
            backend: BackendId(id),
            healthy: true,
            free_bytes,
            ..BackendFacts::default()
        };
        cluster.0.lock().facts = (1..=4).map(facts).collect();
        cluster.set_trouble(full, Some(Trouble::Full));
        let temp = tempfile::tempdir().unwrap();
        let session = begin(&cluster, temp.path()).await;
        write(&session, "empty", &[]);
        sync(&session).await.unwrap();
        let head = cluster.volume_now().head.datafile;
        let journal = cluster.metad().records[&head].clone();
        assert_eq!(journal.geometry.to_string(), geometry);
        let at_first_location = journal.shards.iter().filter(|shard| shard.backend.0 <= 2);
        assert_eq!(2 * at_first_location.count(), journal.shards.len());
        cluster.check_stored();
        session.stop().await;
    }
}
