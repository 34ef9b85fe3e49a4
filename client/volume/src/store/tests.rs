//! The store against crashes, full disks and rot.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::open::{OpenContext, OpenError, Opened, open};
use super::*;
use proptest::prelude::*;
use qsfs_disk::media::{DiskFault, OpenMode, SimMedia};
use qsfs_fs::store_api::DataExtent;
use std::time::Instant;

/// A journal record of the tests: its sequence and the data that it refers to.
fn record(sequence: u64, extents: &[DataExtent]) -> Vec<u8> {
    serde_json::to_vec(&(sequence, extents)).unwrap()
}

fn parse(record: &[u8]) -> (u64, Vec<DataExtent>) {
    serde_json::from_slice(record).unwrap()
}

fn settings() -> StoreSettings {
    StoreSettings {
        datafile_bytes: 20_000,
        // The tests seal and sync themselves.
        push_interval: Duration::from_secs(3600),
        sync_interval: Duration::from_secs(3600),
        journal_bytes: 1 << 20,
    }
}

fn open_on(sim: &SimMedia) -> Result<Opened, OpenError> {
    let context = OpenContext {
        settings: settings(),
        last_known_id: DatafileId(0),
        committed: &|_| false,
        extents: &|record| {
            serde_json::from_slice::<(u64, Vec<DataExtent>)>(record)
                .map(|(_, extents)| extents)
                .map_err(|error| error.to_string())
        },
    };
    open(Arc::new(sim.clone()), StateDir::new("/state"), context)
}

/// All records of all sealed journals, in order.
fn records(store: &LocalStore) -> Vec<(u64, Vec<DataExtent>)> {
    let mut found = Vec::new();
    for file in store.catalog().at(Stream::Meta, Stage::Sealed) {
        let path = store.path_of(&file);
        let header = append::meta_header(file.name.id);
        let mut visit =
            |frame: qsfs_disk::datafile::FrameView<'_>| found.push(parse(frame.payload));
        qsfs_disk::datafile::Datafile::inspect(store.media(), &path, header, &mut visit).unwrap();
    }
    found
}

fn contents(sequence: u64, bytes: usize) -> Vec<u8> {
    (0..bytes as u64)
        .map(|at| (sequence * 31 + at * 7).to_le_bytes()[0] ^ (at / 256).to_le_bytes()[0])
        .collect()
}

fn read(store: &LocalStore, extents: &[DataExtent]) -> Vec<u8> {
    let mut all = Vec::new();
    for extent in extents {
        let mut buf = vec![0; extent.bytes as usize];
        assert!(
            store
                .read_data(extent.datafile, extent.offset, &mut buf)
                .unwrap(),
            "local"
        );
        all.extend_from_slice(&buf);
    }
    all
}

