//! Writers take the volume from each other while a follower reads. The checker compares what was acknowledged and shown
//! with what the last takeover recovers. `QSFS_TAIL_SEEDS` sets the number of seeds.

use crate::world::{Journal, SeededBug, SimulatedCluster};
use parking_lot::Mutex;
use qsfs_tail::TailError;
use qsfs_tail::entry::TailItem;
use qsfs_tail::reader::{MayDiscard, TailReader, take_over};
use qsfs_tail::writer::{TailDemand, TailWriter};
use qsfs_types::api::TailLog;
use qsfs_zstor::id::{ClientId, DatafileId};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

/// Operations that must be in the volume: why, their index and their hash.
type Promises = Arc<Mutex<Vec<(&'static str, usize, u64)>>>;

fn apply(journal: &mut Journal, items: Vec<TailItem>) -> Result<(), TailError> {
    for item in items {
        match item.sequence.cmp(&(journal.len() as u64 + 1)) {
            std::cmp::Ordering::Less => {}
            std::cmp::Ordering::Equal => {
                journal.push(u64::from_le_bytes(item.bytes[..].try_into().unwrap()))
            }
            std::cmp::Ordering::Greater => return Err(TailError::Gap(item.sequence)),
        }
    }
    Ok(())
}

async fn recover(
    world: &SimulatedCluster,
    may_discard: MayDiscard,
) -> Result<(Journal, TailLog), TailError> {
    let (epoch, mut log, mut journal) = {
        let mut state = world.0.lock();
        state.epoch = state.epoch.next();
        (state.epoch, state.log.clone(), state.committed.clone())
    };
    TailReader::new(Arc::new(world.clone()))
        .recover(&mut log, may_discard, &mut |items| {
            apply(&mut journal, items)
        })
        .await?;
    let log = take_over(
        world,
        log,
        (ClientId::from_bytes([1; 16]), epoch),
        journal.len() as u64,
    )
    .await?;
    Ok((journal, log))
}

/// Each operation has a journal datafile of its own. A writer that was taken over never gives up.
async fn write(world: SimulatedCluster, may_discard: MayDiscard, promises: Promises) {
    let mut head = world.0.lock().committed.len();
    let Ok((mut journal, log)) = recover(&world, may_discard).await else {
        return;
    };
    let (epoch, bug, mut sent) = (log.epoch, world.0.lock().bug, head);
    let mut writer = TailWriter::new(
        Arc::new(world.clone()),
        log,
        DatafileId(journal.len() as u64),
    );
    loop {
        world.delay().await;
        if world.random(40) == 0 {
            if world.0.lock().epoch == epoch {
                head = journal.len();
                if bug != Some(SeededBug::TrimBeforeCommit) {
                    world.0.lock().committed.clone_from(&journal);
                }
            }
            sent = sent.max(head);
            writer.trim(DatafileId(head as u64));
            let _ = writer.drop_empty_segments().await;
        }
        match writer
            .open(TailDemand {
                across_locations: true,
                remote_fsync: true,
            })
            .await
        {
            Ok(true) if bug != Some(SeededBug::NoResendAfterDegradedSegment) => sent = head,
            Ok(_) => {}
            Err(_) => continue,
        }
        journal
            .push(BuildHasherDefault::<DefaultHasher>::new().hash_one((journal.last(), epoch.0)));
        let end = journal.len().min(sent + 10);
        let item = |index: usize| TailItem {
            sequence: index as u64 + 1,
            place: None,
            bytes: journal[index].to_le_bytes().to_vec().into(),
        };
        let items: Vec<_> = (sent..end).map(item).collect();
        if writer.append(DatafileId(end as u64), &items).await.is_ok() {
            if writer.is_durable() {
                promises
                    .lock()
                    .extend((sent..end).map(|index| ("acknowledged", index, journal[index])));
            }
            sent = end;
        }
    }
}

async fn follow(world: SimulatedCluster, promises: Promises) {
    let mut reader = TailReader::new(Arc::new(world.clone()));
    let mut journal = Journal::new();
    loop {
        let log = world.0.lock().log.clone();
        world.delay().await;
        journal.extend(world.0.lock().committed.iter().skip(journal.len()));
        let before = journal.len();
        let _ = reader
            .follow(&log, &mut |items| apply(&mut journal, items))
            .await;
        promises.lock().extend(
            (before..journal.len()).map(|index| ("shown by a follower", index, journal[index])),
        );
    }
}

/// Returns the number of promises, or the first one that is broken.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(seed: u64, bug: Option<SeededBug>) -> Result<usize, String> {
    let world = SimulatedCluster::new(seed, bug);
    let promises = Promises::default();
    let mut clients = Vec::new();
    // With the disks of a location, entries may be lost on which no fsync has relied, but which a follower has seen.
    let lost_in_round = seed.is_multiple_of(2).then(|| world.random(8));
    let may_discard = lost_in_round.map_or(MayDiscard::Nothing, |_| MayDiscard::NotRequired);
    if lost_in_round.is_none() {
        tokio::spawn(follow(world.clone(), Arc::clone(&promises)));
    }
    for round in 0..8 {
        clients.push(tokio::spawn(write(
            world.clone(),
            may_discard,
            Arc::clone(&promises),
        )));
        for _ in 0..2 {
            let location = world.random(8);
            world.0.lock().cut_location = (location < 2).then_some(location);
            let most_ms = if world.random(2) == 0 { 400 } else { 8_000 };
            tokio::time::sleep(Duration::from_millis(world.random(most_ms))).await;
        }
        clients
            .extract_if(.., |_| world.random(2) == 0)
            .for_each(|killed| killed.abort());
        if lost_in_round == Some(round) {
            world.0.lock().replace_disks(0);
        }
    }
    world.0.lock().fault_rate = 0.0;
    world.0.lock().cut_location = None;
    let (journal, _) = recover(&world, may_discard)
        .await
        .map_err(|error| format!("no recovery: {error}"))?;
    // Former writers go on, and must not get anything acknowledged that was not recovered.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let promises = promises.lock();
    match promises
        .iter()
        .find(|(_, index, hash)| journal.get(*index) != Some(hash))
    {
        Some((why, index, _)) => Err(format!("operation {} was {why} and is lost", index + 1)),
        None => Ok(promises.len()),
    }
}

