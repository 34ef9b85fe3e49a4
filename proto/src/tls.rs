//! TLS configurations of all connections: TLS 1.3 only, key exchange X25519MLKEM768 only, and certificates of the
//! cluster's own CA on both sides.
//!
//! Every configuration gets its crypto provider (aws-lc-rs) explicitly. The process default may be another one, because
//! dependencies bring other providers. Session tickets are disabled, so that every connection does a full hybrid key
//! exchange.
//!
//! A connection uses ChaCha20 if one of its ends has no AES instructions. [`compatible_provider`] and
//! [`with_cipher_preference`] give the same rule to connections with other programs.

#[cfg(target_arch = "x86_64")]
pub(crate) mod vaes;

use crate::api::Role;
use crate::identity::{Identity, IdentityError, LiveIdentity, PeerIdentity, Validity};
use crate::internal::{AuthorityFacts, Signatures};
use crate::signatures::is_signed_by;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, CipherSuite, ClientConfig, CommonState, DigitallySignedStruct,
    DistinguishedName, NamedGroup, RootCertStore, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::sync::{Arc, OnceLock};
use x509_parser::prelude::{FromDer, X509Certificate};

/// DNS name in the certificates of metad nodes.
pub const METAD_SERVER_NAME: &str = "metad.qsfs";
/// DNS name in the certificates of agents.
pub const AGENT_SERVER_NAME: &str = "agent.qsfs";
/// ALPN protocol of gRPC.
pub(crate) const ALPN_H2: &[u8] = b"h2";

/// Why a TLS configuration could not be created.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate or key cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// rustls refused the configuration.
    #[error("TLS configuration: {0}")]
    Config(#[from] rustls::Error),
    /// The CA certificate cannot be used as a root.
    #[error("the CA certificate cannot be used: {0}")]
    Verifier(String),
}

/// Clients that a server accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients with a certificate of the cluster, in any role.
    Required,
    /// Clients with a certificate of the cluster in one of these roles.
    RequiredRoles(&'static [Role]),
    /// Clients with a certificate of the cluster, or without any. metad needs this, because a joining process has no
    /// certificate yet.
    Optional,
}

/// The crypto provider of all connections: aws-lc-rs with the hybrid key exchange only.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![aws_lc_rs::kx_group::X25519MLKEM768],
        ..CipherPreference::of_this_processor().provider()
    })
}

/// The crypto provider for connections with other programs, such as browsers: aws-lc-rs with all its key exchanges. On
/// a processor without AES instructions, it lists ChaCha20 first.
#[doc(hidden)]
pub fn compatible_provider() -> Arc<CryptoProvider> {
    Arc::new(CipherPreference::of_this_processor().provider())
}

/// Makes a server without AES instructions choose ChaCha20, even if the client lists AES first. The configuration must
/// have one of the providers of this module.
#[doc(hidden)]
pub fn with_cipher_preference(config: ServerConfig) -> ServerConfig {
    CipherPreference::of_this_processor().apply_to_server(config)
}

/// The cipher that a processor computes faster. Without instructions for it, AES-GCM is several times slower than
/// ChaCha20.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CipherPreference {
    Aes,
    ChaCha20,
}

impl CipherPreference {
    fn of_this_processor() -> Self {
        // GCM also needs carry-less multiplication. On Arm, the feature `aes` includes it.
        let has_aes = cfg_select! {
            target_arch = "x86_64" => is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq"),
            target_arch = "aarch64" => std::arch::is_aarch64_feature_detected!("aes"),
            _ => false,
        };
        if has_aes { Self::Aes } else { Self::ChaCha20 }
    }

    pub(crate) fn provider(self) -> CryptoProvider {
        const CHACHA20: [CipherSuite; 3] = [
            CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
            CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
            CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ];
        let mut provider = aws_lc_rs::default_provider();
        #[cfg(target_arch = "x86_64")]
        if vaes::is_faster() {
            vaes::use_in(&mut provider);
        }
        if self == Self::ChaCha20 {
            let suites = &mut provider.cipher_suites;
            suites.sort_by_key(|suite| !CHACHA20.contains(&suite.suite()));
        }
        provider
    }

    /// A server with AES instructions follows the order of the client, which may have none.
    pub(crate) fn apply_to_server(self, mut config: ServerConfig) -> ServerConfig {
        config.ignore_client_order = self == Self::ChaCha20;
        config
    }
}