#[derive(Debug, Clone)]
enum Step {
    Write(usize),
    Sync,
    Rotate,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1_usize..9_000).prop_map(Step::Write),
        2 => Just(Step::Sync),
        1 => Just(Step::Rotate),
    ];
    proptest::collection::vec(step, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    /// Power fails at any moment. The store then holds a prefix of the operations, at least up to the last sync, and
    /// every byte of them can be read.
    #[test]
    fn after_a_power_cut_there_is_a_prefix(steps in steps(), after in 0_u64..160, seed in any::<u64>()) {
        let sim = SimMedia::new();
        let store = open_on(&sim).unwrap().store;
        sim.inject(DiskFault::CrashAfter(after));
        let mut sizes = Vec::new();
        let mut synced = 0;
        for step in steps {
            match step {
                Step::Write(bytes) => {
                    let sequence = sizes.len() as u64;
                    let Ok(extents) = store.append_data(&contents(sequence, bytes)) else { break };
                    if store.append_journal(&record(sequence, &extents)).is_err() {
                        break;
                    }
                    sizes.push(bytes);
                    // The sealer may meet the power cut in between.
                    let mut all = vec![0; extents[0].bytes as usize];
                    match store.read_data(extents[0].datafile, extents[0].offset, &mut all) {
                        Ok(local) => prop_assert!(local && contents(sequence, bytes).starts_with(&all)),
                        Err(error) => prop_assert!(sim.crashed(), "{error}"),
                    }
                }
                Step::Sync => match store.sync() {
                    Ok(()) => synced = sizes.len(),
                    Err(_) => break,
                },
                Step::Rotate => {
                    store.rotate();
                    if store.wait_sealed(Instant::now() + Duration::from_secs(20)).is_err() {
                        break;
                    }
                }
            }
        }
        store.stop();
        let after = sim.restart(seed);
        for _ in 0..2 {
            let opened = open_on(&after).unwrap();
            let found = records(&opened.store);
            prop_assert!(found.len() >= synced, "{} records, {} were synced: {:?}", found.len(), synced, opened.report);
            for (at, (sequence, extents)) in found.iter().enumerate() {
                prop_assert_eq!(at as u64, *sequence, "a prefix");
                // The record in flight when the power failed may be there too.
                if let Some(bytes) = sizes.get(at) {
                    prop_assert_eq!(read(&opened.store, extents), contents(*sequence, *bytes));
                }
            }
            // Opening the store a second time finds the same records.
            opened.store.stop();
        }
    }
}

#[derive(Debug, Clone)]
enum Harm {
    Flip,
    Cut,
    Remove,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    /// The process was killed, then a local file was damaged. Either opening fails and names it, or everything that was
    /// synced is there, and reads of damaged bytes fail. A cut or flipped `.open` datafile once lost synced data
    /// without an error.
    #[test]
    fn harm_after_a_kill_never_costs_what_was_synced_in_silence(
        steps in steps(),
        harm in prop_oneof![Just(Harm::Flip), Just(Harm::Cut), Just(Harm::Remove)],
        which in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
    ) {
        let sim = SimMedia::new();
        let store = open_on(&sim).unwrap().store;
        let mut sizes = Vec::new();
        let mut synced = 0;
        for step in steps {
            match step {
                Step::Write(bytes) => {
                    let sequence = sizes.len() as u64;
                    let extents = store.append_data(&contents(sequence, bytes)).unwrap();
                    store.append_journal(&record(sequence, &extents)).unwrap();
                    sizes.push(bytes);
                }
                Step::Sync => {
                    store.sync().unwrap();
                    synced = sizes.len();
                }
                Step::Rotate => {
                    store.rotate();
                    prop_assert!(store.wait_sealed(Instant::now() + Duration::from_secs(20)).unwrap());
                    synced = sizes.len();
                }
            }
        }
        store.stop();
        let media: Arc<dyn Media> = Arc::new(sim.clone());
        let dir = StateDir::new("/state").datafiles();
        let names = media.list(&dir).unwrap();
        prop_assume!(!names.is_empty());
        let path = dir.join(which.get(&names));
        let bytes = sim.contents(&path).unwrap().len();
        match harm {
            Harm::Flip if bytes > 0 => sim.flip(&path, at.index(bytes) as u64, 0x10),
            Harm::Flip => {}
            Harm::Cut => {
                let file = media.open(&path, qsfs_disk::media::OpenMode::ReadWrite).unwrap();
                file.truncate(at.index(bytes.max(1)) as u64).unwrap();
            }
            Harm::Remove => media.remove(&path).unwrap(),
        }
        let opened = match open_on(&sim) {
            Ok(opened) => opened,
            Err(error) => {
                let said = error.to_string();
                // A missing file is named with its last known stage, so only the start of the name is compared.
                let name = path.file_name().unwrap().to_str().unwrap().to_owned();
                prop_assert!(said.contains(&name[..21]) && said.contains("set-aside --state-dir /state "), "{said}");
                return Ok(());
            }
        };
        let found = records(&opened.store);
        // A sealed journal that is gone leaves a gap, which replay refuses.
        let gap = found.iter().enumerate().any(|(at, (sequence, _))| at as u64 != *sequence);
        let removed_sealed = matches!(harm, Harm::Remove) && path.to_string_lossy().ends_with("meta.sealed");
        prop_assert!(
            found.len() >= synced || removed_sealed,
            "{} records, {synced} were synced: {:?}", found.len(), opened.report
        );
        prop_assert!(!gap || removed_sealed, "a prefix");
        for (sequence, extents) in &found {
            let wanted = contents(*sequence, sizes[usize::try_from(*sequence).unwrap()]);
            let mut from = 0;
            for extent in extents {
                let mut buf = vec![0; extent.bytes as usize];
                // An error is allowed, but wrong bytes are not.
                if let Ok(local) = opened.store.read_data(extent.datafile, extent.offset, &mut buf) {
                    prop_assert!(local && buf == wanted[from..from + buf.len()], "operation {sequence}");
                }
                from += buf.len();
            }
        }
        opened.store.stop();
    }
}

