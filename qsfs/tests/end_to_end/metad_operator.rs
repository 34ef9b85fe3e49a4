//! Operations on metadata nodes that are wrong, interrupted or repeated. For those that succeed, see
//! `metad_backup.rs`.

use crate::harness::daemons;
use qsfs_jepsen_tests::binary::{Binary, CommandOutput};
use qsfs_jepsen_tests::daemons::{place, printed_tokens};
use qsfs_jepsen_tests::wait::{holds, poll};
use qsfs_jepsen_tests::{Daemons, free_address, wait_for, wait_for_success};
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time limit for `recover` to save the state of the survivor.
const SAVED_WITHIN: Duration = Duration::from_secs(60);

/// Arguments that create a metad. `first` is the subcommand, followed by a token to join.
fn node<'a>(first: &[&'a str], name: &'a str, address: &'a str, data: &'a str) -> Vec<&'a str> {
    [&["metad"], first, &place(name, "ams", address, data)].concat()
}

/// Starts the first metad of a cluster, and returns its output and an admin's binary.
fn bootstrap(daemons: &mut Daemons) -> (Vec<String>, Binary) {
    let (_, output, admin) = daemons.bootstrap("m1", &[]);
    admin.wait_for_leader();
    (output, admin)
}

/// Starts the nodes m1, m2 and m3.
fn start_three(daemons: &mut Daemons) -> Binary {
    let (output, admin) = bootstrap(daemons);
    for (name, token) in ["m2", "m3"].iter().zip(printed_tokens(&output, "metad")) {
        daemons.join_metad(name, "ams", &token);
    }
    wait_for("three voters", || {
        let output = admin.run(["metad", "members"]).stdout;
        let up = |line: &&str| line.ends_with("up") && !line.contains("learner");
        holds(output.lines().filter(up).count() == 3, &output)
    });
    // The last node is listed as a voter before that is committed, and the leader enables the repair controls at some
    // later time. This command does that now and commits both, so that the log comes to rest.
    wait_for_success("a commit", || admin.run(["heal", "resume"]));
    admin
}

fn recover(daemons: &Daemons, apply: bool) -> CommandOutput {
    let data = daemons.path("m3");
    let plan = ["metad", "recover", "--data", &data];
    let apply: &[&str] = if apply { &["--apply"] } else { &[] };
    daemons.binary().run([&plan, apply].concat())
}

