//! Decides whether the certificate of a server outside the cluster is trusted.
//!
//! A certificate is trusted if an authority of the system has signed it, or if the system trusts that very certificate.
//! rustls alone refuses the second case for what `openssl req -x509` makes: such a certificate calls itself an
//! authority, and has its host only as the common name.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};
use std::path::Path;
use std::sync::Arc;
use x509_parser::certificate::X509Certificate;

const FILE_VARIABLE: &str = "SSL_CERT_FILE";

/// Why no certificate can be trusted.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// The system has no usable certificates.
    #[error(
        "this machine trusts no certificates ({0}); install ca-certificates, or name a PEM file in {FILE_VARIABLE}"
    )]
    System(String),
    /// The named file has no usable certificates.
    #[error("cannot read certificates in the format PEM from {}: {why}", .path.display())]
    File {
        /// The path of the file.
        path: std::path::PathBuf,
        /// What is wrong with it.
        why: String,
    },
}

/// The certificates that are trusted for a server. Unlike connections within the cluster, those to such a server may
/// use a classical key exchange.
#[derive(Debug, Clone)]
pub struct ServerTrust {
    config: Arc<rustls::ClientConfig>,
    advice: String,
}

impl ServerTrust {
    /// Trusts what the system trusts, or what `SSL_CERT_FILE` and `SSL_CERT_DIR` name.
    pub fn of_system() -> Result<Self, TrustError> {
        let found = rustls_native_certs::load_native_certs();
        let advice = format!(
            "put that certificate or its authority into a file /usr/local/share/ca-certificates/NAME.crt and run \
             update-ca-certificates, or name the file in {FILE_VARIABLE}"
        );
        Self::new(found.certs, advice).ok_or_else(|| {
            TrustError::System(match (found.errors.first(), std::env::var(FILE_VARIABLE)) {
                (Some(error), _) => error.to_string(),
                (None, Ok(file)) => format!("{file} has none"),
                (None, Err(_)) => "none were found".to_owned(),
            })
        })
    }

    /// Trusts only the certificates in this PEM file.
    pub fn of_file(path: &Path) -> Result<Self, TrustError> {
        let failed = |why: String| TrustError::File {
            path: path.to_owned(),
            why,
        };
        let found =
            CertificateDer::pem_file_iter(path).map_err(|error| failed(error.to_string()))?;
        let advice = format!("only those in {} are trusted", path.display());
        Self::new(found.flatten().collect(), advice).ok_or_else(|| failed("it has none".to_owned()))
    }

    /// Returns `None` if none of the certificates is usable.
    fn new(trusted: Vec<CertificateDer<'static>>, advice: String) -> Option<Self> {
        let provider = crate::tls::compatible_provider();
        let verifier = OutsideVerifier::new(trusted, Arc::clone(&provider))?;
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider has the usual cipher suites")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        Some(Self {
            config: Arc::new(config.with_no_client_auth()),
            advice,
        })
    }

    pub(super) fn config(&self) -> Arc<rustls::ClientConfig> {
        Arc::clone(&self.config)
    }

    pub(super) fn advice(&self) -> &str {
        &self.advice
    }
}

#[derive(Debug)]
struct OutsideVerifier {
    trusted: Vec<CertificateDer<'static>>,
    by_authority: Arc<WebPkiServerVerifier>,
}

impl OutsideVerifier {
    fn new(trusted: Vec<CertificateDer<'static>>, provider: Arc<CryptoProvider>) -> Option<Self> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let by_authority = WebPkiServerVerifier::builder_with_provider(roots.into(), provider);
        Some(Self {
            trusted,
            by_authority: by_authority.build().ok()?,
        })
    }
}

/// Checks the dates, the purpose and the name of a certificate that needs no authority.
fn check_trusted(
    der: &CertificateDer<'_>,
    certificate: &X509Certificate<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let now_s = now.as_secs().cast_signed();
    if now_s < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now_s > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    let is_for_servers = certificate
        .extended_key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.server_auth));
    if !is_for_servers {
        return Err(CertificateError::InvalidPurpose.into());
    }
    // The common name counts only in a certificate that lists no other names.
    let is_common_name = matches!(certificate.subject_alternative_name(), Ok(None))
        && certificate
            .subject()
            .iter_common_name()
            .filter_map(|common| common.as_str().ok())
            .any(|common| common.eq_ignore_ascii_case(&name.to_str()));
    if is_common_name {
        return Ok(());
    }
    verify_server_name(&ParsedCertificate::try_from(der)?, name)
}

