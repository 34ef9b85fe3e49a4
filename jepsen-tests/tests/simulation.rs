#![expect(clippy::unwrap_used, reason = "tests")]
//! Runs the simulation with fixed and fresh seeds, and with the broken variants that the checkers must detect.
//! Every seed runs in its own process. A failing one is printed with the command that repeats it.

use qsfs_jepsen_tests::sim::broken::Variant;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Seeds of the quick tier.
const FIRST: [u64; 3] = [1, 2, 3];
/// Seeds of the slow tier, including those that once found a bug.
const FIXED: [u64; 22] = [
    4,
    5,
    6,
    7,
    8,
    9,
    10,
    11,
    12,
    13,
    14,
    21,
    37,
    107,
    115,
    134,
    148,
    160,
    795_591_327_035,
    795_613_337_051,
    795_634_743_069,
    797_566_045_040,
];
/// Time during which fresh seeds are started. `just soak` sets `QSFS_SIM_SECONDS` for a longer run.
const FRESH: Duration = Duration::from_secs(5);
/// Number of seeds, one of which must detect a broken variant.
const SEEDS_FOR_VARIANT: u64 = 8;
/// Number of processes that run at the same time.
const PROCESSES: usize = 2;

struct SimOutput {
    clean: bool,
    output: String,
}

fn sim(arguments: &[&str]) -> SimOutput {
    let output = Command::new(env!("CARGO_BIN_EXE_qsfs-sim"))
        .args(arguments)
        .env_remove("RUST_LOG")
        .output()
        .unwrap();
    SimOutput {
        clean: output.status.success(),
        output: String::from_utf8_lossy(&output.stdout).into_owned()
            + &String::from_utf8_lossy(&output.stderr),
    }
}

/// Processes all items that `next` returns, on a few threads.
fn in_parallel<T: Send>(next: impl FnMut() -> Option<T> + Send, work: impl Fn(T) + Sync) {
    let next = Mutex::new(next);
    std::thread::scope(|scope| {
        for _ in 0..PROCESSES {
            scope.spawn(|| {
                loop {
                    let item = (next.lock().unwrap())();
                    match item {
                        Some(item) => work(item),
                        None => return,
                    }
                }
            });
        }
    });
}

