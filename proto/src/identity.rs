//! The identity of a process: a certificate of the cluster's CA, its key, and the CA certificate.
//!
//! The subject alternative name of the certificate is `qsfs://CLUSTER/ROLE/SUBJECT`. The subject depends on the role:
//!
//! | role | subject |
//! | --- | --- |
//! | metad | Raft id |
//! | agent | `LOCATION/NODE` |
//! | client | `*` for all volumes, `VOLUME` in a kit, `VOLUME/rw` from a token, `VOLUME/ro`, or [`provisioner`] |
//! | admin | name |
//!
//! `VOLUME` is the id of a volume. Versions that do not know the two suffixes refuse such a certificate, so they never
//! grant it more than it should have.
//!
//! Invariant: the certificate of an [`Identity`] is valid, was signed by its CA, and belongs to its key. It may have
//! expired.
//!
//! [`LiveIdentity`] is the identity of a running process. It changes when the certificate is renewed
//! ([`crate::renewal`]).

mod client_name;
mod files;
mod live;
pub mod provisioner;

pub use client_name::{
    METAD_CLIENT_NAME, client_name, client_name_of_pem, is_local_admin_name, local_admin_name,
    new_client_name, node_label,
};
pub use files::{CA_FILE, CERT_FILE, KEY_FILE, NEXT_KEY_FILE, write_private};
pub use live::LiveIdentity;

pub(crate) use files::DirectoryLock;

use crate::api::{Role, Secret, UnknownRole};
use crate::internal::{AuthorityFacts, Signatures};
use crate::text;
use qsfs_zstor::id::{ClusterId, LocationName, MetadId, NodeName, VolumeId};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The subject of the certificate that `qsfs --local-admin` makes ([`PeerIdentity::is_local_admin`]).
pub const LOCAL_ADMIN: &str = "local-admin";
/// End of the subject of a client that may only read its volume.
const READER_SUFFIX: &str = "/ro";
/// End of the subject of a client that joined for one volume, and may write it.
const WRITER_SUFFIX: &str = "/rw";
/// Maximum length of a subject in bytes.
pub const SUBJECT_BYTES_MAX: usize = 160;
/// Maximum length in bytes of a PEM text from a peer or a file.
pub const PEM_BYTES_MAX: usize = 64 << 10;

/// Why an identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file of the identity could not be read or written.
    #[error("{step} {path}: {source}")]
    Io {
        /// What failed, such as `reading`.
        step: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// A part of the identity is not valid.
    #[error("{what} is not valid: {reason}")]
    Malformed {
        /// The part, such as `certificate`.
        what: &'static str,
        /// What is wrong with that part.
        reason: String,
    },
    /// The certificate does not contain a QSFS identity.
    #[error(
        "the certificate names no QSFS identity (qsfs://CLUSTER/ROLE/SUBJECT): {0}; was it made by another CA?"
    )]
    Unnamed(String),
    /// The key does not belong to the certificate.
    #[error("the private key does not belong to the certificate; join again")]
    KeyMismatch,
    /// The certificate was signed by another CA.
    #[error("the certificate was not signed by the CA beside it; join again")]
    OtherCa,
    /// The certificate has expired.
    #[error(
        "the certificate of {whose} ended {days} days ago (or the clock here is wrong), and nobody accepts it any \
         more: {advice}"
    )]
    Ended {
        /// Role and subject of the certificate.
        whose: String,
        /// Number of days since its expiry.
        days: u64,
        /// What the operator has to do.
        advice: String,
    },
    /// The new certificate belongs to another identity.
    #[error("the new certificate belongs to {found}, not to {wanted}")]
    OtherIdentity {
        /// Identity in the certificate.
        found: PeerIdentity,
        /// Expected identity.
        wanted: PeerIdentity,
    },
    /// The key could not be created.
    #[error("cannot create a key: {0}")]
    KeyGeneration(String),
}

impl IdentityError {
    pub(crate) fn malformed(what: &'static str, reason: impl fmt::Display) -> Self {
        Self::Malformed {
            what,
            reason: reason.to_string(),
        }
    }
}

/// Volumes that a client certificate gives access to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeScope {
    /// All volumes (`*`).
    All,
    /// One volume.
    One(VolumeId),
}

/// Returns the subject of a client that joins for one volume, or of a read-only kit.
pub fn volume_subject(volume: VolumeId, read_only: bool) -> String {
    let suffix = if read_only {
        READER_SUFFIX
    } else {
        WRITER_SUFFIX
    };
    format!("{volume}{suffix}")
}

/// The identity in a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Role of the process.
    pub role: Role,
    /// Subject; its form depends on the role (see the module).
    pub subject: String,
}

