//! What the losing side of a takeover had changed either holds again, or is listed.

use super::machine::{Machine, Site, join};
use super::takeover::{two_homes, wait_until_healthy};
use crate::filled_cluster::assert_has;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_metad::label::{ClusterLabel, key_of};
use qsfs_proto::status::{FindingKind, Status};
use std::fs;

const LOCAL_ADMIN: &str = "--local-admin=@/data/metad";

fn admin(machine: &Machine, line: &str) -> String {
    machine.run(&format!("{LOCAL_ADMIN} {line}")).ok().stdout
}

/// The line of `qsfs client list` that has this word.
fn client_line(machine: &Machine, word: &str) -> String {
    let list = admin(machine, "client list");
    let line = list.lines().find(|line| line.contains(word));
    line.unwrap_or_else(|| panic!("no {word} in {list}"))
        .to_owned()
}

fn lost_changes(machine: &Machine) -> Vec<String> {
    let status = wait_for("a status", || {
        let text = machine.run(&format!("{LOCAL_ADMIN} status --json")).stdout;
        serde_json::from_str::<Status>(&text)
            .ok()
            .filter(|status| !status.quorum.leader.is_empty())
            .ok_or(text)
    });
    let lost = status
        .findings
        .into_iter()
        .filter(|finding| finding.is(FindingKind::ChangeLost));
    lost.map(|finding| finding.text).collect()
}

/// A takeover from an old copy lifted fences, shortened retention and undid settings, and the status was ok.
#[test]
fn protections_of_the_loser_hold_again_and_its_other_changes_are_listed() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = two_homes(&site);
    wait_until_healthy(&ams);
    par.shut_down();
    ams.run("key export-kit photos --read-only --kit ~/reader.kit")
        .ok();
    for word in ["read-only", "agent-par"] {
        let line = client_line(&ams, word);
        let name = line.split_whitespace().next().unwrap();
        // The command may exit with 3, because the agent that is off does not confirm the fence.
        ams.run(&format!("{LOCAL_ADMIN} client fence {name} --apply"));
        assert_has(&client_line(&ams, name), &["fenced"]);
    }
    admin(&ams, "volume set photos --retain 9d --quota 700MiB");
    admin(&ams, "metad settings --scrub-interval 3d");
    admin(
        &ams,
        "volume create papers --policy 1+1 --survive location=0,node=0 --kit ~/papers.kit",
    );
    ams.power_off();

    par.power_on();
    wait_for_success("the takeover", || par.run("takeover --data @/data --apply"));
    admin(&par, "volume set photos --push-interval 7m");
    ams.power_on();
    wait_for("the list", || {
        let all = lost_changes(&par).join("\n");
        holds(all.contains("volume create papers"), all)
    });
    par.power_off();
    par.power_on();
    let lost = wait_for("the list after a restart", || {
        Some(lost_changes(&par))
            .filter(|lost| !lost.is_empty())
            .ok_or("it is empty")
    });
    let all = lost.join("\n");
    assert_has(
        &all,
        &[
            "client fence agent-par",
            "--quota 700MiB",
            "--scrub-interval 3d",
            "volume create papers",
        ],
    );
    assert!(
        !all.contains("push-interval") && !all.contains("retain"),
        "{all}"
    );
    assert_has(&client_line(&par, "read-only"), &["fenced"]);
    assert_has(&client_line(&par, "agent-par"), &["valid"]);
    assert_has(&admin(&par, "volume info photos"), &["9 d"]);

    for text in &lost {
        let command = text
            .split('`')
            .nth(1)
            .unwrap()
            .strip_prefix("qsfs ")
            .unwrap();
        admin(
            &par,
            &command
                .replace("--local-admin ", "")
                .replace("--kit ", "--kit ~/"),
        );
    }
    assert_has(&admin(&par, "volume info photos"), &["700 MiB"]);
    par.run("takeover --data @/data --dismiss-changes").ok();
    assert_eq!(lost_changes(&par), lost);
    par.run("takeover --data @/data --dismiss-changes --apply")
        .ok();
    assert_eq!(lost_changes(&par), [""; 0]);
}

#[test]
fn disks_that_return_without_their_system_bring_the_protections_of_the_loser() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = two_homes(&site);
    wait_until_healthy(&ams);
    par.shut_down();
    admin(&ams, "volume set photos --retain 9d --quota 700MiB");
    ams.run("key export-kit photos --read-only --kit ~/reader.kit")
        .ok();
    let line = client_line(&ams, "read-only");
    let name = line.split_whitespace().next().unwrap();
    ams.run(&format!("{LOCAL_ADMIN} client fence {name} --apply"));
    let key = key_of(&fs::read_to_string(ams.dir().join("data/metad/ca-key.pem")).unwrap());
    wait_for("a label with the fence", || {
        let sealed = fs::read(ams.dir().join("a/qsfs/qsfs-label")).unwrap();
        let label = ClusterLabel::open(&sealed, &key).unwrap();
        holds(label.state().is_fenced(name).unwrap(), "it is older")
    });
    ams.power_off();
    for system in ["data", ".local", ".config"] {
        drop(fs::remove_dir_all(ams.dir().join(system)));
    }

    par.power_on();
    wait_for_success("the takeover", || par.run("takeover --data @/data --apply"));
    let token = admin(&par, "token create --role metad --ttl 1d");
    ams.set_up_server(&join(token.trim(), "ams"));
    let lost = wait_for("the list", || {
        Some(lost_changes(&par))
            .filter(|lost| !lost.is_empty())
            .ok_or("it is empty")
    });
    assert!(
        matches!(&lost[..], [one] if one.contains("--quota 700MiB")),
        "{lost:?}"
    );
    assert_has(&client_line(&par, name), &["fenced"]);
    assert_has(&admin(&par, "volume info photos"), &["9 d"]);
}