#[test]
fn a_store_goes_on_after_a_clean_end() {
    let sim = SimMedia::new();
    let mut all = Vec::new();
    for round in 0..3_u64 {
        let opened = open_on(&sim).unwrap();
        for (at, extents) in records(&opened.store) {
            assert_eq!(read(&opened.store, &extents), contents(at, 30_000));
        }
        assert_eq!(records(&opened.store).len() as u64, round);
        let extents = opened.store.append_data(&contents(round, 30_000)).unwrap();
        assert!(extents.len() == 2, "split over a seal");
        opened
            .store
            .append_journal(&record(round, &extents))
            .unwrap();
        opened.store.sync().unwrap();
        all.extend(extents);
        opened.store.stop();
    }
    let ids: Vec<_> = all.iter().map(|extent| extent.datafile).collect();
    assert!(ids.is_sorted());
}

/// The sync of the data fails, then the sync of the journal.
#[test]
fn a_failed_fsync_stops_the_store_until_the_disk_is_well() {
    for failing in 0..2 {
        let sim = SimMedia::new();
        let store = open_on(&sim).unwrap().store;
        let before = store.append_data(&contents(0, 9_000)).unwrap();
        store.append_journal(&record(0, &before)).unwrap();
        sim.inject(DiskFault::FailSync(failing));
        assert!(store.sync().is_err());
        assert!(store.append_data(&[1; 100]).is_err() && store.sync().is_err());
        assert!(store.failure().unwrap().contains("until the local disk"));
        sim.inject(DiskFault::FailSync(0));
        assert!(store.resume().is_err() && store.failure().is_some());
        store.resume().unwrap();
        assert_eq!(store.failure(), None);
        let after = store.append_data(&contents(1, 5_000)).unwrap();
        store.append_journal(&record(1, &after)).unwrap();
        store.sync().unwrap();
        store.stop();
        drop(store);
        let again = open_on(&sim.restart(1)).unwrap().store;
        assert_eq!(records(&again), [(0, before.clone()), (1, after.clone())]);
        assert_eq!(read(&again, &before), contents(0, 9_000));
        assert_eq!(read(&again, &after), contents(1, 5_000));
        again.stop();
    }
}

/// A datafile that could not be sealed was dropped from the queue, and not pushed by this mount.
#[test]
fn what_could_not_be_sealed_is_sealed_when_the_disk_is_well() {
    for failing in 0..4 {
        let sim = SimMedia::new();
        let store = open_on(&sim).unwrap().store;
        let extents = store.append_data(&contents(0, 9_000)).unwrap();
        store.append_journal(&record(0, &extents)).unwrap();
        sim.inject(DiskFault::FailSync(failing));
        store.rotate();
        let deadline = Instant::now() + Duration::from_secs(20);
        assert!(store.wait_sealed(deadline).is_err());
        store.resume().unwrap();
        assert!(store.wait_sealed(deadline).unwrap());
        assert_eq!(store.catalog().at(Stream::Meta, Stage::Sealed).len(), 1);
        assert_eq!(read(&store, &extents), contents(0, 9_000));
        store.stop();
    }
}

