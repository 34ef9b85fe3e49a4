//! A volume whose policy names no location stays where it began.

use super::machine::{Machine, Site};
use super::uneven_disks::{INIT, disks, finding, wait_for_df, write};
use crate::filled_cluster::assert_has;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_proto::status::{FindingKind, Status};

fn shards_at(status: &Status, location: &str) -> u64 {
    let there = status
        .backends
        .iter()
        .filter(|one| one.location == location);
    there.map(|one| one.shards).sum()
}

/// Three disks at 2+1 that are a third full, and a larger second home that has joined since.
fn joined(site: &Site) -> [Machine; 2] {
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let token = ams.set_up_server(&format!("{INIT}{}", disks(&ams, &[128, 128, 128])));
    ams.run(
        "metad settings --scrub-interval 15s --tombstone-grace 2s --down-after 8s --lost-after 10s",
    )
    .ok();
    write(&ams, "old", 80);
    ams.run("sync @-mount").ok();
    par.set_up_server(&format!(
        "join {token} --location par{}",
        disks(&par, &[512, 512, 512])
    ));
    ams.qsfs.wait_status("the new disks", |status| {
        status
            .backends
            .iter()
            .filter(|one| one.state == "up")
            .count()
            == 6
    });
    [ams, par]
}

/// Pushes and rebalancing used the new home at once, so the files depended on a machine that was to protect them.
#[test]
fn a_volume_uses_a_home_that_has_joined_only_when_its_owner_asks() {
    let Some(site) = Site::new() else { return };
    let [ams, mut par] = joined(&site);
    write(&ams, "new", 20);
    ams.run("sync @-mount").ok();
    ams.run("volume set photos --policy 1+1 --survive location=0 --apply")
        .ok();
    let status = ams
        .qsfs
        .wait_status("re-encoding", |status| status.volumes[0].to_reencode == 0);
    assert_eq!(shards_at(&status, "par"), 0);
    assert_eq!(status.volumes[0].depends_on, ["ams"]);
    assert_has(&status.volumes[0].survives, &["stays at ams"]);
    assert_eq!(
        status.volumes[0].capacity.as_ref().unwrap().total_bytes >> 20,
        192
    );
    wait_for_df(&ams, 60..=92);
    for line in [
        "volume set photos --policy 4+1 --apply",
        "volume set photos --locations fra --apply",
    ] {
        assert_ne!(ams.run(line).code, 0, "{line}");
    }

    let plan = ams.run("volume set photos --locations all").ok().stdout;
    assert_has(&plan, &["spread over ams and par", "will hold 960 MiB"]);
    let plan = ams.run("volume set photos --locations par --apply").ok();
    assert_has(&plan.stdout, &["a push from ams will upload about 2.0"]);
    ams.qsfs.wait_status("the move", |status| {
        shards_at(status, "ams") == 0 && status.volumes[0].depends_on == ["par"]
    });
    wait_for_df(&ams, 550..=668);
    ams.run("volume set photos --locations ams --apply").ok();
    ams.qsfs
        .wait_status("the return", |status| shards_at(status, "par") == 0);

    let created = |options: &str| ams.run(&format!("volume create {options}")).ok().stdout;
    assert_has(
        &created("films --policy 2+1 --kit ~/films.kit"),
        &["stays at ams"],
    );
    assert_has(
        &created("games --locations par --kit ~/games.kit"),
        &["policy 2+1", "stays at par"],
    );
    assert_has(
        &created("music --policy 5+1 --kit ~/music.kit"),
        &["spread over ams and par"],
    );

    par.power_off();
    ams.run("extract --kit ~/photos.kit --from @/0 --from @/1 --from @/2 --to @/out")
        .ok();
    shell(&ams.dir(), "cmp old out/old; cmp new out/new");
}

#[test]
fn a_rebuild_without_room_at_home_goes_elsewhere_until_the_disk_is_replaced() {
    let Some(site) = Site::new() else { return };
    let [ams, _par] = joined(&site);
    let refused = ams.run("backend drain 1 --apply");
    assert_has(&refused.stderr, &["The volume stays at ams"]);

    shell(&ams.dir(), "mv 0 dead");
    ams.qsfs.wait_status("the rebuild", |status| {
        status.backends[0].shards == 0 && finding(status, FindingKind::DataOutside).is_some()
    });
    write(&ams, "new", 8);
    ams.run("sync @-mount").ok();

    ams.run("backend replace 1 @/a/qsfs=128MiB --data @/data/agent --apply")
        .ok();
    ams.qsfs.wait_status("the return", |status| {
        shards_at(status, "par") + status.volumes[0].to_reencode == 0
            && finding(status, FindingKind::DataOutside).is_none()
    });
    ams.run("extract --kit ~/photos.kit --from @/1 --from @/a --to @/out")
        .ok();
    shell(&ams.dir(), "cmp old out/old; cmp new out/new");
}
