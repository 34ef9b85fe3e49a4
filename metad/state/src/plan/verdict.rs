//! Decides whether a backend is up, suspect, down or lost, from the age of its agent's heartbeats and from what they
//! report.
//!
//! A backend whose address nobody reaches is down, whatever its agent reports.
//!
//! A backend that is down is not lost while its absence is announced, or while its agent reports that it starts. A
//! whole location that is silent is awaited for days, because it is far more often switched off than destroyed.
//!
//! Silence counts only from when this leader began to listen, so a change of leader alone makes no verdict worse. Since
//! when a backend is down is replicated, so a new leader does not restart the time until it is lost.

use super::exposure::answers;
use super::facts::Facts;
use super::index::Index;
use super::{Decision, Plan};
use qsfs_types::api::{Backend, ClusterSettings, Intent, Verdict};

/// How long a silent location is awaited. That covers a machine that is off for a weekend.
pub(super) const LOCATION_AWAITED_MS: u64 = 3 * 24 * 3_600_000;

pub(super) fn plan(index: &Index, facts: &Facts, now_ms: u64, plan: &mut Plan) {
    let mut verdicts = Vec::new();
    for backend in index.backends() {
        if backend.intent == Intent::Retire {
            continue;
        }
        let (mut verdict, mut next_ms) = judge(backend, facts, index.settings(), now_ms);
        if verdict == Verdict::Lost
            && let Some(until_ms) =
                awaited_until_ms(backend, index, facts).filter(|at| *at > now_ms)
        {
            (verdict, next_ms) = (Verdict::Down, Some(until_ms));
        }
        if verdict != backend.verdict {
            verdicts.push((backend.id, verdict));
        }
        if let Some(next_ms) = next_ms {
            plan.wake_at(next_ms);
        }
    }
    if !verdicts.is_empty() {
        plan.decisions.push(Decision::SetVerdicts(verdicts));
    }
}

/// The time before which a backend does not count as lost, because it is expected back.
pub(super) fn awaited_until_ms(backend: &Backend, index: &Index, facts: &Facts) -> Option<u64> {
    let is_lost = backend.verdict == Verdict::Lost;
    // An admin who gives a backend up during its absence no longer expects it.
    let announced = index.absences.iter().filter(|absence| {
        absence.covers(backend) && (!is_lost || absence.since_ms > backend.verdict_since_ms)
    });
    let fact = facts.backends.get(&backend.id);
    let starting = fact.filter(|fact| fact.is_starting && !is_lost).map(|_| {
        let heard_ms = facts.heard_ms(backend.agent);
        heard_ms.saturating_add(
            index
                .settings()
                .lost_after_ms
                .max(index.settings().down_after_ms),
        )
    });
    announced
        .map(|absence| absence.until_ms)
        .chain(starting)
        .chain(location_awaited_until_ms(backend, index, facts))
        .max()
}

/// Until when a backend is awaited because its whole location has been silent. An owner who has shortened the time
/// until a backend is lost wants no such wait.
fn location_awaited_until_ms(backend: &Backend, index: &Index, facts: &Facts) -> Option<u64> {
    let lost_after_ms = index.settings().lost_after_ms;
    let has_failed = facts
        .backends
        .get(&backend.id)
        .is_some_and(|fact| !fact.healthy && !fact.is_starting);
    if backend.verdict != Verdict::Down
        || has_failed
        || !index.exposure.is_presumed_intact(backend)
        || lost_after_ms < ClusterSettings::default().lost_after_ms
    {
        return None;
    }
    // When the first machine of the location is back, the others have the usual time to follow.
    let neighbours = index
        .backends()
        .filter(|other| other.location == backend.location && answers(other));
    let ends = neighbours.map(|other| other.verdict_since_ms.saturating_add(lost_after_ms));
    Some(ends.fold(
        backend.verdict_since_ms.saturating_add(LOCATION_AWAITED_MS),
        u64::min,
    ))
}

/// The verdict on a backend now, and the time at which further silence would change it.
pub fn judge(
    backend: &Backend,
    facts: &Facts,
    settings: &ClusterSettings,
    now_ms: u64,
) -> (Verdict, Option<u64>) {
    // A backend that has just joined gets the full time to report, however long this leader has listened.
    let joined_ms = match backend.verdict {
        Verdict::Up => backend.verdict_since_ms,
        _ => 0,
    };
    let heard_ms = facts.heard_ms(backend.agent).max(joined_ms);
    let really_heard = facts
        .agents
        .get(&backend.agent)
        .is_some_and(|session| session.heard_ms > 0);
    let fact = facts.backends.get(&backend.id);
    let failed = fact.is_some_and(|fact| !fact.healthy)
        || facts.is_unreachable(backend.agent, &backend.address.endpoint);
    let healthy = really_heard && fact.is_some_and(|fact| fact.healthy);
    let age_ms = now_ms.saturating_sub(heard_ms);

    // A disk that was replaced in the seconds before it counted as down is not expected back.
    let is_dead = fact.is_some_and(|fact| !fact.healthy && !fact.is_starting);
    if is_dead && backend.intent == Intent::Drain && backend.verdict == Verdict::Down {
        return (Verdict::Lost, None);
    }
    if failed || age_ms >= settings.down_after_ms {
        return down(backend, settings, now_ms);
    }
    if age_ms >= settings.suspect_after_ms {
        let suspect = match backend.verdict {
            Verdict::Up => Verdict::Suspect,
            worse => worse,
        };
        return (suspect, Some(heard_ms + settings.down_after_ms));
    }
    let listened_ms = facts.leader_since_ms + settings.suspect_after_ms;
    if healthy && backend.verdict >= Verdict::Down && now_ms < listened_ms {
        // Agents may find its address unreachable, and a new leader learns this a little later.
        return (backend.verdict, Some(listened_ms));
    }
    if healthy {
        return (Verdict::Up, Some(heard_ms + settings.suspect_after_ms));
    }
    (backend.verdict, Some(heard_ms + settings.suspect_after_ms))
}

fn down(backend: &Backend, settings: &ClusterSettings, now_ms: u64) -> (Verdict, Option<u64>) {
    match backend.verdict {
        Verdict::Lost => (Verdict::Lost, None),
        Verdict::Down => {
            let lost_ms = backend
                .verdict_since_ms
                .saturating_add(settings.lost_after_ms);
            if lost_ms <= now_ms {
                (Verdict::Lost, None)
            } else {
                (Verdict::Down, Some(lost_ms))
            }
        }
        Verdict::Up | Verdict::Suspect => (Verdict::Down, None),
    }
}
