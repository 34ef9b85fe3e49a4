//! Two copies of one state change apart, and are merged.
#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::state::command::Entry;
use crate::state::kv::MemoryKv;
use qsfs_metad_state::testing::{MemoryCluster, VOLUME};

const DAY_MS: u64 = 24 * 3_600_000;

type Side = State<MemoryKv>;

fn run(side: &mut Side, command: Command) {
    crate::state::apply(side, &Entry::internal(0, command))
        .unwrap()
        .unwrap();
}

fn change(side: &mut Side, mutation: Mutation) {
    run(side, Command::Mutation(mutation));
}

fn retain(days: u64) -> Mutation {
    Mutation::SetRetention {
        volume: VOLUME,
        retain_ms: days * DAY_MS,
    }
}

fn rename(name: &str) -> Mutation {
    Mutation::RenameVolume {
        volume: VOLUME,
        name: name.parse().unwrap(),
    }
}

fn rule(number: u8, value: &str) -> Mutation {
    Mutation::SetAccessRule {
        volume: VOLUME,
        name: [number; 16],
        value: Secret(value.into()),
    }
}

fn fence(side: &mut Side, name: &str) {
    let client = KnownClient {
        name: name.into(),
        role: Role::Client,
        subject: "*".into(),
        since_ms: 0,
        fenced: false,
        kits: Vec::new(),
    };
    run(side, Command::RecordClient(client));
    change(
        side,
        Mutation::FenceClients {
            names: vec![name.into()],
        },
    );
}

/// Returns the winner and the loser, which have these changes in common.
fn sides(common: &[Mutation]) -> [Side; 2] {
    let mut cluster = MemoryCluster::new();
    for mutation in [rename("photos")].iter().chain(common) {
        cluster.mutate(mutation.clone()).unwrap();
    }
    let mut sides = [(); 2].map(|()| State::new(cluster.replayed(1)));
    sides[0].note_common_state((1, 10)).unwrap();
    sides
}

fn node(id: u64, loser: &Side) -> LosingNode {
    let sent = serde_json::to_string(&loser.choices().unwrap()).unwrap();
    LosingNode {
        id: Some(MetadId(id)),
        start_s: 0,
        position: (1, 20 + id),
        choices: serde_json::from_str(&sent).unwrap(),
        is_trusted: true,
        spared: BTreeSet::from(["own".to_owned()]),
    }
}

/// Returns the commands in the list.
fn merge(winner: &mut Side, node: &LosingNode) -> Vec<String> {
    let merge = plan(winner, node).unwrap();
    run(winner, Command::MergeChoices(Box::new(merge)));
    let listed = winner.lost_changes().unwrap().listed.into_iter();
    listed
        .map(|change| {
            change
                .text
                .split('`')
                .nth(1)
                .unwrap()
                .replace("--local-admin ", "")
        })
        .collect()
}

#[test]
fn changes_of_the_winner_are_neither_undone_nor_listed() {
    let [mut winner, loser] = sides(&[retain(30), rule(1, "key")]);
    for mutation in [retain(7), rename("album"), rule(1, ""), rule(2, "key")] {
        change(&mut winner, mutation);
    }
    let before = winner.choices().unwrap();
    assert_eq!(merge(&mut winner, &node(1, &loser)), [""; 0]);
    assert_eq!(winner.choices().unwrap(), before);
}

#[test]
fn protections_hold_again_without_a_finding() {
    let token = Mutation::CreateToken {
        hash: [0xab; 32],
        role: Role::Client,
        ttl_ms: DAY_MS,
    };
    // The first case cancels the reduction.
    for days in [30, 60] {
        let [mut winner, mut loser] = sides(&[retain(30), retain(7), token.clone()]);
        fence(&mut loser, "laptop");
        change(&mut loser, retain(days));
        change(
            &mut loser,
            Mutation::RevokeToken {
                prefix: "abababab".into(),
            },
        );
        change(
            &mut loser,
            Mutation::SetVolumeGrace {
                grace_ms: 90 * DAY_MS,
            },
        );
        assert_eq!(merge(&mut winner, &node(1, &loser)), [""; 0]);
        assert_eq!(winner.choices().unwrap(), loser.choices().unwrap());
    }
}

#[test]
fn an_ended_s3_access_ends_at_the_winner_and_none_begins() {
    let [mut winner, mut loser] = sides(&[rule(1, "key"), rule(2, "policy"), rule(3, "private")]);
    for mutation in [
        rule(1, ""),
        rule(2, "private"),
        rule(3, ""),
        rule(4, "removed"),
    ] {
        change(&mut loser, mutation);
    }
    assert_eq!(
        merge(&mut winner, &node(1, &loser)),
        ["qsfs s3 key list photos"]
    );
    let rules = [1, 2, 3, 4].map(|number| winner.access_rule(VOLUME, &[number; 16]).unwrap().0);
    assert_eq!(rules, ["", "private", "private", "removed"]);
}

#[test]
fn a_dismissed_change_returns_with_no_node() {
    let [mut winner, mut loser] = sides(&[retain(30)]);
    let behind = node(1, &loser);
    change(&mut loser, retain(7));
    change(&mut loser, rename("album"));
    assert_eq!(
        merge(&mut winner, &node(2, &loser)),
        [
            "qsfs volume set photos --retain 7d",
            "qsfs volume rename photos album"
        ]
    );
    assert_eq!(winner.retention(VOLUME).unwrap().shortening, None);
    change(&mut winner, Mutation::DismissLostChanges);
    change(&mut winner, rename("pictures"));
    for node in [behind, node(2, &loser), node(3, &loser)] {
        assert_eq!(merge(&mut winner, &node), [""; 0]);
    }
}

