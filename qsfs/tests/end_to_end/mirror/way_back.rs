//! `qsfs recover mirror`, which makes a working cluster from a mirror and the kit.

use super::bucket::{credentials_text, start_gateway};
use super::proxy::{FaultyProxy, ProxyMode};
use super::{Background, KIT, SMALL, json_of, mirror};
use crate::filled_cluster::assert_has;
use crate::harness::{patient_cluster, patient_three_locations};
use crate::homes::machine::{INIT, Site, join};
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::losses::Loss;
use qsfs_jepsen_tests::tree::{self, TreeOptions};
use qsfs_jepsen_tests::wait::{holds, wait_for, wait_for_success};
use std::collections::BTreeSet;
use std::fs;

#[test]
fn a_mirror_and_a_paper_kit_make_a_cluster_that_continues_the_mirror() {
    let Some(site) = Site::new() else {
        return;
    };
    let run = |line: &str| shell(site.base(), line);
    let [mut lost, mut new, mut second, mut desktop] =
        ["lost", "new", "second", "desktop"].map(|name| site.machine(name));
    lost.set_up_server(INIT);
    desktop.set_up("join --kit ~/photos.kit --mount @-mount", "is set up");
    let options = TreeOptions {
        files: 60,
        file_bytes_max: 50_000,
        large_bytes: 5 << 20,
    };
    for dir in [lost.mount(), site.base().join("expected")] {
        tree::build(&dir.join("tree"), 7, options).unwrap();
    }
    run("chmod 700 lost-mount; seq 100000 | tee draft > lost-mount/report");
    lost.run("snapshot create photos early").ok();
    run("seq 5 200000 | tee final > lost-mount/report");
    lost.run("mirror photos ~/usb").ok();
    let paper = lost.run("key print-kit --kit ~/photos.kit").ok().stdout;
    fs::write(site.base().join("paper.txt"), paper).unwrap();

    let recover = "recover mirror ~/usb --kit ~/paper.txt --location par --disk @/a=1GiB --disk @/b=1GiB --mount \
        @-mount";
    run_within(&mut new.command(recover), COMMAND_DEADLINE).fails_naming(&["still answers"]);
    lost.power_off();
    desktop.power_off();
    let token = new.set_up_server(recover);
    run("cmp final new-mount/report; cmp draft new-mount/.snapshots/early/report");
    assert_eq!(run("stat -c %a new-mount"), "700\n");
    run("diff -r --no-dereference expected/tree new-mount/tree");
    new.qsfs.wait_status("no finding", |status| {
        status.volumes[0].below_policy == 0 && status.volumes[0].datafiles > 0
    });
    new.run("fsck photos").ok();

    run("head -c 300K /dev/urandom > new-mount/later");
    let copied = json_of(&new.run("mirror photos ~/usb --json").ok(), "mirror");
    assert_eq!(copied["states"], 2);
    assert!(
        copied["copied_bytes"].as_u64() < Some(400 << 10),
        "{copied}"
    );

    // The former kit opens the new disks and the continued mirror, and lets a second home join.
    for (from, to) in [("~/usb", "mirrored"), ("@/a", "stored")] {
        new.run(&format!(
            "extract --kit ~/photos.kit --from {from} --to ~/{to}"
        ))
        .ok();
        run(&format!(
            "cmp new-mount/later {to}/later; cmp final {to}/report"
        ));
    }
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/format.md");
    run(&format!(
        "cmp {page} usb/*/qsfs-format.md; cmp {page} new/a/qsfs/qsfs-format.md"
    ));
    second.set_up_server(&join(&token, "ams"));
    second.wait_to_read("report", &run("cat final"));

    new.run("key export-kit photos --kit ~/renewed.kit").ok();
    desktop.set_up("join --kit ~/renewed.kit --mount @-mount", "is set up");
    desktop.wait_to_read("report", &run("cat final"));

    // The lost machine was only off. Its copier must not take the mirror back.
    lost.power_on();
    wait_for("the refusal", || {
        let copied = lost.run("mirror photos ~/usb");
        holds(
            copied.code == 11 && copied.stderr.contains("another cluster"),
            copied.stderr,
        )
    });
    lost.power_off();

    // A container repeats its command at every start, long after the mirror was unplugged.
    new.shut_down();
    let other_state = format!("{recover} --state 1");
    run_within(&mut new.command(&other_state), COMMAND_DEADLINE).fails_naming(&["another state"]);
    run("mv usb drawer; rm paper.txt");
    new.power_on();
    new.wait_to_read("report", &run("cat final"));
}

