//! The certificate of a gateway. It is read again when its files change, so that a renewal needs no restart.

use parking_lot::Mutex;
use qsfs_proto::text;
use qsfs_proto::tls::{compatible_provider, with_cipher_preference};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tokio_rustls::TlsAcceptor;

/// Why the files of a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateFileError {
    /// The file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// The file lacks what the text names.
    #[error("{0} has no {1} in the PEM format; convert it with openssl")]
    Missing(PathBuf, &'static str),
    /// The key does not belong to the certificate in this file, or has an unknown type.
    #[error("the private key cannot be used with the first certificate in {0}: {1}")]
    Unusable(PathBuf, rustls::Error),
}

/// The files with a chain of certificates and with its private key.
#[derive(Debug)]
pub struct CertificateFiles {
    paths: [PathBuf; 2],
    /// The times at which the files were changed, and the last contents that could be used.
    loaded: Mutex<([Option<SystemTime>; 2], Arc<ServerConfig>)>,
}

impl CertificateFiles {
    /// Reads both files.
    pub fn load(chain: PathBuf, key: PathBuf) -> Result<Self, CertificateFileError> {
        let paths = [chain, key];
        let loaded = Mutex::new((times(&paths), server_config(&paths)?));
        Ok(Self { paths, loaded })
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let (known, config) = &mut *self.loaded.lock();
        if std::mem::replace(known, times(&self.paths)) != *known {
            match server_config(&self.paths) {
                Ok(renewed) => *config = renewed,
                Err(error) => tracing::warn!(%error, "the gateway keeps its former certificate"),
            }
        }
        Arc::clone(config).into()
    }
}

fn times(paths: &[PathBuf; 2]) -> [Option<SystemTime>; 2] {
    paths
        .each_ref()
        .map(|path| path.metadata().ok()?.modified().ok())
}

/// Returns at least one item. The error of the parser is left out, because it may quote the private key.
fn read_pem<T: PemObject>(path: &Path, what: &'static str) -> Result<Vec<T>, CertificateFileError> {
    let bytes =
        std::fs::read(path).map_err(|error| CertificateFileError::Read(path.to_owned(), error))?;
    let items: Result<Vec<T>, _> =
        T::pem_slice_iter(text::tidy(&text::decode(&bytes)).as_bytes()).collect();
    items
        .ok()
        .filter(|items| !items.is_empty())
        .ok_or_else(|| CertificateFileError::Missing(path.to_owned(), what))
}

fn server_config(
    [chain_path, key_path]: &[PathBuf; 2],
) -> Result<Arc<ServerConfig>, CertificateFileError> {
    let chain = read_pem::<CertificateDer<'_>>(chain_path, "certificate")?;
    let key = read_pem::<PrivateKeyDer<'_>>(key_path, "private key without a password")?.remove(0);
    ServerConfig::builder_with_provider(compatible_provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map(with_cipher_preference)
        .map(Arc::new)
        .map_err(|error| CertificateFileError::Unusable(chain_path.clone(), error))
}
