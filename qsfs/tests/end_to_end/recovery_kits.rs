//! Recovery kits work after their metadata nodes were replaced; unpushed data of a fenced writer is listed and
//! exported; data of a deleted volume does not prevent a new one.

use crate::harness::{PROGRAM, dev_cluster};
use crate::manual_cluster::ManualCluster;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::binary::{Binary, CommandOutput};
use qsfs_jepsen_tests::dev_cluster::{shell, skip_reason};
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for, wait_for_success};
use std::fs::{self, File};
use std::path::Path;

/// Starts one metad, one agent with two backends, and the volume `early`, whose kit is `early.kit`.
fn start() -> ManualCluster {
    let mut cluster = ManualCluster::bootstrap("--heartbeat 300ms --lease-ttl 5s");
    cluster.join_agent("a1", "ams", 2, &[]);
    let kit = cluster.path("early.kit");
    let create = [
        "volume", "create", "early", "--policy", "1+1", "--kit", &kit,
    ];
    wait_for_success("a volume", || cluster.qsfs.run(create));
    cluster
}

impl ManualCluster {
    /// The binary with an empty home directory, as on a new machine.
    fn elsewhere(&self, home: &str) -> Binary {
        fs::create_dir(self.path(home)).unwrap();
        Binary::new(PROGRAM, self.path(home))
    }

    fn mount_early(&self, machine: &Binary, dir: &str, more: &[&str]) -> CommandOutput {
        let dir = self.path(dir);
        fs::create_dir_all(&dir).unwrap();
        machine.run([&["mount", "early", &dir], more].concat())
    }
}

/// A kit was written while there was one metadata node. After two more had joined and the first had died, the
/// kit did not find the healthy cluster, and `key export-kit` wrote the old address again.
#[test]
fn a_kit_works_after_its_metadata_nodes_were_replaced() {
    if skip_reason().is_some() {
        return;
    }
    let mut cluster = start();
    let early = cluster.path("early.kit");
    let late = cluster.path("late.kit");
    cluster.join_metad("m2", "par");
    cluster.join_metad("m3", "par");
    wait_for("three voters, and an agent that knows them", || {
        let output = cluster.qsfs.run(["metad", "members"]);
        let known = fs::read_to_string(cluster.path("a1") + "/agent.toml").unwrap_or_default();
        let voters =
            output.stdout.matches(" voter ").count() + output.stdout.matches(" leader ").count();
        let all = cluster.metads.iter().all(|metad| known.contains(metad));
        holds(
            voters == 3 && all,
            format!("{}{}{known}", output.stdout, output.stderr),
        )
    });
    let verified = cluster
        .qsfs
        .run(["key", "verify-kit", "--kit", &early])
        .ok();
    assert!(
        verified.stdout.contains("names only 1 of the 3") && verified.stdout.contains("export-kit"),
        "{verified:?}"
    );
    cluster
        .qsfs
        .run(["key", "export-kit", "early", "--kit", &late])
        .ok();
    let text = fs::read_to_string(&late).unwrap();
    assert!(cluster.metads.iter().all(|metad| text.contains(metad)));
    let token = cluster.qsfs.create_token("client");

    process::signal(cluster.daemons.pid("m1"), Signal::SIGKILL);
    cluster.qsfs.wait_for_leader();

    eprintln!("-- a machine that has only the old kit gets advice");
    let bare = cluster.elsewhere("bare");
    let refused = cluster.mount_early(&bare, "mnt1", &["--kit", &early, "--takeover"]);
    refused
        .code_is(13)
        .fails_naming(&[&cluster.metads[0], "--metad HOST:PORT"]);
    let refused = bare.run(["key", "verify-kit", "--kit", &early]);
    refused
        .code_is(13)
        .fails_naming(&[&cluster.metads[0], "--metad HOST:PORT"]);

    eprintln!("-- with the new kit it finds the cluster, and from then on with the old one too");
    bare.run(["key", "verify-kit", "--kit", &late]).ok();
    cluster
        .mount_early(&bare, "mnt1", &["--kit", &early, "--takeover"])
        .ok();
    bare.run(["umount", &cluster.path("mnt1")]).ok();
    let aged = bare.run(["key", "verify-kit", "--kit", &early]).ok();
    assert!(aged.stdout.contains("names only 1 of the 3"), "{aged:?}");

    eprintln!("-- as a client of the cluster it may use the old kit");
    let joined = cluster.elsewhere("joined");
    let token_file = cluster.path("client.token");
    fs::write(&token_file, token).unwrap();
    joined
        .run(["client", "join", "--token-file", &token_file])
        .ok();
    cluster
        .mount_early(&joined, "mnt2", &["--kit", &early])
        .ok();
    let third = cluster.path("third.kit");
    joined
        .run(["key", "export-kit", "early", "--kit", &third])
        .ok();
    joined.run(["umount", &cluster.path("mnt2")]).ok();
    assert!(
        fs::read_to_string(&third)
            .unwrap()
            .contains(&cluster.metads[2])
    );

    eprintln!("-- a kit whose nodes were all replaced is no good by itself");
    cluster.qsfs.run(["metad", "remove", "m1", "--apply"]).ok();
    let aged = cluster.qsfs.run(["key", "verify-kit", "--kit", &early]);
    aged.code_is(3)
        .fails_naming(&["were replaced", "export-kit"]);
}

