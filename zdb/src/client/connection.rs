//! One connection: a TCP or unix stream, optionally with TLS, with the namespace selected.

use super::pipeline::{Pipeline, Request};
use super::{ClientConfig, ClientError, Password};
use crate::keepalive::enable_keepalive;
use redis::{ServerError, Value};
use sha1::{Digest, Sha1};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinHandle;

/// Answers of older 0-db versions that do not support AUTH SECURE CHALLENGE.
const KNOWS_NO_SECURE: [&str; 3] = [
    "Unexpected arguments",
    "Authentication disabled",
    "Command not supported",
];

trait AsyncStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> AsyncStream for T {}

/// A connection with its namespace selected. Dropping it closes it.
#[derive(Debug)]
pub(super) struct ZdbConnection {
    pub(super) pipeline: Pipeline,
    driver: JoinHandle<()>,
    /// Distinguishes this connection from its replacement.
    pub(super) generation: u64,
}

impl Drop for ZdbConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl ZdbConnection {
    /// Connect, do the handshakes and select the namespace, within the connect timeout.
    pub(super) async fn open(config: &ClientConfig, generation: u64) -> Result<Self, ClientError> {
        match tokio::time::timeout(config.connect_timeout, Self::establish(config, generation))
            .await
        {
            Ok(result) => result,
            Err(_) => Err(unreachable(
                config,
                format!("no connection within {:?}", config.connect_timeout),
            )),
        }
    }

    async fn establish(config: &ClientConfig, generation: u64) -> Result<Self, ClientError> {
        let (pipeline, driver) = Pipeline::new(dial(config).await?);
        let connection = Self {
            pipeline,
            driver: tokio::spawn(driver),
            generation,
        };
        if !config.namespace.is_empty() {
            connection.select(config).await?;
        }
        Ok(connection)
    }

    /// True if the connection has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }

    async fn select(&self, config: &ClientConfig) -> Result<(), ClientError> {
        let namespace = config.namespace.as_bytes();
        let select = match &config.password {
            None => Request::new(&[b"SELECT", namespace]),
            Some(password) => match self.challenge(config).await? {
                Some(nonce) => {
                    let proof = secure_hash(&nonce, password);
                    Request::new(&[b"SELECT", namespace, b"SECURE", proof.as_bytes()])
                }
                None => Request::new(&[b"SELECT", namespace, password.expose().as_bytes()]),
            },
        };
        self.handshake(config, select).await.map(|_| ())
    }

    /// Get a nonce for SECURE authentication; `None` if the server does not support it.
    async fn challenge(&self, config: &ClientConfig) -> Result<Option<String>, ClientError> {
        let request = Request::new(&[b"AUTH", b"SECURE", b"CHALLENGE"]);
        match self.handshake(config, request).await {
            Ok(Value::SimpleString(nonce)) => Ok(Some(nonce)),
            // After any other error, do not fall back to sending the password in plain text.
            Err(ClientError::Refused { text, .. }) if KNOWS_NO_SECURE.contains(&&text[..]) => {
                Ok(None)
            }
            Ok(_) => Err(ClientError::Refused {
                endpoint: config.endpoint.clone(),
                text: "AUTH SECURE CHALLENGE was not answered with a nonce".to_owned(),
            }),
            Err(error) => Err(error),
        }
    }

    async fn handshake(
        &self,
        config: &ClientConfig,
        request: Request,
    ) -> Result<Value, ClientError> {
        match self.pipeline.send(request).await {
            Ok(Value::ServerError(error)) => Err(ClientError::Refused {
                endpoint: config.endpoint.clone(),
                text: server_text(&error),
            }),
            Ok(value) => Ok(value),
            Err(reason) => Err(unreachable(config, reason)),
        }
    }
}

/// Join the parts of an error text, which the redis crate splits at the first space.
pub(super) fn server_text(error: &ServerError) -> String {
    match error.details() {
        Some(details) => format!("{} {details}", error.code()),
        None => error.code().to_owned(),
    }
}

/// The proof for `AUTH SECURE` and `SELECT … SECURE`: the SHA-1 of `nonce:password` in hexadecimal.
pub(crate) fn secure_hash(nonce: &str, password: &Password) -> String {
    let mut hasher = Sha1::new();
    hasher.update(nonce.as_bytes());
    hasher.update(b":");
    hasher.update(password.expose().as_bytes());
    crate::hex::encode(&hasher.finalize())
}

fn unreachable(config: &ClientConfig, reason: String) -> ClientError {
    ClientError::Unreachable {
        endpoint: config.endpoint.clone(),
        reason,
    }
}

async fn dial(config: &ClientConfig) -> Result<Box<dyn AsyncStream>, ClientError> {
    let failed = |error: std::io::Error| unreachable(config, error.to_string());
    if config.endpoint.starts_with('/') {
        let stream = UnixStream::connect(&config.endpoint)
            .await
            .map_err(failed)?;
        return start_tls(config, stream).await;
    }
    let stream = TcpStream::connect(&config.endpoint).await.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    enable_keepalive(&stream).map_err(failed)?;
    start_tls(config, stream).await
}

async fn start_tls<S: AsyncStream + 'static>(
    config: &ClientConfig,
    stream: S,
) -> Result<Box<dyn AsyncStream>, ClientError> {
    let Some(tls) = &config.tls else {
        return Ok(Box::new(stream));
    };
    let name = rustls::pki_types::ServerName::try_from(tls.server_name.clone())
        .map_err(|error| unreachable(config, error.to_string()))?;
    let stream = tokio_rustls::TlsConnector::from(tls.config.clone())
        .connect(name, stream)
        .await
        .map_err(|error| unreachable(config, format!("TLS handshake: {error}")))?;
    Ok(Box::new(stream))
}
