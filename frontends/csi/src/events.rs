//! Posts the problems of volumes as events of their pods. The kubelet ignores the conditions of volumes by default.

use crate::calls::Calls;
use crate::kubernetes::EventSubject;
use crate::kubernetes::KubernetesApi;
use crate::mounts::is_mounted;
use crate::node::NodeDriver;
use crate::problems;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The time between polls of the cluster. The cluster is polled less often than the mounts, because those calls cross
/// the network.
const ASK_CLUSTER_EVERY: Duration = Duration::from_secs(60);
/// An event is posted again after this time, because Kubernetes forgets it after an hour.
const REPEAT_AFTER: Duration = Duration::from_secs(1_800);

/// Polls the staged volumes for problems and posts them as events. Runs until the future is dropped.
pub(crate) async fn run(calls: Arc<Calls<NodeDriver>>, api: KubernetesApi) {
    let mounts = &calls.service.mounts;
    let mut posted = BTreeMap::<(EventSubject, String, String), Instant>::new();
    let mut asked = BTreeMap::<String, Instant>::new();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        posted.retain(|_, at| at.elapsed() < REPEAT_AFTER);
        asked.retain(|_, at| at.elapsed() < ASK_CLUSTER_EVERY);
        for volume in mounts.staged() {
            let name = &volume.request.volume_id;
            let pods = mounts.published(&volume);
            let mut findings = Vec::new();
            if !pods.is_empty() && !asked.contains_key(name) {
                findings = problems::in_cluster(&volume).await;
                asked.insert(name.clone(), Instant::now());
            }
            for pod in pods {
                let Some(subject) = EventSubject::pod(&pod.volume_context) else {
                    continue;
                };
                // This runs on a thread of its own, because even the search in the mount table resolves the path, which
                // may block.
                let name = name.clone();
                let path = pod.target_path;
                let look = async move |this: &NodeDriver| {
                    Ok(match this.mounts.find(&name)? {
                        Some(volume) if is_mounted(&path) => {
                            problems::at_path(&volume, &path).await.1
                        }
                        Some(volume) => problems::pending_push(&volume).await,
                        None => None,
                    })
                };
                let own = calls
                    .run(Vec::new(), look)
                    .await
                    .ok()
                    .and_then(tonic::Response::into_inner);
                for problem in own.iter().chain(&findings) {
                    let key = (
                        subject.clone(),
                        volume.request.volume_id.clone(),
                        problem.reason.clone(),
                    );
                    let text = format!("volume {}: {}", key.1, problem.text);
                    if !posted.contains_key(&key)
                        && api.post_warning(&subject, &problem.reason, &text).await
                    {
                        posted.insert(key, Instant::now());
                    }
                }
            }
        }
    }
}
