//! The system disk of an only home damages one file after the other.

use super::machine::{INIT, Machine, Site, join};
use qsfs_jepsen_tests::tree::files_below;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// The ends of the paths of the files that exist only once, and without which the home cannot start.
const FILES: [&str; 15] = [
    "metad/log/0000000000000001.log",
    "metad/log/vote",
    "metad/log/reached",
    "metad/node.toml",
    "metad/ca-key.pem",
    "metad/identity/ca.pem",
    "agent/agent.toml",
    "agent/identity/ca.pem",
    "agent/identity/cert.pem",
    "agent/identity/key.pem",
    "data/machine.toml",
    ".config/qsfs/cluster.toml",
    "photos/client.toml",
    ".meta.open",
    ".data.open",
];

/// Enough names for the store of the namespace to write a table.
const NAMES: usize = 40_000;

fn find(home: &Machine, end: &str) -> Vec<PathBuf> {
    let mut files = files_below(&home.dir()).unwrap();
    files.retain(|path| path.to_string_lossy().ends_with(end));
    files
}

/// Flips a bit in the middle of a file, or zeroes the block there. Like a disk, it leaves the time of modification.
fn damage(path: &Path, is_block: bool) {
    let bytes = fs::read(path).unwrap();
    let used: Vec<_> = (0..bytes.len().min(1 << 20))
        .filter(|at| bytes[*at] != 0)
        .collect();
    let at = used[used.len() / 2];
    let block = at - at % 4_096;
    let (at, written) = match is_block {
        true => (block, vec![0; (bytes.len() - block).min(4_096)]),
        false => (at, vec![bytes[at] ^ 4]),
    };
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&written, at as u64).unwrap();
    file.set_modified(modified).unwrap();
}

fn content(name: &str) -> String {
    name.repeat(5_000)
}

/// Writes a file that is synced but not pushed, and cuts the power.
fn write_and_power_off(home: &mut Machine, name: &str) {
    let path = home.mount().join(name);
    fs::write(&path, content(name)).unwrap();
    File::open(path).unwrap().sync_all().unwrap();
    wait_for("the end of the log to be noted", || {
        holds(
            home.dir().join("data/metad/log/reached").exists(),
            "it is not",
        )
    });
    home.power_off();
}

fn comes_back(home: &mut Machine, names: &[String]) {
    home.power_on();
    wait_for("a writable mount", || {
        holds(home.is_writable(), "it is not")
    });
    for name in names {
        home.wait_to_read(name, &content(name));
    }
    wait_for_success("a sync", || home.run("sync @-mount"));
}

/// One flipped bit in any of these files kept the home down, and the messages advised peers that it did not have.
#[test]
fn an_only_home_returns_after_each_file_was_damaged_in_turn() {
    let Some(site) = Site::new() else { return };
    let mut home = site.machine("ams");
    home.set_up_server(INIT);
    // An older version has left no spare copies. The next start makes them.
    home.shut_down();
    for path in [".spare", ".parity"]
        .iter()
        .flat_map(|end| find(&home, end))
    {
        fs::remove_file(path).unwrap();
    }
    comes_back(&mut home, &[]);
    let has_finding = |home: &Machine| home.run("status").stdout.contains("SYSTEM_DISK_DAMAGED");
    let mut names = Vec::new();
    for (number, end) in FILES.iter().flat_map(|end| [end; 2]).enumerate() {
        eprintln!("-- {end}");
        names.push(format!("file-{number}"));
        write_and_power_off(&mut home, &names[number]);
        let path = find(&home, end).pop().unwrap();
        damage(&path, number % 2 == 1);
        comes_back(&mut home, &names);
        wait_for("the finding", || holds(has_finding(&home), "there is none"));
        for note in find(&home, "last-repair") {
            fs::remove_file(note).unwrap();
        }
        wait_for("the finding to end", || {
            holds(!has_finding(&home), "it stays")
        });
    }
}

