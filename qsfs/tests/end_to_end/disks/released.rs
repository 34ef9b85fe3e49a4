//! Extractions and mounts from the disks that the releases have left. No cluster runs.

use super::json_of;
use crate::filled_cluster::assert_has;
use crate::harness::daemons;
use crate::released_data::{RELEASES, assert_complete, assert_listed, released, unpack};
use qsfs_jepsen_tests::binary::run_within;
use qsfs_jepsen_tests::dev_cluster::{shell, skip_reason};
use qsfs_jepsen_tests::requirements::skip;
use qsfs_jepsen_tests::{CommandOutput, Daemons, process};
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

const NEWEST: &str = RELEASES[RELEASES.len() - 1];
const KIT: &str = "--kit ~/dev/volume-2.kit";
const NOBODY: u32 = 65_534;

/// The data directory of a release at `~/dev`.
struct ReleasedDisks(Daemons);

impl ReleasedDisks {
    /// Returns `None` without root, which the owners of the files need.
    fn unpack(release: &str) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            skip("only root can restore the owners of files");
            return None;
        }
        let daemons = daemons();
        unpack(
            &format!("{release}/cluster.tar.zst"),
            &daemons.base().join("dev"),
        );
        Some(Self(daemons))
    }

    fn words(&self, line: &str) -> Vec<String> {
        let base = self.0.base().to_str().unwrap();
        line.split_whitespace()
            .map(|word| word.replace('~', base))
            .collect()
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.0.binary().run(self.words(line))
    }

    fn shell(&self, line: &str) -> String {
        shell(self.0.base(), line)
    }

    #[track_caller]
    fn assert_complete(&self, dir: &str, listing: &str) {
        assert_complete(&self.0.base().join(dir), listing);
    }

    fn describe(&self) -> String {
        self.shell("find dev -printf '%p %s %T@ %C@\\n' -type f -exec sha256sum {} + | sort")
    }
}

impl Drop for ReleasedDisks {
    fn drop(&mut self) {
        process::unmount_lazily(&self.0.base().join("view"));
    }
}

#[test]
fn the_disks_of_every_release_are_extracted_and_stay_unchanged() {
    // The first release has a test of its own.
    for release in RELEASES.into_iter().skip(1) {
        let Some(disks) = ReleasedDisks::unpack(release) else {
            return;
        };
        let before = disks.describe();
        // The newest file is only in the tail. One location has half of the shards, and a copy of the tail.
        for (name, from) in [
            ("all", "~/dev"),
            ("half", "~/dev/agent-loc2-1 --from ~/dev/agent-loc2-2"),
        ] {
            disks
                .run(&format!("extract {KIT} --from {from} --to ~/{name}"))
                .ok();
            disks.assert_complete(name, &format!("{release}/tree.sha256"));
        }
        disks
            .run(&format!(
                "extract {KIT} --from ~/dev --to ~/old .snapshots/first"
            ))
            .ok();
        disks.assert_complete(
            "old/.snapshots/first",
            &format!("{release}/snapshot-first.sha256"),
        );
        if release != "11cf0ff" {
            let team = "extract --kit ~/dev/team.kit --from ~/dev";
            disks.run(&format!("{team} --to ~/team")).ok();
            disks.assert_complete("team", &format!("{release}/team.sha256"));
            disks.run(&format!("{team} --to ~/team-1 --state 1")).ok();
            disks.assert_complete("team-1", &format!("{release}/team-state-1.sha256"));
        }
        assert_eq!(disks.describe(), before);
    }
}

/// That release had neither a label nor a tail, so its newest file was only on the disk of the client.
#[test]
fn the_disks_of_the_first_release_give_all_that_was_pushed() {
    let Some(disks) = ReleasedDisks::unpack("1bb4389") else {
        return;
    };
    disks
        .run("extract --kit ~/dev/volume.kit --from ~/dev --to ~/out")
        .ok();
    let listing = std::fs::read_to_string(released("1bb4389/tree.sha256")).unwrap();
    let pushed = listing
        .lines()
        .filter(|line| !line.starts_with("'at-risk'"));
    assert_listed(&disks.0.base().join("out"), pushed);
}

