//! The last step of `qsfs join`: a volume that is only at one home gets a copy at another.

use super::Setup;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::{PolicyRequest, check_space_at, policy_plan};
use qsfs_admin::policy::check_storage_limit;
use qsfs_proto::api::{Verdict, Volume};
use qsfs_proto::status::{FindingKind, VolumeStatus};
use qsfs_proto::{ErrorKind, units};
use qsfs_volume::internal::{Direction, PINGS_DEADLINE, rate, round_trip};
use qsfs_zstor::placement::RequiredSurvival;
use tokio::time::timeout;

/// A volume below this size is copied within three minutes on the slowest link that QSFS supports.
const MEASURE_FROM_BYTES: u64 = 32 << 20;
/// The estimate assumes 20 Mbit/s if the link cannot be measured.
const USUAL_BYTES_PER_S: u64 = 2_500_000;

impl Setup {
    /// Does what the finding `ONLY_AT_HOME` asks for, unless this was done or declined before.
    pub(crate) async fn give_second_copy(&mut self) -> anyhow::Result<()> {
        if self.machine.volume().awaits_policy && self.machine.has_metad {
            match self.change_policy().await {
                Err(error) if qsfs_admin::kind_of(&error) == ErrorKind::NoQuorum => {
                    return Err(error.context("giving the volume a copy at another home"));
                }
                Err(error) => self.frontend.notice(&format!(
                    "warning: the volume {} is still only at one home: {error:#}",
                    self.machine.volume_name()
                )),
                Ok(()) => {}
            }
        }
        self.machine.volume_mut().awaits_policy = false;
        Ok(())
    }

    async fn change_policy(&self) -> anyhow::Result<()> {
        let Some(id) = self.machine.volume().id else {
            return Ok(());
        };
        let admin = self.admin()?;
        let volume = admin.client().volume_by_id(id).await?;
        let name = volume.name.as_str();
        let status = admin.client().status().await?;
        let mut findings = status.findings.iter();
        if !findings.any(|finding| finding.is(FindingKind::OnlyAtHome) && finding.subject == name) {
            return Ok(());
        }
        let request = PolicyRequest {
            geometry: None,
            survive: Some(RequiredSurvival {
                locations: 1,
                nodes: volume.policy.survive_nodes,
            }),
            disks: None,
            locations: &[],
        };
        let placed = request.for_volume(&admin, &volume).await?;
        check_space_at(&admin, &volume, placed.policy, &placed.locations).await?;
        check_storage_limit(&admin, &volume, *placed.policy, None).await?;
        let plan = policy_plan(&admin, &volume, &placed.policy, &placed.locations).await?;
        let stored = status.volumes.iter().find(|one| one.name == name);
        let time = self.time_to_copy(&admin, &volume, stored).await;
        admin.apply(placed.mutation(id)).await?;
        self.frontend.print_applied(&format!("{plan}\n{time}"))
    }

    async fn time_to_copy(
        &self,
        admin: &ClusterConnection,
        volume: &Volume,
        stored: Option<&VolumeStatus>,
    ) -> String {
        let bytes = stored.map_or(0, |stored| {
            stored.bytes
                + stored
                    .retention
                    .as_ref()
                    .map_or(0, |retention| retention.held_bytes)
        });
        if bytes < MEASURE_FROM_BYTES {
            return "the copy takes a few minutes at most".to_owned();
        }
        let (bytes_per_s, source) = match self.measure_link(admin, volume).await {
            Some(measured) => (measured, "the measured"),
            None => (USUAL_BYTES_PER_S, "an assumed"),
        };
        format!(
            "the copy takes about {} at {source} {:.1} Mbit/s; `qsfs heal pause` interrupts it",
            units::seconds(bytes.div_ceil(bytes_per_s)),
            bytes_per_s as f64 * 8.0 / 1e6
        )
    }

    /// Measures the bytes per second from the home of the volume to this machine, or from here to another home.
    async fn measure_link(&self, admin: &ClusterConnection, volume: &Volume) -> Option<u64> {
        let here = self.machine.location().ok()?;
        let homes = admin.client().locations(volume.id).await.ok()?;
        let is_here = homes.allows(here);
        let backends = admin.client().backends().await.ok()?;
        let other = backends.into_iter().find(|backend| {
            backend.verdict == Verdict::Up
                && backend.address.tls
                && homes.allows(&backend.location) != is_here
        })?;
        let direction = if is_here {
            Direction::Up
        } else {
            Direction::Down
        };
        let tls = qsfs_proto::tls::client_config(admin.context().identity()).ok()?;
        let time = timeout(PINGS_DEADLINE, round_trip(&other.address.endpoint, &tls))
            .await
            .ok()?
            .ok();
        let measured = rate(&other.address.endpoint, &tls, direction, time).await;
        measured.filter(|bytes_per_s| *bytes_per_s > 0)
    }
}
