//! Findings about the tails and the followers of volumes.

use super::findings::StatusInputs;
use super::{LeaderView, StateView};
use qsfs_proto::api::{
    FollowerReport, Intent, ProcessReport, TailReport, TailSegment, Verdict, Volume,
};
use qsfs_proto::internal::{KEY_WAS_ROTATED, VolumeSegment};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict, VolumeStatus, holds_tails};
use qsfs_proto::units;
use qsfs_zstor::id::BackendId;
use std::collections::BTreeMap;

/// The tail counts as behind when a change has existed only on the client for longer than this. Replacing a hanging
/// backend of the tail takes less time.
const WINDOW_MAX_MS: u64 = 5_000;
/// Age above which a follower counts as behind.
const FOLLOWER_AGE_MAX_MS: u64 = 30_000;
/// Time without a report after which a follower counts as gone.
pub(super) const SILENCE_MAX_MS: u64 = 6_000;

/// The followers among these processes that still report. A mount that was replaced or restarted has reports from
/// several processes, of which only the newest counts.
pub(super) fn followers<'a>(
    processes: impl Iterator<Item = &'a ProcessReport>,
    now_ms: u64,
) -> Vec<FollowerReport> {
    let mut recent: Vec<_> = processes
        .filter(|process| process.received_ms + SILENCE_MAX_MS > now_ms)
        .collect();
    recent.sort_by_key(|process| process.received_ms);
    let mut newest = BTreeMap::new();
    for process in recent {
        if let Some(follower) = &process.follower {
            newest.insert((&process.name, &process.host, &follower.client), follower);
        }
    }
    newest.into_values().cloned().collect()
}

pub(super) fn find(volume: &VolumeStatus, found: &mut Vec<Finding>) {
    let name = &volume.name;
    let mut warn = |kind, text: String, problem: Option<&str>| {
        let why = problem.unwrap_or("more is written than the connection or --tail-rate carries");
        found.push(Finding::new(
            kind,
            name,
            StatusVerdict::Warning,
            format!("{text}: {why}"),
        ));
    };
    if let Some(tail) = &volume.tail {
        if tail.window_ms > WINDOW_MAX_MS {
            let window = units::seconds(tail.window_ms / 1_000);
            warn(
                FindingKind::TailBehind,
                format!("the last {window} of changes to {name} exist only on the client"),
                tail.problem(),
            );
        }
        if tail.degraded {
            warn(
                FindingKind::FsyncDegraded,
                format!("fsync on {name} waits only for the client's disk"),
                tail.problem(),
            );
        }
    }
    for follower in &volume.followers {
        let holder = &follower.holder;
        if volume.has_shared_mount(holder) {
            continue;
        }
        if follower.standby && follower.problem().is_some() {
            warn(
                FindingKind::StandbyNotReady,
                format!("standby {holder} cannot take over volume {name}"),
                follower.problem(),
            );
        }
        // Without the key, a follower cannot catch up by itself.
        if follower.age_ms > FOLLOWER_AGE_MAX_MS || follower.problem == KEY_WAS_ROTATED {
            let age = units::seconds(follower.age_ms / 1_000);
            warn(
                FindingKind::FollowerBehind,
                format!("follower {holder} of volume {name} is {age} behind the writer"),
                follower.problem(),
            );
        }
    }
}

/// The members from which a segment can be read. The writer learns of a dead member only some seconds after metad.
fn readable_members(
    state: &StateView,
    view: &LeaderView,
    volume: &Volume,
    segment: &TailSegment,
) -> Vec<BackendId> {
    let wanted = VolumeSegment {
        volume: volume.id,
        id: segment.id,
    };
    let mut members = segment.members.clone();
    for (backend, _) in &state.backends {
        if matches!(backend.verdict, Verdict::Down | Verdict::Lost) {
            members.retain(|member| *member != backend.id);
        }
    }
    members.retain(|member| {
        view.facts.get(member).is_none_or(|facts| {
            facts.problem.is_empty()
                && facts
                    .absent_tails
                    .as_ref()
                    .is_none_or(|absent| absent.readable.contains(&wanted))
        })
    });
    members
}

