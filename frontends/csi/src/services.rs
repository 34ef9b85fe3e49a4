//! The three gRPC services: the capabilities that they offer, and which volume or snapshot names each call locks while
//! it runs.

use crate::calls::{Calls, Reply};
use crate::controller::Provisioner;
use crate::node::NodeDriver;
use crate::requests::{name, snapshot_id};
use crate::v1 as csi;
use crate::v1::{
    controller_service_capability as controller, node_service_capability as node,
    plugin_capability as plugin,
};
use tonic::{Request, Response};

const CONTROLLER_CAPABILITIES: [controller::rpc::Type; 8] = {
    use controller::rpc::Type;
    [
        Type::CreateDeleteVolume,
        Type::ListVolumes,
        Type::GetCapacity,
        Type::CreateDeleteSnapshot,
        Type::ListSnapshots,
        Type::CloneVolume,
        Type::ExpandVolume,
        Type::SingleNodeMultiWriter,
    ]
};
const NODE_CAPABILITIES: [node::rpc::Type; 4] = {
    use node::rpc::Type;
    [
        Type::StageUnstageVolume,
        Type::GetVolumeStats,
        Type::VolumeCondition,
        Type::SingleNodeMultiWriter,
    ]
};

pub(crate) struct PluginIdentity;

#[tonic::async_trait]
impl csi::identity_server::Identity for PluginIdentity {
    async fn get_plugin_info(
        &self,
        _: Request<csi::GetPluginInfoRequest>,
    ) -> Reply<csi::GetPluginInfoResponse> {
        Ok(Response::new(csi::GetPluginInfoResponse {
            name: "csi.qsfs".into(),
            vendor_version: qsfs_proto::process::version().into(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Reply<csi::GetPluginCapabilitiesResponse> {
        let controller = csi::PluginCapability {
            service: Some(plugin::Service {
                r#type: plugin::service::Type::ControllerService.into(),
            }),
            volume_expansion: None,
        };
        let expansion = csi::PluginCapability {
            service: None,
            volume_expansion: Some(plugin::VolumeExpansion {
                r#type: plugin::volume_expansion::Type::Online.into(),
            }),
        };
        Ok(Response::new(csi::GetPluginCapabilitiesResponse {
            capabilities: vec![controller, expansion],
        }))
    }

    /// Always reports the driver as healthy, without asking the cluster: restarting the driver would not help during an
    /// outage of the cluster.
    async fn probe(&self, _: Request<csi::ProbeRequest>) -> Reply<csi::ProbeResponse> {
        Ok(Response::new(csi::ProbeResponse {}))
    }
}

#[tonic::async_trait]
impl csi::controller_server::Controller for Calls<Provisioner> {
    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Reply<csi::ControllerGetCapabilitiesResponse> {
        let capabilities =
            CONTROLLER_CAPABILITIES.map(|offered| csi::ControllerServiceCapability {
                rpc: Some(controller::Rpc {
                    r#type: offered.into(),
                }),
            });
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        }))
    }

    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Reply<csi::CreateVolumeResponse> {
        let request = request.into_inner();
        let mut names = vec![name(&request.name)?];
        names.extend(
            crate::create::source_of(&request)?
                .map(|(volume, snapshot)| snapshot.unwrap_or(volume)),
        );
        self.run(names, async move |this| {
            let volume = Some(this.create(&request).await?);
            Ok(csi::CreateVolumeResponse { volume })
        })
        .await
    }

    async fn delete_volume(
        &self,
        request: Request<csi::DeleteVolumeRequest>,
    ) -> Reply<csi::DeleteVolumeResponse> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume_id)?], async move |this| {
            this.delete(&request)
                .await
                .map(|()| csi::DeleteVolumeResponse {})
        })
        .await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Reply<csi::ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume_id)?], async move |this| {
            this.expand(&request).await
        })
        .await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<csi::ValidateVolumeCapabilitiesResponse> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| this.validate(&request).await)
            .await
    }

    async fn list_volumes(
        &self,
        request: Request<csi::ListVolumesRequest>,
    ) -> Reply<csi::ListVolumesResponse> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| this.list(&request).await)
            .await
    }

    async fn get_capacity(
        &self,
        request: Request<csi::GetCapacityRequest>,
    ) -> Reply<csi::GetCapacityResponse> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| this.capacity(&request).await)
            .await
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Reply<csi::CreateSnapshotResponse> {
        let request = request.into_inner();
        self.run(
            vec![name(&request.source_volume_id)?, name(&request.name)?],
            async move |this| this.create_snapshot(&request).await,
        )
        .await
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Reply<csi::DeleteSnapshotResponse> {
        let request = request.into_inner();
        self.run(
            snapshot_id(&request.snapshot_id)?.into(),
            async move |this| {
                this.delete_snapshot(&request)
                    .await
                    .map(|()| csi::DeleteSnapshotResponse {})
            },
        )
        .await
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Reply<csi::ListSnapshotsResponse> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| {
            this.list_snapshots(&request).await
        })
        .await
    }
}

#[tonic::async_trait]
impl csi::node_server::Node for Calls<NodeDriver> {
    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Reply<csi::NodeGetCapabilitiesResponse> {
        let capabilities = NODE_CAPABILITIES.map(|offered| csi::NodeServiceCapability {
            rpc: Some(node::Rpc {
                r#type: offered.into(),
            }),
        });
        Ok(Response::new(csi::NodeGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<csi::NodeGetInfoRequest>,
    ) -> Reply<csi::NodeGetInfoResponse> {
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: self.service.id.clone(),
        }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Reply<csi::NodeStageVolumeResponse> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume_id)?], async move |this| {
            this.stage(&request)
                .await
                .map(|()| csi::NodeStageVolumeResponse {})
        })
        .await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Reply<csi::NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume_id)?], async move |this| {
            this.unstage(&request)
                .await
                .map(|()| csi::NodeUnstageVolumeResponse {})
        })
        .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Reply<csi::NodePublishVolumeResponse> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume_id)?], async move |this| {
            this.publish(&request)
                .await
                .map(|()| csi::NodePublishVolumeResponse {})
        })
        .await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Reply<csi::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume_id)?], async move |this| {
            this.unpublish(&request)
                .await
                .map(|()| csi::NodeUnpublishVolumeResponse {})
        })
        .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Reply<csi::NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        self.run(vec![request.volume_path.clone()], async move |this| {
            this.statistics(&request).await
        })
        .await
    }
}
