//! What the losing side of a takeover had changed either holds again, or is listed.

use super::homes;
use super::steps::ensure_has;
use crate::household::{MINUTE, Name};
use crate::owner::{Disks, MINI, NAS, Owner};
use crate::status::commands_in;
use crate::violation::{Verdict, ensure};

/// The line of `qsfs client list` that has this word.
fn client_line(owner: &mut Owner, machine: Name, word: &str) -> Verdict<String> {
    let list = owner.expect(machine, "--local-admin client list", &[word])?;
    Ok(list
        .lines()
        .filter(|line| line.contains(word))
        .take(1)
        .collect())
}

fn fence(owner: &mut Owner, word: &str) -> Verdict {
    let line = client_line(owner, NAS, word)?;
    let name = line.split_whitespace().next().unwrap_or_default();
    // The command may exit with 3, because the agent that is off does not confirm the fence.
    owner
        .household
        .run(NAS, &format!("--local-admin client fence {name} --apply"));
    ensure_has(&client_line(owner, NAS, name)?, &["fenced"])
}

/// Sets up two homes. While the second is off, the first fences a kit and changes the retention and the quota.
fn protect_alone(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "--retain 1d")?;
    owner.shut_down(MINI)?;
    owner.expect(
        NAS,
        "key export-kit photos --read-only --kit reader.kit",
        &[],
    )?;
    owner.expect(
        NAS,
        "--local-admin volume set photos --retain 9d --quota 700MiB",
        &[],
    )?;
    fence(owner, "read-only")
}

fn expect_protections(owner: &mut Owner) -> Verdict {
    ensure_has(&client_line(owner, MINI, "read-only")?, &["fenced"])?;
    owner.expect(MINI, "volume info photos", &["9 d"]).map(drop)
}

fn lost_changes(owner: &mut Owner) -> Verdict<Vec<String>> {
    let status = owner.wait_for_status(MINI, "a leader", |status| status.quorum.leader == MINI)?;
    let lost = status
        .findings
        .into_iter()
        .filter(|finding| finding.name == "CHANGE_LOST");
    Ok(lost.map(|finding| finding.text).collect())
}

/// A takeover from an old copy lifted fences, shortened retention and undid settings, and the status was ok.
pub(super) fn protections_of_the_loser_hold_again_and_its_other_changes_are_listed(
    owner: &mut Owner,
) -> Verdict {
    protect_alone(owner)?;
    fence(owner, "agent-mini")?;
    owner.expect(NAS, "--local-admin metad settings --scrub-interval 3d", &[])?;
    let create = "volume create papers --policy 1+1 --survive location=0,node=0";
    owner.expect(NAS, &format!("--local-admin {create}"), &[])?;
    owner.cut_power(NAS);
    owner.switch_on(MINI);
    owner.household.must(MINI, "takeover --apply")?;
    owner.expect(
        MINI,
        "--local-admin volume set photos --push-interval 7m",
        &[],
    )?;
    owner.switch_on(NAS);
    owner.wait_for_finding(MINI, "CHANGE_LOST")?;
    owner.reboot(MINI);
    owner.wait_for_finding(MINI, "CHANGE_LOST")?;

    let lost = lost_changes(owner)?;
    let all = lost.join("\n");
    ensure_has(
        &all,
        &[
            "client fence agent-mini",
            "--quota 700MiB",
            "--scrub-interval 3d",
            "volume create papers",
        ],
    )?;
    ensure(
        !all.contains("push-interval") && !all.contains("retain"),
        "only what is lost is listed",
    )?;
    expect_protections(owner)?;
    ensure_has(&client_line(owner, MINI, "agent-mini")?, &["valid"])?;
    for line in lost.iter().filter_map(|text| commands_in(text).next()) {
        owner.expect(MINI, line, &[])?;
    }
    owner.expect(MINI, "--local-admin volume info photos", &["700 MiB"])?;
    owner.expect(MINI, "takeover --dismiss-changes", &[])?;
    ensure(lost_changes(owner)? == lost, "the plan changes nothing")?;
    owner.expect(MINI, "takeover --dismiss-changes --apply", &[])?;
    ensure(lost_changes(owner)?.is_empty(), "the list ends")
}

pub(super) fn disks_that_return_without_their_system_bring_the_protections_of_the_loser(
    owner: &mut Owner,
) -> Verdict {
    protect_alone(owner)?;
    // The label on the disks gets the fence.
    owner.household.wait(2 * MINUTE);
    owner.destroy(NAS, Disks::System);
    owner.switch_on(MINI);
    owner.household.must(MINI, "takeover --apply")?;
    owner.main = MINI;
    owner.join(NAS)?;
    owner.wait_for_finding(MINI, "CHANGE_LOST")?;
    let lost = lost_changes(owner)?;
    ensure(
        matches!(&lost[..], [one] if one.contains("--quota 700MiB")),
        "only the quota is listed",
    )?;
    expect_protections(owner)
}