/// The messages advised peers, or another state directory, which would have left the unpushed files behind.
#[test]
fn damage_beyond_repair_takes_the_command_of_its_message() {
    let Some(site) = Site::new() else { return };
    let mut home = site.machine("ams");
    home.set_up_server(&format!("{INIT} --retain 30d"));
    let history = |home: &Machine| home.run("history photos").ok().stdout.lines().count();
    let cases = [
        (".meta.open", "`qsfs cache set-aside"),
        (".data.open", "`qsfs cache set-aside"),
        ("photos/client.toml", "`qsfs cache set-aside"),
        ("0001.log", "`qsfs recover machine"),
    ];
    let mut names = Vec::new();
    for (number, (end, start)) in cases.into_iter().enumerate() {
        eprintln!("-- {end}");
        names.push(format!("file-{number}"));
        // The journal that gets damaged has no other file than this one, which the tail has too.
        fs::write(home.mount().join(&names[number]), content(&names[number])).unwrap();
        wait_for("the tail", || {
            drop(fs::remove_dir_all(home.dir().join("extracted")));
            home.run("extract --from @/a --from @/b --kit ~/photos.kit --to @/extracted");
            let found = fs::read_to_string(home.dir().join("extracted").join(&names[number]));
            holds(
                found.is_ok_and(|found| found == content(&names[number])),
                "it lacks the file",
            )
        });
        let states = history(&home);
        write_and_power_off(&mut home, "last");
        let parities = files_below(&home.state_dir().join("parity")).unwrap();
        for path in parities.into_iter().chain(
            [".spare", ".parity"]
                .iter()
                .flat_map(|end| find(&home, end)),
        ) {
            fs::remove_file(path).unwrap();
        }
        damage(&find(&home, end).pop().unwrap(), true);
        let is_recovery = start.contains("recover");
        if is_recovery {
            // A node repairs its log by itself if its saved state happens to have the damaged entries.
            fs::remove_dir_all(home.dir().join("data/metad/state")).unwrap();
        }
        let log = site.base().join("ams.log");
        fs::write(&log, "").unwrap();
        home.power_on();
        let command = wait_for("the advice", || {
            let said = fs::read_to_string(&log).unwrap();
            let command = said.find(start).and_then(|at| said[at..].split('`').nth(1));
            command.map(str::to_owned).ok_or(said.clone())
        });
        // A state directory is set aside while its mount is stopped. A recovery restarts the node by itself.
        if !is_recovery {
            home.power_off();
        }
        let done = home.run(command.strip_prefix("qsfs ").unwrap()).ok().stdout;
        if is_recovery {
            home.power_off();
        }
        if done.contains("`qsfs takeover --apply`") {
            home.power_on();
            home.wait_until_mounted();
            home.run("takeover --data @/data --apply").ok();
            home.power_off();
        }
        comes_back(&mut home, &names);
        assert!(history(&home) >= states, "retained states are lost");
    }
}

/// A start reads little of the namespace, so a damaged block stayed, and its names could never be read again.
#[test]
fn a_damaged_namespace_is_rebuilt() {
    let Some(site) = Site::new() else { return };
    let mut home = site.machine("ams");
    home.set_up_server(INIT);
    for number in 0..NAMES {
        let name = blake3::hash(&number.to_le_bytes()).to_hex().repeat(3);
        File::create(home.mount().join(name)).unwrap();
    }
    home.shut_down();
    let mut tables = files_below(&home.state_dir().join("names")).unwrap();
    tables.retain(|path| path.parent().unwrap().ends_with("1/tables"));
    // The first megabyte of a table has the rows that a listing reads.
    let largest = tables
        .iter()
        .max_by_key(|path| path.metadata().unwrap().len());
    damage(largest.unwrap(), true);
    home.power_on();
    wait_for("all names", || {
        let listed = fs::read_dir(home.mount()).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let count = listed.map(|entries| entries.len());
        holds(
            count.as_ref().is_ok_and(|count| *count == NAMES),
            format!("{count:?}"),
        )
    });
    wait_for("a writable mount", || {
        holds(home.is_writable(), "it is not")
    });
    wait_for("the finding", || {
        let status = home.run("status").stdout;
        holds(status.contains("SYSTEM_DISK_DAMAGED"), &status)
    });
}

/// The main home asked the second home, which has no vote, to admit it again, and both waited for a takeover.
#[test]
fn the_sole_voter_of_two_homes_returns_and_the_second_home_follows() {
    let Some(site) = Site::new() else { return };
    let mut main = site.machine("ams");
    let mut second = site.machine("par");
    let token = main.set_up_server(INIT);
    second.set_up_server(&join(&token, "par"));
    let mut names = Vec::new();
    for (number, end) in ["0001.log", "log/vote", "log/reached"]
        .into_iter()
        .enumerate()
    {
        eprintln!("-- {end}");
        names.push(format!("file-{number}"));
        write_and_power_off(&mut main, &names[number]);
        damage(&find(&main, end).pop().unwrap(), true);
        comes_back(&mut main, &names);
        second.wait_to_read(&names[number], &content(&names[number]));
    }
}
