//! Tests of a whole agent with backends on disk and metad in memory.
#![expect(clippy::unwrap_used, reason = "tests")]
use super::*;
use crate::backends::hosted;
use crate::backends::notes::RejoinFile;
use crate::backends::returning::ReturningDisk;
use crate::config::{CONFIG_VERSION, HostedConfig};
use crate::testing::{MetadLink, encode};
use qsfs_proto::api::{
    AgentOrder, AgentReport, BackendFacts, ClusterSettings, RebuildJob, Secret, ShardReport,
};
use qsfs_wait::until;
use qsfs_zstor::id::ClusterId;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::path::PathBuf;

const OBJECT_BYTES: u64 = 300_000;

/// An agent with `count` backends in directories, numbered from 0.
struct Node {
    metad: Arc<MetadLink>,
    home: tempfile::TempDir,
    config: AgentConfig,
    renewed: Arc<Notify>,
    running: Option<Running>,
}

struct Running {
    engine: Arc<Engine>,
    stores: Arc<BackendStores>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
}

impl Node {
    fn new(count: u64) -> Self {
        let home = tempfile::tempdir().unwrap();
        let backend = |id: u64| HostedConfig {
            id: Some(BackendId(id)),
            dir: home.path().join(format!("disk{id}")),
            namespace: format!("b-{id}"),
            password: Secret("secret".into()),
            capacity_bytes: 64 << 20,
            growth: None,
            is_replaced: false,
        };
        let config = AgentConfig {
            version: CONFIG_VERSION,
            cluster: ClusterId::from_bytes([3; 16]),
            location: "loc1".parse().unwrap(),
            node: "n1".parse().unwrap(),
            listen: "127.0.0.1:0".parse().unwrap(),
            endpoint: "127.0.0.1:0".into(),
            metad: vec![],
            agent: Some(AgentId(1)),
            delete_delay_s: 0,
            tails: None,
            maintenance_at: None,
            backend: (0..count).map(backend).collect(),
            attached: vec![],
        };
        let engine = Engine::open(EngineOptions::default()).unwrap();
        for backend in &config.backend {
            hosted::create(&engine, &config, backend).unwrap();
        }
        engine.close();
        std::fs::create_dir(home.path().join("data")).unwrap();
        Self {
            metad: MetadLink::new(),
            home,
            config,
            renewed: Arc::default(),
            running: None,
        }
    }

    fn start(&mut self) {
        *self.metad.orders.lock() = None;
        let engine = Arc::new(Engine::open(EngineOptions::default()).unwrap());
        let stores = Arc::new(BackendStores::new(Box::new(|_| {
            unreachable!("all are hosted here")
        })));
        let mut backends = Vec::new();
        let data = self.home.path().join("data");
        open_backends(&engine, (&self.config, &data), &stores, &mut backends);
        let backends = Arc::new(backends);
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        spawn_tasks(
            &mut tasks,
            (AgentId(1), Arc::clone(&self.renewed)),
            self.metad.clone(),
            &backends,
            Arc::clone(&stores),
            &data,
            &stop,
        );
        self.running = Some(Running {
            engine,
            stores,
            tasks,
            stop,
        });
    }

    async fn stop(&mut self) {
        let mut running = self.running.take().unwrap();
        running.stop.cancel();
        while running.tasks.join_next().await.is_some() {}
        running.engine.close();
    }

    fn store(&self, backend: u64) -> Arc<dyn BackendStore> {
        self.running
            .as_ref()
            .unwrap()
            .stores
            .own(BackendId(backend))
            .unwrap()
    }

    fn dir(&self, backend: u64) -> PathBuf {
        self.home.path().join(format!("disk{backend}"))
    }

    async fn settings(&self) {
        let settings = ClusterSettings {
            heartbeat_ms: 50,
            scrub_bytes_per_s: 0,
            ..ClusterSettings::default()
        };
        self.metad.order(AgentOrder::Settings(settings)).await;
    }

