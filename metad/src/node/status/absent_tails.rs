//! Finds the volumes of which a part of the tail may be only on an absent disk.

use super::StateView;
use super::findings::VolumeInputs;
use qsfs_proto::api::{Backend, BackendFacts, TailSegment, Verdict};
use qsfs_proto::internal::{AbsentTails, VolumeSegment};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict, VolumeStatus};
use qsfs_zstor::id::{BackendId, VolumeId};
use std::collections::BTreeMap;

/// Time after which the heartbeats of its members have reported a new segment.
const REPORTED_AFTER_S: u64 = 15;

/// The backends that answer, each with its report if it misses a directory.
type AnsweringBackends<'a> = BTreeMap<BackendId, Option<&'a AbsentTails>>;

/// Marks such volumes, and returns their findings. `volumes` has the order of the volumes in `state`.
pub(super) fn mark(
    volumes: &mut [VolumeInputs],
    state: &StateView,
    facts: &BTreeMap<BackendId, BackendFacts>,
) -> Vec<Finding> {
    let backends = || state.backends.iter().map(|(backend, _)| backend);
    let answering: AnsweringBackends<'_> = backends()
        .filter(|backend| !matches!(backend.verdict, Verdict::Down | Verdict::Lost))
        .map(|backend| {
            let facts = facts.get(&backend.id);
            (
                backend.id,
                facts.and_then(|facts| facts.absent_tails.as_ref()),
            )
        })
        .collect();
    let mut found = Vec::new();
    for (VolumeInputs { status, .. }, (volume, ..)) in volumes.iter_mut().zip(&state.volumes) {
        let segments = state.segments.get(&volume.id).into_iter().flatten();
        if let Some((id, dir)) = segments
            .take(reported_segments(status))
            .find_map(|segment| absent_place(volume.id, segment, &answering))
            && let Some(backend) = backends().find(|backend| backend.id == id)
        {
            status.tail_absent = true;
            status.at_risk_unknown = true;
            found.push(finding(&status.name, backend, dir));
        }
    }
    found
}

/// Returns how many of the oldest segments can be judged. A running writer may have begun a segment since the last
/// heartbeat, but its oldest unpushed change dates the first segment.
const fn reported_segments(status: &VolumeStatus) -> usize {
    match status.tail {
        None => usize::MAX,
        Some(_) if status.at_risk_age_s >= REPORTED_AFTER_S => 1,
        Some(_) => 0,
    }
}

/// Returns a member and its absent directory, unless a member that answers has the segment.
fn absent_place<'a>(
    volume: VolumeId,
    segment: &TailSegment,
    answering: &AnsweringBackends<'a>,
) -> Option<(BackendId, &'a str)> {
    let wanted = VolumeSegment {
        volume,
        id: segment.id,
    };
    let mut place = None;
    for member in &segment.members {
        match answering.get(member) {
            Some(Some(absent)) if !absent.readable.contains(&wanted) => {
                place = Some((*member, absent.dir.as_str()));
            }
            Some(_) => return None,
            None => {}
        }
    }
    place
}

fn finding(name: &str, backend: &Backend, dir: &str) -> Finding {
    let text = format!(
        "changes to {name} that were not pushed may be only in {dir} on {}/{}, which cannot be read, so a new writer \
         refuses to mount. Mount that disk and restart its agent, or run `qsfs sync` on the machine that wrote them",
        backend.location, backend.node
    );
    Finding::new(FindingKind::TailAbsent, name, StatusVerdict::Warning, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_proto::api::{SegmentId, TailReport};

    #[test]
    fn a_segment_is_absent_only_if_no_answering_member_has_it() {
        let volume = VolumeId::from_bytes([1; 16]);
        let id = SegmentId::default();
        let segment = TailSegment {
            id,
            members: vec![BackendId(1), BackendId(2)],
            required: false,
            acknowledged: None,
            last_sequence: None,
        };
        let is_absent = |reports: &[Option<&AbsentTails>]| {
            let answering = (1..).map(BackendId).zip(reports.iter().copied()).collect();
            absent_place(volume, &segment, &answering).is_some()
        };
        let [has, lacks] = [volume, VolumeId::from_bytes([2; 16])].map(|volume| AbsentTails {
            dir: "/ssd".into(),
            readable: vec![VolumeSegment { volume, id }],
        });
        assert!(is_absent(&[Some(&lacks), Some(&lacks), None]));
        assert!(is_absent(&[Some(&lacks)]), "the other member is down");
        assert!(!is_absent(&[Some(&lacks), None]));
        assert!(!is_absent(&[Some(&lacks), Some(&has)]));
        assert!(!is_absent(&[]));
    }

    #[test]
    fn a_segment_that_may_be_newer_than_the_heartbeats_is_not_judged() {
        let running = |at_risk_age_s| VolumeStatus {
            tail: Some(TailReport::default()),
            at_risk_age_s,
            ..VolumeStatus::default()
        };
        assert_eq!(reported_segments(&running(1)), 0);
        assert_eq!(reported_segments(&running(60)), 1);
        assert_eq!(reported_segments(&VolumeStatus::default()), usize::MAX);
    }
}
