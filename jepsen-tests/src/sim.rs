//! Simulates a whole metad cluster on one thread and in virtual time, from a seed: real openraft, log, state
//! machine and gRPC on simulated disks, clocks and networks.
//!
//! ```text
//!              plan (from the seed) ──▶ Nemesis ──▶ hosts, network, disks, clocks
//!   c1 c2 c3 ── MetadClient ── gRPC over turmoil ──▶ m1 .. m5: UnreliableService ▶ metad ▶ Segments ▶ SimMedia
//!      │                                               └─ ApplyObserver: compares outcomes between nodes
//!      └──▶ history ──▶ checkers (`crate::metad::checkers`)          op: admits, replaces, looks at the end
//! ```
//!
//! The same seed results in the same trace, line by line, if the run has its own process: the program
//! `qsfs-sim` replaces the random numbers and clocks that Rust and tokio get from the operating system.
//! `docs/internals/testing.md` lists what is not simulated.

pub mod apply_observer;
pub mod broken;
pub mod disk;
mod distance;
#[doc(hidden)]
pub(crate) mod homes;
pub mod host;
pub(crate) mod leases;
pub mod nemesis;
pub mod net;
pub mod operator;
mod past_rules;
pub mod plan;
pub mod service;
pub mod trace;
pub mod workload;
pub mod world;

use crate::metad::checkers::{Terms, check_all};
use broken::Variant;
use leases::LeaseScenario;
use nemesis::Nemesis;
use operator::Operator;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use turmoil::Sim;
use world::SimWorld;

#[doc(hidden)]
pub use crate::compat::sim::*;

/// Number of hosts that can run a metad; three do at the start.
const HOSTS: usize = 5;
/// Number of nodes at the start.
const NODES: usize = 3;
/// One step of the simulation.
const TICK: Duration = Duration::from_millis(1);
/// Maximum virtual time of a run; one that exceeds it is stuck.
const RUN_MAX: Duration = Duration::from_secs(150);

/// Number of panics in all threads since the program started.
pub static PANICS: AtomicUsize = AtomicUsize::new(0);

/// Options of a simulated run.
#[derive(Debug, Clone)]
pub struct SimOptions {
    /// Seed.
    pub seed: u64,
    /// Virtual time with faults, in milliseconds.
    pub span_ms: u64,
    /// Kinds of faults, from [`plan::KINDS`].
    pub kinds: Vec<&'static str>,
    /// Broken variant to run instead of the real code.
    pub broken: Option<Variant>,
    /// Number of rounds in the plan of a broken variant.
    pub rounds: u64,
    /// Whether to print the trace immediately.
    pub echo: bool,
}

/// Result of a simulated run.
#[derive(Debug, Clone)]
pub struct SimReport {
    /// Number of lines in the trace, and their hash.
    pub trace: (u64, String),
    /// Elapsed virtual time.
    pub virtual_time: Duration,
    /// Number of events in the history.
    pub events: usize,
    /// Summaries of the checkers.
    pub summaries: Vec<String>,
    /// Violations.
    pub violations: Vec<String>,
}

