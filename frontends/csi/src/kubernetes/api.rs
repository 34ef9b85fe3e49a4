//! The few calls of the Kubernetes API that QSFS needs: secrets, and the labels of a node.

use super::objects::{KIND_LABEL, Node, Secret, SecretList};
use anyhow::{Context as _, ensure};
use http_body_util::{BodyExt as _, Limited};
use hyper::{Method, Request, StatusCode};
use qsfs_proto::internal::{HttpServer, ServerTrust};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(30);
/// The maximum size of an answer. It is enough for a list of 100,000 snapshots.
const ANSWER_BYTES_MAX: usize = 128 << 20;

/// A client of the Kubernetes API. It connects anew for each call.
#[derive(Debug, Clone)]
pub struct KubernetesApi {
    /// The namespace of the secrets.
    pub namespace: String,
    /// The host of the API. It is `None` outside a pod, and every call then fails.
    pub host: Option<String>,
    /// The port of the API, which speaks HTTPS.
    pub port: u16,
    /// The directory with the files `token` and `ca.crt`.
    pub service_account: PathBuf,
}

impl KubernetesApi {
    fn secrets(&self) -> String {
        format!("namespaces/{}/secrets", self.namespace)
    }

    /// Returns the secret of this name, if it exists.
    pub(crate) async fn get(&self, name: &str) -> anyhow::Result<Option<Secret>> {
        self.call(Method::GET, &format!("{}/{name}", self.secrets()), None)
            .await
    }

    /// Returns all secrets of one kind.
    pub(crate) async fn list(&self, kind: &str) -> anyhow::Result<Vec<Secret>> {
        let path = format!("{}?labelSelector={KIND_LABEL}%3D{kind}", self.secrets());
        let list: Option<SecretList> = self.call(Method::GET, &path, None).await?;
        Ok(list.and_then(|list| list.items).unwrap_or_default())
    }

    /// Creates or updates a secret. Fails if somebody else has created or changed the secret since it was read.
    pub(crate) async fn save(&self, secret: &mut Secret) -> anyhow::Result<()> {
        let (method, path) = match secret.metadata.resource_version {
            None => (Method::POST, self.secrets()),
            Some(_) => (Method::PUT, format!("{}/{}", self.secrets(), secret.name())),
        };
        let saved = self
            .call(method, &path, Some(&serde_json::to_value(&*secret)?))
            .await?;
        *secret = saved.with_context(|| format!("Kubernetes has no {path}"))?;
        Ok(())
    }

    /// Deletes a secret. Fails if the secret was changed since it was read.
    pub(crate) async fn delete(&self, secret: &Secret) -> anyhow::Result<()> {
        let options =
            json!({"preconditions": {"resourceVersion": secret.metadata.resource_version}});
        let path = format!("{}/{}", self.secrets(), secret.name());
        self.call::<IgnoredAny>(Method::DELETE, &path, Some(&options))
            .await
            .map(drop)
    }

    pub(super) async fn node_label(
        &self,
        node: &str,
        label: &str,
    ) -> anyhow::Result<Option<String>> {
        let node: Option<Node> = self
            .call(Method::GET, &format!("nodes/{node}"), None)
            .await?;
        Ok(node.and_then(|mut node| node.metadata.labels.remove(label)))
    }

    /// Returns the answer of the API, or `None` if the object does not exist.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Option<T>> {
        let answer = async {
            let answer =
                tokio::time::timeout(DEADLINE, self.exchange(&method, path, body)).await??;
            anyhow::Ok(answer.map(serde_json::from_value).transpose()?)
        };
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
        // The files are read for every call, because Kubernetes replaces them.
        let file = self.service_account.join("token");
        let token = std::fs::read_to_string(&file)
            .with_context(|| format!("reading {}", file.display()))?;
        let request = Request::builder()
            .method(method)
            .uri(format!("/api/v1/{path}"))
            .header("host", &host)
            .header("content-type", "application/json")
            .header("authorization", format!("Bearer {}", token.trim()))
            .body(body.map(Value::to_string).unwrap_or_default())?;
        let trust = ServerTrust::of_file(&self.service_account.join("ca.crt"))?;
        let server = HttpServer {
            host: &host,
            port: self.port,
            trust: Some(&trust),
            class: None,
        };
        let mut connection = server.connect().await?;
        let (head, body) = connection.sender.send_request(request).await?.into_parts();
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
