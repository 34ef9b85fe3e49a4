//! The identity of a running process. New connections, as server and as client, use the newest certificate.

use super::{Identity, IdentityError, PeerIdentity};
use crate::tls;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// An identity whose certificate can be replaced. Clones are cheap and share the certificate.
#[derive(Clone)]
pub struct LiveIdentity {
    peer: PeerIdentity,
    current: Arc<Mutex<CurrentIdentity>>,
}

struct CurrentIdentity {
    identity: Identity,
    certified: Arc<CertifiedKey>,
    /// Number of times the certificate was replaced.
    generation: u64,
}

impl fmt::Debug for LiveIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LiveIdentity({})", self.peer)
    }
}

impl LiveIdentity {
    /// Starts with this certificate.
    pub fn new(identity: Identity) -> Self {
        let certified = tls::certified(&identity)
            .expect("the parts of an identity were checked when it was made");
        Self {
            peer: identity.peer().clone(),
            current: Arc::new(Mutex::new(CurrentIdentity {
                identity,
                certified: Arc::new(certified),
                generation: 0,
            })),
        }
    }

    /// Cluster, role and subject, which never change.
    pub fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    /// The identity with its current certificate.
    pub fn current(&self) -> Identity {
        self.lock().identity.clone()
    }

    /// Rises with every replacement. Connections opened at a lower value should be replaced.
    pub fn generation(&self) -> u64 {
        self.lock().generation
    }

    /// Uses another certificate of the same identity for new connections. Existing connections stay open, unless
    /// the certificate is of another authority: then the connections that this process has opened end.
    pub fn replace(&self, identity: Identity) -> Result<(), IdentityError> {
        if *identity.peer() != self.peer {
            return Err(IdentityError::OtherIdentity {
                found: identity.peer().clone(),
                wanted: self.peer.clone(),
            });
        }
        let certified = Arc::new(tls::certified(&identity)?);
        let mut current = self.lock();
        let has_followed = identity.authority() != current.identity.authority();
        current.identity = identity;
        current.certified = certified;
        current.generation += 1;
        drop(current);
        if has_followed {
            qsfs_link::internal::announce_new_authority();
        }
        Ok(())
    }

    /// The fingerprint of the authority that this identity trusts now.
    pub(crate) fn authority_fingerprint(&self) -> [u8; 32] {
        self.lock().identity.authority().fingerprint
    }

    fn certified(&self) -> Arc<CertifiedKey> {
        self.lock().certified.clone()
    }

    fn lock(&self) -> MutexGuard<'_, CurrentIdentity> {
        // A panic under the lock cannot leave the state inconsistent.
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<&Identity> for LiveIdentity {
    fn from(identity: &Identity) -> Self {
        Self::new(identity.clone())
    }
}

impl From<&LiveIdentity> for LiveIdentity {
    fn from(identity: &LiveIdentity) -> Self {
        identity.clone()
    }
}

impl ResolvesServerCert for LiveIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.certified())
    }
}

impl ResolvesClientCert for LiveIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.certified())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
