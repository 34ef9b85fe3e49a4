#![expect(clippy::unwrap_used, reason = "tests")]
//! What a scan finds, and how often one runs.

use super::{REUSE_FACTOR, RecordScans, ScanResult, scan};
use crate::environment::{BlockingPool, Environment, Job, JobLost};
use crate::plan::index::PAGE;
use crate::raft::{LogEntry, LogId};
use crate::state::command::{Command, Entry};
use crate::state::records::COMMIT_RECORDS_MAX;
use crate::state_machine::StateMachine;
use futures::future::BoxFuture;
use openraft::{CommittedLeaderId, EntryPayload};
use qsfs_metad_state::testing::{VOLUME, client, genesis, policy, record};
use qsfs_proto::api::{BackendAddress, Mutation, ShardReport, Verdict, VolumeSettings};
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, Epoch, KeyId, Stream};
use qsfs_zstor::record::ShardState;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

const DEADLINE: Duration = Duration::from_secs(60);
/// More records than a scan reads in one step.
const RECORDS: u64 = PAGE as u64 * 2 + 10;

/// Commands for two locations with two backends each, a 2+2 volume that survives a location, and records on all
/// backends.
fn filled() -> Vec<Command> {
    let mut commands = vec![genesis()];
    for (location, agent) in [("loc1", 1), ("loc2", 2)] {
        commands.push(Command::Mutation(Mutation::RegisterAgent {
            location: location.parse().unwrap(),
            node: "n1".parse().unwrap(),
        }));
        for namespace in ["a", "b"] {
            commands.push(Command::Mutation(Mutation::RegisterBackend {
                agent: AgentId(agent),
                address: BackendAddress {
                    endpoint: format!("{location}:9900"),
                    namespace: namespace.into(),
                    password: None,
                    tls: true,
                },
                capacity_bytes: 1 << 40,
            }));
        }
    }
    commands.push(Command::Mutation(Mutation::CreateVolume {
        id: VOLUME,
        name: "dev".parse().unwrap(),
        policy: policy(),
        key_id: KeyId::from_bytes([3; 16]),
        settings: VolumeSettings::default(),
    }));
    commands.push(Command::Mutation(Mutation::AcquireLease {
        volume: VOLUME,
        client: client(1),
        holder: "host:1".into(),
        takeover: false,
    }));
    let all: Vec<u64> = (1..=RECORDS).collect();
    for some in all.chunks(COMMIT_RECORDS_MAX) {
        let records = some
            .iter()
            .map(|datafile| record(*datafile, Stream::Data, &[1, 2, 3, 4]));
        commands.push(Command::Mutation(Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch: Epoch(1),
            records: records.collect(),
            head: None,
        }));
    }
    commands
}

fn apply(machine: &StateMachine, commands: Vec<Command>) {
    let applied = machine.raft_row().applied.map_or(0, |id| id.index);
    let entries = (applied + 1..).zip(commands).map(|(index, command)| {
        let entry = Entry::internal(1_000 + index, command);
        LogEntry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Normal(entry.into()),
        }
    });
    let (responses, _) = machine.apply(entries.collect()).unwrap();
    for response in responses {
        assert!(matches!(response.0, Some(Ok(_))), "{response:?}");
    }
}

fn lost(backend: u64) -> Command {
    Command::SetVerdicts(vec![(BackendId(backend), Verdict::Lost)])
}

#[test]
fn a_walk_finds_what_is_below_policy_pending_and_bad() {
    let dir = tempfile::tempdir().unwrap();
    let machine = StateMachine::open(dir.path()).unwrap();
    let empty = scan(&machine).unwrap();
    assert_eq!((empty.pending_shards, empty.bad_shards), (0, 0));
    assert!(empty.health.is_empty());

    apply(&machine, filled());
    let well = scan(&machine).unwrap();
    assert_eq!((well.pending_shards, well.bad_shards), (0, 0));
    let health = &well.health[&VOLUME];
    assert_eq!((health.below_policy, health.unreadable), (0, 0));
    assert_eq!(health.budget().unwrap().locations, 1);

    let reported = |datafile| ShardReport {
        volume: VOLUME,
        datafile: DatafileId(datafile),
        shard: 3,
        backend: BackendId(4),
        state: ShardState::Corrupt,
        by_scrub: false,
    };
    // The first and the last record, so that every step of the scan counts.
    let reports = vec![reported(1), reported(RECORDS)];
    apply(
        &machine,
        vec![
            lost(1),
            Command::Mutation(Mutation::ReportShards { reports }),
        ],
    );
    let unwell = scan(&machine).unwrap();
    assert_eq!(
        (unwell.pending_shards, unwell.bad_shards),
        (RECORDS + 2, 2),
        "one shard of each on the lost backend, and what was reported"
    );
    let health = &unwell.health[&VOLUME];
    assert_eq!((health.below_policy, health.unreadable), (RECORDS, 0));
    assert_eq!(health.budget().unwrap().locations, 0);

    apply(&machine, vec![lost(2), lost(3)]);
    let gone = scan(&machine).unwrap();
    assert_eq!(gone.health[&VOLUME].unreadable, RECORDS);
}