/// A Windows editor or a mail program changes insignificant bytes of a kit. The kit, which may hold the only
/// copy of the key, then counted as damaged. So did cluster files and tokens.
#[test]
fn a_kit_changed_by_an_editor_or_mail_program_still_works() {
    let cluster = start();
    let kit = fs::read_to_string(cluster.path("early.kit")).unwrap();
    let utf16 = |text: &str| -> Vec<u8> {
        let units = text.replace('\n', "\r\n");
        let units = units.encode_utf16().flat_map(u16::to_le_bytes);
        [0xff, 0xfe].into_iter().chain(units).collect()
    };
    let changed = cluster.path("changed.kit");
    let verify = |bytes: &[u8]| {
        fs::write(&changed, bytes).unwrap();
        cluster.qsfs.run(["key", "verify-kit", "--kit", &changed])
    };
    let mailed = kit.replace('=', "=3D").replace('\n', "\r\n> ");
    for bytes in [
        utf16(&kit),
        mailed.into(),
        format!("{kit}\n# in the safe").into(),
    ] {
        verify(&bytes).ok();
    }
    let key = kit.find("\nkey = \"").unwrap() + 10;
    let damaged = format!("{}????{}", &kit[..key], &kit[key + 4..]);
    let output = verify(damaged.as_bytes()).code_is(3);
    assert!(output.stderr.contains("damaged (key)"), "{output:?}");
    assert!(!output.stderr.contains(&kit[key + 4..key + 20]));
    // A key without a matching checksum is not used.
    let copy = damaged.find("-----BEGIN QSFS").unwrap();
    verify(&damaged.as_bytes()[..copy])
        .code_is(1)
        .fails_naming(&["checksum"]);

    let joined = cluster.elsewhere("windows");
    let token_file = cluster.path("token.txt");
    fs::write(&token_file, utf16(&cluster.qsfs.create_token("client"))).unwrap();
    joined
        .run(["client", "join", "--token-file", &token_file])
        .ok();
    let file = cluster.path("windows") + "/.config/qsfs/cluster.toml";
    fs::write(&file, utf16(&fs::read_to_string(&file).unwrap())).unwrap();
    joined.run(["backend", "list"]).ok();
    if skip_reason().is_none() {
        fs::write(&changed, damaged).unwrap();
        cluster
            .mount_early(&joined, "mnt", &["--kit", &changed])
            .ok();
        joined.run(["umount", &cluster.path("mnt")]).ok();
    }
}

/// After an unmount, `dev start mount` reported that everything was running, because the old process was still
/// pushing.
#[test]
fn a_dev_mount_starts_again_after_an_unmount() {
    if !is_root_to("call umount(2)") {
        return;
    }
    let Some(cluster) = dev_cluster("--push-interval 1h") else {
        return;
    };
    let file = cluster.mount().join("file");
    fs::write(&file, vec![7; 30_000_000]).unwrap();
    // umount(8) does not push first, unlike `qsfs umount`.
    // A child that another test is starting can still have the file open.
    wait_for("the unmount", || nix::mount::umount(cluster.mount()));
    let output = cluster.dev(&["start", "mount"]);
    assert!(output.stdout.contains("started mount"), "{output:?}");
    assert_eq!(fs::metadata(&file).unwrap().len(), 30_000_000);
    cluster.on_mount(&["umount"], &[]).ok();
    let output = cluster.dev(&["start", "mount"]);
    assert!(output.stdout.contains("started mount"), "{output:?}");
    assert!(file.exists());
    let output = cluster.dev(&["start", "mount"]);
    assert!(output.stdout.contains("nothing to start"), "{output:?}");
}

