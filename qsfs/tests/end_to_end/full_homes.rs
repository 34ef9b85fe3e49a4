//! A full home keeps what it has, and no full disk keeps a volume from being emptied.

use crate::homes::Site;
use crate::homes::machine::Machine;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use qsfs_proto::status::{FindingKind, Status};
use std::io::{ErrorKind, Write as _};

const INIT: &str = "init --location ams --volume photos --kit ~/photos.kit --mount @-mount";

fn has(status: &Status, kind: FindingKind) -> bool {
    status.findings.iter().any(|one| one.is(kind))
}

fn json(machine: &Machine, line: &str) -> serde_json::Value {
    serde_json::from_str(&machine.run(&format!("{line} --json")).stdout).unwrap()
}

/// Two homes with two disks each, of these sizes in MiB.
fn two_homes(site: &Site, [at_ams, at_par]: [u64; 2]) -> [Machine; 2] {
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let disks = |mib| format!("--disk @/a={mib}MiB --disk @/b={mib}MiB");
    let token = ams.set_up_server(&format!("{INIT} {}", disks(at_ams)));
    par.set_up_server(&format!("join {token} --location par {}", disks(at_par)));
    ams.run("volume set photos --policy 2+2 --survive location=1 --apply")
        .ok();
    ams.run("snapshot schedule photos --keep none").ok();
    wait_for_df(&ams, 2 * at_ams.min(at_par));
    [ams, par]
}

/// Waits until the mount has learned the policy, under which the volume has at most this size in MiB.
fn wait_for_df(machine: &Machine, mib: u64) {
    wait_for("the size of the volume", || {
        let space = nix::sys::statvfs::statvfs(&machine.mount()).unwrap();
        let free = (space.blocks_available() * space.fragment_size()) >> 20;
        holds(free <= mib, format!("{free} MiB"))
    });
}

/// Writes a file into the volume, and a copy beside the machine's disks.
fn write(machine: &Machine, name: &str, size: &str) {
    let mount = machine.mount();
    shell(
        &machine.dir(),
        &format!(
            "head -c {size} /dev/urandom >{name}; cp {name} {}",
            mount.display()
        ),
    );
}

fn push(machine: &Machine) {
    machine.run("sync @-mount --allow-degraded").ok();
}

/// Writes a file until the volume refuses it, and it has at least this size. A quick writer is refused too early, while
/// its last pushes count twice.
fn fill(machine: &Machine, name: &str, least_mib: u64) {
    let mut file = std::fs::File::create(machine.mount().join(name)).unwrap();
    let mut bytes = vec![0; 1 << 20];
    wait_for("a full volume", || {
        let error = (0..1_000).find_map(|_| {
            rand::fill(&mut bytes[..]);
            file.write_all(&bytes).err()
        });
        assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
        push(machine);
        let mib = file.metadata().unwrap().len() >> 20;
        holds(mib >= least_mib, format!("{mib} MiB"))
    });
}

/// The second home deleted the former checkpoint, and had no room for the new one. It then gave none of its files.
#[test]
fn a_full_second_home_keeps_its_old_files_and_gets_the_next_checkpoint() {
    let Some(site) = Site::new() else { return };
    let [ams, mut par] = two_homes(&site, [512, 48]);
    write(&ams, "old", "40M");
    shell(
        &ams.mount(),
        "mkdir names; cd names; head -c 600000 /dev/urandom | basenc --base64url -w 136 | xargs touch --",
    );
    ams.run("sync @-mount").ok();
    write(&ams, "more", "60M");
    // A checkpoint is due after 128 pushes.
    for number in 0..132 {
        write(&ams, &format!("note-{number}"), "200K");
        push(&ams);
    }
    std::fs::write(ams.mount().join("newest"), "").unwrap();
    push(&ams);
    ams.qsfs.wait_status("the full home", |status| {
        has(status, FindingKind::ResilverWaiting)
    });
    // The repair may have to bring the journals that found no room at first.
    wait_for("the newest names at the second home", || {
        shell(&par.dir(), "rm -rf out");
        let extracted = par.run("extract --kit ~/photos.kit --from @/a --from @/b --to @/out");
        holds(par.dir().join("out/newest").exists(), extracted.stderr)
    });
    shell(site.base(), "cmp ams/old par/out/old");
    let status = ams.qsfs.status().unwrap();
    assert!(!has(&status, FindingKind::NeededCopyDeleted), "{status:?}");
    let status = json(&ams, "status");
    assert!(
        status["volumes"][0]["safe_state"]["time_ms"].is_u64(),
        "{status}"
    );
    par.power_off();
}