/// Configuration of a server, without ALPN. New connections use the newest certificate of `identity`.
pub fn server_config(
    identity: impl Into<LiveIdentity>,
    auth: ClientAuth,
) -> Result<Arc<ServerConfig>, TlsError> {
    Ok(Arc::new(plain_server_config(&identity.into(), auth)?))
}

/// Configuration of a client, without ALPN. The server must have a certificate of the same CA with the expected DNS
/// name. New connections use the newest certificate of `identity`.
pub fn client_config(identity: impl Into<LiveIdentity>) -> Result<Arc<ClientConfig>, TlsError> {
    Ok(Arc::new(plain_client_config(&identity.into())?))
}

/// The key exchange group that a connection uses.
pub fn negotiated_group(connection: &CommonState) -> Option<NamedGroup> {
    connection
        .negotiated_key_exchange_group()
        .map(|group| group.name())
}

/// The identity in the verified certificate of the peer; `None` when it sent no certificate.
pub fn peer_identity(connection: &CommonState) -> Option<Result<PeerIdentity, IdentityError>> {
    connection
        .peer_certificates()
        .and_then(<[_]>::first)
        .map(PeerIdentity::from_certificate)
}

/// The [name](fn@crate::identity::client_name) of the verified certificate of the peer.
pub fn peer_client_name(connection: &CommonState) -> Option<String> {
    crate::identity::client_name(connection.peer_certificates()?.first()?)
}

/// Expiry of the peer's certificate in ms since the epoch; `None` when it sent no certificate.
pub(crate) fn peer_expires_ms(connection: &CommonState) -> Option<u64> {
    let certificate = connection.peer_certificates()?.first()?;
    Some(Validity::of(certificate).ok()?.ends_ms)
}

pub(crate) fn grpc_server_config(
    identity: impl Into<LiveIdentity>,
    auth: ClientAuth,
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = plain_server_config(&identity.into(), auth)?;
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    Ok(Arc::new(config))
}

pub(crate) fn grpc_client_config(
    identity: impl Into<LiveIdentity>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let mut config = plain_client_config(&identity.into())?;
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    Ok(Arc::new(config))
}

/// Configuration for joining: without a client certificate. It trusts servers whose CA certificate has this BLAKE3
/// hash.
pub(crate) fn grpc_join_config(
    ca_hash: [u8; 32],
) -> Result<(Arc<ClientConfig>, Arc<ShownAuthorities>), TlsError> {
    let shown = Arc::<ShownAuthorities>::default();
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustedAuthority::Pinned(
            ca_hash,
            Arc::clone(&shown),
        )))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    Ok((Arc::new(config), shown))
}

fn plain_server_config(
    identity: &LiveIdentity,
    auth: ClientAuth,
) -> Result<ServerConfig, TlsError> {
    let builder = WebPkiClientVerifier::builder_with_provider(
        Arc::new(roots(identity.current().ca_der()?)?),
        identity.current().authority().signatures.provider(),
    );
    let (builder, roles) = match auth {
        ClientAuth::Required => (builder, None),
        ClientAuth::RequiredRoles(roles) => (builder, Some(roles)),
        ClientAuth::Optional => (builder.allow_unauthenticated(), None),
    };
    let inner = builder
        .build()
        .map_err(|error| TlsError::Verifier(error.to_string()))?;
    let verifier = Arc::new(NamedClient {
        inner,
        own: identity.peer().clone(),
        roles,
    });
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(identity.clone()));
    config.send_tls13_tickets = 0;
    Ok(with_cipher_preference(config))
}

fn plain_client_config(identity: &LiveIdentity) -> Result<ClientConfig, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustedAuthority::Own(identity.clone())))
        .with_client_cert_resolver(Arc::new(identity.clone()));
    // With a ticket, a server of a former authority could resume without showing its certificate.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// The certificate chain and key of an identity, for handshakes.
pub(crate) fn certified(identity: &Identity) -> Result<CertifiedKey, IdentityError> {
    let key = provider()
        .key_provider
        .load_private_key(identity.key_der()?)
        .map_err(|error| IdentityError::malformed("private key", error))?;
    Ok(CertifiedKey::new(identity.chain()?, key))
}

fn roots(ca: CertificateDer<'static>) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca)?;
    Ok(roots)
}