fn run_seeds(next: impl FnMut() -> Option<u64> + Send) -> usize {
    let failed = Mutex::new(Vec::new());
    let ran = Mutex::new(0);
    in_parallel(next, |seed| {
        let ended = sim(&[&seed.to_string()]);
        *ran.lock().unwrap() += 1;
        if !ended.clean {
            println!("{}\nreplay it with: just sim {seed}", ended.output);
            failed.lock().unwrap().push(seed);
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(
        failed.is_empty(),
        "failing seeds: {failed:?}; replay one with: just sim {}",
        failed[0]
    );
    ran.into_inner().unwrap()
}

#[test]
fn first_seeds_cause_no_violation() {
    let mut seeds = FIRST.into_iter();
    run_seeds(move || seeds.next());
}

#[test]
fn fixed_seeds_cause_no_violation() {
    let mut seeds = FIXED.into_iter();
    run_seeds(move || seeds.next());
}

#[test]
#[ignore = "its seeds come from the clock, so it could fail any commit; `just soak` runs it"]
fn fresh_seeds_cause_no_violation() {
    let told = std::env::var("QSFS_SIM_SECONDS").ok();
    let span = told.map_or(FRESH, |text| Duration::from_secs(text.parse().unwrap()));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let mut seed = now.as_secs() % 1_000_000_000 * 1_000;
    let began = Instant::now();
    let ran = run_seeds(move || {
        seed += 1;
        (began.elapsed() < span).then_some(seed)
    });
    println!("{ran} fresh seeds");
}

/// An isolated node started elections in ever higher terms, and deposed the leader when it returned.
#[test]
fn an_isolated_node_returns_without_an_election() {
    for seed in ["1", "2", "3"] {
        let ended = sim(&[seed, "--faults", "absence", "--trace"]);
        let lines = || ended.output.lines();
        let cut_off = lines().filter(|line| line.contains("! ") && line.contains("Isolate"));
        let later = lines().filter(|line| line.contains(" term ") && !line.contains(" term 1 "));
        assert!(ended.clean && cut_off.count() >= 3, "seed {seed}");
        assert_eq!(later.collect::<Vec<_>>(), [""; 0], "seed {seed}");
    }
}

/// Followers took a full queue in a router for the death of their leader.
#[test]
fn slow_links_cause_no_election() {
    let mut seeds = ["1", "2"].into_iter();
    in_parallel(
        move || seeds.next(),
        |seed| {
            let ended = sim(&[seed, "--faults", "distance", "--trace"]);
            let lines = ended.output.lines();
            let later = lines.filter(|line| line.contains(" term ") && !line.contains(" term 1 "));
            assert!(ended.clean, "seed {seed}: {}", ended.output);
            // Without this, a trace that names its terms in another way would pass.
            let led = ended.output.matches(" term 1 led by ").count();
            assert!(led >= 3, "seed {seed}: {}", ended.output);
            assert_eq!(later.collect::<Vec<_>>(), [""; 0], "seed {seed}");
        },
    );
}

/// The scenario itself fails unless two leaders have renewed without the log, and the standby takes over in time.
#[test]
fn leases_that_only_leaders_remember_survive_elections_and_end_in_time() {
    let mut seeds = ["1", "2", "3", "4"].into_iter();
    in_parallel(
        move || seeds.next(),
        |seed| {
            let ended = sim(&[seed, "--faults", "leases", "--trace"]);
            let is_complete = ended.output.contains("leases: taken over");
            assert!(ended.clean && is_complete, "seed {seed}: {}", ended.output);
        },
    );
}

/// The checker of fencing must be the one that notices, and not only the scenario.
#[test]
fn wrong_renewals_break_fencing() {
    let mut variants = [Variant::DeposedLeaderRenews, Variant::NewLeaderDoesNotWait].into_iter();
    in_parallel(
        move || variants.next(),
        |variant| {
            let output = sim(&["1", "--broken", variant.name()]).output;
            assert!(
                output.contains("VIOLATION fencing"),
                "{}: {output}",
                variant.name()
            );
        },
    );
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let mut traces = Vec::new();
    for seed in ["11", "21"] {
        let trace = || {
            let ended = sim(&[seed]);
            let words: Vec<_> = ended.output.split_whitespace().map(str::to_owned).collect();
            let at = words.iter().position(|word| word == "trace").unwrap();
            (words[at + 1].clone(), words[at + 2].clone())
        };
        let first = trace();
        assert_eq!(first, trace(), "seed {seed}");
        traces.push(first);
    }
    assert_ne!(traces[0], traces[1], "another seed is another run");
}

#[test]
fn every_broken_variant_is_caught() {
    let missed = Mutex::new(Vec::new());
    let mut variants = Variant::ALL.iter();
    in_parallel(
        move || variants.next(),
        |variant| {
            for seed in 1..=SEEDS_FOR_VARIANT {
                let ended = sim(&[&seed.to_string(), "--broken", variant.name()]);
                let caught = ended
                    .output
                    .lines()
                    .find(|line| line.starts_with("VIOLATION"));
                if let Some(line) = caught {
                    let short: String = line.chars().take(150).collect();
                    println!("{}: seed {seed}: {short}", variant.name());
                    return;
                }
            }
            missed.lock().unwrap().push(variant.name());
        },
    );
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "no checker noticed: {missed:?}");
}

#[test]
fn takeovers_leave_one_cluster_with_every_protection() {
    let mut runs = (1..=2_u64).flat_map(|seed| ["2", "3"].map(|homes| (seed.to_string(), homes)));
    in_parallel(
        move || runs.next(),
        |(seed, homes)| {
            let ended = sim(&[&seed, "--homes", homes]);
            assert!(
                ended.clean,
                "{}\nreplay it with: just sim {seed} --homes {homes}",
                ended.output
            );
        },
    );
}

#[test]
fn each_seeded_bug_of_takeovers_is_caught_by_its_check() {
    for (bug, homes, check) in [
        ("never-stands-down", "2", "clusters"),
        ("merges-nothing", "2", "protection"),
        ("admits-both", "3", "votes"),
        ("forgets-log", "2", "commits"),
    ] {
        let is_caught = (1..=SEEDS_FOR_VARIANT).any(|seed| {
            let ended = sim(&[
                &seed.to_string(),
                "--homes",
                homes,
                "--rounds",
                "1",
                "--bug",
                bug,
            ]);
            ended.output.contains(&format!("VIOLATION {check}:"))
        });
        assert!(is_caught, "no seed catches {bug}");
    }
}