/// What happens to a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Waits,
    Ends,
    IsLost,
}

/// Blocking work that waits until the test decides what happens to it.
#[derive(Debug)]
struct Held {
    begun: AtomicUsize,
    fate: watch::Sender<Fate>,
}

impl Held {
    fn new(fate: Fate) -> Arc<Self> {
        Arc::new(Self {
            begun: AtomicUsize::new(0),
            fate: watch::Sender::new(fate),
        })
    }

    fn begun(&self) -> usize {
        self.begun.load(Ordering::SeqCst)
    }
}

impl BlockingPool for Held {
    fn run(&self, job: Job) -> BoxFuture<'static, Result<(), JobLost>> {
        self.begun.fetch_add(1, Ordering::SeqCst);
        let mut told = self.fate.subscribe();
        Box::pin(async move {
            let fate = told.wait_for(|fate| *fate != Fate::Waits).await;
            match fate.map(|fate| *fate) {
                Ok(Fate::Ends) => {
                    job();
                    Ok(())
                }
                _ => Err(JobLost),
            }
        })
    }

    fn has_threads(&self) -> bool {
        false
    }
}

fn machine_on(work: &Arc<Held>, dir: &tempfile::TempDir) -> StateMachine {
    let environment = Environment {
        work: Arc::clone(work) as Arc<dyn BlockingPool>,
        ..Environment::real()
    };
    let machine = StateMachine::open_on(&environment, dir.path()).unwrap();
    apply(&machine, filled());
    machine
}

async fn until_counted(scans: &RecordScans, machine: &StateMachine) -> Arc<ScanResult> {
    let asked = async {
        loop {
            if let Some(count) = scans.latest(machine).await {
                return count;
            }
        }
    };
    timeout(DEADLINE, asked).await.unwrap()
}

#[tokio::test]
async fn all_who_ask_share_one_walk_and_none_waits_for_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let work = Held::new(Fate::Waits);
    let machine = machine_on(&work, &dir);
    let scans = RecordScans::default();
    let (one, other) = timeout(DEADLINE, async {
        tokio::join!(scans.latest(&machine), scans.latest(&machine))
    })
    .await
    .unwrap();
    assert!(one.is_none() && other.is_none(), "the scan still runs");
    assert!(scans.latest(&machine).await.is_none());
    assert_eq!(work.begun(), 1);
    apply(&machine, vec![lost(1)]);
    work.fate.send_replace(Fate::Ends);
    let count = until_counted(&scans, &machine).await;
    assert_eq!(count.pending_shards, RECORDS);
    assert_eq!(work.begun(), 1);
}

#[tokio::test]
async fn a_walk_that_is_lost_is_made_again_for_the_next_who_asks() {
    let dir = tempfile::tempdir().unwrap();
    let work = Held::new(Fate::IsLost);
    let machine = machine_on(&work, &dir);
    let scans = RecordScans::default();
    assert!(scans.latest(&machine).await.is_none());
    assert!(scans.latest(&machine).await.is_none());
    assert_eq!(work.begun(), 2);
    work.fate.send_replace(Fate::Ends);
    assert_eq!(until_counted(&scans, &machine).await.pending_shards, 0);
}

#[tokio::test]
async fn a_count_is_used_for_some_times_as_long_as_it_took() {
    let dir = tempfile::tempdir().unwrap();
    let work = Held::new(Fate::Ends);
    let machine = machine_on(&work, &dir);
    let scans = RecordScans::default();
    let old = Arc::new(ScanResult {
        pending_shards: 77,
        ..ScanResult::default()
    });
    let took = Duration::from_secs(3_600);
    scans.scans.lock().newest = Some((Instant::now(), took, Arc::clone(&old)));
    assert_eq!(scans.latest(&machine).await.unwrap().pending_shards, 77);
    assert_eq!(work.begun(), 0);

    let took = Duration::from_millis(1);
    let ended = Instant::now().checked_sub(took * REUSE_FACTOR).unwrap();
    scans.scans.lock().newest = Some((ended, took, Arc::clone(&old)));
    let asked = scans.latest(&machine).await.unwrap();
    assert_eq!(asked.pending_shards, 0, "scanned again");
    assert_eq!(work.begun(), 1);

    // Longer than the wait: the old result is returned.
    work.fate.send_replace(Fate::Waits);
    scans.scans.lock().newest = Some((ended, took, old));
    let asked = timeout(DEADLINE, scans.latest(&machine)).await.unwrap();
    assert_eq!(asked.unwrap().pending_shards, 77);
    assert_eq!(work.begun(), 2);
}