impl PeerIdentity {
    /// Makes an identity. Refuses a subject that does not fit the role.
    pub fn new(
        cluster: ClusterId,
        role: Role,
        subject: impl Into<String>,
    ) -> Result<Self, IdentityError> {
        let peer = Self {
            cluster,
            role,
            subject: subject.into(),
        };
        peer.validate()?;
        Ok(peer)
    }

    /// Reads the identity from a certificate. The caller must have verified the certificate.
    pub fn from_certificate(der: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, certificate) = X509Certificate::from_der(der)
            .map_err(|error| IdentityError::malformed("certificate", error))?;
        let names = certificate
            .subject_alternative_name()
            .map_err(|error| IdentityError::malformed("certificate", error))?
            .ok_or_else(|| IdentityError::Unnamed("it has no subject alternative name".into()))?;
        let mut uris = names
            .value
            .general_names
            .iter()
            .filter_map(|name| match name {
                GeneralName::URI(uri) => Some(*uri),
                _ => None,
            });
        match (uris.next(), uris.next()) {
            (Some(uri), None) => uri.parse(),
            (None, _) => Err(IdentityError::Unnamed("it has no URI name".into())),
            (Some(_), Some(_)) => Err(IdentityError::Unnamed("it has several URI names".into())),
        }
    }

    /// Raft id of a metad node; `None` for other roles.
    pub fn metad_id(&self) -> Option<MetadId> {
        match self.role {
            Role::Metad => self.subject.parse().ok().map(MetadId),
            Role::Agent | Role::Client | Role::Admin => None,
        }
    }

    /// Location and node of an agent; `None` for other roles.
    pub fn agent_place(&self) -> Option<(LocationName, NodeName)> {
        let (location, node) = match self.role {
            Role::Agent => self.subject.split_once('/')?,
            Role::Metad | Role::Client | Role::Admin => return None,
        };
        Some((location.parse().ok()?, node.parse().ok()?))
    }

    /// Whether this is an admin on a metadata node. Such a certificate is made there for one task with the key of the
    /// certificate authority, and is never stored in a cluster file.
    pub fn is_local_admin(&self) -> bool {
        let subject = self.subject.as_str();
        self.role == Role::Admin
            && (matches!(subject, LOCAL_ADMIN | "backup") || subject.starts_with("metad-"))
    }

    /// Whether this client may only read its volume.
    pub fn is_read_only(&self) -> bool {
        self.role == Role::Client && self.subject.ends_with(READER_SUFFIX)
    }

    /// Whether this client gets the lease only with a [proof](crate::key_proof) of the key, whatever the volume says.
    pub fn must_prove_key(&self) -> bool {
        self.role == Role::Client && self.subject.ends_with(WRITER_SUFFIX)
    }

    /// Volumes that a client may access; `None` for other roles. See also [`Self::is_read_only`].
    pub fn volume_scope(&self) -> Option<VolumeScope> {
        match self.role {
            Role::Client if self.subject == "*" => Some(VolumeScope::All),
            Role::Client => {
                let mut suffixes = [READER_SUFFIX, WRITER_SUFFIX, ""].into_iter();
                let volume = suffixes.find_map(|suffix| self.subject.strip_suffix(suffix))?;
                volume.parse().ok().map(VolumeScope::One)
            }
            Role::Metad | Role::Agent | Role::Admin => None,
        }
    }

    fn validate(&self) -> Result<(), IdentityError> {
        let good = match self.role {
            Role::Metad => self.metad_id().is_some(),
            Role::Agent => self.agent_place().is_some(),
            Role::Client => self.volume_scope().is_some() || self.is_provisioner(),
            Role::Admin => self.subject.parse::<NodeName>().is_ok(),
        };
        if good && self.subject.len() <= SUBJECT_BYTES_MAX {
            Ok(())
        } else {
            let shown: String = self.subject.chars().take(80).collect();
            let reason = format!("{shown:?} is not a subject of role {}", self.role);
            Err(IdentityError::malformed("identity", reason))
        }
    }
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "qsfs://{}/{}/{}", self.cluster, self.role, self.subject)
    }
}

impl FromStr for PeerIdentity {
    type Err = IdentityError;

    fn from_str(uri: &str) -> Result<Self, IdentityError> {
        let unnamed = || IdentityError::Unnamed(uri.chars().take(200).collect());
        let rest = uri.strip_prefix("qsfs://").ok_or_else(unnamed)?;
        let mut parts = rest.splitn(3, '/');
        let (Some(cluster), Some(role), Some(subject)) = (parts.next(), parts.next(), parts.next())
        else {
            return Err(unnamed());
        };
        let cluster = cluster.parse().map_err(|_| unnamed())?;
        let role = role.parse().map_err(|_| unnamed())?;
        Self::new(cluster, role, subject)
    }
}

impl From<UnknownRole> for IdentityError {
    fn from(error: UnknownRole) -> Self {
        Self::malformed("role", error)
    }
}

