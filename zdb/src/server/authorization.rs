//! The rights of a connection. They are determined once, from its client certificate, and apply in
//! addition to passwords.
//!
//! A password opens a whole namespace, including FLUSH. If a namespace stores keys of several
//! owners, only the certificate tells which keys belong to whom.

use super::command::ZdbCommand;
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
    /// True if the request is permitted. The match is exhaustive, so that a new command must be
    /// classified here.
    pub(super) fn permit(&self, command: ZdbCommand, request: &[Bytes]) -> bool {
        let Self::Keys { prefix, set } = self else {
            return true;
        };
        let arguments = request.get(1..).unwrap_or_default();
        let own = |key: &Bytes| key.starts_with(prefix);
        match command {
            ZdbCommand::Get
            | ZdbCommand::MGet
            | ZdbCommand::Peek
            | ZdbCommand::Exists
            | ZdbCommand::Check
            | ZdbCommand::Length
            | ZdbCommand::KeyTime => arguments.iter().all(own),
            ZdbCommand::GetPart => arguments.first().is_none_or(own),
            ZdbCommand::Set | ZdbCommand::Tail => *set && arguments.first().is_none_or(own),
            ZdbCommand::Ping
            | ZdbCommand::Hello
            | ZdbCommand::Time
            | ZdbCommand::Info
            | ZdbCommand::Auth
            | ZdbCommand::Select
            | ZdbCommand::NsInfo
            | ZdbCommand::Class
            | ZdbCommand::Asterisk => true,
            ZdbCommand::SetX
            | ZdbCommand::Del
            | ZdbCommand::Scan
            | ZdbCommand::ScanX
            | ZdbCommand::RScan
            | ZdbCommand::KScan
            | ZdbCommand::KeyCur
            | ZdbCommand::History
            | ZdbCommand::NsNew
            | ZdbCommand::NsDel
            | ZdbCommand::NsList
            | ZdbCommand::NsSet
            | ZdbCommand::NsJump
            | ZdbCommand::Reload
            | ZdbCommand::Flush
            | ZdbCommand::DbSize
            | ZdbCommand::Wait
            | ZdbCommand::Hooks
            | ZdbCommand::Index
            | ZdbCommand::Data
            | ZdbCommand::Mirror
            | ZdbCommand::Master
            | ZdbCommand::Label
            | ZdbCommand::Stop => false,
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