/// In the foreground, the refusal ended the new cluster, so that no further machine could join it.
#[test]
fn a_recovery_in_the_foreground_waits_for_room() {
    let Some(site) = Site::new() else {
        return;
    };
    let [mut lost, mut new, mut second] = ["lost", "new", "second"].map(|name| site.machine(name));
    lost.set_up_server(INIT);
    shell(
        site.base(),
        "head -c 150M /dev/urandom | tee film > lost-mount/film",
    );
    lost.run("mirror photos ~/usb").ok();
    lost.power_off();
    new.start("recover mirror ~/usb --kit ~/photos.kit --location ams --disk @/a=128MiB --disk @/b=128MiB --mount \
        @-mount");
    wait_for("the lack of room", || {
        let log = fs::read_to_string(site.base().join("new.log")).unwrap();
        holds(log.contains("this command waits"), log)
    });
    let token = new.run("token create --role metad").ok().stdout;
    let join = format!(
        "join {} --location ams --disk @/a=1GiB --disk @/b=1GiB",
        token.trim()
    );
    second.set_up(&join, "is set up");
    wait_for("the volume", || {
        holds(new.mount().join("film").exists(), "it is not mounted")
    });
    shell(site.base(), "cmp film new-mount/film");
}

/// `qsfs init` refused the machine for good.
#[test]
fn a_machine_whose_recovery_was_given_up_gets_a_new_volume() {
    let Some(site) = Site::new() else {
        return;
    };
    let run = |line: &str| shell(site.base(), line);
    let [mut lost, mut new] = ["lost", "new"].map(|name| site.machine(name));
    lost.set_up_server(INIT);
    run("seq 100000 > lost-mount/report");
    lost.run("mirror photos ~/usb").ok();
    lost.power_off();
    run("rm usb/*/objects/*/data-*");
    let machine = "--location ams --disk @/a=1GiB --disk @/b=1GiB --mount @-mount";
    let fails = |line: &str| {
        run_within(
            &mut new.command(&format!("{line} {machine}")),
            COMMAND_DEADLINE,
        )
    };
    fails("recover mirror ~/usb --kit ~/photos.kit").code_is(14);
    for line in ["init", "init --volume photos"] {
        fails(line).fails_naming(&["--volume with another name"]);
    }
    new.set_up_server(&format!("init --volume fresh {machine}"));
    run("echo new > new-mount/letter");
    new.run("sync @-mount").ok();
    new.run("volume rm photos --now --apply").ok();
    new.shut_down();
    new.power_on();
    new.wait_to_read("letter", "new\n");
}

/// Returns a cluster with 24 files of 1 MiB, and an empty one that has the directory of the first as `~/source`.
fn two_clusters() -> Option<(DevCluster, DevCluster)> {
    let source = patient_cluster(&format!("{SMALL} --datafile-size 1MiB"))?;
    let other = patient_cluster(SMALL)?;
    source.stop_snapshot_schedule();
    std::os::unix::fs::symlink(source.base(), other.base().join("source")).unwrap();
    shell(
        source.base(),
        "head -c 24M /dev/urandom | split -b 1M - mnt/photo-",
    );
    source.sync_in_full();
    Some((source, other))
}

const RECOVER: &str = "recover mirror --kit ~/source/dev/volume.kit --volume back";