/// The attribute `description` of a subject. It holds [`Validity::begins_ms`] in seconds, after the prefix.
pub(crate) const NOMINAL_START_OID: [u64; 4] = [2, 5, 4, 13];
pub(crate) const NOMINAL_START_PREFIX: &str = "from ";

/// Period for which a certificate was issued. Times are in ms since the epoch. Peers may accept it from an earlier
/// time on, in case the clock of the CA was ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Start of the validity. The CA backdates it by [`Self::BACKDATED_MS`], or by the lifetime if that is shorter.
    pub begins_ms: u64,
    /// The time at which the certificate expires.
    pub ends_ms: u64,
}

impl Validity {
    /// Time by which certificates are backdated, so that peers whose clock is slow accept them.
    pub const BACKDATED_MS: u64 = 24 * 3_600_000;

    /// Validity of a certificate that is created at `now_ms` with the lifetime `life_ms`.
    pub fn for_life(now_ms: u64, life_ms: u64) -> Self {
        Self {
            begins_ms: now_ms.saturating_sub(life_ms.min(Self::BACKDATED_MS)),
            ends_ms: now_ms.saturating_add(life_ms),
        }
    }

    /// Lifetime without the backdated time: the inverse of [`Self::for_life`].
    pub fn life_ms(self) -> u64 {
        let whole = self.ends_ms.saturating_sub(self.begins_ms);
        if whole >= 2 * Self::BACKDATED_MS {
            whole - Self::BACKDATED_MS
        } else {
            whole / 2
        }
    }

    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| IdentityError::malformed("certificate", error))?;
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
        let validity = parsed.validity();
        let nominal_s = parsed.subject().iter_attributes().find_map(|attribute| {
            let is_start = attribute.attr_type().iter()?.eq(NOMINAL_START_OID);
            let text = attribute.as_str().ok().filter(|_| is_start)?;
            text.strip_prefix(NOMINAL_START_PREFIX)?.parse::<i64>().ok()
        });
        Ok(Self {
            begins_ms: ms(nominal_s.unwrap_or(validity.not_before.timestamp())),
            ends_ms: ms(validity.not_after.timestamp()),
        })
    }
}

/// An [`Identity`] as PEM texts, for embedding in other files (cluster file, recovery kit).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdentityPem {
    /// Leaf certificate.
    pub certificate: String,
    /// Private key of the certificate.
    pub key: Secret,
    /// Certificate of the cluster's CA.
    pub ca: String,
}

/// A certificate of the cluster, its key, and the CA certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    pem: IdentityPem,
    peer: PeerIdentity,
    authority: AuthorityFacts,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.peer)
    }
}

impl Identity {
    /// Makes an identity from PEM texts. Checks that they are valid and belong together.
    pub fn from_pem(pem: IdentityPem) -> Result<Self, IdentityError> {
        let pem = IdentityPem {
            certificate: tidy_pem(&pem.certificate),
            key: Secret(tidy_pem(&pem.key.0)),
            ca: tidy_pem(&pem.ca),
        };
        let leaf = certificate_from_pem("certificate", &pem.certificate)?;
        let ca = certificate_from_pem("CA certificate", &pem.ca)?;
        let peer = PeerIdentity::from_certificate(&leaf)?;
        let identity = Self {
            pem,
            peer,
            authority: AuthorityFacts::of(&ca)?,
        };
        let key = identity.key_der()?;
        crate::tls::check_parts(leaf, key, &ca)?;
        Ok(identity)
    }

    /// The identity as PEM texts.
    pub fn to_pem(&self) -> IdentityPem {
        self.pem.clone()
    }

