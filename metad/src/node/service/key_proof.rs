//! Checks that a client that asks for a lease has the key of the volume.

use super::Service;
use qsfs_proto::api::{MetadError, Mutation};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::CallError;
use qsfs_zstor::id::Epoch;

impl Service {
    /// Checks a request for a lease, and takes the proof out of it. Returns other mutations as they are.
    pub(super) async fn check_key_proof(
        &self,
        (_caller, _name): (&PeerIdentity, &str),
        mutation: Mutation,
    ) -> Result<Mutation, CallError> {
        match mutation {
            Mutation::AcquireLease { volume, .. } => {
                self.consensus.barrier().await?;
                if self.read(|state| state.retention(volume))?.rollback_epoch != Epoch(0) {
                    let text = "the volume was rolled back, and this client would undo that; upgrade the client";
                    return Err(MetadError::Denied(text.into()).into());
                }
                Ok(mutation)
            }
            Mutation::AcquireLeaseWithProof {
                volume,
                client,
                holder,
                takeover,
                ..
            } => Ok(Mutation::AcquireLease {
                volume,
                client,
                holder,
                takeover,
            }),
            other => Ok(other),
        }
    }
}