#[test]
fn an_interrupted_recovery_continues_and_downloads_each_object_once() {
    let Some((source, other)) = two_clusters() else {
        return;
    };
    let run = |line: &str| shell(other.base(), line);
    let provider = patient_cluster(SMALL).unwrap();
    let (gateway, key) = start_gateway(&provider);
    let server = gateway.url.trim_start_matches("http://");
    let proxy = FaultyProxy::start(server);
    fs::write(
        source.base().join("direct.ini"),
        credentials_text(server, &key),
    )
    .unwrap();
    let access = credentials_text(&proxy.address.to_string(), &key);
    fs::write(other.base().join("bucket.ini"), access).unwrap();
    let direct = "s3://copies --credentials ~/direct.ini";
    let datafiles = mirror(&source, direct)["copied_objects"].as_u64().unwrap();
    let stored = || {
        let volumes = other.status().unwrap().volumes;
        let found = volumes.into_iter().find(|volume| volume.name == "back");
        found.map_or(0, |volume| volume.datafiles)
    };

    let bucket = "s3://copies --credentials ~/bucket.ini";
    other
        .run(&format!(
            "recover mirror {bucket} --kit ~/source/dev/volume.kit"
        ))
        .fails_naming(&["--volume NAME"]);
    let recover = format!("{RECOVER} {bucket}");
    proxy.set_mode(ProxyMode::HangsAfterData(12));
    let killed = Background::qsfs(&other, "killed", &recover);
    wait_for("some datafiles", || holds(stored() >= 8, killed.log()));
    drop(killed);
    proxy.set_mode(ProxyMode::Faithful);

    // The half of a volume is not served, but the mirror is.
    assert_eq!(other.wait_finding("RECOVERY_UNFINISHED"), ["back"]);
    run("mkdir back");
    other
        .run("mount back ~/back --kit ~/source/dev/volume.kit")
        .fails_naming(&["export-kit"]);
    other
        .run(&format!(
            "mount dev ~/back --kit ~/source/dev/volume.kit --from {bucket}"
        ))
        .ok();
    run("cmp source/mnt/photo-ax back/photo-ax");
    other.run("umount ~/back").ok();

    let before = stored();
    proxy.take_traffic();
    assert_has(&other.run(&recover).ok().stdout, &["only a rehearsal"]);
    let traffic = proxy.take_traffic();
    let downloads = traffic
        .requests
        .iter()
        .filter(|line| line.contains("/data-"));
    let objects: BTreeSet<_> = downloads.collect();
    assert!(before < datafiles && objects.len() as u64 <= datafiles - before);
    let allowed_bytes = objects.len() * ((1 << 20) + 20_000) + 200_000;
    assert!(traffic.downloaded_bytes < allowed_bytes, "{traffic:?}");
    assert_eq!(stored(), datafiles);
    other
        .run(&recover)
        .fails_naming(&["has this volume already"]);

    other.run("mount back ~/back").ok();
    run("diff -r source/mnt back");
    other.run("umount ~/back").ok();
    other.run(&format!("mirror back {bucket}")).ok();
    assert_eq!(proxy.take_traffic().count("PUT", "/data-"), 0);
}

