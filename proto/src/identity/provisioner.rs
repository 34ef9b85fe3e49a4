//! The certificate of a program that creates volumes for others, such as the controller for Kubernetes.
//!
//! It manages only the volumes of provisioners, and backends refuse it. The ids of these volumes end with a mark, so
//! that no state is needed to check a request.

use super::{PeerIdentity, Role};
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::random::os_random;

/// The subject of a provisioner's certificate. The role of that certificate is client.
pub const SUBJECT: &str = "provisioner";
const MARK: &[u8; 6] = b"provis";

/// A random id that [`owns`] accepts.
pub fn new_volume_id() -> VolumeId {
    let mut id: [u8; 16] = os_random();
    id[16 - MARK.len()..].copy_from_slice(MARK);
    VolumeId::from_bytes(id)
}

/// Whether a provisioner has created this volume.
pub fn owns(volume: VolumeId) -> bool {
    volume.as_bytes().ends_with(MARK)
}

impl PeerIdentity {
    /// Whether this is the certificate of a provisioner.
    pub fn is_provisioner(&self) -> bool {
        self.role == Role::Client && self.subject == SUBJECT
    }
}
