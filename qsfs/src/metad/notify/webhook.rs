//! Posts JSON to a URL. Everything after the host is a secret, and appears in no message.

use anyhow::{Context as _, anyhow, bail, ensure};
use hyper::{Request, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use std::fmt::{self, Write as _};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

/// Where Debian, Fedora, openSUSE and Alpine keep the certificates that the system trusts.
const ROOT_FILES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The URL of a webhook.
pub(super) struct Webhook {
    url: String,
    is_tls: bool,
    /// The host and the port as they were written.
    authority: String,
    host: String,
    port: u16,
    /// The path and the query.
    target: String,
    /// `user:password`, if the URL has them.
    login: Option<Vec<u8>>,
}

/// The webhook has answered with a status other than success.
#[derive(Debug, thiserror::Error)]
#[error("it answered {0}{advice}", advice = self.advice())]
pub(super) struct HttpRefusal(StatusCode);

impl HttpRefusal {
    fn advice(&self) -> &'static str {
        match self.0.is_redirection() {
            true => "; give the URL to which it redirects",
            false => "",
        }
    }

    /// Whether the webhook objects to this message, so that it may accept the next one.
    pub(super) fn is_about_message(&self) -> bool {
        matches!(self.0.as_u16(), 400 | 413 | 422)
    }
}

/// Encodes what a browser would encode in a pasted URL, such as the spaces in a template of ntfy.
fn percent_encode(url: &str) -> String {
    let mut encoded = String::new();
    for byte in url.bytes() {
        if byte.is_ascii_graphic() && !b"\"<>`{}|\\^".contains(&byte) {
            encoded.push(byte.into());
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

fn percent_decode(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part
            .split_at_checked(2)
            .and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)))
        {
            Some((byte, rest)) => decoded.extend([byte].iter().chain(rest.as_bytes())),
            None => decoded.extend(b"%".iter().chain(part.as_bytes())),
        }
    }
    decoded
}

impl FromStr for Webhook {
    type Err = anyhow::Error;

    fn from_str(url: &str) -> anyhow::Result<Self> {
        let invalid = || {
            anyhow!("the URL of the webhook is not valid; it should look like https://HOST/PATH")
        };
        let uri: Uri = percent_encode(url).parse().map_err(|_| invalid())?;
        let is_tls = match uri.scheme_str().map(str::to_lowercase).as_deref() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(invalid()),
        };
        let whole = uri.authority().ok_or_else(invalid)?.as_str();
        let (login, authority) = whole
            .rsplit_once('@')
            .map_or((None, whole), |(login, rest)| (Some(login), rest));
        let host = uri
            .host()
            .filter(|host| !host.is_empty())
            .ok_or_else(invalid)?;
        let port = match authority.strip_prefix(host).ok_or_else(invalid)? {
            "" if is_tls => 443,
            "" => 80,
            _ => uri.port_u16().ok_or_else(invalid)?,
        };
        Ok(Self {
            url: url.to_owned(),
            is_tls,
            authority: authority.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            target: uri.query().map_or(uri.path().to_owned(), |query| {
                format!("{}?{query}", uri.path())
            }),
            login: login.map(percent_decode),
        })
    }
}

impl fmt::Display for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the webhook at {}", self.authority)
    }
}

impl Webhook {
    /// Returns the whole URL, with its secret.
    pub(super) fn expose(&self) -> &str {
        &self.url
    }

    /// Sends one request over a new connection. A redirection is a failure.
    pub(super) async fn post(&self, json: String) -> anyhow::Result<()> {
        let mut request = Request::post(&self.target)
            .header(header::HOST, &self.authority)
            .header(header::CONTENT_TYPE, "application/json")
            .header(
                header::USER_AGENT,
                concat!("qsfs/", env!("CARGO_PKG_VERSION")),
            )
            .header(header::CONNECTION, "close");
        if let Some(login) = &self.login {
            request = request.header(
                header::AUTHORIZATION,
                format!("Basic {}", data_encoding::BASE64.encode(login)),
            );
        }
        let request = request.body(json)?;
        let socket = TcpStream::connect((self.host.as_str(), self.port))
            .await
            .context("connecting")?;
        socket.set_nodelay(true)?;
        let status = if self.is_tls {
            let name = ServerName::try_from(self.host.clone())?;
            let connector = tokio_rustls::TlsConnector::from(tls_config()?);
            exchange(
                connector
                    .connect(name, socket)
                    .await
                    .context("starting TLS")?,
                request,
            )
            .await?
        } else {
            exchange(socket, request).await?
        };
        ensure!(status.is_success(), HttpRefusal(status));
        Ok(())
    }
}

/// The body of the answer is not read, because it may repeat the URL.
async fn exchange(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<String>,
) -> anyhow::Result<StatusCode> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    Ok(sender.send_request(request).await?.status())
}

/// Trusts what the system trusts. Unlike connections within the cluster, this also allows classical key exchange.
fn tls_config() -> anyhow::Result<Arc<rustls::ClientConfig>> {
    let files = match std::env::var_os("SSL_CERT_FILE") {
        Some(file) => vec![PathBuf::from(file)],
        None => ROOT_FILES.map(PathBuf::from).into(),
    };
    let pem = files
        .iter()
        .find_map(|file| std::fs::read(file).ok())
        .unwrap_or_default();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
    if roots.is_empty() {
        bail!(
            "this machine trusts no certificates; install ca-certificates, or name a file in SSL_CERT_FILE"
        );
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?;
    Ok(Arc::new(
        config.with_root_certificates(roots).with_no_client_auth(),
    ))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn urls_are_read_as_people_paste_them() {
        let parts = |url: &str| {
            let hook: Webhook = url.parse().unwrap();
            format!(
                "{} {} {} {}",
                hook.is_tls, hook.host, hook.port, hook.target
            )
        };
        assert_eq!(parts("HTTPS://chat.example"), "true chat.example 443 /");
        assert_eq!(parts("http://[::1]:8080/a/b#c"), "false ::1 8080 /a/b");
        assert_eq!(
            parts("https://n.example?m=ä {{.text}}"),
            "true n.example 443 /?m=%C3%A4%20%7B%7B.text%7D%7D"
        );
        let hook: Webhook = "https://me:a%40b%@chat.example:8443/secret"
            .parse()
            .unwrap();
        assert_eq!(hook.login.as_deref(), Some(&b"me:a@b%"[..]));
        assert_eq!(hook.to_string(), "the webhook at chat.example:8443");
    }

    #[test]
    fn the_error_about_a_url_does_not_repeat_it() {
        for url in [
            "chat.example/secret",
            "ftp://a/secret",
            "https:///secret",
            "https://a:secret/",
            "https://a:99999/secret",
        ] {
            let error = url
                .parse::<Webhook>()
                .err()
                .unwrap_or_else(|| panic!("{url}"));
            assert!(!format!("{error:#}").contains("secret"), "{error:#}");
        }
    }
}