#[test]
fn a_further_mirror_supplies_a_lost_object_and_a_loss_needs_consent() {
    let Some((source, other)) = two_clusters() else {
        return;
    };
    let run = |line: &str| shell(other.base(), line);
    mirror(&source, "~/usb");
    // The first mirror has lost two objects, and a bit of a third. The second mirror has lost one of them too.
    run("cp -a source/usb one; cp -a source/usb two; cd one; set -- $(find . -name 'data-*' -size +1000k)
         rm $1 $2 ../two/$1; printf XXXX | dd of=$3 bs=1 seek=500000 conv=notrunc status=none");
    other
        .run(&format!("{RECOVER} ~/one"))
        .code_is(14)
        .fails_naming(&["lost 3 datafiles", "--accept-loss"]);
    // The disk decays further. The next attempt released what it no longer listed, although that was the last copy.
    run("cp -a one worn; rm worn/*/lists/*; find worn -name 'data-*' -delete");
    let stored = || {
        let mut volumes = other.status().unwrap().volumes.into_iter();
        volumes.find(|one| one.name == "back").unwrap().datafiles
    };
    let before = stored();
    other.run(&format!("{RECOVER} ~/worn")).code_is(14);
    assert!(before > 10 && stored() == before);
    other
        .run(&format!("{RECOVER} ~/one ~/two"))
        .code_is(14)
        .fails_naming(&["lost 1 datafile "]);
    let accepted = other
        .run(&format!("{RECOVER} ~/one ~/two --accept-loss"))
        .ok();
    assert_has(&accepted.stdout, &["without 1 datafile"]);
    let status = other.run("status").stdout;
    assert_has(&status, &["DATA_UNREADABLE back"]);

    // The next mirror knows of the loss, and so does a recovery from it.
    other
        .run("mirror back ~/three")
        .code_is(14)
        .fails_naming(&["incomplete"]);
    let listed = other.run("extract --kit ~/source/dev/volume.kit --from ~/three --list");
    assert_has(&listed.stdout, &["  incomplete\n"]);
    run("cp -r source/usb whole; rm two/*/lists/*");
    let third = patient_cluster(SMALL).unwrap();
    let base = other.base().display();
    for (target, loss) in [("three", "lost 1 datafile "), ("two", "lost a list")] {
        let line = format!(
            "recover mirror {base}/{target} --kit {base}/source/dev/volume.kit --volume back"
        );
        third.run(&line).code_is(14).fails_naming(&[loss]);
    }
    third
        .run(&format!("mirror back {base}/whole"))
        .code_is(3)
        .fails_naming(&["recover mirror"]);
    drop(third);

    run("mkdir back");
    other.run("mount back ~/back").ok();
    let unreadable = "for file in source/mnt/*; do cmp -s $file back/${file##*/} || echo; done";
    assert!((1..=2).contains(&run(unreadable).len()));
    other
        .run("fsck back --repair --from ~/source/usb --accept-loss --apply")
        .ok();
    wait_for("the repair", || {
        holds(run(unreadable).is_empty(), "a file is unreadable")
    });
    wait_for_success("a complete state", || other.run("mirror back ~/four"));
    other.run("umount ~/back").ok();
}

/// The writer took the recovery for a restore of the metadata, and pushed its later journals again. In its own
/// cluster, it could not mount the volume at all, and neither could anybody if the state had a retired key.
#[test]
fn a_former_writer_keeps_its_later_work_aside() {
    let Some(cluster) = patient_cluster(&format!("{SMALL} --tombstone-grace 1s")) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    run("echo first > mnt/report");
    mirror(&cluster, "~/usb");
    cluster
        .run("key rotate ~/mnt --new-kit ~/new.kit --apply")
        .ok();
    cluster.run("key reencrypt ~/mnt --new-kit ~/new.kit").ok();
    run("echo second > mnt/report");
    mirror(&cluster, "~/usb");
    run("echo unmirrored > mnt/later");
    cluster.run("umount ~/mnt").ok();

    let recover = "recover mirror ~/usb --kit ~/new.kit --state 1";
    cluster.run("volume rm dev --apply").ok();
    cluster.run(recover).fails_naming(&["qsfs volume undelete"]);
    cluster.run("volume rm dev --now --apply").ok();
    wait_for_success("the recovery", || cluster.run(recover));
    let state = "--kit ~/new.kit --state-dir ~/dev/mount/data";
    cluster.run(&format!("mount dev ~/mnt {state}")).ok();
    run("grep -rq --include '*log' 'accepts data with retired keys again' .");
    run("echo third > mnt/third");
    cluster.sync();
    assert_eq!(run("ls mnt; cat mnt/report"), "report\nthird\nfirst\n");
    cluster.run("umount ~/mnt").ok();
    // The journals between the recovered state and the checkpoint of the re-encryption are gone.
    cluster
        .run("cache export --to ~/saved --state-dir ~/dev/mount/data")
        .code_is(3);
    assert_eq!(
        run("cat saved/*/report saved/*/later"),
        "second\nunmirrored\n"
    );
}

/// With a kit that retires the former key, a recovery from the disks left out the states from before the re-encryption.
#[test]
fn retained_states_with_a_retired_key_survive_the_loss_of_the_metadata() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.shell("echo early > mnt/letter");
    cluster.run("sync ~/mnt").ok();
    cluster.run("volume set files --retain 30d --apply").ok();
    cluster.shell("rm mnt/letter");
    cluster
        .run("key rotate ~/mnt --new-kit ~/new.kit --apply")
        .ok();
    cluster.run("key reencrypt ~/mnt --new-kit ~/new.kit").ok();
    cluster.run("umount ~/mnt").ok();
    cluster.shell("cp new.kit files.kit");
    wait_for("a label that the new kit opens", || {
        let listed = cluster.run(&format!(
            "extract --kit ~/new.kit --from ~/{} --from ~/{} --list --json",
            cluster.agents[0], cluster.agents[1]
        ));
        let states = json_of(&listed.ok(), "listing")["states"].take();
        holds(states[0]["name"] == "1", states)
    });
    cluster.cause(&Loss {
        metads: vec![0, 1, 2],
        ..Loss::default()
    });
    let (agent, node) = (&cluster.agents[0], cluster.metad_options(0));
    cluster
        .run(&format!(
            "recover --from-backends ~/{agent}/a --kit ~/new.kit {node} --apply"
        ))
        .ok();
    cluster.serve_first_metad();
    wait_for_success("the retained state", || {
        cluster.run("mount files@1 ~/mnt -o retained --kit ~/new.kit")
    });
    assert_eq!(cluster.shell("cat mnt/letter"), "early\n");
    cluster.run("umount ~/mnt").ok();

    // A rollback undoes the rotation. The re-encryption found nothing to do, and claimed a retirement.
    let node = cluster.path("m0");
    let rollback = format!(
        "--local-admin={} volume rollback files 1 --apply",
        node.display()
    );
    wait_for_success("the rollback", || cluster.run(&rollback));
    wait_for_success("the writer", || {
        cluster.run("mount files ~/mnt --kit ~/new.kit")
    });
    cluster
        .run("key reencrypt ~/mnt --new-kit ~/new.kit")
        .fails_naming(&["qsfs key rotate"]);
    cluster
        .run("key rotate ~/mnt --new-kit ~/third.kit --apply")
        .ok();
    cluster
        .run("key reencrypt ~/mnt --new-kit ~/third.kit")
        .ok();
    cluster.run("umount ~/mnt").ok();
}

