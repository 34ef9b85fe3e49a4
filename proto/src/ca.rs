//! The cluster's certificate authority: a self-signed certificate with an ECDSA P-256 or ML-DSA-65 key. Every metad
//! node has a copy of its key, so that the key is not lost with a single node.
//!
//! The CA takes only the public key from a signing request. It sets names, key usage and validity itself.

use crate::api::{Role, Secret};
use crate::authority::REPLACEMENT_UNIT;
use crate::clock;
use crate::identity::{
    Identity, IdentityError, IdentityPem, KeyRequest, NOMINAL_START_OID, NOMINAL_START_PREFIX,
    PEM_BYTES_MAX, PeerIdentity, Validity, certificate_from_pem,
};
use crate::internal::{AuthorityFacts, Signatures};
use crate::signatures::{AuthorityKey, SubjectKey};
use crate::tls::{AGENT_SERVER_NAME, METAD_SERVER_NAME};
use qsfs_zstor::id::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustls_pki_types::CertificateDer;
use std::fmt;
use std::time::Duration;

pub use qsfs_types::api::{CA_VALIDITY, LEAF_VALIDITY, LEAF_VALIDITY_MIN};

/// Why the CA could not be loaded or did not sign.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The signing request or the CA certificate is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate could not be created.
    #[error("cannot create the certificate: {0}")]
    Signing(#[from] rcgen::Error),
    /// The key does not belong to the CA certificate.
    #[error("the key is not the key of the CA certificate")]
    KeyMismatch,
    /// The CA certificate does not contain a cluster id.
    #[error("the CA certificate names no cluster: {0}")]
    NoCluster(String),
}

/// Certificate authority of one cluster, with its key.
pub struct CertificateAuthority {
    cluster: ClusterId,
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    expires_ms: u64,
    key_pem: Secret,
    facts: AuthorityFacts,
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CertificateAuthority({})", self.cluster)
    }
}

impl CertificateAuthority {
    /// Creates the CA of a new cluster.
    pub fn create(cluster: ClusterId) -> Result<Self, CaError> {
        Self::create_with(cluster, Signatures::default(), None)
    }

    /// Creates a CA with these signatures, which may replace a former CA of the cluster.
    #[doc(hidden)]
    pub fn create_with(
        cluster: ClusterId,
        signatures: Signatures,
        former: Option<&AuthorityFacts>,
    ) -> Result<Self, CaError> {
        let key = KeyPair::generate_for(signatures.algorithm())?;
        let mut params = CertificateParams::default();
        let mut created_ms = clock::now_ms();
        if let Some(former) = former {
            // Certificates count whole seconds.
            created_ms = created_ms.max(former.created_ms + 1_000);
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, REPLACEMENT_UNIT);
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
            .distinguished_name
            .push(DnType::CommonName, format!("QSFS CA {cluster}"));
        params.subject_alt_names = vec![SanType::URI(format!("qsfs://{cluster}").try_into()?)];
        set_validity(
            &mut params,
            Validity::for_life(created_ms, clock::millis(CA_VALIDITY)),
        );
        let certificate = params.self_signed(&key)?;
        Self::from_pem(&certificate.pem(), &Secret(key.serialize_pem()))
    }

    /// Loads a CA from [`Self::ca_pem`] and [`Self::key_pem`].
    pub fn from_pem(ca_pem: &str, key_pem: &Secret) -> Result<Self, CaError> {
        let certificate = certificate_from_pem("CA certificate", ca_pem)?;
        let cluster = cluster_of(&certificate)?;
        AuthorityKey::load(&certificate, &key_pem.0)?.ok_or(CaError::KeyMismatch)?;
        Ok(Self {
            cluster,
            certificate_pem: ca_pem.to_owned(),
            expires_ms: Validity::of(&certificate)?.ends_ms,
            facts: AuthorityFacts::of(&certificate)?,
            certificate,
            key_pem: key_pem.clone(),
        })
    }

    /// Cluster of the CA.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// PEM certificate of the CA.
    pub fn ca_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Expiry of the CA certificate in ms since the epoch.
    pub fn expires_ms(&self) -> u64 {
        self.expires_ms
    }

    /// PEM key of the CA. Only files of metad nodes with mode 0600, and the grant for a joining metad node, may contain
    /// it.
    pub fn key_pem(&self) -> &Secret {
        &self.key_pem
    }

