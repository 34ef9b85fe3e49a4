//! The few calls of the Kubernetes API that QSFS needs: secrets, and the labels of a node.

use anyhow::{Context as _, ensure};
use data_encoding::BASE64;
use http_body_util::{BodyExt as _, Limited};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

const DEADLINE: Duration = Duration::from_secs(30);
/// Enough for a list of 100,000 snapshots.
const ANSWER_BYTES_MAX: usize = 128 << 20;
/// The label that says what a secret is for.
const KIND_LABEL: &str = "qsfs-kind";

/// A client of the Kubernetes API. It connects anew for each call.
#[derive(Debug, Clone)]
pub struct KubernetesApi {
    /// The namespace of the secrets.
    pub namespace: String,
    /// `None` outside a pod; every call fails then.
    pub host: Option<String>,
    /// The port of the API, which speaks HTTPS.
    pub port: u16,
    /// The directory with the files `token` and `ca.crt`.
    pub service_account: PathBuf,
}

/// A secret as the API has it.
pub(crate) struct Secret(Value);

impl Secret {
    pub(crate) fn new(name: &str, kind: &str) -> Self {
        Self(
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": {KIND_LABEL: kind}}}),
        )
    }

    pub(crate) fn name(&self) -> &str {
        self.0["metadata"]["name"].as_str().unwrap_or_default()
    }

    pub(crate) fn is(&self, kind: &str) -> bool {
        self.0["metadata"]["labels"][KIND_LABEL] == kind
    }

    /// A field; empty if it is missing.
    pub(crate) fn get(&self, field: &str) -> String {
        let encoded = self.0["data"][field].as_str().unwrap_or_default();
        qsfs_proto::text::decode(&BASE64.decode(encoded.as_bytes()).unwrap_or_default()).to_string()
    }

    pub(crate) fn set(&mut self, field: &str, value: &str) {
        self.0["data"][field] = BASE64.encode(value.as_bytes()).into();
    }
}

impl KubernetesApi {
    fn secrets(&self) -> String {
        format!("namespaces/{}/secrets", self.namespace)
    }

    pub(crate) async fn get(&self, name: &str) -> anyhow::Result<Option<Secret>> {
        Ok(self
            .call(Method::GET, &format!("{}/{name}", self.secrets()), None)
            .await?
            .map(Secret))
    }

    pub(crate) async fn list(&self, kind: &str) -> anyhow::Result<Vec<Secret>> {
        let list = self
            .call(
                Method::GET,
                &format!("{}?labelSelector={KIND_LABEL}%3D{kind}", self.secrets()),
                None,
            )
            .await?
            .unwrap_or_default();
        Ok(list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .cloned()
            .map(Secret)
            .collect())
    }

    /// Fails if somebody else has created or changed it since it was read.
    pub(crate) async fn save(&self, secret: &mut Secret) -> anyhow::Result<()> {
        let (method, path) = match secret.0["metadata"]["resourceVersion"] {
            Value::Null => (Method::POST, self.secrets()),
            _ => (Method::PUT, format!("{}/{}", self.secrets(), secret.name())),
        };
        secret.0 = self
            .call(method, &path, Some(&secret.0))
            .await?
            .with_context(|| format!("Kubernetes has no {path}"))?;
        Ok(())
    }

    /// Fails if it was changed since it was read.
    pub(crate) async fn delete(&self, secret: &Secret) -> anyhow::Result<()> {
        let options =
            json!({"preconditions": {"resourceVersion": secret.0["metadata"]["resourceVersion"]}});
        self.call(
            Method::DELETE,
            &format!("{}/{}", self.secrets(), secret.name()),
            Some(&options),
        )
        .await
        .map(drop)
    }

    pub(super) async fn node_label(
        &self,
        node: &str,
        label: &str,
    ) -> anyhow::Result<Option<String>> {
        let node = self
            .call(Method::GET, &format!("nodes/{node}"), None)
            .await?
            .unwrap_or_default();
        Ok(node["metadata"]["labels"][label]
            .as_str()
            .map(str::to_owned))
    }

    /// `None` if the object does not exist.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Option<Value>> {
        let answer =
            async { tokio::time::timeout(DEADLINE, self.exchange(&method, path, body)).await? };
        answer
            .await
            .with_context(|| format!("asking Kubernetes to {method} {path}"))
    }

    async fn exchange(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Option<Value>> {
        let host = self
            .host
            .clone()
            .context("this is not a pod; give --api-host")?;
        // For every call, because Kubernetes replaces these files.
        let read = |name| {
            let file = self.service_account.join(name);
            std::fs::read_to_string(&file).with_context(|| format!("reading {}", file.display()))
        };
        let request = Request::builder()
            .method(method)
            .uri(format!("/api/v1/{path}"))
            .header("host", &host)
            .header("content-type", "application/json")
            .header("authorization", format!("Bearer {}", read("token")?.trim()))
            .body(body.map(Value::to_string).unwrap_or_default())?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(read("ca.crt")?.as_bytes()).flatten(),
        );
        let tls = Arc::new(
            rustls::ClientConfig::builder()
                .with_root_certificates(roots)
                .with_no_client_auth(),
        );
        let socket = TcpStream::connect((host.as_str(), self.port)).await?;
        socket.set_nodelay(true)?;
        let socket = tokio_rustls::TlsConnector::from(tls)
            .connect(host.try_into()?, socket)
            .await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX)
            .collect()
            .await
            .map_err(anyhow::Error::from_boxed)?;
        let answer: Value = serde_json::from_slice(&body.to_bytes()).context(head.status)?;
        if head.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        ensure!(
            head.status.is_success(),
            "{}: {}",
            head.status,
            answer["message"]
        );
        Ok(Some(answer))
    }
}
