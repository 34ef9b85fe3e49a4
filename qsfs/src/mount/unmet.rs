//! Names the options of a mount that the cluster cannot meet at present. They are no errors, because the cluster may
//! change while the mount runs.

use super::kind::MountRequest;
use qsfs_fuse_client::run::MountOptions;
use qsfs_proto::api::{FsyncMode, Intent};
use qsfs_proto::client::MetadClient;
use qsfs_zstor::id::{ClientId, LocationName};
use qsfs_zstor::random::os_rng;
use std::collections::BTreeSet;
use std::time::Duration;

/// A mount may start without its cluster, and then says nothing about its options.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(3);

/// The options of a mount that depend on the cluster.
pub(super) struct ClusterDemands {
    options: MountOptions,
    home: Option<LocationName>,
    never_leads: bool,
}

impl ClusterDemands {
    pub(super) fn of(request: &MountRequest, options: &MountOptions) -> Self {
        Self {
            options: options.clone(),
            home: request.home().cloned(),
            never_leads: request.options.never_lead,
        }
    }

    /// Returns a sentence for each option that is not met.
    pub(super) async fn unmet(self) -> Vec<String> {
        let answer = tokio::time::timeout(ANSWER_WAIT_MAX, self.ask()).await;
        answer.ok().flatten().unwrap_or_default()
    }

    async fn ask(&self) -> Option<Vec<String>> {
        let context = self.options.context.as_ref()?;
        let metad = context.client(ClientId::random(&mut os_rng())).ok()?;
        let mut unmet = Vec::new();
        let fsync = self.options.tail.fsync;
        unmet.extend(fsync_warning(&metad, fsync).await.map(str::to_owned));
        if let Some(home) = &self.home {
            let mut locations = locations_of_disks(&metad).await?;
            let members = metad.members().await.ok()?;
            locations.extend(members.into_iter().map(|member| member.location));
            if !locations.contains(home) {
                let names = Vec::from_iter(locations.iter().map(LocationName::as_str));
                unmet.push(format!(
                    "this mount only reads, because the cluster has no location {home}; give --home one of: {}",
                    names.join(", ")
                ));
            }
        }
        if self.never_leads
            && metad
                .volume(&self.options.volume)
                .await
                .ok()?
                .lease
                .is_none()
        {
            unmet.push(
                "waiting for a shared mount that leads, because this one has --never-lead; start one on another \
                 machine"
                    .to_owned(),
            );
        }
        Some(unmet)
    }
}

async fn locations_of_disks(metad: &MetadClient) -> Option<BTreeSet<LocationName>> {
    let backends = metad.backends().await.ok()?.into_iter();
    let used = backends.filter(|backend| backend.intent != Intent::Retire);
    Some(used.map(|backend| backend.location).collect())
}

/// Returns a warning if no `fsync` can succeed in this mode.
pub(crate) async fn fsync_warning(
    metad: &MetadClient,
    mode: Option<FsyncMode>,
) -> Option<&'static str> {
    let fails = mode == Some(FsyncMode::Remote) && locations_of_disks(metad).await?.len() < 2;
    fails.then_some(
        "each fsync will fail, because `--fsync remote` needs disks at two locations; join a second home, or give \
         `--fsync remote,degrade=30s`",
    )
}