    /// BLAKE3 hash of the CA certificate. Join tokens contain it, so that a joining process can verify the server.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.facts.fingerprint
    }

    /// What the certificate says about this CA.
    #[doc(hidden)]
    pub const fn facts(&self) -> AuthorityFacts {
        self.facts
    }

    /// Checks the signature of a signing request and certifies its public key for the given identity. The certificate
    /// is valid for `life`, but not longer than the CA. Returns PEM.
    pub fn sign(
        &self,
        csr_pem: &str,
        role: Role,
        subject: &str,
        life: Duration,
    ) -> Result<String, CaError> {
        self.sign_named(csr_pem, (role, subject), None, life)
    }

    /// [`Self::sign`] for a client that has a [name](fn@crate::identity::client_name).
    pub fn sign_named(
        &self,
        csr_pem: &str,
        (role, subject): (Role, &str),
        name: Option<&str>,
        life: Duration,
    ) -> Result<String, CaError> {
        if csr_pem.len() > PEM_BYTES_MAX {
            return Err(IdentityError::malformed("signing request", "it is too long").into());
        }
        let peer = PeerIdentity::new(self.cluster, role, subject)?;
        let subject_key = SubjectKey::of_request(csr_pem, self.facts.signatures)?;
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{role} {subject}"));
        if let Some(name) = name {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, name);
        }
        params.subject_alt_names = vec![SanType::URI(peer.to_string().try_into()?)];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let Some(name) = server_name(role) {
            let name = SanType::DnsName(name.try_into()?);
            params.subject_alt_names.push(name);
            let usage = ExtendedKeyUsagePurpose::ServerAuth;
            params.extended_key_usages.push(usage);
        }
        let now_ms = crate::internal::ClusterClock::of(self.cluster).now_ms();
        let life_ms = clock::millis(life).min(self.expires_ms.saturating_sub(now_ms));
        let nominal = Validity::for_life(now_ms, life_ms);
        let begins_ms = self.earliest_start_ms(now_ms, life).min(nominal.begins_ms);
        set_validity(
            &mut params,
            Validity {
                begins_ms,
                ..nominal
            },
        );
        params.distinguished_name.push(
            DnType::CustomDnType(NOMINAL_START_OID.to_vec()),
            format!("{NOMINAL_START_PREFIX}{}", nominal.begins_ms / 1_000),
        );
        let key =
            AuthorityKey::load(&self.certificate, &self.key_pem.0)?.ok_or(CaError::KeyMismatch)?;
        let issuer = Issuer::from_ca_cert_der(&self.certificate, key)?;
        Ok(params.signed_by(&subject_key, &issuer)?.pem())
    }

    /// Returns from when peers accept a certificate that is signed now.
    ///
    /// Our clock may be ahead. A holder can renew only while that clock takes its former certificate for valid, so the
    /// error is less than one lifetime. An even earlier start would make releases up to 0.9.0 renew without end,
    /// because they derive the lifetime from the two dates.
    fn earliest_start_ms(&self, now_ms: u64, life: Duration) -> u64 {
        let own_ms = self.facts.created_ms.saturating_sub(Validity::BACKDATED_MS);
        now_ms.saturating_sub(clock::millis(life)).max(own_ms)
    }

    /// Creates a key and its certificate, where the CA is at hand (bootstrap, tests).
    pub fn issue(&self, role: Role, subject: &str) -> Result<Identity, CaError> {
        self.issue_for(role, subject, LEAF_VALIDITY)
    }

    /// Creates a new key and certificate for the same identity, with the same lifetime. For processes that have the CA
    /// key.
    pub fn renew(&self, identity: &Identity) -> Result<Identity, CaError> {
        if identity.cluster() != self.cluster {
            return Err(CaError::KeyMismatch);
        }
        let life = Duration::from_millis(identity.validity()?.life_ms());
        self.issue_for(identity.role(), identity.subject(), life)
    }

    /// [`Self::issue`] with another lifetime.
    pub fn issue_for(
        &self,
        role: Role,
        subject: &str,
        life: Duration,
    ) -> Result<Identity, CaError> {
        let request = KeyRequest::with(self.facts.signatures)?;
        let certificate = self.sign(request.csr_pem(), role, subject, life)?;
        Ok(request.finish(certificate, self.certificate_pem.clone())?)
    }
}

impl Identity {
    /// Makes the identity of a recovery kit that has no certificate. It signs itself and has always been expired, so
    /// every other identity is preferred to it.
    #[doc(hidden)]
    pub fn placeholder(peer: &PeerIdentity) -> Result<Self, CaError> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(peer.to_string().try_into()?)];
        set_validity(&mut params, Validity::for_life(0, 0));
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self::from_pem(IdentityPem {
            ca: certificate.clone(),
            certificate,
            key: Secret(key.serialize_pem()),
        })?)
    }
}

/// DNS name in the certificates of a role. Only servers have one, so that a stolen client certificate cannot be used by
/// a server.
fn server_name(role: Role) -> Option<&'static str> {
    match role {
        Role::Metad => Some(METAD_SERVER_NAME),
        Role::Agent => Some(AGENT_SERVER_NAME),
        Role::Client | Role::Admin => None,
    }
}

fn set_validity(params: &mut CertificateParams, validity: Validity) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_millis(validity.begins_ms);
    params.not_after = epoch + Duration::from_millis(validity.ends_ms);
}

pub(crate) fn cluster_of(certificate: &CertificateDer<'_>) -> Result<ClusterId, CaError> {
    use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
    let (_, parsed) = X509Certificate::from_der(certificate)
        .map_err(|error| CaError::NoCluster(error.to_string()))?;
    let names = parsed
        .subject_alternative_name()
        .map_err(|error| CaError::NoCluster(error.to_string()))?;
    names
        .iter()
        .flat_map(|names| &names.value.general_names)
        .find_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix("qsfs://")?.parse().ok(),
            _ => None,
        })
        .ok_or_else(|| CaError::NoCluster("it has no name qsfs://CLUSTER".into()))
}
