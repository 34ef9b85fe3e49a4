//! Checks the reports of shared mounts, and finds the volume to which each belongs.

use crate::node::service::Service;
use crate::node::status::shared_mounts::holds_lease;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_proto::api::{ProcessReport, Role, Volume};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::{CallError, may_access_volume};

impl Service {
    /// Removes the shared part of a report unless the caller may write the volume. Otherwise limits its size, and sets
    /// the present name of the volume, because a mount keeps reporting the name under which it was started.
    pub(super) fn check_shared_report(
        &self,
        caller: &PeerIdentity,
        report: &mut ProcessReport,
    ) -> Result<(), CallError> {
        let Some(mut shared) = report.shared.take() else {
            return Ok(());
        };
        if caller.role != Role::Agent
            && !caller.is_read_only()
            && let Some(volume) = self.read(|state| mounted_volume(state, report))?
            && may_access_volume(caller, volume.id)
        {
            shared.truncate();
            report.shared = Some(shared);
            report.volume = volume.name.to_string();
        }
        Ok(())
    }
}

fn mounted_volume<K: Kv>(
    state: &State<K>,
    report: &ProcessReport,
) -> Result<Option<Volume>, KvError> {
    if let Some(follower) = &report.follower {
        let id = follower.volume_id.parse();
        return id.map_or(Ok(None), |id| state.volume(id));
    }
    let name = report.volume.parse();
    let id = name.map_or(Ok(None), |name| state.volume_id(&name))?;
    let named = id.map_or(Ok(None), |id| state.volume(id))?;
    let is_led = |volume: &Volume| holds_lease(report, volume);
    if named.as_ref().is_some_and(is_led) {
        return Ok(named);
    }
    Ok(state.volumes()?.into_iter().find(is_led).or(named))
}