/// Either home may be the small one.
#[test]
fn a_volume_that_is_full_everywhere_gives_up_deleted_files_only_for_a_write_and_empties_itself() {
    for sizes in [[128, 48], [48, 128]] {
        let Some(site) = Site::new() else { return };
        let [ams, _par] = two_homes(&site, sizes);
        write(&ams, "deleted", "40M");
        write(&ams, "old", "8M");
        ams.run("sync @-mount").ok();
        // The disks hold 176 MiB, of which 12 are reserved.
        fill(&ams, "filler", 104);
        std::fs::remove_file(ams.mount().join("deleted")).unwrap();
        push(&ams);
        // The larger home needs no copy of that file, and the full one does.
        let deleting = || {
            let space = json(&ams, "gc photos");
            let all = space["space"]["backends"].as_array().unwrap().iter();
            all.filter(|backend| backend["deleting_bytes"].as_u64() > Some(1 << 20))
                .count()
        };
        wait_for("the deletions at the larger home", || {
            holds(deleting() == 2, format!("{}", deleting()))
        });
        assert!(!has(
            &ams.qsfs.status().unwrap(),
            FindingKind::NeededCopyDeleted
        ));

        // The larger home alone has made room for 20 MiB.
        fill(&ams, "new", 26);
        assert!(has(
            &ams.qsfs.status().unwrap(),
            FindingKind::NeededCopyDeleted
        ));

        shell(&ams.mount(), "rm filler new");
        push(&ams);
        ams.qsfs.wait_status("the policy", |status| {
            status.volumes[0].below_policy == 0 && !has(status, FindingKind::NeededCopyDeleted)
        });
    }
}

/// One home has these `disks`, which give it this policy. Other files then fill some of them.
fn delete_beside_other_files(disks: &[&str], policy: &str, filled: &[&str]) {
    let Some(site) =
        Site::new().filter(|_| is_root_to("mount small disks") && has_programs(&["mkfs.ext4"]))
    else {
        return;
    };
    let mut ams = site.machine("ams");
    let mut options = String::new();
    for disk in disks {
        shell(
            site.base(),
            &format!("mkdir {disk}; mkfs.ext4 -q {disk}.img 400M; mount -o loop {disk}.img {disk}"),
        );
        options += " --disk ~/";
        options += disk;
    }
    ams.set_up_server(&format!("{INIT}{options}"));
    assert_eq!(ams.qsfs.status().unwrap().volumes[0].policy, policy);
    ams.run("snapshot schedule photos --keep none").ok();
    write(&ams, "deleted", "90M");
    ams.run("sync @-mount").ok();
    write(&ams, "kept", "8M");
    ams.run("sync @-mount").ok();
    // This is acknowledged, and the journal of the deletion must wait for it.
    write(&ams, "unpushed", "2M");
    for disk in filled {
        shell(
            site.base(),
            &format!("fallocate -l $(df -B1 --output=avail {disk} | tail -n 1) {disk}/other-files"),
        );
    }
    ams.qsfs.wait_status("the full disk", |status| {
        has(status, FindingKind::BackendFull)
    });
    wait_for_df(&ams, 0);
    let refused = std::fs::write(ams.mount().join("refused"), [1; 4096]);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::StorageFull);

    std::fs::remove_file(ams.mount().join("deleted")).unwrap();
    ams.run("sync @-mount --allow-degraded --timeout 60").ok();
    ams.qsfs.wait_status("the policy", |status| {
        status.volumes[0].below_policy + status.volumes[0].to_reencode == 0
            && !has(status, FindingKind::NeededCopyDeleted)
    });
    write(&ams, "new", "4M");
    ams.run("sync @-mount").ok();
    ams.power_off();
    let others = disks
        .iter()
        .rev()
        .skip(1)
        .map(|disk| format!(" --from ~/{disk}"));
    ams.run(&format!(
        "extract --kit ~/photos.kit --to @/out{}",
        String::from_iter(others)
    ))
    .ok();
    shell(
        &ams.dir(),
        "cmp kept out/kept; cmp unpushed out/unpushed; cmp new out/new; test ! -e out/deleted",
    );
}

/// Not even the journal of the deletion could be pushed, although it would have been if that disk were dead.
#[test]
fn other_files_on_one_of_two_disks_block_no_deletion() {
    delete_beside_other_files(&["a", "b"], "1+1", &["a"]);
}

#[test]
fn other_files_on_one_of_three_disks_block_no_deletion() {
    delete_beside_other_files(&["a", "b", "c"], "2+1", &["a"]);
}

#[test]
fn other_files_on_all_disks_but_one_block_no_deletion() {
    delete_beside_other_files(&["a", "b", "c"], "2+1", &["a", "b"]);
}
