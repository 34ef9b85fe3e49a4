//! The visible folder with the snapshots by their local dates.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::dev_cluster::shell;

/// A zone whose time is never that of UTC.
const ZONE: &str = "LOCAL-5:30";

#[test]
fn the_folder_shows_local_dates_and_hides_the_snapshots_from_tree_walks() {
    let Some(cluster) = patient_cluster("") else {
        return;
    };
    cluster.stop_snapshot_schedule();
    cluster.run("umount ~/mnt").ok();
    for (round, options) in ["", "--shared"].into_iter().enumerate() {
        let dir = cluster.scratch("family");
        let mut mount = cluster.binary().command();
        mount.args(cluster.words(&format!(
            "mount dev ~/family --kit ~/dev/volume.kit --state-dir ~/state {options}"
        )));
        run_within(mount.env("TZ", ZONE), COMMAND_DEADLINE).ok();
        shell(
            &dir,
            &format!("mkdir -p docs; echo old{round} > docs/letter"),
        );
        cluster
            .run(&format!("snapshot create ~/family round{round}"))
            .ok();
        shell(&dir, "rm docs/letter");
        for place in ["~/family", "~/family/docs"] {
            cluster
                .run(&format!("snapshot directory {place} --show Earlier"))
                .ok();
        }
        let listed: serde_json::Value =
            serde_json::from_str(&cluster.run("snapshot list ~/family --json").ok().stdout)
                .unwrap();
        let made_s = listed["snapshots"][round]["created_ms"].as_u64().unwrap() / 1_000;
        let name = shell(
            &dir,
            &format!("TZ={ZONE} date -d @{made_s} '+%F %H.%M round{round}'"),
        );
        assert!(shell(&dir, "ls Earlier/").ends_with(&name));
        let name = name.trim();
        let read = shell(
            &dir,
            &format!("cat 'Earlier/{name}/docs/letter' 'docs/Earlier/{name}/letter'"),
        );
        assert_eq!(read, format!("old{round}\n").repeat(2));

        assert_eq!(
            shell(&dir, "find . | sort"),
            ".\n./Earlier\n./docs\n./docs/Earlier\n"
        );
        assert_eq!(
            shell(
                &dir,
                "find Earlier/ -name letter; du -a Earlier/ | grep letter || true"
            ),
            ""
        );
        assert_eq!(
            shell(
                &dir,
                "cp Earlier/.plexignore copy; cat copy Earlier/.ignore; rm copy"
            ),
            "*\n*\n"
        );
        assert_eq!(shell(&dir, "ls .snapshots | grep date || true"), "");
        let refused = "touch Earlier/new || rm Earlier/.ignore || (echo > Earlier/.ignore) || chmod 777 \
                       Earlier/ || echo refused";
        assert_eq!(shell(&dir, refused), "refused\n");
        cluster.run("umount ~/family").ok();
    }
}

#[test]
fn a_full_volume_says_how_much_its_snapshots_hold() {
    let Some(cluster) = patient_cluster("") else {
        return;
    };
    shell(cluster.mount(), "head -c 20M /dev/urandom > film");
    cluster.run("snapshot create ~/mnt before").ok();
    shell(cluster.mount(), "rm film");
    cluster.run("sync ~/mnt").ok();
    cluster.run("volume set dev --storage-limit 42MiB").ok();
    cluster.wait_finding("VOLUME_FULL");
    let status = cluster.status().unwrap();
    assert!(status.volumes[0].snapshot_bytes >= 20 << 20, "{status:?}");
}