#[test]
fn a_removal_of_a_volume_is_only_listed() {
    let [mut winner, mut loser] = sides(&[rule(1, "key")]);
    change(&mut loser, Mutation::RemoveVolume { volume: VOLUME });
    let before = winner.choices().unwrap();
    assert_eq!(
        merge(&mut winner, &node(1, &loser)),
        ["qsfs volume rm photos"]
    );
    assert_eq!(winner.choices().unwrap(), before);
}

#[test]
fn no_loser_shuts_the_owner_out_or_binds_the_disks_for_years() {
    let [mut winner, mut loser] = sides(&[]);
    fence(&mut loser, "own");
    change(&mut loser, retain(3_000));
    assert_eq!(
        merge(&mut winner, &node(1, &loser)),
        [
            "qsfs client fence own",
            "qsfs volume set photos --retain 3000d"
        ]
    );
    assert!(!winner.is_fenced("own").unwrap());
    assert_eq!(winner.retain_ms(VOLUME).unwrap(), APPLIED_MS_MAX);
}

#[test]
fn a_machine_that_was_given_up_applies_nothing_and_hides_nothing() {
    let [mut winner, mut loser] = sides(&[]);
    fence(&mut loser, "laptop");
    let replaced = LosingNode {
        is_trusted: false,
        ..node(2, &loser)
    };
    assert_eq!(merge(&mut winner, &replaced), ["qsfs client fence laptop"]);
    assert!(!winner.is_fenced("laptop").unwrap());
    merge(&mut winner, &node(1, &loser));
    assert!(winner.is_fenced("laptop").unwrap());
}

#[test]
fn a_protection_that_the_state_refuses_is_listed() {
    let [mut winner, mut loser] = sides(&[]);
    fence(&mut loser, "laptop");
    let mut node = node(1, &loser);
    // The winner has no verifier of the key.
    node.choices
        .push(Choice::Volume(VOLUME, VolumeChoice::RequiresKeyProof(true)));
    assert_eq!(
        merge(&mut winner, &node),
        ["qsfs key require-proof photos yes"]
    );
    assert!(winner.is_fenced("laptop").unwrap());
}

#[test]
fn a_node_that_the_loser_has_removed_is_not_merely_left_behind() {
    let [mut winner, mut loser] = sides(&[]);
    let mut survivor = winner.members().unwrap().remove(0);
    let id = survivor.id;
    survivor.name = "other".parse().unwrap();
    winner.take_over(1_800_000_000, 0, survivor).unwrap();
    assert!(!winner.was_removed_from_earlier_start(id).unwrap());
    run(&mut loser, Command::RemoveMetad(id));
    assert_eq!(merge(&mut winner, &node(2, &loser)), [""; 0]);
    assert!(winner.was_removed_from_earlier_start(id).unwrap());
}

#[test]
fn a_label_brings_what_the_loser_had_and_leaves_the_rest_to_its_node() {
    let token = Mutation::CreateToken {
        hash: [0xab; 32],
        role: Role::Client,
        ttl_ms: DAY_MS,
    };
    let [mut winner, mut loser] = sides(&[retain(7), token]);
    let label_of = |side: &Side| {
        crate::label::ClusterLabel::new(side, Secret(String::new()))
            .unwrap()
            .state()
    };
    let survivor = crate::state::command::MemberRow {
        id: MetadId(2),
        name: "par".parse().unwrap(),
        location: "par".parse().unwrap(),
        address: "par:7400".into(),
        removed: false,
    };
    let old_label = label_of(&loser);
    let later = Entry::internal(
        loser.log_time_ms().unwrap() + 1,
        Command::Mutation(retain(30)),
    );
    crate::state::apply(&mut loser, &later).unwrap().unwrap();
    fence(&mut loser, "laptop");
    let label = label_of(&loser);
    assert_eq!(
        common_state_of_label(&winner, &label).unwrap(),
        None,
        "there was no takeover"
    );
    winner.take_over(1_800_000_000, 1, survivor).unwrap();
    assert_eq!(common_state_of_label(&winner, &old_label).unwrap(), None);

    let tokens = winner.tokens().unwrap();
    let steps = [(); 2].map(|()| {
        let common = common_state_of_label(&winner, &label).unwrap().unwrap();
        let merge =
            plan_for_label(&winner, (label_of(&loser), &common), true, BTreeSet::new()).unwrap();
        let steps = merge.steps.len();
        run(&mut winner, Command::MergeChoices(Box::new(merge)));
        steps
    });
    assert_eq!(steps, [3, 0]);
    assert!(winner.is_fenced("laptop").unwrap());
    assert_eq!(winner.retention(VOLUME).unwrap().retain_ms, 30 * DAY_MS);
    assert_eq!(winner.tokens().unwrap(), tokens);

    change(&mut loser, rename("album"));
    assert_eq!(
        merge(&mut winner, &node(1, &loser)),
        ["qsfs volume rename photos album"]
    );
}
