//! Sets for how long new data of a volume may be only at home.

use crate::output::notice;
use crate::units;
use qsfs_admin::{ClusterConnection, policy};
use qsfs_proto::api::{FsyncMode, Mutation, is_shared_holder};
use qsfs_proto::clock::millis;
use qsfs_proto::internal::OFFSITE_WITHIN_MS;
use qsfs_zstor::id::VolumeId;
use std::collections::BTreeSet;

/// Parses the option into milliseconds.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    let within_ms = millis(units::parse_duration(text).map_err(|error| error.to_string())?);
    match OFFSITE_WITHIN_MS.contains(&within_ms) {
        true => Ok(within_ms),
        false => Err("give a time from 20m, which is the default, to 30d".to_owned()),
    }
}

/// Sets the time, if the user has given one, and says what it costs.
pub(super) async fn set(
    connection: &ClusterConnection,
    volume: VolumeId,
    within_ms: Option<u64>,
) -> anyhow::Result<()> {
    let Some(within_ms) = within_ms else {
        return Ok(());
    };
    connection
        .apply(Mutation::SetOffsiteWithin { volume, within_ms })
        .await?;
    if within_ms > *OFFSITE_WITHIN_MS.start() {
        notice(&format!(
            "After a large copy, the loss of the writer's home can now cost all changes of the last {}. Keep the \
             originals until `qsfs sync` has ended",
            units::seconds(within_ms / 1_000)
        ));
        if let Some(obstacle) = obstacle(connection, volume).await? {
            notice(&format!(
                "warning: copies do not get faster while {obstacle}"
            ));
        }
    }
    Ok(())
}

async fn obstacle(
    connection: &ClusterConnection,
    volume: VolumeId,
) -> anyhow::Result<Option<String>> {
    let client = connection.client();
    let found = client.volume_by_id(volume).await?;
    if found
        .lease
        .is_some_and(|lease| is_shared_holder(lease.client))
    {
        return Ok(Some(
            "the volume has shared mounts or gateways, whose changes wait for two locations"
                .to_owned(),
        ));
    }
    if found.policy.survive_locations == 0 {
        return Ok(Some(
            "the policy does not survive the loss of a location".to_owned(),
        ));
    }
    if client.tail(volume).await?.unwrap_or_default().fsync != FsyncMode::Local {
        return Ok(Some("fsync is remote".to_owned()));
    }
    let backends = policy::sized_backends(connection).await?;
    let main = client.homes().await?.main;
    let at_home = backends
        .iter()
        .filter(|one| Some(&one.location) == main.as_ref());
    let disks = BTreeSet::from_iter(at_home.map(|one| one.disk)).len();
    Ok(main
        .filter(|_| disks < 2)
        .map(|main| format!("{main} has no second disk, because nothing may exist only once")))
}
