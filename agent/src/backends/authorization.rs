//! Authorization of connections to this agent's backends.
//!
//! A backend stores the pieces of all volumes in one namespace, and every client and agent knows its password. The
//! certificate of a connection therefore decides what is allowed: clients read and write the pieces of their volume,
//! other agents only read, and admins may do everything that the password permits. Only the agent itself deletes
//! pieces, when metad orders it.

use qsfs_proto::api::Role;
use qsfs_proto::identity::{PeerIdentity, VolumeScope};
use qsfs_zdb::server::Rights;
use qsfs_zstor::piece::PieceKey;
use rustls_pki_types::CertificateDer;

/// Roles that may connect to a backend.
pub(crate) const ROLES: &[Role] = &[Role::Agent, Role::Client, Role::Admin];

/// The rights of the holder of a certificate; `None` refuses the connection.
pub(crate) fn rights_of(certificate: &CertificateDer<'_>) -> Option<Rights> {
    let peer = PeerIdentity::from_certificate(certificate).ok()?;
    let keys = |prefix: &[u8], set| Rights::Keys {
        prefix: prefix.to_vec(),
        set,
    };
    match peer.role {
        Role::Admin => Some(Rights::Passwords),
        Role::Agent => Some(keys(&[], false)),
        Role::Client => match peer.volume_scope()? {
            VolumeScope::All => Some(keys(&[], true)),
            VolumeScope::One(volume) => Some(keys(&PieceKey::prefix_of(volume), true)),
        },
        Role::Metad => None,
    }
}