/// After a failed fsync the kernel still returns the data but never writes it. The next mount took it for durable.
#[test]
fn what_a_failed_fsync_left_in_memory_is_stored_by_the_next_mount() {
    let sim = SimMedia::new();
    let store = open_on(&sim).unwrap().store;
    let extents = store.append_data(&contents(0, 9_000)).unwrap();
    store.append_journal(&record(0, &extents)).unwrap();
    sim.inject(DiskFault::FailSync(0));
    assert!(store.sync().is_err());
    store.stop();
    drop(store);
    let again = open_on(&sim).unwrap().store;
    assert_eq!(records(&again), [(0, extents.clone())]);
    again.stop();
    drop(again);
    let after_power_cut = open_on(&sim.restart(1)).unwrap().store;
    assert_eq!(records(&after_power_cut), [(0, extents.clone())]);
    assert_eq!(read(&after_power_cut, &extents), contents(0, 9_000));
    after_power_cut.stop();
}

#[test]
fn rot_in_what_is_not_committed_is_an_error_that_says_what_to_do() {
    let sim = SimMedia::new();
    let store = open_on(&sim).unwrap().store;
    let extents = store.append_data(&contents(0, 15_000)).unwrap();
    store.append_journal(&record(0, &extents)).unwrap();
    store.rotate();
    assert!(
        store
            .wait_sealed(Instant::now() + Duration::from_secs(20))
            .unwrap()
    );
    let file = store.catalog().at(Stream::Data, Stage::Sealed).remove(0);
    sim.flip(&store.path_of(&file), 5_000, 1);
    // The parity cannot repair two pages.
    sim.flip(&store.path_of(&file), 9_000, 1);
    let mut buf = vec![0; 15_000];
    let error = store.read_data(file.name.id, 0, &mut buf).unwrap_err();
    assert!(
        matches!(&error, StoreError::Damaged { offset: 4096, advice, .. } if advice.contains("cache set-aside")),
        "{error}"
    );
    // Once the datafile is committed, its shards replace the damaged copy.
    store.mark_pushed(&[file.name.id]).unwrap();
    assert!(!store.read_data(file.name.id, 0, &mut buf).unwrap());
    assert!(store.read_data(file.name.id, 0, &mut buf[..4096]).unwrap());
    assert_eq!(store.catalog().damaged(), [file.name.id].into());
    store.evict(file.name.id);
    assert_eq!(store.counters().damaged_dropped.load(Ordering::Relaxed), 1);
    assert!(store.catalog().get(file.name.id).is_none());
    store.stop();
}

/// One damaged bit or block in a datafile that was not pushed kept the mount from starting, or blocked its push.
#[test]
fn one_damaged_page_of_any_unpushed_file_costs_nothing() {
    let dir = StateDir::new("/state");
    let ends = [
        "data.open",
        "meta.open",
        "data.sealed",
        "meta.sealed",
        "data.crc",
    ];
    for (end, harm) in ends
        .into_iter()
        .flat_map(|end| (0..3).map(move |harm| (end, harm)))
    {
        let sim = SimMedia::new();
        let store = open_on(&sim).unwrap().store;
        for sequence in 0..2 {
            store.rotate();
            assert!(
                store
                    .wait_sealed(Instant::now() + Duration::from_secs(20))
                    .unwrap()
            );
            let extents = store.append_data(&contents(sequence, 10_000)).unwrap();
            store.append_journal(&record(sequence, &extents)).unwrap();
        }
        store.sync().unwrap();
        store.stop();
        let names = sim.list(&dir.datafiles()).unwrap();
        let path = dir
            .datafiles()
            .join(names.iter().find(|name| name.ends_with(end)).unwrap());
        let page = sim.contents(&path).unwrap().len().min(4_096);
        let file = sim.open(&path, OpenMode::ReadWrite).unwrap();
        match harm {
            0 => sim.flip(&path, page as u64 - 9, 4),
            1 => file.write_all_at(&vec![0; page], 0).unwrap(),
            _ => sim.harm(&path, 0..page),
        }
        let store = open_on(&sim).unwrap().store;
        let found = records(&store);
        assert_eq!(found.len(), 2, "{end}, {harm}");
        for (sequence, extents) in found {
            assert!(
                read(&store, &extents) == contents(sequence, 10_000),
                "{end}, {harm}"
            );
        }
        let all: Vec<_> = store
            .catalog()
            .all()
            .iter()
            .map(|file| file.name.id)
            .collect();
        assert_eq!(sim.list(&dir.parities()).unwrap().len(), all.len());
        store.mark_pushed(&all).unwrap();
        assert_eq!(sim.list(&dir.parities()).unwrap(), [""; 0]);
        store.stop();
    }
}