/// Data that a client had not pushed before a takeover was moved aside by its next mount, without a message and
/// without a command to list it.
#[test]
fn unpushed_data_of_a_fenced_writer_is_listed() {
    if skip_reason().is_some() {
        return;
    }
    let cluster = start();
    let (old, state) = (cluster.path("old"), cluster.path("old-state"));
    // With a tail, the new writer would get these files.
    let mount_old = || {
        cluster.mount_early(
            &cluster.qsfs,
            "old",
            &["--state-dir", &state, "--tail-rate=off"],
        )
    };
    let fresh = mount_old().ok();
    assert!(!fresh.stderr.contains("not pushed"), "{fresh:?}");
    let nothing = cluster.qsfs.run(["cache", "status", &old]).ok();
    assert!(
        nothing.stdout.contains("kept aside: nothing"),
        "{nothing:?}"
    );
    let late = Path::new(&old).join("late");
    fs::write(&late, vec![7; 100_000]).unwrap();
    File::open(&late).unwrap().sync_all().unwrap();

    let kit = cluster.path("early.kit");
    let new = cluster.elsewhere("new-home");
    cluster
        .mount_early(&new, "new", &["--kit", &kit, "--takeover"])
        .ok();
    fs::write(cluster.path("new") + "/other", b"other").unwrap();
    new.run(["sync", &cluster.path("new")]).ok();
    cluster.qsfs.run(["umount", &old]).code_is(11);
    new.run(["umount", &cluster.path("new")]).ok();

    // The old process may still be running.
    let back = wait_for_success("the old client to be back", mount_old);
    for word in [
        "not pushed",
        "took over the volume",
        "cache status --state-dir",
    ] {
        assert!(back.stderr.contains(word), "{word}: {back:?}");
    }
    assert!(!late.exists() && Path::new(&old).join("other").exists());
    let listed = cluster.qsfs.run(["cache", "status", &old, "--json"]).ok();
    let listed: serde_json::Value = serde_json::from_str(&listed.stdout).unwrap();
    let kept = listed["cache"]["kept_aside"].as_array().unwrap();
    let bytes: u64 = kept.iter().filter_map(|file| file["bytes"].as_u64()).sum();
    assert!(
        bytes >= 100_000
            && kept
                .iter()
                .all(|file| file["written_ms"].as_u64() > Some(0)),
        "{listed}"
    );
    cluster.qsfs.run(["umount", &old]).ok();
    let listed = cluster
        .qsfs
        .run(["cache", "status", "--state-dir", &state])
        .ok();
    assert!(
        listed.stdout.contains(".data.") && listed.stdout.contains("aside/epoch-"),
        "{listed:?}"
    );
}

