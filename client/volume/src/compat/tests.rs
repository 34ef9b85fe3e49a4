//! Pins the former names of the store, the push, the cache and the fetcher, and shows that they still work.

#![expect(deprecated, reason = "pins the former names")]
#![expect(clippy::unwrap_used, reason = "tests")]

use crate::backends::{self, Backends};
use crate::cache::{Cache, eviction};
use crate::fetch::{self, Fetcher};
use crate::lease::{self, Lease};
use crate::push::lifecycle::{Action, Event, Lifecycle, Sealed};
use crate::push::transfer::TransferContext;
use crate::push::{self, PushObserver, Pusher, seal_now};
use crate::store::layout::{Stage, StateDir};
use crate::store::open::{OpenContext, Opened, open};
use crate::store::{self, DeadSource, LocalStore, StoreSettings};
use crate::testing::FakeCluster;
use parking_lot::Mutex;
use qsfs_disk::media::DiskMedia;
use qsfs_proto::api::Head;
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::any::type_name;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn former_names_keep_their_paths() {
    #[expect(unused_imports, reason = "the module has no items")]
    use crate::store::keeper;

    let aliases = [
        (type_name::<eviction::LocalFile>(), "::EvictionCandidate"),
        (type_name::<eviction::Event>(), "::EvictionRequest"),
        (type_name::<eviction::Action>(), "::EvictionAction"),
        (type_name::<push::Known>(), "::KnownRecords"),
        (type_name::<store::handles::Handles>(), "::DatafileHandles"),
        (
            type_name::<crate::compaction::copies::References>(),
            "::References",
        ),
    ];
    for (name, today) in aliases {
        assert!(name.ends_with(today), "{name}");
    }
    assert_eq!(backends::REFRESH, Duration::from_secs(10));
    assert_eq!(fetch::PIECE_DEADLINE, Duration::from_secs(10));
    assert_eq!(fetch::PIECE_CACHE_BYTES, 24 << 20);
    let _: fn(&Cache) = Cache::tend;
    let _: fn(&Fetcher) -> usize = Fetcher::cached_bytes;
    let _ = push::encode::encode_object;
    let _ = |media, dir| store::aside::set_aside(media, dir, "", |_| false);
}

#[test]
fn leases_are_compared_by_their_values() {
    let lease = |epoch| Lease {
        volume: VolumeId::from_bytes([1; 16]),
        epoch: lease::HeldEpoch::new(Epoch(epoch)),
        ttl: Duration::from_secs(30),
    };
    assert_eq!(lease(1), lease(1));
    assert_ne!(lease(1), lease(2));
}

#[test]
fn hurry_retries_a_failed_transfer_at_once() {
    let id = DatafileId(2);
    let sealed = Sealed {
        id,
        stream: Stream::Data,
        checkpoint: false,
        barrier: DatafileId(0),
        dead: Vec::new(),
    };
    let mut queue = Lifecycle::new(Head::default(), 1);
    queue.step(0, Event::Sealed(sealed));
    let waiting = queue.step(0, Event::TransferFailed(id));
    assert!(!waiting.contains(&Action::Transfer(id)));
    assert!(queue.any_waiting(id));
    assert!(!queue.any_waiting(DatafileId(1)));

    assert_eq!(queue.step(0, Event::Hurry), [Action::Transfer(id)]);
    assert!(matches!(Event::RetryNow, Event::Hurry));
}

fn open_store(dir: &Path) -> Opened {
    let context = OpenContext {
        settings: StoreSettings::default(),
        last_known_id: DatafileId(0),
        committed: &|_| false,
        extents: &|_| Ok(Vec::new()),
    };
    open(Arc::new(DiskMedia), StateDir::new(dir), context).unwrap()
}

/// Writes one data datafile and one journal, and returns the id of the data datafile.
fn write(store: &LocalStore) -> DatafileId {
    let extents = store.append_data(b"contents").unwrap();
    store.append_journal(b"record").unwrap();
    extents[0].datafile
}

#[tokio::test]
async fn a_sealed_journal_carries_the_datafiles_of_the_dead_source() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path()).store;
    let source: DeadSource = Box::new(|| vec![DatafileId(77)]);
    store.set_dead_source(source);
    write(&store);
    assert_eq!(store.catalog().at_risk().bytes, 0);

    seal_now(&store, Instant::now() + PATIENCE).await.unwrap();
    let journals = store.catalog().at(Stream::Meta, Stage::Sealed);
    assert_eq!(journals[0].dead, [DatafileId(77)]);
    assert_eq!(store.catalog().at_risk().bytes, store.catalog().bytes());
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    Committed(DatafileId),
    Released(DatafileId),
    SpaceWanted,
    Sealed,
    Fenced(Epoch),
}

