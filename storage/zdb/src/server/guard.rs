//! Lets the program that runs a server decide each request, by the client's certificate and by what the program knows
//! at that time. Agents use this.
//!
//! Invariant: a guarded connection never replaces an intact value. Its SETs succeed only for a new key, or with the
//! bytes that the key already has.

use super::command::ZdbCommand;
use bytes::Bytes;
use futures::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use std::sync::Arc;

/// What a request does.
#[derive(Debug, Clone, Copy)]
pub enum Access<'a> {
    /// It changes at most its own connection, and shows no key or value.
    Harmless,
    /// It reads the values of these keys, or facts about them.
    Read(&'a [Bytes]),
    /// It lists keys, versions, namespaces or the positions on the disks.
    List,
    /// It sets this key.
    Set(&'a [u8]),
    /// It deletes this key.
    Delete(&'a [u8]),
    /// It is about a tail.
    Tail {
        /// The key that names the tail.
        key: &'a [u8],
        /// The encoded request.
        request: &'a [u8],
    },
    /// It reads the label of the cluster.
    ReadLabel,
    /// It replaces the label of the cluster.
    WriteLabel,
    /// It waits at the [relay](crate::relay) for the other mounts of this volume.
    AcceptRelayed([u8; 16]),
    /// It connects through the relay to the leading mount of this volume.
    DialRelayed([u8; 16]),
    /// It manages namespaces or the server, or looks into their files.
    Manage,
}

impl<'a> Access<'a> {
    /// Classifies a request. The match is exhaustive, so that a new command must be classified here. A missing argument
    /// counts as empty.
    pub(super) fn of(command: ZdbCommand, request: &'a [Bytes]) -> Self {
        let arguments = request.get(1..).unwrap_or_default();
        let argument = |at: usize| arguments.get(at).map_or(&[][..], |bytes| &bytes[..]);
        match command {
            ZdbCommand::Get
            | ZdbCommand::MGet
            | ZdbCommand::Peek
            | ZdbCommand::Exists
            | ZdbCommand::Check
            | ZdbCommand::Length
            | ZdbCommand::KeyTime => Self::Read(arguments),
            ZdbCommand::GetPart | ZdbCommand::Lengths => {
                Self::Read(arguments.get(..1).unwrap_or_default())
            }
            ZdbCommand::Set => Self::Set(argument(0)),
            ZdbCommand::Del => Self::Delete(argument(0)),
            ZdbCommand::Tail => Self::Tail {
                key: argument(0),
                request: argument(1),
            },
            ZdbCommand::Label if arguments.is_empty() => Self::ReadLabel,
            ZdbCommand::Label => Self::WriteLabel,
            ZdbCommand::Ping
            | ZdbCommand::Hello
            | ZdbCommand::Time
            | ZdbCommand::Info
            | ZdbCommand::Auth
            | ZdbCommand::Select
            | ZdbCommand::NsInfo
            | ZdbCommand::Class
            | ZdbCommand::Asterisk => Self::Harmless,
            ZdbCommand::Scan
            | ZdbCommand::ScanX
            | ZdbCommand::RScan
            | ZdbCommand::KScan
            | ZdbCommand::KeyCur
            | ZdbCommand::History
            | ZdbCommand::NsList
            | ZdbCommand::Positions
            | ZdbCommand::DbSize => Self::List,
            ZdbCommand::SetX
            | ZdbCommand::NsNew
            | ZdbCommand::NsDel
            | ZdbCommand::NsSet
            | ZdbCommand::NsJump
            | ZdbCommand::Reload
            | ZdbCommand::Flush
            | ZdbCommand::Wait
            | ZdbCommand::Hooks
            | ZdbCommand::Index
            | ZdbCommand::Data
            | ZdbCommand::Mirror
            | ZdbCommand::Master
            | ZdbCommand::Stop => Self::Manage,
        }
    }
}

/// What happens to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ruling {
    /// The server carries it out.
    Allow,
    /// The certificate never permits it.
    Deny,
    /// It fails with this text, which must be one line.
    Refuse(String),
    /// The guard has dealt with it, and the answer is OK.
    Done,
    /// The guard has dealt with it, and this value is the answer.
    Answer(Bytes),
}

/// Decides the requests of one connection.
pub trait Guard: Send + Sync {
    /// Decides a request on the selected namespace. Later requests of the connection wait meanwhile.
    fn decide<'a>(
        &'a self,
        namespace: Option<&'a str>,
        access: Access<'a>,
    ) -> BoxFuture<'a, Ruling>;

    /// Works like [`Self::decide`], and also gets the size of the request.
    #[doc(hidden)]
    fn decide_with_size<'a>(
        &'a self,
        namespace: Option<&'a str>,
        access: Access<'a>,
        _bytes: usize,
    ) -> BoxFuture<'a, Ruling> {
        self.decide(namespace, access)
    }
}

/// Gives each TLS connection its [`Guard`].
pub trait Gatekeeper: Send + Sync + std::fmt::Debug {
    /// The guard for the holder of a verified certificate. `None` closes the connection.
    fn admit(self: Arc<Self>, certificate: &CertificateDer<'_>) -> Option<Box<dyn Guard>>;
}