/// Corrects the report of a writer whose tail cannot be read, because it may not know that yet.
/// Returns a sentence if the unpushed changes would not survive the loss of the writer, or that of a location although
/// the policy does.
pub(super) fn judge_exposure(
    state: &StateView,
    view: &LeaderView,
    volume: &Volume,
    status: &mut VolumeStatus,
) -> Option<String> {
    let segments = state.segments.get(&volume.id)?;
    let is_pushed = status.tail.is_some() && status.at_risk_bytes == 0;
    if is_pushed {
        return None;
    }
    let is_readable =
        |segment: &TailSegment| !readable_members(state, view, volume, segment).is_empty();
    if let Some(tail) = &mut status.tail
        && TailSegment::have_gap(segments, is_readable)
    {
        tail.window_ms = tail.window_ms.max(status.at_risk_age_s * 1_000).max(1);
        tail.problem = TailReport::UNREADABLE.to_owned();
        return Some("Changes that are not pushed yet exist only on the writer.".to_owned());
    }
    let members = readable_members(state, view, volume, segments.last()?);
    let backends = state
        .backends
        .iter()
        .filter(|(backend, _)| members.contains(&backend.id));
    let mut locations = backends.map(|(backend, _)| &backend.location);
    let first = locations.next()?;
    (volume.policy.survive_locations > 0 && locations.all(|other| other == first))
        .then(|| format!("Changes that are not pushed yet can be read only at {first}."))
}

pub(super) fn names<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Vec<String> {
    volumes.map(|volume| volume.name.to_string()).collect()
}

/// Reports the backends that are being drained and hold a tail that no writer will push.
pub(super) fn find_blocked_drains(
    inputs: &StatusInputs<'_>,
    tails: &BTreeMap<BackendId, Vec<Volume>>,
    found: &mut Vec<Finding>,
) {
    let has_no_writer = |volume: &&Volume| {
        let lease = volume.lease.as_ref();
        lease.is_none_or(|lease| lease.expires_ms < inputs.now_ms)
    };
    for (backend, _) in inputs.backends {
        let held = tails.get(&backend.id).into_iter().flatten();
        let abandoned = names(held.filter(has_no_writer));
        if backend.intent == Intent::Drain && !abandoned.is_empty() {
            let text = holds_tails(backend.id.0, &abandoned);
            found.push(Finding::new(
                FindingKind::DrainBlocked,
                backend.id,
                StatusVerdict::Warning,
                text,
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a rotation, the status stayed `ok` for 30 seconds although the followers had stopped.
    #[test]
    fn a_follower_without_the_newest_key_is_reported_at_once() {
        for (problem, count) in [(KEY_WAS_ROTATED, 1), ("metad does not answer", 0)] {
            let follower = FollowerReport {
                age_ms: 1_000,
                problem: problem.to_owned(),
                ..FollowerReport::default()
            };
            let mut found = Vec::new();
            find(
                &VolumeStatus {
                    followers: vec![follower],
                    ..VolumeStatus::default()
                },
                &mut found,
            );
            assert_eq!(found.len(), count, "{found:?}");
        }
    }

    #[test]
    fn a_replaced_follower_is_listed_once_with_its_new_process() {
        let report = |(client, holder, received_ms): (&str, &str, u64)| ProcessReport {
            received_ms,
            follower: Some(FollowerReport {
                client: client.to_owned(),
                holder: holder.to_owned(),
                ..FollowerReport::default()
            }),
            ..ProcessReport::default()
        };
        let reports = [
            ("a", "new", 2_000),
            ("a", "old", 1_000),
            ("b", "other", 500),
        ]
        .map(report);
        let listed = followers(reports.iter(), 3_000);
        let holders: Vec<_> = listed.iter().map(|follower| &follower.holder).collect();
        assert_eq!(holders, ["new", "other"]);
    }
}
