//! Kubernetes events, which `kubectl describe` shows below a pod or a claim.

use super::api::KubernetesApi;
use hyper::Method;
use qsfs_proto::clock;
use qsfs_zstor::random::os_random;
use serde::de::IgnoredAny;
use serde_json::json;
use std::collections::HashMap;

/// The maximum length of an event's message. Kubernetes refuses longer messages in the newer form of events.
const MESSAGE_BYTES_MAX: usize = 1_024;

/// The object that an event is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventSubject {
    kind: &'static str,
    namespace: String,
    name: String,
    uid: String,
}

impl EventSubject {
    /// Returns the pod that a volume context refers to. The kubelet adds the pod to the context if `podInfoOnMount` is
    /// set.
    pub(crate) fn pod(context: &HashMap<String, String>) -> Option<Self> {
        let field = |name| {
            context
                .get(&format!("csi.storage.k8s.io/pod.{name}"))
                .cloned()
        };
        Some(Self {
            kind: "Pod",
            namespace: field("namespace")?,
            name: field("name")?,
            uid: field("uid")?,
        })
    }

    /// The claim of a new volume. The provisioner adds the claim to the parameters, and the name of the volume holds
    /// the uid of the claim.
    pub(crate) fn claim(parameters: &HashMap<String, String>, volume: &str) -> Option<Self> {
        let field = |name| {
            parameters
                .get(&format!("csi.storage.k8s.io/pvc/{name}"))
                .cloned()
        };
        Some(Self {
            kind: "PersistentVolumeClaim",
            namespace: field("namespace")?,
            name: field("name")?,
            uid: volume.strip_prefix("pvc-")?.to_owned(),
        })
    }
}

impl KubernetesApi {
    /// Posts an event of the type Warning, and returns whether that worked. A failure is logged.
    pub(crate) async fn post_warning(
        &self,
        subject: &EventSubject,
        reason: &str,
        text: &str,
    ) -> bool {
        let now = clock::format_rfc3339(clock::now_ms());
        let EventSubject {
            kind,
            namespace,
            name,
            uid,
        } = subject;
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": format!("qsfs.{:016x}", os_random::<u64>())},
            "involvedObject": {"apiVersion": "v1", "kind": kind, "namespace": namespace, "name": name, "uid": uid},
            "type": "Warning",
            "reason": reason,
            "message": text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)],
            "source": {"component": "csi.qsfs"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        });
        let path = format!("namespaces/{namespace}/events");
        let posted = self
            .call::<IgnoredAny>(Method::POST, &path, Some(&event))
            .await;
        posted
            .inspect_err(|error| tracing::warn!("an event cannot be posted: {error:#}"))
            .is_ok()
    }
}