/// Names of all entries of a directory.
fn files(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// `recover` created a second cluster beside a running one. After an interrupted recovery, it even did so
/// without `--apply`.
#[test]
fn recover_acts_only_on_a_lost_cluster_and_only_with_apply() {
    let mut daemons = daemons();
    let admin = start_three(&mut daemons);
    let data = daemons.base().join("m3");
    wait_for_saved_log_end(&data);
    daemons.stop("m3");
    for apply in [false, true] {
        recover(&daemons, apply).fails_naming(&["still works", "metad serve", "metad remove m3"]);
    }
    daemons.stop("m2");
    recover(&daemons, true).fails_naming(&["enough for a majority", "metad serve"]);
    let members = admin.run(["metad", "members"]).code_is(13);
    assert_eq!(members.stdout.matches("silent").count(), 2);
    members.fails_naming(&["no majority", "metad serve"]);
    daemons.stop("m1");
    fs::remove_file(newest_segment(&data).with_extension("parity")).unwrap();
    flip_in_the_middle(&newest_segment(&data));
    let plan = recover(&daemons, false).ok().stdout;
    // The state has the damaged entry, so nothing is lost.
    assert!(
        plan.contains("m3 holds everything") && !plan.contains("WARNING"),
        "{plan}"
    );
    flip_in_the_middle(&newest_segment(&data));
    // Only a log with a missing end is left.
    cut_newest_entry(&data);
    let plan = recover(&daemons, false).ok().stdout;
    assert!(
        plan.contains("WARNING: raft log: it held entry") && plan.contains("m3 holds everything"),
        "{plan}"
    );
    assert!(!data.join("renewing").exists(), "it was left as it was");

    interrupt_recovery(&mut daemons);
    let path = daemons.path("m3");
    daemons.start("half", &["metad", "serve", "--data", &path]);
    assert_eq!(daemons.wait_end("half"), Some(1));
    let output = daemons.log("half");
    assert!(
        output.contains("interrupted") && output.contains("metad recover"),
        "{output}"
    );

    // The interruption may come between a file and its spare copy, which any reader then makes.
    let contents = || {
        let mut names = files(&data);
        names.retain(|name| Path::new(name).extension() != Some("spare".as_ref()));
        (names, fs::read(data.join("node.toml")).unwrap())
    };
    let before = contents();
    let plan = recover(&daemons, false).ok().stdout;
    for word in [
        "interrupted",
        "m3 holds everything",
        " UTC, ",
        "is lost",
        "--apply",
    ] {
        assert!(plan.contains(word), "{word} is missing: {plan}");
    }
    assert_eq!(before, contents(), "a plan changes nothing");

    let done = recover(&daemons, true).ok().stdout;
    for word in ["is lost", " UTC, ", "cluster file: "] {
        assert!(done.contains(word), "{word} is missing: {done}");
    }
    recover(&daemons, true).fails_naming(&["only voter", "metad serve"]);
    daemons.serve("metad", "m3", &[]);
    let admin = daemons.binary().with_cluster(data.join("cluster.toml"));
    admin.wait_for_leader();
}

/// Waits until a metad has saved the position up to which its log reaches.
fn wait_for_saved_log_end(data: &Path) {
    let changed = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
    wait_for("a note of how far the log reaches", || {
        let noted = changed(&data.join("log/reached"));
        holds(
            noted.is_some() && noted >= changed(&newest_segment(data)),
            "none yet",
        )
    });
}

fn newest_segment(data: &Path) -> PathBuf {
    let files = fs::read_dir(data.join("log")).unwrap();
    let segments = files.map(|file| file.unwrap().path());
    let segments = segments.filter(|path| path.extension().is_some_and(|end| end == "log"));
    segments.max().unwrap()
}

/// Flips a bit in the payload of an entry. No checksum covers the padding between two frames.
fn flip_in_the_middle(segment: &Path) {
    const HEADER_BYTES: usize = 32;
    let mut bytes = fs::read(segment).unwrap();
    let is_entry =
        |at: &usize| bytes[*at..].starts_with(b"QFRM") && (1..240).contains(&bytes[at + 4]);
    let entries: Vec<_> = (0..bytes.len()).step_by(8).filter(is_entry).collect();
    bytes[entries[entries.len() / 2] + HEADER_BYTES] ^= 1;
    fs::write(segment, bytes).unwrap();
}

fn cut_newest_entry(data: &Path) {
    let path = newest_segment(data);
    let bytes = fs::read(&path).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    fs::write(&path, &bytes[..used - 40]).unwrap();
}

/// Kills `recover` after it has saved the state of the survivor. What follows takes at least an election, so it
/// cannot finish first.
fn interrupt_recovery(daemons: &mut Daemons) {
    let data = daemons.path("m3");
    let saved = daemons.base().join("m3/recovered.backup");
    let arguments = ["metad", "recover", "--data", &data, "--apply"];
    daemons.start("recovery", &arguments);
    // The file exists only during an election, so poll often.
    poll(SAVED_WITHIN, Duration::from_millis(1), || {
        fs::metadata(&saved)
    })
    .expect("the survivor is saved");
    daemons.kill("recovery");
}

/// The leader could not be removed, and there was no way to make another node the leader.
#[test]
fn leadership_is_transferred_on_request_and_before_a_removal() {
    let mut daemons = daemons();
    let admin = start_three(&mut daemons);
    let leader = || {
        let output = admin.run(["metad", "members"]).ok().stdout;
        let line = output.lines().find(|line| line.contains(" leader "));
        line.and_then(|line| line.split_whitespace().nth(1))
            .map(str::to_owned)
    };
    let first = leader().unwrap();
    let next = if first == "m2" { "m3" } else { "m2" };
    admin.run(["metad", "transfer", next]).ok();
    assert_eq!(leader().as_deref(), Some(next));
    admin.run(["metad", "transfer"]).ok();
    assert_ne!(leader().as_deref(), Some(next));
    admin
        .run(["metad", "transfer", "m9"])
        .code_is(1)
        .fails_naming(&["no metadata node is named m9"]);
    let leads = leader().unwrap();
    admin.run(["metad", "remove", &leads, "--apply"]).ok();
    let output = admin.run(["metad", "members"]).ok().stdout;
    assert!(!output.contains(&leads), "{output}");

    // The removed node says so, and exits with the code after which its service does not start it again.
    assert_eq!(daemons.wait_end(&leads), Some(11));
    let data = daemons.path(&leads);
    let again = ["metad", "serve", "--data", &data, "--log-level", "inof"];
    daemons.start("again", &again);
    assert_eq!(daemons.wait_end("again"), Some(11));
    assert!(daemons.log("again").contains("the levels are"));
    for name in [leads.as_str(), "again"] {
        let output = daemons.log(name);
        assert!(output.contains("was removed from the cluster"), "{output}");
    }
}

/// `backup` waited two minutes for a node that could not write one, and `verify` accepted a backup that could
/// not be restored.
#[test]
fn an_impossible_or_unusable_backup_is_reported_at_once() {
    let mut daemons = daemons();
    let (_, admin) = bootstrap(&mut daemons);
    let data = daemons.path("m1");
    let file = daemons.path("meta.backup");
    let back_up = |data: &str| admin.run(["metad", "backup", "--data", data, "--to", &file]);
    let other = daemons.base().join("agent");
    fs::create_dir(&other).unwrap();
    back_up(other.to_str().unwrap()).fails_naming(&["holds no metad"]);
    assert!(files(&other).is_empty());

    // The error includes the reason given by the node.
    let obstacle = daemons.base().join("m1/backups/1.part");
    fs::create_dir_all(&obstacle).unwrap();
    back_up(&data).fails_naming(&["could write no backup", "1.part"]);
    fs::remove_dir(&obstacle).unwrap();
    back_up(&data).ok();

    let verify = || admin.run(["metad", "verify", &file]);
    assert!(verify().ok().stdout.contains(" UTC, "));
    let key = format!("{file}.ca-key.pem");
    let own = fs::read(&key).unwrap();
    let stranger = rcgen::KeyPair::generate().unwrap().serialize_pem();
    fs::write(&key, stranger).unwrap();
    verify().fails_naming(&["ca-key.pem", "not the key"]);
    fs::remove_file(&key).unwrap();
    verify().fails_naming(&["ca-key.pem", "No such file"]);
    let address = free_address();
    let new = daemons.path("n1");
    let restore = node(&["restore", &file], "n1", &address, &new);
    admin.run(&restore).fails_naming(&["ca-key.pem"]);
    fs::write(&key, own).unwrap();
    admin.run(&restore).ok();
    let mut longer = fs::OpenOptions::new().append(true).open(&file).unwrap();
    longer.write_all(b"more").unwrap();
    verify().fails_naming(&["damaged", "4 bytes follow its end"]);

    daemons.stop("m1");
    let late = daemons.path("late.backup");
    admin
        .run(["metad", "backup", "--data", &data, "--to", &late])
        .fails_naming(&["no metad runs on", "metad serve"]);
    assert!(!Path::new(&format!("{late}.ca-key.pem")).exists());

    // A missing part does not prevent showing the others.
    fs::rename(format!("{data}/snapshot"), daemons.path("aside")).unwrap();
    let output = admin.run(["metad", "inspect", "--data", &data]).ok().stdout;
    assert!(
        output.contains("segment") && output.contains("snapshots"),
        "{output}"
    );
    fs::write(format!("{data}/ca-key.pem"), "rot").unwrap();
    admin
        .run(["certificate", "renew", "--authority", &data])
        .fails_naming(&["m1/ca-key.pem", "copy it from another"]);
}

/// A bootstrap whose port was taken printed tokens, exited, and prevented the next attempt.
#[test]
fn a_failed_bootstrap_can_be_repeated_and_a_lost_admin_file_replaced() {
    let mut daemons = daemons();
    let address = free_address();
    let taken = TcpListener::bind(&address).unwrap();
    let data = daemons.path("m0");
    let arguments = node(&["bootstrap"], "m0", &address, &data);
    let failed = daemons.binary().run(&arguments);
    assert_eq!(failed.stdout, "", "no token of a cluster that is not");
    failed.fails_naming(&["cannot listen on", &address, "--listen"]);
    drop(taken);
    daemons.start_and_hear("m0", &arguments, "cluster file: ");
    let mode = fs::metadata(&data).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    daemons.stop("m0");

    // The cluster file is written where commands look for it.
    let (_, admin) = bootstrap(&mut daemons);
    let address = free_address();
    let other = daemons.path("other");
    admin
        .run(node(&["bootstrap"], "o1", &address, &other))
        .fails_naming(&["m1.toml already exists"]);

    // The admin's file is lost, but the data of a metad is available.
    let file = daemons.path("new/admin.toml");
    let late = daemons.binary().with_cluster(&file);
    let data = daemons.path("m1");
    let output = late
        .run(["certificate", "renew", "--authority", &data])
        .ok()
        .stdout;
    assert!(output.contains(&file), "{output}");
    let token = late.run(["token", "create", "--role", "metad"]).ok().stdout;

    let address = free_address();
    let data = daemons.path("twin");
    late.run(node(&["join", token.trim()], "m1", &address, &data))
        .fails_naming(&["a metad named m1", "qsfs metad remove"]);

    // Settings that are given together are changed together or not at all.
    let settings = || late.run(["metad", "settings", "--json"]).ok().stdout;
    let before = settings();
    for wrong in [["--certificate-life", "1s"], ["--heartbeat", "1ms"]] {
        let right = ["--rebuilds", "7", "--certificate-life", "30d"];
        // Leave out the option that the wrong one replaces.
        let right = &right[..if wrong[0] == right[2] { 2 } else { 4 }];
        late.run([&["metad", "settings"], right, &wrong].concat())
            .code_is(1);
        assert_eq!(settings(), before);
    }
}

/// After a kill, the saved list of voters is older than the log. `recover` took three voters for none, and
/// three of formerly five for five, so it created a second cluster beside the first.
#[test]
fn a_killed_survivor_knows_the_voters() {
    let mut daemons = daemons();
    let admin = start_three(&mut daemons);
    wait_for_saved_log_end(&daemons.base().join("m3"));
    daemons.kill("m3");
    daemons.kill("m1");
    recover(&daemons, true).fails_naming(&["of 3 voters", "enough for a majority"]);
    daemons.kill("m2");
    // A single node still lists the addresses of the others.
    daemons.serve("metad", "m3", &[]);
    wait_for("the members, as one knows them", || {
        let output = admin.run(["metad", "members"]).stdout;
        holds(output.matches("127.0.0.1:").count() >= 3, &output)
    });
    daemons.kill("m3");
    let plan = recover(&daemons, false).ok().stdout;
    assert!(plan.contains("m3 holds everything"), "{plan}");
    recover(&daemons, true).ok();
}

/// The other cluster was killed, so only its log identifies it.
#[test]
fn a_metad_refuses_the_log_of_another_cluster() {
    let mut others = daemons();
    let mut daemons = daemons();
    bootstrap(&mut daemons);
    bootstrap(&mut others);
    daemons.kill("m1");
    others.kill("m1");
    for part in ["log", "state", "snapshot"] {
        let from = others.base().join("m1").join(part);
        let to = daemons.base().join("m1").join(part);
        if to.exists() {
            fs::remove_dir_all(&to).unwrap();
        }
        if from.exists() {
            fs::rename(&from, &to).unwrap();
        }
    }
    daemons.serve("metad", "m1", &[]);
    assert_eq!(daemons.wait_end("m1"), Some(1));
    let output = daemons.log("m1");
    assert!(output.contains("it will not run"), "{output}");
}

/// A metad whose certificate was lost, for example in a power failure, could not start, although it holds the
/// certificate authority.
#[test]
fn a_metad_replaces_its_missing_certificate() {
    let mut daemons = daemons();
    let (_, admin) = bootstrap(&mut daemons);
    daemons.stop("m1");
    let dir = daemons.base().join("m1/identity");
    fs::write(dir.join("cert.pem"), "").unwrap();
    fs::remove_file(dir.join("key.pem")).unwrap();
    daemons.serve("metad", "m1", &[]);
    admin.wait_for_leader();
    daemons.stop("m1");
    fs::remove_file(dir.join("ca.pem")).unwrap();
    daemons.serve("metad", "m1", &[]);
    assert_eq!(daemons.wait_end("m1"), Some(1));
    assert!(daemons.log("m1").contains("from another metad"));
}
