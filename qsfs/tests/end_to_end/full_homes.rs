//! No disk that other files have filled keeps a volume from being emptied. These disks have ext4.

use crate::homes::Site;
use crate::homes::machine::Machine;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use qsfs_proto::status::{FindingKind, Status};
use std::io::ErrorKind;

const INIT: &str = "init --location ams --volume photos --kit ~/photos.kit --mount @-mount";

fn has(status: &Status, kind: FindingKind) -> bool {
    status.findings.iter().any(|one| one.is(kind))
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