#[test]
fn a_damaged_page_of_the_open_datafile_is_repaired_when_it_is_read() {
    let sim = SimMedia::new();
    let store = open_on(&sim).unwrap().store;
    let extents = store.append_data(&contents(0, 15_000)).unwrap();
    let path = store.open_data.read()[&extents[0].datafile].path.clone();
    sim.flip(&path, 14_000, 1);
    assert!(read(&store, &extents) == contents(0, 15_000));
    assert_eq!(store.unreadable(), None);
    store.stop();
}

#[test]
fn a_flipped_bit_in_a_journal_without_parity_is_named_and_nothing_is_changed() {
    let sim = SimMedia::new();
    let store = open_on(&sim).unwrap().store;
    for sequence in 0..10 {
        let extents = store.append_data(&contents(sequence, 10)).unwrap();
        store.append_journal(&record(sequence, &extents)).unwrap();
        store.sync().unwrap();
    }
    store.stop();
    let dir = StateDir::new("/state").datafiles();
    let media: Arc<dyn Media> = Arc::new(sim.clone());
    let names = open::local_names(&media, &StateDir::new("/state")).unwrap();
    let journal = dir.join(
        names
            .iter()
            .find(|name| name.stream == Stream::Meta)
            .unwrap()
            .file_name(),
    );
    sim.flip(&journal, 300, 8);
    sim.remove_tree(&StateDir::new("/state").parities());
    let before = sim.contents(&journal);
    let error = open_on(&sim).unwrap_err();
    assert!(
        matches!(&error, OpenError::DamagedJournal { path, .. } if path.contains("meta.open")),
        "{error}"
    );
    assert_eq!(sim.contents(&journal), before);
}

/// Writers waited for space in the threads that serve the kernel, which blocked all other requests.
#[tokio::test]
async fn a_full_disk_refuses_at_once_and_leaves_room_to_the_journal() {
    let sim = SimMedia::new();
    let Opened {
        store, mut events, ..
    } = open_on(&sim).unwrap();
    sim.inject(DiskFault::Capacity(2 << 20));
    let mut written = 0;
    let refused = loop {
        match store.append_data(&[7; 50_000]) {
            Ok(_) => written += 50_000,
            Err(error) => break error,
        }
    };
    assert!(
        matches!(&refused, StoreError::NoSpace(why) if why.contains("/state")),
        "{refused}"
    );
    assert!(
        (900_000..=1 << 20).contains(&written),
        "{written} bytes beside the reserve"
    );
    let told = std::iter::from_fn(|| events.try_recv());
    assert!(
        told.into_iter()
            .any(|event| matches!(event, StoreEvent::SpaceWanted))
    );
    store.append_journal(&record(0, &[])).unwrap();
    assert!(store.full_disk().is_some_and(|free| free > 1_000));
    sim.inject(DiskFault::Healthy);
    store.room_made().await;
    store.append_data(&[7; 50_000]).unwrap();
    assert_eq!(store.full_disk(), None);
    store.stop();
}