    /// Cluster, role and subject.
    pub fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    /// Id of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.peer.cluster
    }

    /// Role of the process.
    pub fn role(&self) -> Role {
        self.peer.role
    }

    /// Subject; its form depends on the role.
    pub fn subject(&self) -> &str {
        &self.peer.subject
    }

    /// Whether this is a [`Self::placeholder`].
    #[doc(hidden)]
    pub fn is_placeholder(&self) -> bool {
        self.pem.certificate == self.pem.ca
    }

    /// The authority that has signed the certificate.
    #[doc(hidden)]
    pub const fn authority(&self) -> AuthorityFacts {
        self.authority
    }

    /// Whether the authority of this certificate has replaced that of `other`, or `other` has none.
    #[doc(hidden)]
    pub fn has_newer_authority_than(&self, other: &Self) -> bool {
        let is_first = other.is_placeholder() && !self.is_placeholder();
        self.cluster() == other.cluster()
            && (is_first || self.authority.is_newer_than(&other.authority))
    }

    /// Whether this is a newer certificate of the same identity.
    pub fn supersedes(&self, other: &Self) -> bool {
        let rank = |identity: &Self| {
            (
                !identity.was_signed_ahead(),
                identity.expires_ms().unwrap_or(0),
            )
        };
        let is_renewal = self.authority == other.authority && rank(self) > rank(other);
        self.peer == other.peer && (is_renewal || self.has_newer_authority_than(other))
    }

    /// The clock of the cluster that has issued this certificate.
    pub(crate) fn clock(&self) -> crate::internal::ClusterClock {
        crate::internal::ClusterClock::of(self.cluster())
    }

    /// Whether a metadata node has signed this certificate for itself while its clock was ahead. Others may refuse it.
    pub(crate) fn was_signed_ahead(&self) -> bool {
        let has_not_begun = |validity: Validity| validity.begins_ms > self.clock().now_ms();
        self.role() == Role::Metad && self.validity().is_ok_and(has_not_begun)
    }

    /// Period in which the certificate is valid.
    pub fn validity(&self) -> Result<Validity, IdentityError> {
        Validity::of(&certificate_from_pem("certificate", &self.pem.certificate)?)
    }

    /// Expiry of the certificate in ms since the epoch.
    pub fn expires_ms(&self) -> Result<u64, IdentityError> {
        Ok(self.validity()?.ends_ms)
    }

    /// Fails if the certificate has expired. `advice` tells the operator what to do then.
    pub fn check_not_ended(&self, now_ms: u64, advice: &str) -> Result<(), IdentityError> {
        if self.is_placeholder() {
            let reason = format!("a paper kit has none; {advice}");
            return Err(IdentityError::malformed("the certificate", reason));
        }
        let ends_ms = self.validity()?.ends_ms;
        if now_ms < ends_ms {
            return Ok(());
        }
        Err(IdentityError::Ended {
            whose: format!("{} {}", self.peer.role, self.peer.subject),
            days: (now_ms - ends_ms) / 86_400_000,
            advice: advice.to_owned(),
        })
    }

    /// CA certificate as PEM.
    pub fn ca_pem(&self) -> &str {
        &self.pem.ca
    }

    /// BLAKE3 hash of the CA certificate, which join tokens contain.
    pub fn ca_fingerprint(&self) -> Result<[u8; 32], IdentityError> {
        Ok(self.authority.fingerprint)
    }

    /// The certificate and the CA certificate. Servers send both, because a joining process knows only the hash of the
    /// CA certificate.
    pub(crate) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
        Ok(vec![
            certificate_from_pem("certificate", &self.pem.certificate)?,
            self.ca_der()?,
        ])
    }

    pub(crate) fn ca_der(&self) -> Result<CertificateDer<'static>, IdentityError> {
        certificate_from_pem("CA certificate", &self.pem.ca)
    }

    pub(crate) fn key_der(&self) -> Result<PrivateKeyDer<'static>, IdentityError> {
        PrivateKeyDer::from_pem_slice(self.pem.key.0.as_bytes())
            .map_err(|error| IdentityError::malformed("private key", error))
    }
}

/// Undoes changes by editors and mail programs, so that texts of the same certificate are equal.
fn tidy_pem(text: &str) -> String {
    text::pem(text).map_or_else(|| text.to_owned(), |tidy| tidy.to_string())
}

/// A new key and its certificate signing request. The key never leaves the process.
#[derive(Clone)]
pub struct KeyRequest {
    pub(crate) key_pem: Secret,
    pub(crate) csr_pem: String,
}

impl fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyRequest(..)")
    }
}

impl KeyRequest {
    /// Creates an ECDSA P-256 key.
    pub fn new() -> Result<Self, IdentityError> {
        Self::with(Signatures::Ecdsa)
    }

    /// Creates a key for a cluster with these signatures.
    #[doc(hidden)]
    pub fn with(signatures: Signatures) -> Result<Self, IdentityError> {
        let failed = |error: rcgen::Error| IdentityError::KeyGeneration(error.to_string());
        let key = rcgen::KeyPair::generate_for(signatures.algorithm()).map_err(failed)?;
        let params = rcgen::CertificateParams::default();
        let request = params.serialize_request(&key).map_err(failed)?;
        Ok(Self {
            key_pem: Secret(key.serialize_pem()),
            csr_pem: request.pem().map_err(failed)?,
        })
    }

    /// PEM certificate signing request for the CA.
    pub fn csr_pem(&self) -> &str {
        &self.csr_pem
    }

    /// Combines the key with its certificate.
    pub fn finish(self, certificate: String, ca: String) -> Result<Identity, IdentityError> {
        Identity::from_pem(IdentityPem {
            certificate,
            key: self.key_pem,
            ca,
        })
    }
}

pub(crate) fn certificate_from_pem(
    what: &'static str,
    pem: &str,
) -> Result<CertificateDer<'static>, IdentityError> {
    if pem.len() > PEM_BYTES_MAX {
        return Err(IdentityError::malformed(what, "it is too long"));
    }
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| IdentityError::malformed(what, error))
}
