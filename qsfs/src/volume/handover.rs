//! `qsfs volume handover`: asks the writer to leave the volume to a standby, and waits for it.

use crate::output::print;
use anyhow::{Context as _, bail};
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::api::{FollowerReport, Handover, Lease, Mutation, Volume};
use qsfs_proto::status::VolumeStatus;
use qsfs_zstor::id::VolumeName;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Without a timeout, the request is withdrawn when the writer has committed nothing for this long.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(600);

pub(crate) async fn run(
    connection: &ClusterConnection,
    name: &VolumeName,
    wanted: Option<&str>,
    timeout: Option<Duration>,
) -> anyhow::Result<()> {
    let volume = connection.volume(name).await?;
    let status = volume_status(connection, name).await?;
    let mut committed = (status.head, status.bytes);
    let standby = choose(name, &status, wanted)?;
    let handover = Handover {
        epoch: volume.epoch,
        to: standby.client.parse()?,
    };
    let request = |handover| {
        connection.apply(Mutation::SetHandover {
            volume: volume.id,
            handover,
        })
    };
    request(Some(handover)).await?;
    let lease = loop {
        let wait = timeout.unwrap_or(NO_PROGRESS_MAX);
        if let Ok(lease) = tokio::time::timeout(wait, next_writer(connection, &volume)).await {
            break lease?;
        }
        if timeout.is_none()
            && let Ok(now) = volume_status(connection, name).await
            && (now.head, now.bytes) != committed
        {
            committed = (now.head, now.bytes);
            continue;
        }
        // While the request is open, the former writer takes the volume back if the takeover fails.
        if connection.client().volume_by_id(volume.id).await?.epoch > volume.epoch {
            bail!(
                "the takeover of {name} has begun, but has not ended in time; see `qsfs status`, and the log of {}",
                standby.holder
            );
        }
        request(None).await?;
        bail!(
            "{name} was not handed over in time, and the request is withdrawn; {}",
            advice_after_wait(timeout)
        );
    };
    // The standby is known by its id, because `mount --replace` changes its pid.
    let is_new = |lease: &Lease| {
        lease.client == handover.to || Some(&lease.holder) != status.writer.as_ref()
    };
    let Some(lease) = lease.filter(is_new) else {
        let why = refusal(connection, name, &standby).await;
        bail!("{name} was not handed over, and its writer keeps it: {why}");
    };
    let writer = lease.holder;
    if lease.client != handover.to {
        bail!(
            "{writer} has become the writer of {name} instead of {0}; see the log of {0}",
            standby.holder
        );
    }
    print(&format!("{writer} is the writer of {name} now\n"))
}

/// Names `--timeout` only if it was given, because `qsfs takeover` has no such option.
fn advice_after_wait(timeout: Option<Duration>) -> String {
    match timeout {
        Some(_) => "see `qsfs status`, or give a longer --timeout".to_owned(),
        None => format!(
            "its writer has pushed nothing for {} minutes. See `qsfs status` and the log of the writer, and then \
             repeat this command",
            NO_PROGRESS_MAX.as_secs() / 60
        ),
    }
}

/// Explains why the writer has kept the volume, or has taken it back.
async fn refusal(
    connection: &ClusterConnection,
    name: &VolumeName,
    standby: &FollowerReport,
) -> String {
    let holder = &standby.holder;
    let followers = volume_status(connection, name)
        .await
        .map(|status| status.followers);
    match followers.map(|all| all.into_iter().find(|one| one.client == standby.client)) {
        Ok(None) => format!("the standby {holder} does not report any more"),
        Ok(Some(now)) if now.problem().is_some() => {
            format!("the standby {holder} is not ready: {}", now.problem)
        }
        _ => format!(
            "the last push or the takeover failed; see `qsfs status`, and the logs of the writer and of {holder}"
        ),
    }
}

async fn volume_status(
    connection: &ClusterConnection,
    name: &VolumeName,
) -> anyhow::Result<VolumeStatus> {
    let mut volumes = connection.client().status().await?.volumes.into_iter();
    let status = volumes.find(|status| status.name == name.as_str());
    Ok(status.unwrap_or_default())
}

/// The most current standby with this `host`, `host:pid` or id. Shared mounts are preferred, because they cannot work
/// while an unshared mount is the writer.
fn choose(
    name: &VolumeName,
    status: &VolumeStatus,
    wanted: Option<&str>,
) -> anyhow::Result<FollowerReport> {
    let mut standbys = status.followers.clone();
    standbys.retain(|follower| follower.standby);
    if standbys.is_empty() {
        let (kind, option) = match status.shared_mounts.is_empty() {
            true => ("standby", "--standby"),
            false => ("other shared mount", "--shared"),
        };
        bail!(
            "{name} has no {kind}; run `qsfs mount {name} DIR {option}` on the machine that is to write"
        );
    }
    let all = standbys
        .iter()
        .map(|standby| standby.holder.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    let is_wanted = |standby: &FollowerReport| {
        let host = standby.holder.rsplit_once(':').unwrap_or_default().0;
        wanted.is_none_or(|wanted| {
            [host, &standby.holder, &standby.client]
                .iter()
                .any(|known| known.eq_ignore_ascii_case(wanted.trim()))
        })
    };
    let best = standbys
        .into_iter()
        .filter(is_wanted)
        .min_by_key(|standby| {
            let is_unshared = !status.has_shared_mount(&standby.holder);
            (is_unshared, standby.problem().is_some(), standby.age_ms)
        });
    let best = best.with_context(|| format!("{name} has no such standby; choose one of {all}"))?;
    if best.problem().is_some() {
        bail!("the standby {} is not ready: {}", best.holder, best.problem);
    }
    Ok(best)
}

/// Waits until a new writer accepts changes, and returns its lease; `None` if the writer keeps the volume.
async fn next_writer(
    connection: &ClusterConnection,
    before: &Volume,
) -> anyhow::Result<Option<Lease>> {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let tail = connection
            .client()
            .tail(before.id)
            .await?
            .unwrap_or_default();
        // A request that is gone means that either the writer has given up, or its successor is ready.
        if tail.handover.is_none() {
            let volume = connection.client().volume_by_id(before.id).await?;
            return Ok(volume.lease.filter(|_| volume.epoch > before.epoch));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_with_a_timeout_is_told_to_give_a_longer_one() {
        assert!(advice_after_wait(Some(LOOK_EVERY)).contains("--timeout"));
        assert!(!advice_after_wait(None).contains("--timeout"));
    }
}
