//! The keys with which a process asks for its first certificate.
//!
//! The cluster binds a token to the first request that uses it. A process that dies before it has saved its certificate
//! can only ask again if it still has the same keys, so a caller can have them saved first.

use crate::api::{MetadError, Secret};
use crate::identity::{KeyRequest, write_private};
use crate::internal::Signatures;
use crate::tls::ShownAuthorities;
use std::path::Path;
use std::sync::Arc;
use zeroize::Zeroizing;

/// Separates the keys and the signing requests in a file. PEM never contains it.
const SEPARATOR: &str = "\0";

/// A key of each kind, because only the first handshake shows which signatures the cluster has.
pub(super) struct JoinKeys {
    shown: Arc<ShownAuthorities>,
    ecdsa: KeyRequest,
    ml_dsa: KeyRequest,
}

impl JoinKeys {
    /// Uses the keys that an earlier attempt has saved in `file`, or else saves new ones there.
    pub(super) fn new(
        shown: Arc<ShownAuthorities>,
        file: Option<&Path>,
    ) -> Result<Self, MetadError> {
        let [ecdsa, ml_dsa] = match file.and_then(load) {
            Some(saved) => saved,
            None => {
                let keys = [create(Signatures::Ecdsa)?, create(Signatures::MlDsa)?];
                file.map_or(Ok(()), |file| save(file, &keys))?;
                keys
            }
        };
        Ok(Self {
            shown,
            ecdsa,
            ml_dsa,
        })
    }

    pub(super) fn chosen(&self) -> &KeyRequest {
        match self.shown.signatures().unwrap_or_default() {
            Signatures::Ecdsa => &self.ecdsa,
            Signatures::MlDsa => &self.ml_dsa,
        }
    }
}

fn create(signatures: Signatures) -> Result<KeyRequest, MetadError> {
    KeyRequest::with(signatures).map_err(|error| MetadError::Invalid(error.to_string()))
}

fn save(file: &Path, keys: &[KeyRequest; 2]) -> Result<(), MetadError> {
    let parts = keys
        .each_ref()
        .map(|key| [key.key_pem.0.as_str(), &key.csr_pem]);
    let text = Zeroizing::new(parts.as_flattened().join(SEPARATOR));
    write_private(file, text.as_bytes())
        .map_err(|error| MetadError::Invalid(format!("cannot write {}: {error}", file.display())))
}

fn load(file: &Path) -> Option<[KeyRequest; 2]> {
    let text = Zeroizing::new(std::fs::read_to_string(file).ok()?);
    let mut parts = text.split(SEPARATOR).map(str::to_owned);
    let mut next = || {
        Some(KeyRequest {
            key_pem: Secret(parts.next()?),
            csr_pem: parts.next()?,
        })
    };
    Some([next()?, next()?])
}
