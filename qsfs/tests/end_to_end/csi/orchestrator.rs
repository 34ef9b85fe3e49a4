//! Plays kubelet, provisioner and snapshotter for a controller and the nodes `n1`, `n2` and `n3`.

use super::api::MockApi;
use parking_lot::Mutex;
use qsfs_csi::v1::volume_capability::{AccessMode, MountVolume, access_mode::Mode};
use qsfs_csi::v1::volume_content_source::{SnapshotSource, VolumeSource};
use qsfs_csi::v1::{self as csi, controller_client::ControllerClient, node_client::NodeClient};
use qsfs_jepsen_tests::losses::ThreeLocations;
use qsfs_jepsen_tests::wait_for;
use std::sync::Arc;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

pub(super) struct Orchestrator {
    pub(super) cluster: ThreeLocations,
    pub(super) api: Arc<Mutex<MockApi>>,
    pub(super) port: u16,
    runtime: Runtime,
}

pub(super) fn capability(mode: Mode) -> csi::VolumeCapability {
    csi::VolumeCapability {
        block: None,
        mount: Some(MountVolume::default()),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

pub(super) fn mebibytes(count: i64) -> Option<csi::CapacityRange> {
    Some(csi::CapacityRange {
        required_bytes: count << 20,
        limit_bytes: 0,
    })
}

/// A request for 20 MiB. The source is the id of a volume or a snapshot, or empty.
pub(super) fn claim(name: &str, source: &str) -> csi::CreateVolumeRequest {
    let is_snapshot = source.contains('@');
    let source = (!source.is_empty()).then(|| csi::VolumeContentSource {
        snapshot: is_snapshot.then(|| SnapshotSource {
            snapshot_id: source.into(),
        }),
        volume: (!is_snapshot).then(|| VolumeSource {
            volume_id: source.into(),
        }),
    });
    csi::CreateVolumeRequest {
        name: name.into(),
        capacity_range: mebibytes(20),
        volume_capabilities: vec![capability(Mode::SingleNodeWriter)],
        volume_content_source: source,
        ..Default::default()
    }
}

/// Repeats a call while its code asks for that.
#[track_caller]
pub(super) fn retried<T>(mut call: impl FnMut() -> Result<T, Status>) -> T {
    wait_for("a call", || match call() {
        Err(status) if matches!(status.code(), Code::Aborted | Code::Unavailable) => Err(status),
        other => Ok(other),
    })
    .unwrap()
}

impl Orchestrator {
    /// `None` outside of the sandbox, which ends all bind mounts.
    pub(super) fn start(test: &str) -> Option<Self> {
        let mut cluster = qsfs_jepsen_tests::metad::sandbox::is_inside(&format!("csi::{test}"))
            .then(crate::harness::three_locations)??;
        cluster
            .run("kubernetes certificate --authority ~/m0 --to ~/provisioner.toml")
            .ok();
        let runtime = Runtime::new().unwrap();
        let api = Arc::default();
        let port = runtime.block_on(MockApi::serve(Arc::clone(&api), &cluster.path("")));
        let mut this = Self {
            cluster,
            api,
            port,
            runtime,
        };
        ["controller", "n1", "n2", "n3"]
            .into_iter()
            .for_each(|name| this.start_driver(name));
        Some(this)
    }

    pub(super) fn start_driver(&mut self, name: &str) {
        let api = format!(
            "--api-host 127.0.0.1 --api-port {} --service-account ~",
            self.port
        );
        let role = match name.strip_prefix('n') {
            Some(number) => format!("--node --events --metrics 127.0.0.1:940{number}"),
            None => "--controller --cluster ~/provisioner.toml".to_owned(),
        };
        let paths = format!("--endpoint unix://~/{name}.sock --state-dir ~/{name}");
        self.cluster.spawn(
            name,
            &format!("csi {role} {api} {paths} --log-level debug,h2=warn"),
        );
        // Any error is repeated: a child of the killed driver may hold its socket for a moment, and then closes it.
        wait_for("the driver to answer", || {
            self.call(
                csi::identity_client::IdentityClient::new(self.channel(name))
                    .probe(csi::ProbeRequest {}),
            )
        });
    }

    pub(super) fn restart(&mut self, name: &str) {
        self.cluster.kill(name);
        self.start_driver(name);
    }

    fn path(&self, name: &str) -> String {
        self.cluster.path(name).display().to_string()
    }

    fn channel(&self, name: &str) -> Channel {
        let _inside = self.runtime.enter();
        Endpoint::try_from(format!("unix://{}.sock", self.path(name)))
            .unwrap()
            .connect_lazy()
    }

    pub(super) fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        self.runtime.block_on(call).map(Response::into_inner)
    }

    pub(super) fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel("controller"))
    }

    fn node(&self, name: &str) -> NodeClient<Channel> {
        NodeClient::new(self.channel(name))
    }

    pub(super) fn create(&self, request: csi::CreateVolumeRequest) -> Result<(), Status> {
        self.call(self.controller().create_volume(request))
            .map(drop)
    }

    pub(super) fn delete(&self, volume: &str) -> Result<(), Status> {
        self.call(self.controller().delete_volume(csi::DeleteVolumeRequest {
            volume_id: volume.into(),
        }))
        .map(drop)
    }

    pub(super) fn snapshot(&self, volume: &str, name: &str) -> Result<(), Status> {
        self.call(
            self.controller()
                .create_snapshot(csi::CreateSnapshotRequest {
                    source_volume_id: volume.into(),
                    name: name.into(),
                }),
        )
        .map(|made| assert!(made.snapshot.unwrap().ready_to_use))
    }

    pub(super) fn delete_snapshot(&self, snapshot: &str) -> Result<(), Status> {
        self.call(
            self.controller()
                .delete_snapshot(csi::DeleteSnapshotRequest {
                    snapshot_id: snapshot.into(),
                }),
        )
        .map(drop)
    }

    pub(super) fn kit(&self, secret: &str) -> String {
        String::from_utf8(
            data_encoding::BASE64
                .decode(
                    self.api.lock().secrets[secret]["data"]["kit"]
                        .as_str()
                        .unwrap()
                        .as_bytes(),
                )
                .unwrap(),
        )
        .unwrap()
    }

    /// At `~/NODE-VOLUME`.
    pub(super) fn stage(&self, node: &str, volume: &str, mode: Mode) -> Result<(), Status> {
        self.stage_as(node, volume, capability(mode))
    }

    pub(super) fn stage_as(
        &self,
        node: &str,
        volume: &str,
        capability: csi::VolumeCapability,
    ) -> Result<(), Status> {
        let request = csi::NodeStageVolumeRequest {
            volume_id: volume.into(),
            staging_target_path: self.path(&format!("{node}-{volume}")),
            volume_capability: Some(capability),
            secrets: [("kit".into(), self.kit(volume))].into(),
        };
        self.call(self.node(node).node_stage_volume(request))
            .map(drop)
    }

    /// At `~/POD`.
    pub(super) fn publish(
        &self,
        node: &str,
        volume: &str,
        pod: &str,
        mode: Mode,
    ) -> Result<(), Status> {
        let request = csi::NodePublishVolumeRequest {
            volume_id: volume.into(),
            staging_target_path: self.path(&format!("{node}-{volume}")),
            target_path: self.path(pod),
            volume_capability: Some(capability(mode)),
            readonly: false,
            volume_context: [("name", pod), ("namespace", "default"), ("uid", "1")]
                .map(|(key, value)| (format!("csi.storage.k8s.io/pod.{key}"), value.to_owned()))
                .into(),
        };
        self.call(self.node(node).node_publish_volume(request))
            .map(drop)
    }

    pub(super) fn unpublish(&self, node: &str, volume: &str, pod: &str) -> Result<(), Status> {
        self.call(
            self.node(node)
                .node_unpublish_volume(csi::NodeUnpublishVolumeRequest {
                    volume_id: volume.into(),
                    target_path: self.path(pod),
                }),
        )
        .map(drop)
    }

    pub(super) fn unstage(&self, node: &str, volume: &str) -> Result<(), Status> {
        self.call(
            self.node(node)
                .node_unstage_volume(csi::NodeUnstageVolumeRequest {
                    volume_id: volume.into(),
                    staging_target_path: self.path(&format!("{node}-{volume}")),
                }),
        )
        .map(drop)
    }

    pub(super) fn statistics(
        &self,
        node: &str,
        volume: &str,
        pod: &str,
    ) -> Result<csi::NodeGetVolumeStatsResponse, Status> {
        self.call(
            self.node(node)
                .node_get_volume_stats(csi::NodeGetVolumeStatsRequest {
                    volume_id: volume.into(),
                    volume_path: self.path(pod),
                }),
        )
    }
}