/// Records its calls, and confirms only `dead` as dead.
#[derive(Default)]
struct Recorder {
    calls: watch::Sender<Vec<Call>>,
    dead: Mutex<Option<DatafileId>>,
}

impl Recorder {
    fn record(&self, new: impl IntoIterator<Item = Call>) {
        self.calls.send_modify(|calls| calls.extend(new));
    }

    async fn wait_for(&self, call: Call) {
        let mut calls = self.calls.subscribe();
        let called = calls.wait_for(|calls| calls.contains(&call));
        let outcome = tokio::time::timeout(PATIENCE, called).await;
        assert!(outcome.is_ok(), "no call {call:?}");
    }
}

impl PushObserver for Recorder {
    fn committed(&self, records: &[EncodingRecord]) {
        self.record(records.iter().map(|one| Call::Committed(one.datafile)));
    }

    fn still_dead(&self, datafiles: &[DatafileId]) -> Vec<DatafileId> {
        let dead = *self.dead.lock();
        Vec::from_iter(dead.filter(|dead| datafiles.contains(dead)))
    }

    fn released(&self, datafiles: &[DatafileId]) {
        self.record(datafiles.iter().copied().map(Call::Released));
    }

    fn space_wanted(&self) {
        self.record([Call::SpaceWanted]);
    }

    fn sealed(&self) {
        self.record([Call::Sealed]);
    }

    fn fenced(&self, epoch: Epoch) {
        self.record([Call::Fenced(epoch)]);
    }
}

async fn writer_context(cluster: &FakeCluster, store: &Arc<LocalStore>) -> TransferContext {
    let volume = cluster.volume_now();
    let client = ClientId::from_bytes([1; 16]);
    let lease: Lease = lease::acquire(cluster, volume.id, client, false)
        .await
        .unwrap();
    let backends = Backends::new(Arc::new(cluster.clone()), Arc::new(cluster.clone()));
    backends.refresh(Duration::ZERO).await.unwrap();
    TransferContext {
        store: Arc::clone(store),
        cluster: Arc::new(cluster.clone()),
        backends: Arc::new(backends),
        volume: volume.id,
        policy: Arc::new(Mutex::new(volume.policy)),
        key: Arc::new(Mutex::new(FakeCluster::key())),
        epoch: lease.epoch,
        saved_records: Arc::default(),
        stored_bytes: Arc::default(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_follows_a_push_and_decides_what_is_released() {
    let dir = tempfile::tempdir().unwrap();
    let Opened { store, events, .. } = open_store(dir.path());
    let cluster = FakeCluster::new("2+2", 1, 1);
    let context = writer_context(&cluster, &store).await;
    let observer = Arc::new(Recorder::default());
    let shutdown = CancellationToken::new();
    let (pusher, task) = Pusher::start_observed(
        context.clone(),
        Head::default(),
        BTreeSet::new(),
        events,
        Arc::clone(&observer) as _,
        shutdown.clone(),
    );
    let push_new_datafile = async || {
        let id = write(&store);
        let deadline = Instant::now() + PATIENCE;
        let target = seal_now(&store, deadline).await.unwrap();
        pusher.hurry().await.unwrap();
        pusher.settled(target, deadline).await.unwrap();
        id
    };

    let dead = push_new_datafile().await;
    let alive = push_new_datafile().await;
    observer.wait_for(Call::Sealed).await;
    observer.wait_for(Call::Committed(dead)).await;
    assert!(push::stored_bytes(&context) > 0);

    *observer.dead.lock() = Some(dead);
    store.set_dead_source(Box::new(move || vec![dead, alive]));
    push_new_datafile().await;
    observer.wait_for(Call::Released(dead)).await;
    assert!(store.catalog().get(dead).is_none());
    assert!(store.catalog().get(alive).is_some());

    store.ask_for_room();
    observer.wait_for(Call::SpaceWanted).await;

    store.fence(Epoch(9));
    pusher.notify();
    observer.wait_for(Call::Fenced(Epoch(9))).await;

    shutdown.cancel();
    task.await.unwrap();
}