/// A thief has a former kit, and can write to the mirror. A cluster of the thief adds a state to it.
#[test]
fn a_former_key_forges_nothing_after_a_reencryption() {
    let Some((owner, thief)) = two_clusters() else {
        return;
    };
    let run = |line: &str| shell(owner.base(), line);
    run("rm mnt/photo-a[b-z]; echo genuine > mnt/will");
    mirror(&owner, "~/usb");
    thief.run(&format!("{RECOVER} ~/source/usb")).ok();

    owner
        .run("key rotate ~/mnt --new-kit ~/new.kit --apply")
        .ok();
    run("cp new.kit rotated.kit");
    let without_kit = owner.run("key reencrypt ~/mnt").ok();
    assert_has(&without_kit.stderr, &["--new-kit"]);
    owner.run("key reencrypt ~/mnt --new-kit ~/new.kit").ok();
    let paper = owner.run("key print-kit --kit ~/new.kit").ok().stdout;
    fs::write(owner.base().join("paper.txt"), paper).unwrap();
    mirror(&owner, "~/usb");

    shell(thief.base(), "mkdir back");
    thief.run("mount back ~/back").ok();
    shell(thief.base(), "echo forged > back/will");
    thief.run("snapshot create ~/back 2025").ok();
    thief.run("mirror back ~/source/usb").ok();
    thief.run("umount ~/back").ok();

    let will = |options: &str| {
        run("rm -rf out");
        let code = owner.run(&format!("extract {options} --to ~/out")).code;
        (code, run("cat out/will || true"))
    };
    let forged = (0, "forged\n".to_owned());
    assert_eq!(will("--kit ~/rotated.kit --from ~/usb"), forged);
    assert_eq!(
        will("--kit ~/new.kit --from ~/usb --trust-former-keys"),
        forged
    );
    let disks = format!("--from ~/dev --from {}", thief.data().display());
    for kit in ["new.kit", "paper.txt"] {
        for from in ["--from ~/usb", "--from ~/usb --from ~/dev", &disks] {
            let (code, text) = will(&format!("--kit ~/{kit} {from}"));
            assert!(
                text == "genuine\n" || (code != 0 && text.is_empty()),
                "{from}: {code} {text}"
            );
        }
    }
    let genuine = (0, "genuine\n".to_owned());
    assert_eq!(will("--kit ~/new.kit --from ~/dev"), genuine);
    assert_eq!(will("--kit ~/new.kit --from ~/usb --state 1"), genuine);
    assert_eq!(will(&format!("{KIT} --from ~/usb --state 1")), genuine);
    run("mkdir view");
    let from = "~/view --kit ~/new.kit --from ~/usb";
    owner
        .run(&format!("mount dev {from}"))
        .fails_naming(&["--trust-former-keys"]);
    assert_ne!(owner.run(&format!("mount dev@2025 {from}")).code, 0);
    let third = patient_cluster(SMALL).unwrap();
    let base = owner.base().display();
    third
        .run(&format!(
            "recover mirror {base}/usb --kit {base}/new.kit --volume back"
        ))
        .fails_naming(&["--trust-former-keys"]);
}