#[test]
fn a_store_that_is_held_refuses_data_and_nothing_else() {
    let store = open_on(&SimMedia::new()).unwrap().store;
    store.hold_writers(Some("the cache is full of what is not pushed".to_owned()));
    assert!(matches!(
        store.append_data(&[7; 10]),
        Err(StoreError::NoSpace(why)) if why.contains("not pushed")
    ));
    store.append_journal(&record(0, &[])).unwrap();
    store.hold_writers(None);
    assert_eq!(store.append_data(&[7; 10]).unwrap().len(), 1);
    store.stop();
}

#[test]
fn a_fenced_store_takes_no_writes() {
    let store = open_on(&SimMedia::new()).unwrap().store;
    store.fence(Epoch(9));
    assert!(matches!(
        store.append_data(&[1]),
        Err(StoreError::Fenced(Epoch(9)))
    ));
    assert!(matches!(
        store.append_journal(&[1]),
        Err(StoreError::Fenced(Epoch(9)))
    ));
    store.stop();
}

/// Found by a follower that missed a file: a sync returned before the datafile that it had sealed was in the push
/// queue, and so did not wait for it.
#[test]
fn a_sealed_datafile_can_be_taken_when_the_wait_for_it_ends() {
    for _ in 0..200 {
        let Opened {
            store, mut events, ..
        } = open_on(&SimMedia::new()).unwrap();
        let extents = store.append_data(&[1; 10]).unwrap();
        store.append_journal(&record(0, &extents)).unwrap();
        store.rotate();
        assert!(
            store
                .wait_sealed(Instant::now() + Duration::from_secs(20))
                .unwrap()
        );
        assert_eq!(store.take_sealed().len(), 2);
        assert_eq!(events.try_recv(), Some(StoreEvent::Sealed));
        store.stop();
    }
}

fn write_and_sync(store: &LocalStore, sequence: u64) -> Result<(), StoreError> {
    let extents = store.append_data(&contents(sequence, 300))?;
    store.append_journal(&record(sequence, &extents))?;
    store.sync()
}

/// The bytes of all local datafiles on the disk.
fn bytes_on_disk(store: &LocalStore) -> u64 {
    let names = open::local_names(store.media(), store.dir()).unwrap();
    let length = |name| {
        let file = store
            .media()
            .open(&store.dir().datafile(name), OpenMode::Read);
        file.unwrap().length().unwrap()
    };
    names.into_iter().map(length).sum()
}

#[test]
fn zeros_that_were_written_ahead_cost_no_record_and_are_never_sealed() {
    const BEFORE: u64 = 16;
    for after in 0..60 {
        let sim = SimMedia::new();
        let store = open_on(&sim).unwrap().store;
        (0..BEFORE).for_each(|sequence| write_and_sync(&store, sequence).unwrap());
        assert!(bytes_on_disk(&store) < 10_000);
        sim.inject(DiskFault::CrashAfter(after));
        let more =
            (BEFORE..BEFORE + 4).take_while(|sequence| write_and_sync(&store, *sequence).is_ok());
        let synced = BEFORE + more.count() as u64;
        assert!(sim.crashed() || bytes_on_disk(&store) > 500_000);
        store.rotate();
        if matches!(
            store.wait_sealed(Instant::now() + Duration::from_secs(20)),
            Ok(true)
        ) && !sim.crashed()
        {
            assert_eq!(bytes_on_disk(&store), store.local_bytes());
        }
        store.stop();

        let store = open_on(&sim.restart(after)).unwrap().store;
        let found = records(&store);
        assert!(
            found.len() as u64 >= synced,
            "power failed after {after} steps"
        );
        for (at, (sequence, extents)) in (0..).zip(&found) {
            assert_eq!((*sequence, read(&store, extents)), (at, contents(at, 300)));
        }
        assert_eq!(
            bytes_on_disk(&store),
            store.local_bytes(),
            "after {after} steps"
        );
    }
}
