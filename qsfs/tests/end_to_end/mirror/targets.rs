//! What an extraction does to its target: USB disks as they are sold, second runs, and directories that exist.

use super::mishaps::MountedDisk;
use super::{KIT, SMALL, json_of, mirror};
use crate::filled_cluster::assert_has;
use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};

/// The hashes of the contents of all regular files, whatever their names are.
fn contents(dir: &str) -> String {
    format!(
        "find {dir} -type f ! -name QSFS-INCOMPLETE.txt ! -path '*/.qsfs-extract/*' -print0 | xargs -0 sha256sum -z | \
         cut -zc -64 | sort -z"
    )
}

/// An extraction to these filesystems always failed in the end, stopped at a pipe, and left out whole directories.
#[test]
fn the_contents_of_every_file_arrive_on_exfat_and_ntfs() {
    if !is_root_to("mount disks")
        || !has_programs(&["mkfs.exfat", "mount.exfat-fuse", "mkntfs", "ntfs-3g"])
    {
        return;
    }
    let Some(cluster) = patient_cluster(SMALL) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    for change in ["mkdir mnt/old; seq 9 > mnt/old/file", "mv mnt/old mnt/new"] {
        run(change);
        mirror(&cluster, "~/drawer");
    }
    run(
        r#"mkdir mnt/plain mnt/odd; seq 1000 > mnt/plain/numbers; cd mnt/odd; mkdir 'Live: 1999' Album album
           for name in 'Live: 1999/a?.mp3' 'Live%3A 1999' Album/1 album/1 README readme readme~2 CON.txt 'dot.' \
               'a\b' $'line\nbreak' $'\xff' Ärger ärger "$(printf ':%.0s' {1..200})"; do
             echo "$name" > "$name"
           done
           ln README hard; ln -s README soft; mkfifo pipe; touch -d 1960-01-01 readme"#,
    );
    mirror(&cluster, "~/usb");
    let filesystems = [
        ("mkfs.exfat", "mount.exfat-fuse"),
        ("mkntfs -Q", "ntfs-3g -o windows_names"),
    ];
    for (number, (format, mount)) in filesystems.into_iter().enumerate() {
        let dir = format!("disk{number}");
        run(&format!(
            "mkdir {dir}; truncate -s 512M {dir}.img; loop=$(losetup -f --show {dir}.img); trap 'losetup -d $loop' EXIT
             {format} $loop; {mount} $loop {dir}"
        ));
        let _disk = MountedDisk(cluster.base().join(&dir));
        let extract = format!("extract {KIT} --from ~/usb --to ~/{dir}");
        for _ in 0..2 {
            cluster.run(&format!("{extract}/plain plain")).ok();
            assert_eq!(run(&format!("ls {dir}/plain")), "plain\n");
            cluster
                .run(&format!("{extract}/all"))
                .code_is(3)
                .fails_naming(&["the contents of all files have arrived"]);
            assert_eq!(run(&contents(&format!("{dir}/all"))), run(&contents("mnt")));
            let list = run(&format!("cat {dir}/all/QSFS-INCOMPLETE.txt"));
            assert_has(&list, &["odd/Live: 1999", "a%3F.mp3"]);
        }
        // Without extended attributes, the state before was forgotten.
        let other = format!("extract {KIT} --from ~/drawer --to ~/{dir}/two --state");
        cluster.run(&format!("{other} 1")).ok();
        cluster.run(&format!("{other} 2")).code_is(3);
    }
}

#[test]
fn exit_code_0_means_one_whole_state_and_nothing_private_is_opened() {
    if !is_root_to("mount a small disk") {
        return;
    }
    let Some(cluster) = patient_cluster(&format!("{SMALL} --datafile-size 1MiB")) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    let extract = |rest: &str| cluster.run(&format!("extract {KIT} --from ~/usb --to {rest}"));
    run(
        "mkdir -m 700 mnt/inbox; head -c 12M /dev/urandom | split -b 1M - mnt/inbox/; cp -a mnt first",
    );
    mirror(&cluster, "~/usb");

    // The mirror gets a newer state while the target is full. The extraction took that, and mixed both.
    run("mkdir small; mount -t tmpfs -o size=8M small small");
    let _disk = MountedDisk(cluster.base().join("small"));
    extract("~/small/out").fails_naming(&["the same command continues"]);
    run("mv mnt/inbox mnt/2026; chmod 750 mnt");
    mirror(&cluster, "~/usb");
    run("mount -o remount,size=64M small");
    extract("~/small/out").ok();
    run("diff -r first small/out");
    extract("~/small/out").code_is(3);
    assert_has(&run("cat small/out/QSFS-INCOMPLETE.txt"), &["inbox"]);

    // A file with the right size and time counted as extracted.
    run(
        "cp -a mnt copy; printf X | dd of=copy/2026/aa conv=notrunc status=none; touch -r mnt/2026/aa copy/2026/aa",
    );
    let report = json_of(&extract("~/copy --json").code_is(3), "extraction");
    assert_eq!(report["problem_count"], 1, "{report}");
    run("rm copy/2026/aa");
    extract("~/copy").ok();
    run("diff -r mnt copy");

    // An empty target gets the rights of the volume. Other directories keep theirs, and close what they would expose.
    run(
        "mkdir -m 755 empty; mkdir -pm 755 open/2026 private; chmod 700 private; touch open/2026/own private/own",
    );
    for target in ["~/empty", "~/open", "~/private"] {
        extract(target).ok();
    }
    let modes = run("stat -c %a empty empty/2026/aa open/2026 open/2026/aa private");
    let mode = run("stat -c %a mnt/2026/aa");
    assert_eq!(modes, format!("750\n{mode}755\n600\n700\n"));

    // After a run with problems, the owner closes a directory of it. A failed run for another state leaves no trace.
    run(
        "echo new | tee mnt/top > mnt/key; mkdir -m 750 mnt/docs again; touch mnt/docs/a; echo other > again/top",
    );
    mirror(&cluster, "~/usb");
    extract("~/again").code_is(3);
    run("chmod 700 again/docs; rm again/top");
    extract("~/again --state 1 nosuch").fails_naming(&["nosuch"]);
    extract("~/again").ok();
    assert_eq!(run("stat -c %a again/docs; cat again/top"), "700\nnew\n");

    // A later state has made a file private.
    run("chmod 600 mnt/key");
    mirror(&cluster, "~/usb");
    assert_has(&extract("~/again").code_is(3).stdout, &["key: not changed"]);
}
