//! The clients with which a node asks other nodes. It has the key of the authority, so it may act as an admin.

use crate::node::NodeError;
use crate::node::datadir::NodeFile;
use qsfs_proto::api::Role;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::dial::Dial;
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::internal::IN_MEMORY_LIFE;
use qsfs_zstor::id::{ClientId, MetadId};
use qsfs_zstor::random::os_random;
use std::sync::Arc;

/// A node in the role of an admin.
#[derive(Clone, Copy)]
pub(crate) struct OwnAdmin<'a> {
    pub(crate) node: &'a NodeFile,
    pub(crate) authority: &'a CertificateAuthority,
    /// Replaces TLS in simulations.
    pub(crate) dial: Option<&'a Arc<dyn Dial>>,
}

impl<'a> OwnAdmin<'a> {
    pub(crate) const fn new(node: &'a NodeFile, authority: &'a CertificateAuthority) -> Self {
        Self {
            node,
            authority,
            dial: None,
        }
    }

    pub(super) fn client(
        self,
        addresses: Vec<String>,
        timing: Timing,
    ) -> Result<MetadClient, NodeError> {
        let id = ClientId::from_bytes(os_random());
        if let Some(dial) = self.dial {
            return Ok(MetadClient::over(
                addresses,
                Arc::clone(dial),
                self.node.cluster,
                id,
                timing,
            )?);
        }
        let subject = format!("metad-{}", self.node.id);
        let admin = self
            .authority
            .issue_for(Role::Admin, &subject, IN_MEMORY_LIFE)?;
        Ok(MetadClient::with_timing(addresses, &admin, id, timing)?)
    }
}

/// Returns the id of the caller, if it is a node that acts as an admin.
pub(crate) fn node_of(caller: &PeerIdentity) -> Option<MetadId> {
    let id = caller.subject.strip_prefix("metad-")?.parse().ok()?;
    caller.is_local_admin().then_some(MetadId(id))
}