/// A client was offline while another took over the volume. Its unpushed data was kept, but there was no way to
/// restore the files.
#[test]
fn a_fenced_client_exports_its_unpushed_files() {
    if skip_reason().is_some() {
        return;
    }
    let cluster = start();
    let (old, state) = (cluster.path("old"), cluster.path("old-state"));
    // With a tail, the new writer would get these files.
    let mount_old = || {
        cluster.mount_early(
            &cluster.qsfs,
            "old",
            &["--state-dir", &state, "--tail-rate=off"],
        )
    };
    let export = |more: &[&str]| {
        let export = ["cache", "export", "--state-dir", &state];
        cluster.qsfs.run([&export, more].concat())
    };
    mount_old().ok();
    let nothing = cluster.qsfs.run(["cache", "export", &old]).ok();
    assert!(nothing.stdout.contains("nothing"), "{nothing:?}");
    // The file is pushed and evicted, then changed in one place.
    let inside = |line| shell(Path::new(&old), line);
    inside("mkdir album; seq 300000 > album/long; seq 9 > untouched");
    cluster.qsfs.run(["sync", &old]).ok();
    cluster.qsfs.run(["cache", "evict", &old, "--all"]).ok();
    inside(
        "printf changed | dd of=album/long bs=1 seek=1000000 conv=notrunc status=none
         mkdir -m 750 'a trip'; seq 50000 > 'a trip/notes'; ln 'a trip/notes' 'a trip/again'; ln -s notes 'a trip/link'
         truncate -s 5M holes; chmod 640 'a trip/notes'; touch -d 2001-02-03T04:05:06.789 'a trip/notes' 'a trip'",
    );
    let listing = "find . -mindepth 1 ! -name untouched \\( -type d -printf '%P/ %m %T@\\n' -o -printf '%P %m \
        %n %s %l %T@\\n' \\) | sort
        find . -type f ! -name untouched -print0 | sort -z | xargs -0 sha256sum";
    let before = inside(listing);
    // The listing has fetched the long file, but the export must get its unchanged parts from the backends.
    cluster.qsfs.run(["cache", "evict", &old, "--all"]).ok();
    let (pid, _) = process::all_naming(Path::new(&state)).remove(0);
    process::signal(pid, Signal::SIGKILL);
    process::wait_until_ended(pid);
    process::unmount_lazily(Path::new(&old));

    // The new writer must keep its lease through a stall, because the old one is expected to be refused.
    let long_lease = ["metad", "settings", "--lease-ttl", "30s"];
    cluster.qsfs.run(long_lease).ok();
    let new = cluster.elsewhere("new-home");
    let kit = cluster.path("early.kit");
    cluster
        .mount_early(&new, "new", &["--kit", &kit, "--takeover"])
        .ok();
    fs::write(cluster.path("new") + "/other", b"other").unwrap();
    new.run(["sync", &cluster.path("new")]).ok();

    eprintln!("-- the old one cannot mount yet, and has its files");
    mount_old().code_is(11);
    let listed = export(&[]).ok();
    for word in ["album/long", "a trip/", "a trip/notes", "holes", "--to DIR"] {
        assert!(listed.stdout.contains(word), "{word}: {listed:?}");
    }
    assert!(!listed.stdout.contains("untouched"), "{listed:?}");
    let early = cluster.path("early-export");
    export(&["--to", &early]).ok();
    assert_eq!(
        shell(Path::new(&format!("{early}/epoch-1")), listing),
        before
    );

    eprintln!("-- and has them from aside when it is a client again");
    new.run(["umount", &cluster.path("new")]).ok();
    mount_old().ok();
    assert!(!Path::new(&old).join("holes").exists());
    let late = cluster.path("late-export");
    let output = cluster
        .qsfs
        .run(["cache", "export", &old, "--to", &late])
        .ok();
    assert!(output.stdout.contains("kept aside"), "{output:?}");
    assert_eq!(
        shell(Path::new(&format!("{late}/epoch-1")), listing),
        before
    );
    cluster.qsfs.run(["umount", &old]).ok();

    eprintln!("-- nothing is written over, and that is said");
    fs::write(format!("{late}/epoch-1/holes"), "mine").unwrap();
    let output = export(&["--to", &late, "--json"]).code_is(3);
    assert!(
        output.stderr.contains("holes: a different file"),
        "{output:?}"
    );
    assert!(output.stdout.contains("\"known\": 4"), "{output:?}");
    assert_eq!(fs::read(format!("{late}/epoch-1/holes")).unwrap(), b"mine");
}

/// After a volume was deleted and created again under the same name, it could not be mounted, and the error
/// only showed two ids.
#[test]
fn a_recreated_volume_mounts_with_the_old_state_directory() {
    if skip_reason().is_some() {
        return;
    }
    let cluster = start();
    let dir = cluster.path("mnt");
    let state = cluster.path("state");
    let mount = || cluster.mount_early(&cluster.qsfs, "mnt", &["--state-dir", &state]);
    mount().ok();
    fs::write(format!("{dir}/old"), "old").unwrap();
    cluster.qsfs.run(["umount", &dir]).ok();
    cluster.qsfs.run(["volume", "rm", "early", "--apply"]).ok();
    let kit = cluster.path("anew.kit");
    let create = [
        "volume", "create", "early", "--policy", "1+1", "--kit", &kit,
    ];
    cluster.qsfs.run(create).ok();
    mount().ok();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    fs::write(format!("{dir}/new"), "new").unwrap();
    cluster.qsfs.run(["umount", &dir]).ok();
    mount().ok();
    assert_eq!(fs::read(format!("{dir}/new")).unwrap(), b"new");
    cluster.qsfs.run(["umount", &dir]).ok();
    let mut kept = fs::read_dir(&state).unwrap().map(|entry| entry.unwrap());
    let kept = kept.find(|entry| entry.file_name().to_string_lossy().starts_with("deleted-"));
    assert!(kept.unwrap().path().join("volume.kit").exists());
}