#[test]
fn a_mount_shows_read_only_disks_with_snapshots_and_retained_states() {
    let Some(disks) = ReleasedDisks::unpack(NEWEST).filter(|_| skip_reason().is_none()) else {
        return;
    };
    disks.shell("mkdir view frozen && mount --bind -o ro dev frozen");
    let mounted = ["dev", "dev@first", "team@1"].map(|source| {
        let (kit, listing) = match source {
            "dev" => ("volume-2.kit", "tree"),
            "dev@first" => ("volume-2.kit", "snapshot-first"),
            _ => ("team.paper", "team-state-1"),
        };
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            disks
                .run(&format!(
                    "mount {source} ~/view --kit ~/dev/{kit} --from ~/frozen"
                ))
                .ok();
            disks.assert_complete("view", &format!("{NEWEST}/{listing}.sha256"));
            if source == "dev" {
                disks.assert_complete(
                    "view/.snapshots/first",
                    &format!("{NEWEST}/snapshot-first.sha256"),
                );
            }
            assert_has(&disks.shell("touch view/new 2>&1 || true"), &["Read-only"]);
            disks.run("umount ~/view").ok();
        }))
    });
    disks.shell("umount -l frozen");
    assert!(mounted.iter().all(Result::is_ok));
    disks
        .run(&format!("mount team ~/view {KIT} --from ~/dev"))
        .code_is(12);
    disks
        .run(&format!("mount dev@typo ~/view {KIT} --from ~/dev"))
        .fails_naming(&["no snapshot or state typo"]);
}

#[test]
fn damaged_disks_give_all_that_is_left_and_name_the_rest() {
    let Some(disks) = ReleasedDisks::unpack(NEWEST) else {
        return;
    };
    let half = "--from ~/half";
    disks.shell("mkdir half && cp -a dev/agent-loc1-* half");
    // Journals need fewer pieces than contents, so the other machine alone would give the names.
    let one = disks
        .run(&format!(
            "extract {KIT} --from ~/half/agent-loc1-2 --to ~/none"
        ))
        .code_is(14);
    assert_has(
        &one.stdout,
        &["MISSING", "loc2", "6 of the 8 disks", "at least 3"],
    );
    assert_has(&one.stderr, &["too few"]);
    disks.shell("! test -e none");

    // One byte of the largest piece on one of the four disks is wrong.
    disks.shell(DAMAGE_LARGEST_PIECE);
    let output = disks
        .run(&format!("extract {KIT} {half} --to ~/out --json"))
        .code_is(14);
    assert_has(&output.stderr, &["1 damaged piece", "incomplete file"]);
    let report = json_of(&output, "extraction");
    let list = disks.shell("cat out/QSFS-INCOMPLETE.txt");
    assert!(report["files"].as_u64() > Some(0) && report["incomplete_files"].as_u64() > Some(0));
    for problem in report["problems"].as_array().unwrap() {
        let path = problem["path"].as_str().unwrap();
        assert!(
            list.contains(path) && !disks.0.base().join("out").join(path).exists(),
            "{path}"
        );
    }
    // An extraction of another path is complete, but the target is not.
    let other = disks.run(&format!("extract {KIT} {half} --to ~/out symlink"));
    assert_has(&other.ok().stdout, &["the target is incomplete"]);
    assert_eq!(disks.shell("cat out/QSFS-INCOMPLETE.txt"), list);
    // Every file under its own name is right.
    disks
        .run(&format!("extract {KIT} --from ~/dev --to ~/whole"))
        .ok();
    let differences = disks.shell("diff -rq --no-dereference whole out || true");
    assert!(!differences.contains("differ"), "{differences}");
    assert_has(&differences, &[".qsfs-incomplete"]);

    // Another disk turns up.
    disks
        .run(&format!(
            "extract {KIT} {half} --from ~/dev/agent-loc2-1 --to ~/out"
        ))
        .ok();
    disks.assert_complete("out", &format!("{NEWEST}/tree.sha256"));
}

