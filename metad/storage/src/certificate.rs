//! Certificates issued by hand on the machine of a metad, for the metad itself or for an admin who has no valid one.
//! The node may keep running; it loads new certificates by itself.

use crate::datadir::DataDir;
use crate::error::NodeError;
use qsfs_proto::api::Role;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::identity::Identity;
use qsfs_proto::internal::IN_MEMORY_LIFE;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_random;
use std::time::Duration;

/// Longest wait for an answer of the cluster.
const ANSWER: Duration = Duration::from_secs(5);

/// Loads the cluster's certificate authority, whose key every metad has.
pub fn authority(data: &std::path::Path) -> Result<CertificateAuthority, NodeError> {
    let (_, _, authority) = DataDir::read(data)?;
    Ok(authority)
}

/// Issues a new certificate for the metad of a data directory, with the same lifetime as the current one.
pub fn renew_certificate(data: &std::path::Path) -> Result<Identity, NodeError> {
    let (_, identity, _) = DataDir::read(data)?;
    renew_certificate_for(data, Duration::from_millis(identity.validity()?.life_ms()))
}

/// [`renew_certificate`] with the given lifetime.
pub fn renew_certificate_for(
    data: &std::path::Path,
    life: Duration,
) -> Result<Identity, NodeError> {
    let (_, identity, authority) = DataDir::read(data)?;
    let renewed = authority.issue_for(identity.role(), identity.subject(), life)?;
    renewed.save(&DataDir::identity_of(data))?;
    Ok(renewed)
}

/// The configured lifetime of certificates. Asks the metads whose addresses are in this data directory; `None` if none
/// answers.
pub async fn configured_life(data: &std::path::Path) -> Result<Option<Duration>, NodeError> {
    let (node, _, authority) = DataDir::read(data)?;
    let admin = authority.issue_for(Role::Admin, &format!("metad-{}", node.id), IN_MEMORY_LIFE)?;
    let mut endpoints = vec![node.advertise];
    endpoints.extend(DataDir::peers_of(data)?);
    let timing = Timing {
        read: ANSWER,
        ..Timing::default()
    };
    let own = ClientId::from_bytes(os_random());
    let client = MetadClient::with_timing(endpoints, &admin, own, timing)?;
    let life_ms = client.certificate_life_ms().await;
    Ok(life_ms.ok().map(Duration::from_millis))
}