/// Checks that certificate, key and CA belong together. It ignores the expiry, which peers check.
pub(crate) fn check_parts(
    leaf: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    ca: &CertificateDer<'_>,
) -> Result<(), IdentityError> {
    let leaf_parsed = parse("certificate", &leaf)?;
    let ca_parsed = parse("CA certificate", ca)?;
    if !is_signed_by(&leaf_parsed, &ca_parsed) {
        return Err(IdentityError::OtherCa);
    }
    let key = provider()
        .key_provider
        .load_private_key(key)
        .map_err(|error| IdentityError::malformed("private key", error))?;
    CertifiedKey::new(vec![leaf.clone()], key)
        .keys_match()
        .map_err(|_| IdentityError::KeyMismatch)
}

pub(crate) fn parse<'a>(
    what: &'static str,
    der: &'a CertificateDer<'_>,
) -> Result<X509Certificate<'a>, IdentityError> {
    X509Certificate::from_der(der)
        .map(|(_, parsed)| parsed)
        .map_err(|error| IdentityError::malformed(what, error))
}

/// Verifies client certificates like webpki, and also requires an identity of this cluster in an allowed role.
#[derive(Debug)]
struct NamedClient {
    inner: Arc<dyn ClientCertVerifier>,
    own: PeerIdentity,
    roles: Option<&'static [Role]>,
}

impl ClientCertVerifier for NamedClient {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self
            .inner
            .verify_client_cert(end_entity, intermediates, now)?;
        let refused =
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);
        let Ok(peer) = PeerIdentity::from_certificate(end_entity) else {
            return Err(refused);
        };
        let role_allowed = self.roles.is_none_or(|roles| roles.contains(&peer.role));
        if peer.cluster == self.own.cluster && role_allowed {
            Ok(verified)
        } else {
            Err(refused)
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// The CA certificates that servers have sent to a process which knows only a fingerprint.
#[derive(Debug, Default)]
pub(crate) struct ShownAuthorities {
    /// The certificate with that fingerprint.
    pinned: OnceLock<CertificateDer<'static>>,
    /// The first certificate with another fingerprint.
    pub(crate) refused: OnceLock<CertificateDer<'static>>,
}

impl ShownAuthorities {
    /// The signatures of the cluster, once a handshake has succeeded.
    pub(crate) fn signatures(&self) -> Option<Signatures> {
        Some(AuthorityFacts::of(self.pinned.get()?).ok()?.signatures)
    }
}

/// Verifies servers like webpki, with one authority as the only root.
#[derive(Debug)]
enum TrustedAuthority {
    /// The authority that this identity has at the time of the handshake.
    Own(LiveIdentity),
    /// The authority whose certificate has this BLAKE3 hash. Servers send that certificate with their own.
    Pinned([u8; 32], Arc<ShownAuthorities>),
}

impl TrustedAuthority {
    fn verifier(&self) -> Result<Arc<WebPkiServerVerifier>, rustls::Error> {
        let failed = |error: &dyn std::error::Error| rustls::Error::General(error.to_string());
        let ca = match self {
            Self::Own(identity) => identity.current().ca_der().ok(),
            Self::Pinned(_, shown) => shown.pinned.get().cloned(),
        };
        let ca = ca.ok_or(CertificateError::UnknownIssuer)?;
        let facts = AuthorityFacts::of(&ca).map_err(|error| failed(&error))?;
        let roots = roots(ca).map_err(|error| failed(&error))?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), facts.signatures.provider())
            .build()
            .map_err(|error| failed(&error))
    }
}

impl ServerCertVerifier for TrustedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let trusted = match self {
            Self::Own(identity) => identity.current().authority().fingerprint,
            Self::Pinned(fingerprint, _) => *fingerprint,
        };
        if let Some(ca) = intermediates.last() {
            let is_trusted = blake3::hash(ca) == trusted;
            if let Self::Pinned(_, shown) = self {
                let slot = if is_trusted {
                    &shown.pinned
                } else {
                    &shown.refused
                };
                slot.get_or_init(|| ca.clone().into_owned());
            }
            // Two authorities of a cluster can have the same name, for which webpki would report a bad signature.
            if !is_trusted {
                return Err(CertificateError::UnknownIssuer.into());
            }
        }
        self.verifier()?
            .verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
    }

    /// Never called, because only TLS 1.3 is enabled.
    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier()?.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        aws_lc_rs::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
