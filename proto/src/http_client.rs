//! Opens HTTP connections to servers outside the cluster: webhooks, buckets and the API of Kubernetes.
//!
//! Callers set the deadlines. Nothing here follows a redirection or uses a proxy.

pub(crate) mod trust;

use crate::dial::{ByteStream, first_of};
use hyper::body::Body;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use qsfs_link::{Class, PacedStream, SharedClass};
use rustls::pki_types::ServerName;
use rustls::{CertificateError, Error::InvalidCertificate};
use std::error::Error;
use std::io;
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use trust::ServerTrust;

/// The bytes that may wait in the library, where they would hide that an upload moves.
const BUFFER_BYTES_MAX: usize = 128 << 10;

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum HttpConnectError {
    /// The name has no address, or no address accepts a connection.
    #[error("connecting")]
    Connect(#[source] io::Error),
    /// The certificate of the server has an unknown issuer.
    #[error("starting TLS: this machine does not trust its certificate; {advice}")]
    Untrusted {
        /// How the user can make it trusted.
        advice: String,
    },
    /// TLS has failed for another reason.
    #[error("starting TLS")]
    Tls(#[source] io::Error),
    /// HTTP could not begin on the connection.
    #[error("starting HTTP")]
    Http(#[source] hyper::Error),
}

/// A server, and how to reach it.
#[derive(Debug, Clone, Copy)]
pub struct HttpServer<'a> {
    /// A name or an IP address, without brackets.
    pub host: &'a str,
    /// The TCP port.
    pub port: u16,
    /// The certificates that are trusted, or `None` for HTTP without TLS.
    pub trust: Option<&'a ServerTrust>,
    /// The class whose send window the requests use, or `None` for requests that are too small to fill a link.
    pub class: Option<Class>,
}

/// An open connection for requests with the body `B`. It is closed when this value is dropped.
pub struct HttpConnection<B> {
    /// Sends one request at a time.
    pub sender: SendRequest<B>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl HttpServer<'_> {
    /// Tries the addresses of the host side by side, so that a dead route does not use up the caller's deadline.
    pub async fn connect<B>(self) -> Result<HttpConnection<B>, HttpConnectError>
    where
        B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        let stream = self.open().await.map_err(HttpConnectError::Connect)?;
        let stream = match self.trust {
            Some(trust) => self.secure(stream, trust).await?,
            None => stream,
        };
        let mut builder = http1::Builder::new();
        builder.max_buf_size(BUFFER_BYTES_MAX);
        let begun = builder.handshake(TokioIo::new(stream)).await;
        let (sender, driver) = begun.map_err(HttpConnectError::Http)?;
        Ok(HttpConnection {
            sender,
            _driver: AbortOnDropHandle::new(tokio::spawn(driver)),
        })
    }

    async fn open(self) -> io::Result<Box<dyn ByteStream>> {
        let addresses = lookup_host((self.host, self.port)).await?;
        let socket = first_of(addresses, TcpStream::connect).await?;
        socket.set_nodelay(true)?;
        Ok(match self.class {
            Some(class) => Box::new(PacedStream::new(socket, SharedClass::new(class))?),
            None => Box::new(socket),
        })
    }

    async fn secure(
        self,
        stream: Box<dyn ByteStream>,
        trust: &ServerTrust,
    ) -> Result<Box<dyn ByteStream>, HttpConnectError> {
        let name = ServerName::try_from(self.host.to_owned())
            .map_err(|error| HttpConnectError::Tls(io::Error::other(error)))?;
        match TlsConnector::from(trust.config())
            .connect(name, stream)
            .await
        {
            Ok(secured) => Ok(Box::new(secured)),
            Err(error) => Err(
                match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                    Some(InvalidCertificate(CertificateError::UnknownIssuer)) => {
                        HttpConnectError::Untrusted {
                            advice: trust.advice().to_owned(),
                        }
                    }
                    _ => HttpConnectError::Tls(error),
                },
            ),
        }
    }
}