    async fn commit(&self, datafile: u64) -> EncodingRecord {
        let (record, pieces) = encode(datafile, "4+2", OBJECT_BYTES);
        for (backend, key, value) in pieces {
            self.store(backend as u64).set(&key, value).await.unwrap();
        }
        self.metad.put_record(&record);
        record
    }

    /// Waits for a new heartbeat in which the facts of a backend are as wanted.
    async fn facts(&self, backend: u64, wanted: impl Fn(&BackendFacts) -> bool) -> BackendFacts {
        self.metad.said.lock().clear();
        until("facts as wanted", async || {
            let said = self.metad.said.lock();
            said.iter().find_map(|report| match report {
                AgentReport::Heartbeat { facts, .. } => facts
                    .iter()
                    .find(|facts| facts.backend == BackendId(backend) && wanted(facts))
                    .cloned(),
                _ => None,
            })
        })
        .await
    }

    async fn said(&self, what: &str, wanted: impl Fn(&AgentReport) -> bool) -> AgentReport {
        until(what, async || {
            self.metad
                .said
                .lock()
                .iter()
                .find(|report| wanted(report))
                .cloned()
        })
        .await
    }
}

async fn shard(
    store: &Arc<dyn BackendStore>,
    record: &EncodingRecord,
    shard: u32,
) -> Vec<Option<bytes::Bytes>> {
    let mut pieces = Vec::new();
    for key in qsfs_zstor::codec::Stripe::of(record)
        .unwrap()
        .shard_keys(shard)
    {
        pieces.push(store.get(&key.to_bytes()).await.unwrap());
    }
    pieces
}

