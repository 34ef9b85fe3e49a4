//! Pins the names of earlier releases. This file stops compiling if one of them is removed.

#![expect(deprecated, reason = "the former names are the subject")]

use crate::ground::Sizes;
use crate::node::log_compaction::snapshot_due_at;
use crate::node::status::findings::{Picture, VolumePicture};
#[expect(unused_imports, reason = "these modules are empty")]
use crate::node::{admission, agents, leader};
use crate::node::{
    bare, bounding, clock, facts, freshness, leases, members, network, receiving, soft, vigil,
    watch,
};
use crate::{broken, machine, placing};

#[test]
fn former_names_still_work() {
    let _: Option<(
        Picture<'_>,
        VolumePicture,
        machine::Machine,
        placing::SiteMap,
    )> = None;
    let _: Option<(
        bare::Bare,
        bare::BareOptions,
        clock::Clock,
        facts::NodeFacts,
    )> = None;
    let _: Option<(
        freshness::Fresh,
        leases::Refused,
        receiving::Answer,
        vigil::Spoken,
    )> = None;
    let _: Option<(
        network::Connection,
        network::Outbound,
        network::PayloadError,
        network::Way,
    )> = None;
    let _: Option<(soft::SessionHandle, soft::WriterReport, watch::Limits)> = None;
    let _ = (
        network::SNAPSHOT_CHUNK_BYTES,
        network::SNAPSHOT_READ,
        members::HEALTHY_WITHIN,
        soft::RATE_WINDOW_MS,
    );
    let _ = (broken::set_head, broken::put_record);
    let _ = (
        network::Network::own_facts,
        network::Network::facts_of,
        network::Network::heard_within,
    );
    let _ = (network::Network::read_index, network::Network::elect);
    let _ = |network: &network::Network| network.change_own_facts(|_| ());
    let _ = (
        network::Inbound::vigil,
        vigil::Vigil::spoken,
        leases::Holders::heard,
        watch::Watchers::arrive,
    );
    let _ = (receiving::Receiving::take, receiving::Receiving::receive);
    let _ = (soft::Soft::woken, soft::Term::finished);

    assert_eq!(soft::Soft::default().with(|_| ()), None);
    let sizes = Sizes::default();
    assert_eq!(
        bounding::due_at(&sizes, 1 << 30),
        snapshot_due_at(&sizes, 1 << 30)
    );
    let level = facts::cluster_level([Some(facts::FEATURE_LEVEL)]);
    let refused: Result<(), String> = facts::check_level(level + 1, level);
    assert!(refused.is_err_and(|text| text.contains("upgrade all of them first")));
}
