//! The three gRPC services: what they offer, and which names each call holds while it runs.

use crate::calls::{Calls, Reply};
use crate::controller::Provisioner;
use crate::generated as csi;
use crate::node::NodeDriver;
use crate::requests::{name, snapshot_id};
use tonic::{Request, Response};

/// The controller service.
const PLUGIN_FEATURES: [i32; 1] = [1];
const ONLINE_EXPANSION: i32 = 1;
/// Volumes, their list, capacity, snapshots, their list, copies, expansion, and the access modes for one node.
const CONTROLLER_FEATURES: [i32; 8] = [1, 3, 4, 5, 6, 7, 9, 13];
/// Staging, statistics, conditions, and the access modes for one node.
const NODE_FEATURES: [i32; 4] = [1, 2, 4, 5];

fn features(numbers: &[i32]) -> Response<csi::Features> {
    let feature = |&number| csi::Feature {
        supported: Some(csi::FeatureNumber { number }),
        expansion: None,
    };
    Response::new(csi::Features {
        features: numbers.iter().map(feature).collect(),
    })
}

pub(crate) struct PluginIdentity;

#[tonic::async_trait]
impl csi::identity_server::Identity for PluginIdentity {
    async fn get_plugin_info(&self, _: Request<csi::Empty>) -> Reply<csi::Plugin> {
        Ok(Response::new(csi::Plugin {
            name: "csi.qsfs".into(),
            version: env!("CARGO_PKG_VERSION").into(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<csi::Empty>) -> Reply<csi::Features> {
        let mut reply = features(&PLUGIN_FEATURES);
        reply.get_mut().features.push(csi::Feature {
            supported: None,
            expansion: Some(csi::FeatureNumber {
                number: ONLINE_EXPANSION,
            }),
        });
        Ok(reply)
    }

    /// Does not ask the cluster: a restart of the driver would not help against its outage.
    async fn probe(&self, _: Request<csi::Empty>) -> Reply<csi::Empty> {
        Ok(Response::new(csi::Empty {}))
    }
}

#[tonic::async_trait]
impl csi::controller_server::Controller for Calls<Provisioner> {
    async fn controller_get_capabilities(&self, _: Request<csi::Empty>) -> Reply<csi::Features> {
        Ok(features(&CONTROLLER_FEATURES))
    }

    async fn create_volume(&self, request: Request<csi::NewVolume>) -> Reply<csi::VolumeEntry> {
        let request = request.into_inner();
        let mut names = vec![name(&request.name)?];
        names.extend(
            super::create::source_of(&request)?
                .map(|(volume, snapshot)| snapshot.unwrap_or(volume)),
        );
        self.run(names, async move |this| this.create(&request).await)
            .await
    }

    async fn delete_volume(&self, request: Request<csi::Id>) -> Reply<csi::Empty> {
        let request = request.into_inner();
        self.run(vec![name(&request.id)?], async move |this| {
            this.delete(&request).await.map(|()| csi::Empty {})
        })
        .await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::Expansion>,
    ) -> Reply<csi::Capacity> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume)?], async move |this| {
            this.expand(&request).await
        })
        .await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::Validation>,
    ) -> Reply<csi::Validated> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| this.validate(&request).await)
            .await
    }

    async fn list_volumes(&self, request: Request<csi::Listing>) -> Reply<csi::VolumePage> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| this.list(&request).await)
            .await
    }

    async fn get_capacity(&self, request: Request<csi::CapacityQuestion>) -> Reply<csi::Capacity> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| this.capacity(&request).await)
            .await
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::NewSnapshot>,
    ) -> Reply<csi::SnapshotEntry> {
        let request = request.into_inner();
        self.run(
            vec![name(&request.volume)?, name(&request.name)?],
            async move |this| this.create_snapshot(&request).await,
        )
        .await
    }

    async fn delete_snapshot(&self, request: Request<csi::Id>) -> Reply<csi::Empty> {
        let request = request.into_inner();
        self.run(snapshot_id(&request.id)?.into(), async move |this| {
            this.delete_snapshot(&request).await.map(|()| csi::Empty {})
        })
        .await
    }

    async fn list_snapshots(&self, request: Request<csi::Listing>) -> Reply<csi::SnapshotPage> {
        let request = request.into_inner();
        self.run(Vec::new(), async move |this| {
            this.list_snapshots(&request).await
        })
        .await
    }
}

#[tonic::async_trait]
impl csi::node_server::Node for Calls<NodeDriver> {
    async fn node_get_capabilities(&self, _: Request<csi::Empty>) -> Reply<csi::Features> {
        Ok(features(&NODE_FEATURES))
    }

    async fn node_get_info(&self, _: Request<csi::Empty>) -> Reply<csi::Id> {
        Ok(Response::new(csi::Id {
            id: self.service.id.clone(),
        }))
    }

    async fn node_stage_volume(&self, request: Request<csi::Stage>) -> Reply<csi::Empty> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume)?], async move |this| {
            this.stage(&request).await.map(|()| csi::Empty {})
        })
        .await
    }

    async fn node_unstage_volume(&self, request: Request<csi::VolumePath>) -> Reply<csi::Empty> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume)?], async move |this| {
            this.unstage(&request).await.map(|()| csi::Empty {})
        })
        .await
    }

    async fn node_publish_volume(&self, request: Request<csi::Publish>) -> Reply<csi::Empty> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume)?], async move |this| {
            this.publish(&request).await.map(|()| csi::Empty {})
        })
        .await
    }

    async fn node_unpublish_volume(&self, request: Request<csi::VolumePath>) -> Reply<csi::Empty> {
        let request = request.into_inner();
        self.run(vec![name(&request.volume)?], async move |this| {
            this.unpublish(&request).await.map(|()| csi::Empty {})
        })
        .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::VolumePath>,
    ) -> Reply<csi::Statistics> {
        let request = request.into_inner();
        self.run(vec![request.path.clone()], async move |this| {
            this.statistics(&request).await
        })
        .await
    }
}
