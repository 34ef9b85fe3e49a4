//! Real programs on three shared mounts at three places, while the machine of the leading mount is lost.
//!
//! Every machine runs every [`Program`] in a loop. Each step stores one item with an id of its own. Afterwards the
//! tools of each program check its data, and list the ids.

use crate::harness::PROGRAM;
use qsfs_jepsen_tests::CommandOutput;
use qsfs_jepsen_tests::binary::run_within;
use qsfs_jepsen_tests::lab::{self, AddressPlan, LabCluster, LabHost, LabMount, LabNetwork};
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::holds;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Steps that each program on a surviving machine begins after the loss.
const STEPS_AFTER_LOSS: usize = 1;
/// Ends the loops if the test fails before the loss.
const STEPS_MAX: usize = 500;

/// Shell scripts that use one program. They run in the home of a machine, with its data on the mount in `$DATA`.
struct Program {
    name: &'static str,
    /// Creates the data, on one machine.
    create: &'static str,
    /// Stores the item `$ID`. Success acknowledges it.
    store: &'static str,
    /// Fails if the data is damaged, and prints the id of every item.
    verify: &'static str,
    /// Pause after each step.
    pause: Duration,
}

const PROGRAMS: [Program; 4] = [
    // Each machine has its own branch, because git never removes the lock file that a lost machine leaves behind.
    Program {
        name: "git",
        create: r#"git init -q --bare --template= "$DATA""#,
        store: r#"
            test -d work || git init -q work
            cd work
            echo "$ID" > file
            git add file
            git -c user.name=test -c user.email=test@example.org commit -qm "$ID"
            git push -q "$DATA" "HEAD:refs/heads/$MACHINE""#,
        verify: r#"
            git -C "$DATA" fsck --full --strict >&2
            git -C "$DATA" log --branches --format=%s"#,
        pause: Duration::from_millis(100),
    },
    Program {
        name: "maildir",
        create: r#"mkdir "$DATA" "$DATA/tmp" "$DATA/new" "$DATA/cur""#,
        store: r#"python3 -c '
import mailbox, os
item = os.environ["ID"]
mailbox.Maildir(os.environ["DATA"], create=False).add(f"Subject: {item}\n\n" + f"{item}\n" * 1000)'"#,
        verify: r#"python3 -c '
import mailbox, os
for mail in mailbox.Maildir(os.environ["DATA"], create=False):
    assert mail.get_payload() == (mail["Subject"] + "\n") * 1000, mail["Subject"]
    print(mail["Subject"])'"#,
        pause: Duration::from_millis(500),
    },
    // The table has no key, so that it would show a repeated row. The total shows a transaction that is there in part.
    // sqlite polls for its locks, so the pause must be long enough for the distant machines to get their turn.
    Program {
        name: "sqlite",
        create: r#"sqlite3 -bail "$DATA" "BEGIN; CREATE TABLE items (id, filling); CREATE TABLE total AS SELECT 0 AS n;
            COMMIT""#,
        store: r#"sqlite3 -bail -cmd ".timeout 200000" "$DATA" "PRAGMA journal_mode = DELETE; BEGIN IMMEDIATE;
            INSERT INTO items VALUES ('$ID', randomblob(5000)); UPDATE total SET n = n + 1; COMMIT""#,
        verify: r#"
            test "$(sqlite3 "$DATA" 'PRAGMA integrity_check; SELECT n - (SELECT count(*) FROM items) FROM total')" \
                = "$(printf 'ok\n0')"
            sqlite3 "$DATA" 'SELECT id FROM items'"#,
        pause: Duration::from_secs(3),
    },
    // Unlike the shell, `tee` reports an error of `close`.
    Program {
        name: "log",
        create: r#"touch "$DATA""#,
        store: r#"printf '%s %01000d %s\n' "$ID" 0 "$ID" | tee -a "$DATA""#,
        verify: r#"python3 -c '
import os
for line in open(os.environ["DATA"]):
    item = line.split(" ")[0]
    assert line == item + " " + "0" * 1000 + " " + item + "\n", line
    print(item)'"#,
        pause: Duration::from_millis(100),
    },
];

/// What one program has done on one machine.
#[derive(Default)]
struct Outcome {
    acknowledged: Vec<String>,
    /// The item of the step that failed on the lost machine. It may be stored or not.
    in_doubt: Option<String>,
    /// The longest step, on a surviving machine.
    longest_step: Duration,
}

/// What the loops of all programs and machines share.
struct Run<'a> {
    cluster: &'a LabCluster,
    /// Number of loops that have ended their first step.
    started_loops: AtomicUsize,
    /// The machine that is lost. It is set before the loss.
    lost: OnceLock<LabHost>,
}

