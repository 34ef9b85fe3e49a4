//! The rights of a connection. They are determined once, from its client certificate, and apply in
//! addition to passwords.
//!
//! A password opens a whole namespace, including FLUSH. If a namespace stores keys of several
//! owners, only the certificate tells which keys belong to whom.

use super::command::ZdbCommand;
use super::guard::Access;
use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use std::collections::BTreeSet;
use tokio::sync::watch;

/// A changing list of revoked client certificates. Their open connections are closed, too.
#[derive(Debug, Clone)]
pub struct Revocation {
    /// The name under which a certificate can be revoked.
    pub name_of: fn(&CertificateDer<'_>) -> Option<String>,
    /// The revoked names.
    pub names: watch::Receiver<BTreeSet<String>>,
}

impl Revocation {
    /// Returns `Some` as soon as the certificate is revoked, and `None` if it never will be.
    pub(super) async fn until_revoked(mut self, certificate: &CertificateDer<'_>) -> Option<()> {
        let name = (self.name_of)(certificate)?;
        let revoked = self.names.wait_for(|names| names.contains(&name)).await;
        revoked.ok().map(drop)
    }
}

/// The rights of one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rights {
    /// Everything that the connection's passwords permit.
    Passwords,
    /// Access to single keys with a given prefix, without deleting, listing or managing anything.
    Keys {
        /// The required prefix.
        prefix: Vec<u8>,
        /// Allow SET.
        set: bool,
    },
}

impl Rights {
    /// True if the request is permitted.
    pub(super) fn permit(&self, command: ZdbCommand, request: &[Bytes]) -> bool {
        let Self::Keys { prefix, set } = self else {
            return true;
        };
        match Access::of(command, request) {
            Access::Harmless => true,
            Access::Read(keys) => keys.iter().all(|key| key.starts_with(prefix)),
            Access::Set(key) | Access::Tail { key, .. } => *set && key.starts_with(prefix),
            Access::List
            | Access::Delete(_)
            | Access::ReadLabel
            | Access::WriteLabel
            | Access::AcceptRelayed(_)
            | Access::DialRelayed(_)
            | Access::Manage => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_sent_only_of_keys_with_the_prefix() {
        let rights = Rights::Keys {
            prefix: b"own".to_vec(),
            set: false,
        };
        let permit = |key| {
            rights.permit(
                ZdbCommand::GetPart,
                &["GETPART", key, "0", "9"].map(Bytes::from),
            )
        };
        assert!(permit("own-1"));
        assert!(!permit("other-1"));
    }
}
