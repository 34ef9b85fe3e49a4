//! Simulates takeovers, cut links and returning machines, with two or three homes.
//!
//! Each [`machine`] runs a real node, which takes over, stands down, merges and returns with the code of a daemon.
//! The [`owner`] causes the events, [`work`] goes on wherever a node leads, and [`checks`] judge each takeover.

mod checks;
mod machine;
mod owner;
mod work;

use super::world::SimWorld;
use super::{SimOptions, SimReport, TICK, judge};
use parking_lot::Mutex;
use qsfs_metad::environment::Applier;
use qsfs_metad::raft::LogId;
use qsfs_metad::state::command::{Command, Entry, Reply};
use qsfs_metad::state::kv::KvError;
use qsfs_metad::state::{Outcome, State};
use qsfs_metad::state_machine::rows::Rows;
use qsfs_proto::api::Applied;
use qsfs_zstor::id::MetadId;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// Maximum virtual time of a run; one that exceeds it is stuck.
const RUN_MAX: Duration = Duration::from_secs(600);

/// A seeded bug that the checks must catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum HomesBug {
    /// A node never looks for a later start.
    NeverStandsDown,
    /// The winner ignores the choices of the loser.
    MergesNothing,
    /// Only the returning nodes check whether the place of the second home is free.
    AdmitsBoth,
    /// A takeover ignores the entries that are only in the log.
    ForgetsLog,
}

/// What a run of homes needs beside its seed.
#[derive(Debug, Clone, Copy, Default)]
pub struct HomesOptions {
    pub homes: usize,
    pub bug: Option<HomesBug>,
}

/// Applies all entries but those that its bug drops.
#[derive(Debug)]
struct DroppingApplier {
    bug: Option<HomesBug>,
    takes_over: bool,
}

impl Applier for DroppingApplier {
    fn apply(
        &self,
        _: &LogId,
        state: &mut State<&Rows>,
        entry: &Entry,
    ) -> Result<Outcome, KvError> {
        let is_dropped = match (self.bug, &entry.command) {
            (Some(HomesBug::MergesNothing), Command::MergeChoices(_))
            | (Some(HomesBug::AdmitsBoth), Command::LimitTokenToCopy(_)) => true,
            (
                Some(HomesBug::ForgetsLog),
                Command::Mutation(qsfs_proto::api::Mutation::CommitDatafiles { .. }),
            ) => self.takes_over,
            _ => false,
        };
        match is_dropped {
            true => Ok(Ok(Reply::Applied(Applied::Done))),
            false => qsfs_metad::state::apply(state, entry),
        }
    }
}

/// What happens to a machine between two steps of the simulation.
#[derive(Debug, Clone, Copy)]
enum PowerSwitch {
    /// The power fails. The number decides which unsynced writes are lost.
    Off(u64),
    /// The process starts, or starts again.
    On,
}

/// What a machine remembers beside its disk.
#[derive(Debug, Clone, Default)]
struct HomeSlot {
    /// Counts the ids of the node, each of which has its own directories.
    generation: u32,
    peers: Vec<String>,
    takes_over: bool,
    stays_out: bool,
}

struct HomesWorld {
    world: Arc<SimWorld>,
    options: HomesOptions,
    marks: tempfile::TempDir,
    slots: Mutex<Vec<HomeSlot>>,
    switches: Mutex<Vec<(usize, PowerSwitch)>>,
    /// The changes that were acknowledged, each with the start of the cluster that did so.
    acknowledged: Mutex<Vec<(u64, work::AcknowledgedChange)>>,
    next_number: AtomicU64,
}

fn name(home: usize) -> String {
    format!("m{}", home + 1)
}

/// Runs one seed. `tick` receives the virtual time after every step.
pub fn run_homes(
    run: &SimOptions,
    options: HomesOptions,
    mut tick: impl FnMut(Duration),
) -> SimReport {
    let world = SimWorld::new(run.seed, options.homes, None, run.echo);
    world.nodes.lock()[0].id = Some(MetadId(1));
    // The random numbers of a run come from its seed, so they do not make a name unique.
    let marks = tempfile::TempDir::with_prefix(format!("qsfs-sim-{:010}-", std::process::id()));
    let homes = Arc::new(HomesWorld {
        world: Arc::clone(&world),
        options,
        marks: marks.expect("there is a directory for temporary files"),
        slots: Mutex::new(vec![HomeSlot::default(); options.homes]),
        switches: Mutex::default(),
        acknowledged: Mutex::default(),
        next_number: AtomicU64::new(1),
    });
    let mut sim = turmoil::Builder::new()
        .rng_seed(run.seed)
        .tick_duration(TICK * 4)
        .simulation_duration(RUN_MAX)
        .max_message_latency(Duration::from_millis(4 + run.seed % 30))
        .tcp_capacity(4_096)
        .enable_random_order()
        .build();
    for home in 0..options.homes {
        let homes = Arc::clone(&homes);
        sim.host(name(home), move || machine::run(Arc::clone(&homes), home));
    }
    sim.client(owner::HOST, owner::run(Arc::clone(&homes), run.rounds));
    loop {
        match sim.step() {
            Ok(false) => {}
            Ok(true) => break,
            Err(error) => {
                world.violation(error.to_string());
                break;
            }
        }
        world.set_now(sim.elapsed());
        tick(sim.elapsed());
        let switches = std::mem::take(&mut *homes.switches.lock());
        for (home, switch) in switches {
            world.note(&name(home), format_args!("{switch:?}"));
            sim.crash(name(home));
            let handles = world.nodes.lock()[home].handles.take();
            drop(handles);
            match switch {
                PowerSwitch::Off(seed) => world.lose_power(home, seed),
                PowerSwitch::On => sim.bounce(name(home)),
            }
        }
    }
    let events = homes.acknowledged.lock().len();
    SimReport {
        events,
        ..judge(&world, sim.elapsed())
    }
}