/// Flips a bit in every file of a backend that contains pieces.
fn flip_on_disk(dir: &Path) {
    let mut flipped = 0;
    for entry in std::fs::read_dir(dir.join("pieces")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if bytes.len() > 10_000 {
            // In the payload of the second piece.
            bytes[12_000] ^= 4;
            use std::os::unix::fs::FileExt;
            let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
            file.write_all_at(&bytes[12_000..12_001], 12_000).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_directory_is_reported_and_its_shard_rebuilt_elsewhere() {
    let mut node = Node::new(7);
    node.start();
    node.settings().await;
    let record = node.commit(1).await;
    let lost = shard(&node.store(2), &record, 2).await;
    assert!(lost.iter().all(Option::is_some));
    node.facts(2, |facts| {
        let filled = facts.pieces > 0 && facts.used_bytes > 0 && facts.free_bytes > 0;
        facts.healthy && filled && facts.age_ms.is_some()
    })
    .await;
    std::fs::remove_dir_all(node.dir(2)).unwrap();
    let facts = node.facts(2, |facts| !facts.healthy).await;
    assert!(facts.problem.contains("gone"), "{}", facts.problem);
    node.facts(3, |facts| facts.healthy).await;
    let job = RebuildJob {
        record: record.clone(),
        shard: 2,
        to: BackendId(6),
    };
    node.metad.order(AgentOrder::Rebuild(job)).await;
    let done = node
        .said("the end of the rebuild", |report| {
            matches!(report, AgentReport::RebuildDone { .. })
        })
        .await;
    assert!(
        matches!(&done, AgentReport::RebuildDone { error: None, bytes, .. } if *bytes > 0),
        "{done:?}"
    );
    assert_eq!(shard(&node.store(6), &record, 2).await, lost);
    assert_eq!(node.metad.record(&record).shards[2].backend, BackendId(6));
    // A restart does not create the directory again.
    node.stop().await;
    node.start();
    node.settings().await;
    node.facts(2, |facts| !facts.healthy && facts.problem.contains("gone"))
        .await;
    assert_eq!(shard(&node.store(6), &record, 2).await, lost);
    assert!(!node.dir(2).exists());
    node.stop().await;
}

/// metad and clients wait for the space on a full backend, and the next heartbeat may be far away.
#[tokio::test(flavor = "multi_thread")]
async fn a_heartbeat_follows_soon_after_a_deletion() {
    let mut node = Node::new(6);
    node.start();
    node.settings().await;
    let record = node.commit(1).await;
    node.facts(2, |facts| facts.pieces > 0).await;
    node.metad.said.lock().clear();
    let rare = ClusterSettings {
        heartbeat_ms: 3_600_000,
        ..ClusterSettings::default()
    };
    node.metad.order(AgentOrder::Settings(rare)).await;
    node.metad
        .edit_records(|records| records.remove(&record.datafile));
    let order = AgentOrder::DeleteShard {
        backend: BackendId(2),
        record,
        shard: 2,
    };
    node.metad.order(order).await;
    let freed = |facts: &BackendFacts| facts.backend == BackendId(2) && facts.pieces == 0;
    node.said(
        "a heartbeat with the free space",
        |report| matches!(report, AgentReport::Heartbeat { facts, .. } if facts.iter().any(freed)),
    )
    .await;
    node.stop().await;
}

/// A disk often becomes read-only after an error. Its backend stayed up, got new shards, and refused them.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_disk_is_reported_and_can_still_be_read() {
    let mut node = Node::new(6);
    node.start();
    node.settings().await;
    let record = node.commit(1).await;
    let stored = shard(&node.store(2), &record, 2).await;
    node.stop().await;
    let probe = node.dir(2).join("qsfs-probe");
    std::fs::remove_file(&probe).unwrap();
    // A directory in its place makes every write of the probe file fail.
    std::fs::create_dir(&probe).unwrap();
    node.start();
    node.settings().await;
    let facts = node.facts(2, |facts| !facts.healthy).await;
    assert!(facts.problem.contains("cannot write"), "{}", facts.problem);
    assert_eq!(shard(&node.store(2), &record, 2).await, stored);
    std::fs::remove_dir(&probe).unwrap();
    node.facts(2, |facts| facts.healthy).await;
    node.stop().await;
}

/// The disk of a backend is unmounted while the agent runs, and mounted again.
#[tokio::test(flavor = "multi_thread")]
async fn a_remounted_directory_is_served_again_but_its_mount_point_never() {
    let mut node = Node::new(6);
    node.start();
    node.settings().await;
    let record = node.commit(1).await;
    let stored = shard(&node.store(2), &record, 2).await;
    let away = node.home.path().join("away");
    std::fs::rename(node.dir(2), &away).unwrap();
    std::fs::create_dir(node.dir(2)).unwrap();
    let facts = node.facts(2, |facts| !facts.healthy).await;
    assert!(facts.problem.contains("mounted"), "{}", facts.problem);
    let key = qsfs_zstor::codec::Stripe::of(&record).unwrap();
    let key = key.shard_keys(2).next().unwrap().to_bytes();
    let refused = node.store(2).get(&key).await.unwrap_err();
    assert!(
        matches!(
            refused,
            crate::backends::store::BackendStoreError::Unavailable(_)
        ),
        "{refused}"
    );
    std::fs::remove_dir(node.dir(2)).expect("nothing was written there");
    std::fs::rename(&away, node.dir(2)).unwrap();
    node.facts(2, |facts| facts.healthy && facts.pieces > 0)
        .await;
    assert_eq!(shard(&node.store(2), &record, 2).await, stored);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bits_flipped_on_disk_are_found_by_an_ordered_scrub_and_repaired_in_place() {
    let mut node = Node::new(6);
    node.start();
    node.settings().await;
    let record = node.commit(1).await;
    let whole = shard(&node.store(4), &record, 4).await;
    flip_on_disk(&node.dir(4));
    node.metad
        .order(AgentOrder::Scrub {
            backend: BackendId(4),
        })
        .await;
    node.facts(4, |facts| facts.last_scrub_ms > 0 && facts.scrub_found == 1)
        .await;
    // The damage reporter may report the same damage, because the engine found it during the scrub.
    let reports = node.metad.reports();
    let by_scrub = reports.iter().filter(|report| report.by_scrub).count();
    let same = |report: &ShardReport| (report.shard, report.state) == (4, ShardState::Corrupt);
    assert!(by_scrub == 1 && reports.iter().all(same), "{reports:?}");
    let job = RebuildJob {
        record: record.clone(),
        shard: 4,
        to: BackendId(4),
    };
    node.metad.order(AgentOrder::Rebuild(job)).await;
    let done = node
        .said("the end of the rebuild", |report| {
            matches!(report, AgentReport::RebuildDone { .. })
        })
        .await;
    assert!(
        matches!(&done, AgentReport::RebuildDone { error: None, .. }),
        "{done:?}"
    );
    assert_eq!(shard(&node.store(4), &record, 4).await, whole);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_found_by_a_read_is_reported_without_a_scrub() {
    let mut node = Node::new(6);
    node.start();
    node.settings().await;
    let record = node.commit(1).await;
    flip_on_disk(&node.dir(4));
    let stripe = qsfs_zstor::codec::Stripe::of(&record).unwrap();
    let mut refused = 0;
    for key in stripe.shard_keys(4) {
        refused += usize::from(node.store(4).get(&key.to_bytes()).await.is_err());
    }
    assert_eq!(refused, 1);
    let reports = until("a report", async || {
        Some(node.metad.reports()).filter(|reports| !reports.is_empty())
    })
    .await;
    assert_eq!(
        (reports[0].shard, reports[0].state, reports[0].by_scrub),
        (4, ShardState::Corrupt, false)
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_removes_the_pieces_and_is_reported() {
    let mut node = Node::new(6);
    node.start();
    node.settings().await;
    let record = node.commit(1).await;
    node.metad.edit_records(|records| records.clear());
    node.metad
        .order(AgentOrder::DeleteShard {
            backend: BackendId(5),
            record,
            shard: 5,
        })
        .await;
    node.said("the end of the deletion", |report| {
        matches!(
            report,
            AgentReport::ShardDeleted {
                backend: BackendId(5),
                shard: 5,
                ..
            }
        )
    })
    .await;
    node.facts(5, |facts| facts.pieces == 0 && facts.used_bytes == 0)
        .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_session_is_reopened_and_orders_arrive_again() {
    let mut node = Node::new(2);
    node.start();
    node.settings().await;
    for round in 2..5 {
        *node.metad.away.lock() = round == 3;
        *node.metad.orders.lock() = None;
        if round == 3 {
            tokio::task::yield_now().await;
            *node.metad.away.lock() = false;
        }
        until("another session", async || {
            (*node.metad.sessions.lock() >= round).then_some(())
        })
        .await;
        node.facts(1, |facts| facts.healthy).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewed_certificate_starts_a_new_session() {
    let mut node = Node::new(1);
    node.start();
    for round in 1..=3 {
        until("a session under the newest certificate", async || {
            (*node.metad.sessions.lock() >= round).then_some(())
        })
        .await;
        node.settings().await;
        node.facts(0, |_| true).await;
        assert_eq!(*node.metad.sessions.lock(), round, "it stays until then");
        node.renewed.notify_one();
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_stops_during_rebuilds_leaves_a_consistent_state() {
    let mut node = Node::new(7);
    node.start();
    node.settings().await;
    let mut records = Vec::new();
    for datafile in 1..9 {
        records.push(node.commit(datafile).await);
    }
    for record in &records {
        let job = RebuildJob {
            record: record.clone(),
            shard: 0,
            to: BackendId(6),
        };
        node.metad.order(AgentOrder::Rebuild(job)).await;
    }
    node.stop().await;
    node.start();
    node.settings().await;
    for record in &records {
        // A new leader orders the same jobs again, including completed ones.
        let job = RebuildJob {
            record: record.clone(),
            shard: 0,
            to: BackendId(6),
        };
        node.metad.order(AgentOrder::Rebuild(job)).await;
    }
    for record in &records {
        until("all are moved", async || {
            (node.metad.record(record).shards[0].backend == BackendId(6)).then_some(())
        })
        .await;
        let made = shard(&node.store(6), record, 0).await;
        assert_eq!(made, shard(&node.store(0), record, 0).await);
    }
    node.stop().await;
}

#[test]
fn a_directory_with_other_files_or_of_another_cluster_is_refused() {
    let node = Node::new(1);
    let dir = node.dir(0);
    let inspect = || ReturningDisk::inspect(node.config.cluster, &dir);
    assert_eq!(inspect().unwrap().unwrap().delete_delay_s, 0);
    // An older version has left only this sign of its delay.
    std::fs::write(dir.join("qsfs-label.until-2026-12-20T140312Z"), "").unwrap();
    assert_eq!(inspect().unwrap().unwrap().delete_delay_s, 7 * 86_400);
    assert!(matches!(
        ReturningDisk::inspect(ClusterId::from_bytes([4; 16]), &dir),
        Err(AgentError::OtherCluster { .. })
    ));
    std::fs::remove_file(dir.join("qsfs-backend.toml")).unwrap();
    assert!(matches!(inspect(), Err(AgentError::BackendNotEmpty(_))));
}

/// One bad sector in the marker took a whole disk out of service.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_marker_is_repaired() {
    let mut node = Node::new(1);
    node.start();
    node.settings().await;
    node.facts(0, |facts| facts.healthy).await;
    let path = node.dir(0).join(hosted::MARKER_FILE);
    let marker = std::fs::read(&path).unwrap();
    let erase = || {
        let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
        std::io::Write::write_all(&mut &file, &vec![0; marker.len()]).unwrap();
    };
    erase();
    until("the marker is back", async || {
        (std::fs::read(&path).unwrap() == marker).then_some(())
    })
    .await;
    node.facts(0, |facts| facts.healthy).await;
    node.stop().await;
    // The disk can also return to a machine that knows nothing of it.
    erase();
    let returning = ReturningDisk::inspect(node.config.cluster, &node.dir(0));
    assert!(returning.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_gets_its_notes_at_the_start_and_works_without_them() {
    let mut node = Node::new(3);
    node.config.delete_delay_s = 60;
    std::fs::write(node.dir(1).join("README.txt"), "bought in May").unwrap();
    for name in ["README.txt", "qsfs-rejoin.toml"] {
        std::fs::create_dir(node.dir(2).join(name)).unwrap();
    }
    node.start();
    node.settings().await;
    for backend in 0..3 {
        node.facts(backend, |facts| facts.healthy).await;
    }
    node.stop().await;
    let readme = |backend| std::fs::read_to_string(node.dir(backend).join("README.txt")).unwrap();
    let text = readme(0);
    let lines = format!(
        "\nCluster: {}\nBackend: 0\nLocation: loc1\nMachine: n1\nDirectory: {}\n",
        node.config.cluster,
        node.dir(0).display()
    );
    assert!(
        text.contains(&lines) && text.contains("qsfs extract --kit"),
        "{text}"
    );
    assert_eq!(readme(1), "bought in May");
    assert_eq!(
        RejoinFile::read(&node.dir(1))
            .unwrap()
            .unwrap()
            .delete_delay_s,
        60
    );
    // A directory in which only the README of a former backend is left counts as empty.
    let emptied = tempfile::tempdir().unwrap();
    for (text, is_vacant) in [(text, true), (readme(1), false)] {
        std::fs::write(emptied.path().join("README.txt"), text).unwrap();
        assert_eq!(hosted::is_vacant(emptied.path()).unwrap(), is_vacant);
    }
}