#[test]
fn nothing_that_was_acknowledged_or_shown_is_lost() {
    let seeds = std::env::var("QSFS_TAIL_SEEDS").map_or(500, |text| text.parse().unwrap());
    let checked: usize = (0..seeds)
        .map(|seed| run(seed, None).unwrap_or_else(|error| panic!("seed {seed}: {error}")))
        .sum();
    println!("{checked} operations checked");
    assert!(
        checked as u64 > 20 * seeds,
        "writers made too little progress"
    );
}

#[test]
fn the_checker_catches_each_seeded_bug() {
    for bug in [
        SeededBug::AgentIgnoresFence,
        SeededBug::AgentAnswersWithoutStoring,
        SeededBug::LostSegmentCountsAsEmpty,
        SeededBug::MetadIgnoresEpoch,
        SeededBug::MetadForgetsLastSequence,
        SeededBug::TrimBeforeCommit,
        SeededBug::NoResendAfterDegradedSegment,
    ] {
        let caught = (0..2_000).find_map(|seed| Some((seed, run(seed, Some(bug)).err()?)));
        println!("{bug:?}: {caught:?}");
        assert!(caught.is_some(), "{bug:?} went unnoticed");
    }
}

/// After two restores of metad, two writers can have the same epoch. The second one listed a segment with the entries
/// of the first.
#[tokio::test(start_paused = true)]
async fn a_writer_does_not_take_on_the_entries_of_another_with_the_same_epoch() {
    let world = SimulatedCluster::new(0, None);
    world.0.lock().fault_rate = 0.0;
    let demand = TailDemand {
        across_locations: true,
        remote_fsync: true,
    };
    for operation in [11_u64, 22] {
        world.0.lock().log = TailLog::default();
        let log = TailLog::default();
        let mut writer = TailWriter::new(Arc::new(world.clone()), log, DatafileId(0));
        let items = [TailItem {
            sequence: 1,
            place: None,
            bytes: operation.to_le_bytes().to_vec().into(),
        }];
        while writer.open(demand).await.is_err()
            || writer.append(DatafileId(1), &items).await.is_err()
        {}
    }
    let (journal, _) = recover(&world, MayDiscard::Nothing).await.unwrap();
    assert_eq!(journal, [22]);
}
