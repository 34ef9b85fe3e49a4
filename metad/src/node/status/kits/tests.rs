use super::super::margin::tests::backend;
use super::*;

/// A mounted volume with data that survives the loss of a location.
fn volume(number: u8, access: KitAccess) -> VolumeKit {
    VolumeKit {
        id: VolumeId::from_bytes([number; 16]),
        name: format!("v{number}"),
        access,
        has_data: true,
        has_writer: true,
        survives: RequiredSurvival {
            locations: 1,
            nodes: 0,
        },
    }
}

fn two_homes() -> Vec<(Backend, BackendLoad)> {
    vec![backend(1, "a"), backend(2, "b")]
}

/// The label that the kit of volume 1 opens.
fn label() -> StoredBackupState {
    StoredBackupState {
        kits: [VolumeId::from_bytes([1; 16])].into(),
        ..StoredBackupState::default()
    }
}

/// The texts that a new leader reports at once, and those that it reports once its patience has ended.
fn reported(gaps: &[KitGap]) -> [String; 2] {
    let mut ages = KitGapAges::default();
    [0, PATIENCE_MS].map(|now_ms| {
        let lasting = ages.lasting(gaps.to_vec(), now_ms).into_iter();
        lasting.map(|gap| gap.finding.text).collect()
    })
}

#[test]
fn nothing_is_reported_while_a_cluster_is_set_up() {
    let no_label = StoredBackupState::default();
    assert_eq!(gaps(&[], &[], &no_label), []);
    let mut new = volume(1, KitAccess::NoSecret);
    new.has_data = false;
    assert_eq!(gaps(&[new], &two_homes(), &no_label), []);
    let volumes = [volume(1, KitAccess::Granted), volume(2, KitAccess::Refused)];
    assert_eq!(gaps(&volumes, &two_homes(), &label()), []);
}

/// With only attached 0-dbs, the status was ok, but after the loss of the only voter the kit recovered nothing.
#[test]
fn attached_0_dbs_hold_no_label() {
    let volumes = [volume(1, KitAccess::Granted)];
    let mut backends = two_homes();
    for (attached, words) in [
        (1, "on only 1 node, at a:"),
        (0, "no backend holds the label"),
    ] {
        backends[attached].0.address.tls = false;
        let [at_once, _] = reported(&gaps(&volumes, &backends, &label()));
        assert!(at_once.contains(words), "{at_once}");
    }
}

#[test]
fn a_label_that_is_about_to_be_written_is_reported_late() {
    let mut refused = label();
    refused.refusing.insert(two_homes()[1].0.agent);
    for (volume, label, words) in [
        (volume(2, KitAccess::Granted), label(), "the agents run"),
        (
            volume(2, KitAccess::NoSecret),
            label(),
            "Upgrade its writer",
        ),
        (
            volume(1, KitAccess::Granted),
            refused,
            "b/nas did not store it",
        ),
    ] {
        let [at_once, later] = reported(&gaps(&[volume], &two_homes(), &label));
        assert!(at_once.is_empty() && later.contains(words), "{later}");
    }
}

#[test]
fn a_gap_that_has_closed_gets_new_patience() {
    let open = gaps(&[volume(2, KitAccess::Granted)], &two_homes(), &label());
    let mut ages = KitGapAges::default();
    ages.lasting(open.clone(), 0);
    ages.lasting(Vec::new(), 1);
    assert_eq!(ages.lasting(open.clone(), PATIENCE_MS), []);
    assert_eq!(ages.lasting(open.clone(), 2 * PATIENCE_MS), open);
}

#[test]
fn kits_that_nothing_will_let_open_the_label_are_reported_at_once() {
    let mut unmounted = volume(2, KitAccess::NoSecret);
    unmounted.has_writer = false;
    for (volume, words) in [
        (unmounted, "Mount the volume for writing once"),
        (
            volume(2, KitAccess::Refused),
            "v2 --kit-recovers-cluster yes",
        ),
    ] {
        let [at_once, _] = reported(&gaps(&[volume], &two_homes(), &label()));
        assert!(at_once.contains(words), "{at_once}");
    }
}