impl ServerCertVerifier for OutsideVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let refusal = match self.by_authority.verify_server_cert(
            end_entity,
            intermediates,
            name,
            ocsp_response,
            now,
        ) {
            Ok(verified) => return Ok(verified),
            Err(refusal) => refusal,
        };
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(end_entity) else {
            return Err(refusal);
        };
        if self.trusted.contains(end_entity) {
            check_trusted(end_entity, &certificate, name, now)?;
            Ok(ServerCertVerified::assertion())
        } else if certificate.issuer() == certificate.subject() {
            // rustls would name a lesser fault, such as `CaUsedAsEndEntity`.
            Err(CertificateError::UnknownIssuer.into())
        } else {
            Err(refusal)
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_authority
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_authority
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_authority.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa};

    const HOST: &str = "hook.example";

    /// The parameters of `openssl req -x509 -subj /CN=hook.example`, for the years 2030 and 2031.
    fn like_openssl(names: &[&str]) -> CertificateParams {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, HOST);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.not_before = rcgen::date_time_ymd(2030, 1, 1);
        parameters.not_after = rcgen::date_time_ymd(2032, 1, 1);
        parameters
    }

    fn self_signed(parameters: &CertificateParams) -> CertificateDer<'static> {
        let key = rcgen::KeyPair::generate().unwrap();
        parameters.self_signed(&key).unwrap().into()
    }

    /// Returns the reason of the refusal, or `None` if the certificate is accepted.
    fn refusal(
        trusted: &CertificateDer<'static>,
        shown: &CertificateDer<'_>,
        host: &str,
        year: i32,
    ) -> Option<CertificateError> {
        let provider = rustls::crypto::aws_lc_rs::default_provider().into();
        let verifier = OutsideVerifier::new(vec![trusted.clone()], provider).unwrap();
        let now_s = rcgen::date_time_ymd(year, 6, 1).unix_timestamp();
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(now_s.cast_unsigned()));
        match verifier.verify_server_cert(shown, &[], &host.try_into().unwrap(), &[], now) {
            Ok(_) => None,
            Err(rustls::Error::InvalidCertificate(reason)) => Some(reason),
            Err(other) => panic!("{other}"),
        }
    }

    fn is_wrong_name(refusal: Option<&CertificateError>) -> bool {
        matches!(
            refusal,
            Some(CertificateError::NotValidForNameContext { .. })
        )
    }

    /// A certificate from `openssl req -x509` was refused with `CaUsedAsEndEntity`, although the system trusted it.
    #[test]
    fn a_trusted_self_signed_certificate_is_accepted_for_its_name_and_dates() {
        use CertificateError::{Expired, NotValidYet};
        for names in [&[][..], &[HOST]] {
            let own = self_signed(&like_openssl(names));
            assert_eq!(refusal(&own, &own, HOST, 2031), None);
            assert_eq!(refusal(&own, &own, HOST, 2029), Some(NotValidYet));
            assert_eq!(refusal(&own, &own, HOST, 2032), Some(Expired));
            assert!(is_wrong_name(
                refusal(&own, &own, "other.example", 2031).as_ref()
            ));
        }
    }

    #[test]
    fn the_error_names_the_file_that_was_read() {
        for file in ["missing.pem", "Cargo.toml"] {
            let error = ServerTrust::of_file(Path::new(file))
                .unwrap_err()
                .to_string();
            assert!(error.contains(&format!("from {file}: ")), "{error}");
        }
    }

    #[test]
    fn the_common_name_does_not_count_beside_other_names() {
        let own = self_signed(&like_openssl(&["other.example"]));
        assert!(is_wrong_name(refusal(&own, &own, HOST, 2031).as_ref()));
    }

    #[test]
    fn a_trusted_certificate_of_a_client_is_refused() {
        let mut parameters = like_openssl(&[HOST]);
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let own = self_signed(&parameters);
        assert_eq!(
            refusal(&own, &own, HOST, 2031),
            Some(CertificateError::InvalidPurpose)
        );
    }

    #[test]
    fn a_copy_of_a_trusted_certificate_with_another_key_is_refused() {
        let parameters = like_openssl(&[HOST]);
        assert_eq!(
            refusal(
                &self_signed(&parameters),
                &self_signed(&parameters),
                HOST,
                2031
            ),
            Some(CertificateError::UnknownIssuer)
        );
    }
}
