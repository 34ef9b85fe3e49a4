//! Disks of any sizes give all their space, and the status says what is lacking.

use super::steps::ensure_has;
use super::{KIB, MIB, NOTED_AFTER, homes_with_one_kit};
use crate::owner::{MINI, NAS, Owner, PHOTOS, Without};
use crate::status::commands_in;
use crate::violation::{Verdict, ensure};

/// New files stopped surviving a fire once the smaller disk of the second home was full, and `df` offered more still.
pub(super) fn two_uneven_homes_hold_what_df_says_and_then_ask_for_a_disk(
    owner: &mut Owner,
) -> Verdict {
    owner.disks_per_server = 3;
    owner.begin("=128MiB", "")?;
    owner.disks_per_server = 2;
    owner.add_home_with("=128MiB =32MiB", "")?;
    owner.set_uplink(100);
    let plan = [
        "will hold 160 MiB",
        "will cross the internet",
        "each location will have all data",
    ];
    owner.expect(
        NAS,
        "volume set photos --policy 2+2 --survive location=1 --apply",
        &plan,
    )?;
    ensure_has(
        &owner.household.run(NAS, "status --all").stdout,
        &["cannot use 224 MiB", "another 224 MiB at parents"],
    )?;
    let offered = owner.wait_for_df(145..=150)?;
    owner.copy_in(1, (offered - 2) * MIB)?;
    owner.sync(false)?;

    // Until the next measurement of the disks, the last pushes may count twice.
    owner.household.wait(NOTED_AFTER);
    owner.copy_in(1, 32 * MIB)?;
    owner.sync(true)?;
    owner.wait_for_df(0..=0)?;
    ensure_has(
        &owner.wait_for_finding(NAS, "DISK_NEEDED")?,
        &["Add a disk at parents,"],
    )?;
    let disk = owner.add_disk(MINI)?;
    owner.expect(
        MINI,
        &format!("backend attach {disk}/qsfs=224MiB --apply"),
        &[],
    )?;
    owner.wait_for_status(NAS, "the policy", |status| {
        status.volumes[0].below_policy == 0 && !status.has("DISK_NEEDED")
    })?;
    owner.demand(PHOTOS, Without::Home(NAS), owner.photos(PHOTOS))?;
    // Neither the leader nor the mount then knows the free space of the absent home.
    owner.cut_power(MINI);
    owner.restart(NAS)?;
    owner.wait_for_df(150..=190).map(drop)
}

pub(super) fn three_disks_take_five_shards_and_survive_a_home(owner: &mut Owner) -> Verdict {
    owner.disks_per_server = 1;
    owner.begin("=128MiB", "")?;
    owner.set_uplink(100);
    owner.copy_in(1, 16 * MIB)?;
    owner.sync(false)?;
    // A repair would bring one of the two copies to another home, which would then have less to fetch.
    owner.expect(NAS, "heal pause", &[])?;
    owner.add_home_with("=128MiB", "")?;
    owner.add_home_with("=64MiB", "")?;
    let plan = [
        "policy 3+2",
        "will hold 192 MiB",
        "about 32.",
        "no location will be able to read",
    ];
    owner.expect(NAS, "volume set photos --survive location=1", &plan)?;
    owner.expect(NAS, "heal resume", &[])?;
    let status = owner.wait_for_status(NAS, "the advice", |status| {
        status.volumes[0].advice.contains("--policy 3+2")
    })?;
    owner.expect(
        NAS,
        commands_in(&status.volumes[0].advice)
            .next()
            .unwrap_or_default(),
        &[],
    )?;
    owner.wait_for_volume("the policy", |volume| {
        volume.to_reencode == 0 && volume.loss_budget.locations == 1
    })?;
    owner.copy_in(1, 120 * MIB)?;
    owner.sync(false)?;
    let code = owner.expect_refusal(
        NAS,
        "backend drain 4 --apply",
        &["--policy 1+1 --survive location=1"],
    )?;
    ensure(code == 15, "the drain exits with 15")?;
    owner.demand(PHOTOS, Without::Home(NAS), owner.photos(PHOTOS))
}

/// The two backends of a first disk counted as two disks, so some files had no copy on the second one.
pub(super) fn a_second_disk_gets_a_copy_of_everything(owner: &mut Owner) -> Verdict {
    owner.disks_per_server = 1;
    owner.begin("=256MiB", "")?;
    let disk = owner.add_disk(NAS)?;
    owner.copy_in(1, 16 * MIB)?;
    owner.sync(false)?;
    owner.expect(NAS, "heal pause", &[])?;
    owner.expect(
        NAS,
        &format!("backend attach {disk}/qsfs=256MiB --apply"),
        &[],
    )?;
    owner.wait_for_finding(NAS, "POLICY_BELOW")?;
    owner.expect(NAS, "heal resume", &[])?;
    owner.copy_in(1, 16 * MIB)?;
    owner.sync(false)?;
    owner.wait_for_volume("the spread", |volume| {
        volume.survives.contains("survive the loss of any one disk")
    })?;
    owner.demand(PHOTOS, Without::Disk(NAS, 0), owner.photos(PHOTOS))
}

/// Compaction did not hurry while the larger home had room, so data stayed below policy although `df` offered space.
pub(super) fn deleting_scattered_files_brings_the_rest_back_to_its_policy(
    owner: &mut Owner,
) -> Verdict {
    homes_with_one_kit(owner, ["=256MiB", "=64MiB"])?;
    owner.set_uplink(100);
    owner.wait_for_df(100..=128)?;
    let names = owner.copy_in(528, 256 * KIB)?;
    owner.sync(true)?;
    ensure(
        owner.status(NAS)?.volumes[0].below_policy > 0,
        "the second home is full",
    )?;
    names
        .iter()
        .skip(5)
        .step_by(6)
        .for_each(|name| owner.remove(NAS, name));
    owner.sync(true)?;
    owner.wait_for_volume("the policy", |volume| volume.below_policy == 0)
}

pub(super) fn plans_say_when_a_change_of_the_disks_costs_safety_or_room(
    owner: &mut Owner,
) -> Verdict {
    owner.disks_per_server = 5;
    owner.begin("=256MiB", "")?;
    let disk = owner.add_disk(NAS)?;
    owner.expect(NAS, "volume set photos --policy 2+2 --apply", &[])?;
    owner.expect(
        NAS,
        &format!("backend attach {disk}/qsfs=2GiB"),
        &["only 1 disk instead of 2", "avoids that"],
    )?;
    let plan = owner.expect(NAS, &format!("backend attach {disk}/qsfs=256MiB"), &[])?;
    ensure(
        !plan.contains("survive"),
        "a disk of the same size costs nothing",
    )?;
    owner.expect(
        NAS,
        "backend drain 5",
        &["hold 512 MiB of volume photos instead of 640 MiB"],
    )?;
    owner
        .expect(
            NAS,
            "volume set photos --policy 4+1",
            &["will survive fewer losses"],
        )
        .map(drop)
}