impl Run<'_> {
    fn shell(&self, mount: &LabMount, program: &Program, script: &str, id: &str) -> CommandOutput {
        let home = self.cluster.home(mount.host());
        let mut command = Command::new("sh");
        command
            .args(["-ec", script])
            .current_dir(&home)
            .env("DATA", mount.path_of(program.name))
            .env("MACHINE", mount.host().name())
            .env("ID", id)
            .env("GIT_CONFIG_GLOBAL", "/dev/null");
        let run = || run_within(&mut command, self.cluster.patience);
        self.cluster.network.on(mount.host(), run)
    }

    /// Stores items until the machine is lost, or until it has shown that it works after the loss of another one.
    fn repeat(&self, mount: &LabMount, program: &Program) -> Outcome {
        let mut outcome = Outcome::default();
        let mut steps_after_loss = 0;
        for step in 0..STEPS_MAX {
            let id = format!("{}-{step}", mount.host().name());
            steps_after_loss += usize::from(self.lost.get().is_some());
            let start = Instant::now();
            let output = self.shell(mount, program, program.store, &id);
            if step == 0 {
                self.started_loops.fetch_add(1, Ordering::Relaxed);
            }
            if output.code != 0 && self.lost.get() == Some(&mount.host()) {
                outcome.in_doubt = Some(id);
                outcome.longest_step = Duration::ZERO;
                break;
            }
            output.ok();
            outcome.acknowledged.push(id);
            outcome.longest_step = outcome.longest_step.max(start.elapsed());
            if steps_after_loss >= STEPS_AFTER_LOSS && self.lost.get() != Some(&mount.host()) {
                break;
            }
            sleep(program.pause);
        }
        outcome
    }

    /// Destroys the machine of the leading mount, once every program has stored an item from every machine.
    fn lose_leader(&self, mounts: &[LabMount]) {
        self.cluster.wait("a step of every loop", || {
            let started = self.started_loops.load(Ordering::Relaxed);
            holds(started == mounts.len() * PROGRAMS.len(), started)
        });
        let leader = self.cluster.wait("a leader", || {
            let found = mounts.iter().find(|mount| mount.leads());
            found.ok_or_else(|| "no mount leads".to_owned())
        });
        self.cluster.lose(*self.lost.get_or_init(|| leader.host()));
        let start = Instant::now();
        for mount in mounts.iter().filter(|mount| mount.host() != leader.host()) {
            let name = mount.host().name();
            std::fs::create_dir(mount.path_of(name)).unwrap();
            eprintln!(
                "{name} has made a change {:.1?} after the loss",
                start.elapsed()
            );
        }
    }

    /// Checks that a mount shows every acknowledged item exactly once, and no item that nobody has stored.
    fn verify(&self, mount: &LabMount, program: &Program, outcomes: &[Outcome]) {
        let listed = self.shell(mount, program, program.verify, "").ok().stdout;
        let place = format!("{} on {}", program.name, mount.host().name());
        let mut found = BTreeSet::new();
        for id in listed.lines() {
            assert!(found.insert(id), "{place} has {id} twice");
        }
        for outcome in outcomes {
            for id in &outcome.acknowledged {
                assert!(found.remove(id.as_str()), "{place} has lost {id}");
            }
            found.retain(|id| outcome.in_doubt.as_deref() != Some(id));
        }
        assert!(found.is_empty(), "{place} has unknown items: {found:?}");
    }
}

#[test]
fn programs_on_three_machines_survive_the_loss_of_the_leader() {
    let test = "shared_programs::programs_on_three_machines_survive_the_loss_of_the_leader";
    if !has_programs(&["git", "python3", "sqlite3"]) || !lab::is_inside(test) {
        return;
    }
    let network = LabNetwork::with_clients(&"continental".parse().unwrap(), AddressPlan::Ipv4, 3);
    for &client in network.clients() {
        network.refuse_incoming(client);
    }
    let cluster = LabCluster::start(Path::new(PROGRAM), network);
    cluster.create_volume("v", "");
    let mounts = cluster.mount_shared("v", "");
    let run = &Run {
        cluster: &cluster,
        started_loops: AtomicUsize::new(0),
        lost: OnceLock::new(),
    };
    std::thread::scope(|scope| {
        for program in &PROGRAMS {
            scope.spawn(|| run.shell(&mounts[0], program, program.create, "").ok());
        }
    });

    let outcomes = std::thread::scope(|scope| {
        let loops = PROGRAMS.each_ref().map(|program| {
            let start = |mount| scope.spawn(move || run.repeat(mount, program));
            mounts.iter().map(start).collect::<Vec<_>>()
        });
        run.lose_leader(&mounts);
        loops.map(|loops| Vec::from_iter(loops.into_iter().map(|ended| ended.join().unwrap())))
    });

    for (program, outcomes) in PROGRAMS.iter().zip(&outcomes) {
        let items: usize = outcomes.iter().map(|one| one.acknowledged.len()).sum();
        let longest = outcomes.iter().map(|one| one.longest_step).max().unwrap();
        eprintln!(
            "{}: {items} items, longest step {longest:.1?}",
            program.name
        );
    }
    // One machine at a time, because the first reader of the database may have to roll a transaction back.
    for mount in mounts
        .iter()
        .filter(|mount| run.lost.get() != Some(&mount.host()))
    {
        std::thread::scope(|scope| {
            for (program, outcomes) in PROGRAMS.iter().zip(&outcomes) {
                scope.spawn(move || run.verify(mount, program, outcomes));
            }
        });
    }
}
