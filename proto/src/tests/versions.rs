//! A process with an adjacent protocol version is answered. The error for other versions says what to upgrade first.

use super::scripted_node::{TestCluster, TestNode};
use crate::api::{MetadError, Role};
use crate::channel::connect;
use crate::query::Query;
use crate::server::CallError;
use crate::tls::grpc_client_config;
use crate::wire::pb::metad_client::MetadClient as Stub;
use crate::wire::{PROTOCOL_KEY, PROTOCOL_VERSION, Wire, check_protocol, error_of, pb};
use std::time::Duration;
use tonic::Request;

#[tokio::test]
async fn adjacent_versions_are_accepted_and_others_refused_with_advice() {
    let cluster = TestCluster::new();
    let node = TestNode::start(&cluster, 1).await;
    cluster.lead(Some(&node));
    let admin = cluster.ca.issue(Role::Admin, "root").unwrap();
    let config = grpc_client_config(&admin).unwrap();
    let channel = connect(&node.address, config, Duration::from_secs(10));
    let channel = channel.await.unwrap();
    let ask = async |version: Option<String>| {
        let mut request = Request::new(pb::AskRequest {
            resumes: false,
            members_digest: None,
            stale: false,
            query: Query::Volumes.to_wire(),
        });
        if let Some(version) = version {
            let version = version.parse().unwrap();
            request.metadata_mut().insert(PROTOCOL_KEY, version);
        }
        Stub::new(channel.clone()).ask(request).await
    };
    for version in [PROTOCOL_VERSION - 1, PROTOCOL_VERSION, PROTOCOL_VERSION + 1] {
        let answered = ask(Some(version.to_string())).await;
        assert!(answered.is_ok(), "{version}: {answered:?}");
    }
    let newer = (PROTOCOL_VERSION + 2).to_string();
    for (version, says) in [
        (Some(newer), "upgrade the metad nodes first"),
        (Some("x".to_owned()), "not a QSFS program"),
        (None, "not a QSFS program"),
    ] {
        let status = ask(version).await.unwrap_err();
        let Some(CallError::Refused(MetadError::Invalid(text))) = error_of(&status) else {
            panic!("{status:?}");
        };
        assert!(text.contains(says), "{text}");
    }
    node.stop().await;
}

/// A much newer caller is refused. No version exists yet that is too old.
#[test]
fn versions_that_are_too_far_apart_are_refused() {
    assert!(
        check_protocol(Some("4294967295"))
            .unwrap_err()
            .to_string()
            .contains("metad nodes first")
    );
    assert!(check_protocol(Some("-1")).is_err());
    assert!(check_protocol(Some("")).is_err());
}
