//! What tombstones of released datafiles and of abandoned pushes allow.

use super::cases::commit;
use super::*;
use crate::state::tombstones::Place;
use qsfs_types::api::MetadError;

fn places(cluster: &MemoryCluster) -> Vec<Place> {
    let on = |backend| {
        cluster
            .state()
            .tombstones_due(BackendId(backend), 10)
            .unwrap()
    };
    (1..=4).flat_map(on).map(|(place, _)| place).collect()
}

#[test]
fn only_a_stripe_that_was_never_committed_can_be_abandoned() {
    let mut cluster = MemoryCluster::new();
    let old = cluster.acquire(1, false).unwrap();
    let epoch = cluster.acquire(1, false).unwrap();
    let [kept, unfinished] = [1, 2].map(|id| record(id, Stream::Data, &[1, 2, 3, 4]));
    cluster
        .mutate(commit(epoch, vec![kept.clone()], None))
        .unwrap();
    let abandon = |epoch| Mutation::AbandonStripes {
        volume: VOLUME,
        epoch,
        records: vec![kept.clone(), unfinished.clone()],
    };
    assert_eq!(
        cluster.mutate(abandon(old)),
        Err(MetadError::Fenced { current: epoch })
    );
    cluster.mutate(abandon(epoch)).unwrap();
    let deleted: Vec<_> = places(&cluster)
        .iter()
        .map(|place| place.datafile)
        .collect();
    assert_eq!(deleted, [unfinished.datafile; 4]);
    let readable = cluster.state().released_record(VOLUME, unfinished.datafile);
    assert_eq!(readable.unwrap(), None);
    let late = cluster.mutate(commit(epoch, vec![unfinished], None));
    assert!(matches!(late, Err(MetadError::Invalid(_))), "{late:?}");
}

#[test]
fn a_released_record_can_be_read_until_its_shards_are_deleted() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let record = record(1, Stream::Data, &[1, 2, 3, 4]);
    cluster
        .mutate(commit(epoch, vec![record.clone()], None))
        .unwrap();
    let released = |cluster: &MemoryCluster| {
        cluster
            .state()
            .released_record(VOLUME, DatafileId(1))
            .unwrap()
    };
    assert_eq!(released(&cluster), None);
    let release = Mutation::ReleaseDatafiles {
        volume: VOLUME,
        epoch,
        datafiles: vec![record.datafile],
    };
    cluster.mutate(release).unwrap();
    assert_eq!(released(&cluster), Some(record));
    let order = Entry {
        time_ms: cluster.now_ms,
        request: None,
        command: Command::OrderEarlyDeletes(places(&cluster)),
    };
    cluster.apply(&order).unwrap();
    assert_eq!(released(&cluster), None);
}

#[test]
fn a_reencoded_stripe_replaces_only_the_record_that_it_was_made_from() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let old = record(1, Stream::Data, &[1, 2, 3, 4]);
    cluster
        .mutate(commit(epoch, vec![old.clone()], None))
        .unwrap();
    let [discarded, first, second] = [101, 102, 103].map(|salt| {
        let mut new = Box::new(old.clone());
        new.salt = qsfs_zstor::id::Salt::from_bytes([salt; 16]);
        new.geometry = "2+1".parse().unwrap();
        new.shards.pop();
        new
    });
    cluster
        .internal(Command::DiscardStripe(discarded.clone()))
        .unwrap();
    cluster
        .internal(Command::ReplaceStripe(discarded))
        .unwrap_err();
    cluster
        .internal(Command::ReplaceStripe(first.clone()))
        .unwrap();
    cluster
        .internal(Command::ReplaceStripe(second))
        .unwrap_err();
    // A leader that does not learn the outcome discards the stripe, too.
    cluster
        .internal(Command::DiscardStripe(first.clone()))
        .unwrap();
    let now = cluster
        .state()
        .record(VOLUME, old.datafile)
        .unwrap()
        .unwrap();
    assert_eq!((now.salt, now.version), (first.salt, 1));
    let deleted = |salt| {
        places(&cluster)
            .iter()
            .filter(|place| place.salt == salt)
            .count()
    };
    assert_eq!((deleted(old.salt), deleted(first.salt)), (4, 0));
    assert_eq!(
        cluster.state().backend_load(BackendId(4)).unwrap().shards,
        0
    );
}

#[test]
fn only_the_writer_replaces_a_record_and_only_by_one_of_the_same_contents() {
    let mut cluster = MemoryCluster::new();
    let former = cluster.acquire(1, false).unwrap();
    let old = record(1, Stream::Meta, &[1, 2, 3, 4]);
    cluster
        .mutate(commit(former, vec![old.clone()], None))
        .unwrap();
    let epoch = cluster.acquire(1, false).unwrap();
    let mut new = old.clone();
    new.salt = qsfs_zstor::id::Salt::from_bytes([0xee; 16]);
    new.object_bytes -= 1;
    let mut other = new.clone();
    other.plain_bytes += 1;
    let mut replace = |epoch, record: &qsfs_zstor::record::EncodingRecord| {
        let record = record.clone();
        cluster.mutate(Mutation::ReplaceRecord { epoch, record })
    };
    assert_eq!(
        replace(former, &new),
        Err(MetadError::Fenced { current: epoch })
    );
    assert_eq!(
        replace(epoch, &other),
        Err(MetadError::VersionConflict { current: 0 })
    );
    replace(epoch, &new).unwrap();
    assert_eq!(
        replace(epoch, &old),
        Err(MetadError::VersionConflict { current: 1 })
    );
    let stored = cluster.state().record(VOLUME, old.datafile).unwrap();
    assert_eq!(stored.unwrap().salt, new.salt);
    let deleted: Vec<_> = places(&cluster).iter().map(|place| place.salt).collect();
    assert_eq!(deleted, [old.salt; 4]);
}