#[test]
fn changes_that_may_be_in_an_unseen_tail_are_mentioned() {
    let Some(disks) = ReleasedDisks::unpack(NEWEST) else {
        return;
    };
    disks.shell("rm -r dev/agent-loc2-* dev/agent-loc1-*/data/backend-*/tails");
    let list = format!("extract {KIT} --from ~/dev --list");
    assert_has(&disks.run(&list).ok().stdout, &["may be on a missing disk"]);
    // A file cannot be listed, like a directory on a bad sector.
    disks.shell("touch dev/agent-loc1-1/data/backend-1/tails");
    let extract = format!("extract {KIT} --from ~/dev --to ~/out symlink");
    let output = disks.run(&extract).code_is(14);
    assert_has(&output.stdout, &["the tail cannot be read"]);
}

/// Finds the headers of pieces by their magic bytes, and changes a byte of the largest one with file contents.
const DAMAGE_LARGEST_PIECE: &str = r#"python3 - <<'END'
import glob, re, struct
pieces = []
for name in glob.glob("half/agent-loc1-1/data/backend-1/pieces/*.zdb"):
    data = open(name, "rb").read()
    for found in re.finditer(b"QSFSPIEC\x01\x00\x00", data):
        size, = struct.unpack_from("<I", data, found.start() + 100)
        pieces.append((size, found.start(), name))
size, start, name = max(pieces)
with open(name, "r+b") as file:
    file.seek(start + 200)
    byte = file.read(1)[0]
    file.seek(start + 200)
    file.write(bytes([byte ^ 1]))
END"#;

#[test]
fn an_extraction_needs_no_root_and_follows_no_symlink() {
    let Some(disks) = ReleasedDisks::unpack(NEWEST) else {
        return;
    };
    let extract = format!("extract {KIT} --from ~/dev");
    let listing = disks.run(&format!("{extract} --list --json")).ok();
    let listing = json_of(&listing, "listing");
    assert_has(&listing["snapshots"].to_string(), &[".snapshots/first"]);
    let mut names = listing["files"].as_array().unwrap().iter();
    let dir = names.find_map(|file| file["name"].as_str().unwrap().strip_suffix('/'));
    let dir = dir.unwrap();

    // Somebody has put a symlink where a directory belongs.
    disks.shell(&format!(
        "mkdir trap elsewhere && ln -s ../elsewhere 'trap/{dir}'"
    ));
    let output = disks.run(&format!("{extract} --to ~/trap")).code_is(3);
    assert_has(&output.stdout, &[dir, "was not replaced"]);
    assert_eq!(disks.shell("ls -A elsewhere"), "");

    disks
        .run(&format!(
            "{extract} --to ~/dev/agent-loc1-1/data/backend-1/out"
        ))
        .fails_naming(&["must not be changed"]);
    disks
        .run(&format!("{extract} --to ~/out no/such/file"))
        .fails_naming(&["has no no/such/file"]);
    disks
        .run(&format!("{extract} --from ~/elsewhere --to ~/out"))
        .fails_naming(&["has no backend"]);
    disks
        .run(&format!(
            "{extract} ~/dev/agent-loc1-1/data/backend-1 --to ~/out"
        ))
        .code_is(2);
    disks
        .run("extract --kit ~/dev/volume.kit --from ~/dev --to ~/former")
        .code_is(12);

    // The program lies in a directory that another user may not enter.
    disks.shell(&format!(
        "cp {} qsfs && chmod 755 . && mkdir guest && chown {NOBODY} guest",
        crate::harness::PROGRAM
    ));
    let as_nobody = || {
        let mut command = std::process::Command::new(disks.0.base().join("qsfs"));
        command.args(disks.words(&format!("{extract} --to ~/guest/out")));
        run_within(command.uid(NOBODY).gid(NOBODY), Duration::from_secs(120))
    };
    disks.shell("chmod -R a+rX dev && chmod 600 dev/agent-*/data/backend-*/pieces/*");
    as_nobody().fails_naming(&["as root"]);
    disks.shell("chmod -R a+rX dev");
    assert_has(&as_nobody().ok().stdout, &["did not keep their owner"]);
    assert_has(&as_nobody().ok().stdout, &["extracted 0 files"]);
    disks.run(&format!("{extract} --to ~/whole")).ok();
    disks.shell("diff -r --no-dereference --exclude fifo whole guest/out");
    assert_eq!(disks.shell("find guest -perm /6000 -type f"), "");
}