/// Runs one seed. `tick` receives the virtual time after every step.
pub fn run(options: &SimOptions, mut tick: impl FnMut(Duration)) -> SimReport {
    let world = SimWorld::new(options.seed, HOSTS, options.broken, options.echo);
    let scenario = LeaseScenario::of(options);
    if scenario.is_some() {
        world
            .lease_ttl_ms
            .store(leases::ttl_ms(), Ordering::Relaxed);
    }
    let plan = match (scenario, options.broken) {
        (Some(scenario), _) => scenario.plan(),
        (None, Some(variant)) => plan::directed(variant, options.seed, options.rounds),
        (None, None) => plan::random(options.seed, options.span_ms, &options.kinds),
    };
    for (at_ms, fault) in &plan.steps {
        world.note("plan", format_args!("{at_ms:>6} ms {fault}"));
    }
    let mut sim = turmoil::Builder::new()
        .rng_seed(options.seed)
        .tick_duration(TICK)
        .simulation_duration(RUN_MAX)
        .min_message_latency(Duration::from_micros(200))
        .max_message_latency(Duration::from_millis(1 + options.seed % 8))
        .tcp_capacity(4_096)
        .enable_random_order()
        .build();
    world.nodes.lock()[0].id = Some(qsfs_zstor::id::MetadId(1));
    for at in 0..HOSTS {
        let name = format!("m{}", at + 1);
        let world = Arc::clone(&world);
        sim.host(name.as_str(), move || host::run(Arc::clone(&world), at));
    }
    let (orders, waiting) = tokio::sync::mpsc::unbounded_channel();
    sim.client("op", Operator::new(&world, waiting).run(NODES));
    let numbers = Arc::default();
    for number in 1..=workload::CLIENTS {
        let world = Arc::clone(&world);
        let numbers = Arc::clone(&numbers);
        world.busy.fetch_add(1, Ordering::Relaxed);
        let number = u8::try_from(number).expect("there are few");
        let reads_only = usize::from(number) == workload::CLIENTS;
        sim.client(format!("c{number}"), async move {
            while !world.ready.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            match scenario {
                Some(scenario) => scenario.run(Arc::clone(&world), number).await,
                None => {
                    workload::Worker::new(&world, &numbers, number, reads_only)
                        .run()
                        .await
                }
            }
            world.busy.fetch_sub(1, Ordering::Relaxed);
            Ok(())
        });
    }
    drive(
        &mut sim,
        &world,
        Nemesis::new(&world, plan, orders),
        options.kinds.contains(&plan::DISTANCE),
        &mut tick,
    );
    let virtual_time = sim.elapsed();
    judge(&world, virtual_time)
}

fn drive(
    sim: &mut Sim<'_>,
    world: &Arc<SimWorld>,
    mut nemesis: Nemesis,
    is_distant: bool,
    tick: &mut impl FnMut(Duration),
) {
    let mut began = None;
    loop {
        match sim.step() {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                world.violation(format!("recovery: the run is stuck: {error}"));
                return;
            }
        }
        let now = sim.elapsed();
        world.set_now(now);
        tick(now);
        nemesis.serve(sim);
        if !world.ready.load(Ordering::Relaxed) || world.calm.load(Ordering::Relaxed) {
            continue;
        }
        let began = *began.get_or_insert(now);
        let now_ms = u64::try_from((now - began).as_millis()).unwrap_or(u64::MAX);
        nemesis.act(sim, now_ms);
        if is_distant {
            nemesis.set_latency(sim, distance::latency(now_ms));
        }
        if nemesis.is_over(now_ms) {
            if is_distant {
                nemesis.set_latency(sim, TICK);
            }
            nemesis.heal(sim);
            world.working.store(false, Ordering::Relaxed);
            world.calm.store(true, Ordering::Relaxed);
        }
    }
}

fn judge(world: &SimWorld, virtual_time: Duration) -> SimReport {
    let panics = PANICS.load(Ordering::Relaxed);
    if panics > 0 {
        world.violation(format!("recovery: {panics} tasks panicked"));
    }
    let events = world.recorder.events();
    let mut summaries = Vec::new();
    if let Some(end) = world.end.lock().take() {
        // This holds even if clocks jump, because leaders measure leases with a monotonic clock.
        let lease_ttl_ns = Some(world.lease_ttl_ms.load(Ordering::Relaxed) * 1_000_000);
        for result in check_all(&events, &end, Terms { lease_ttl_ns }) {
            match result {
                Ok(summary) => summaries.push(summary.to_string()),
                Err(violation) => world.violation(violation.to_string()),
            }
        }
    }
    SimReport {
        trace: world.digest(),
        virtual_time,
        events: events.len(),
        summaries,
        violations: world.violations(),
    }
}
