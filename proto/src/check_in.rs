//! Spares an idle process its reports and polls.
//!
//! Every process sends one message often in any case: a writer renews its lease, and an agent sends heartbeats. Once
//! the process has sent the same report twice on a connection, the leader treats that message as a *check-in*. It
//! repeats the report on behalf of the process, and answers with the index of its log. While that index stays the same,
//! so does everything that the process could read from the replicated state.
//!
//! A process without a recent answer reports and polls as usual. That covers older leaders, slow links and failures.

use crate::api::ProcessReport;
use crate::clock::millis;
use crate::process::AGENT_REPORT_INTERVAL;
use crate::round_trip::until;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The time after which an agent's next heartbeat is a check-in. It is less than [`AGENT_REPORT_INTERVAL`], so that a
/// heartbeat that is a little early still counts.
pub(crate) const AGENT_CHECK_IN_AFTER: Duration = Duration::from_millis(3_500);
/// The time for which the answer to a check-in counts. The next answer usually comes before it ends.
const CONFIRMED_FOR: Duration = AGENT_REPORT_INTERVAL.saturating_add(Duration::from_millis(500));
/// The age at which a process sends its report again in any case. Its answer tells the time of the cluster.
const REPORT_AGAIN_AFTER: Duration = Duration::from_secs(120);
/// A clock that has moved by this much more or less than the time that has passed was set, which is news.
const CLOCK_STEP_MS: u64 = 1_000;

/// A report, and when it was sent or received.
#[derive(Debug)]
pub(crate) struct DatedReport {
    report: ProcessReport,
    at: Instant,
}

impl DatedReport {
    pub(crate) fn new(report: ProcessReport) -> Self {
        let at = Instant::now();
        Self { report, at }
    }

    /// Returns the report that the process would send now if it had no news.
    pub(crate) fn repeated(&self) -> ProcessReport {
        let passed_ms = millis(self.at.elapsed());
        ProcessReport {
            clock_ms: self.report.clock_ms.saturating_add(passed_ms),
            ..self.report.clone()
        }
    }

    /// Returns whether a report of this moment has no news.
    pub(crate) fn is_repeated_by(&self, report: &ProcessReport) -> bool {
        let mut expected = self.repeated();
        let clock_ms = std::mem::replace(&mut expected.clock_ms, report.clock_ms);
        clock_ms.abs_diff(report.clock_ms) < CLOCK_STEP_MS && expected == *report
    }
}

/// What a client knows from its check-ins.
#[derive(Debug, Default)]
pub(crate) struct CheckIns {
    /// The index in the newest answer, and until when it counts.
    confirmed: watch::Sender<Option<(u64, Instant)>>,
    /// The newest report that the leader has answered, and the index of that answer.
    delivered: Mutex<Option<(DatedReport, u64)>>,
}

impl CheckIns {
    /// Notes the answer to a check-in.
    pub(crate) fn confirm(&self, index: u64) {
        let end = Instant::now() + CONFIRMED_FOR;
        self.confirmed
            .send_if_modified(|old| old.replace((index, end)).is_none_or(|old| old.0 != index));
    }

    /// Returns the index of the leader's log, if it was confirmed a moment ago.
    pub(crate) fn index(&self) -> Option<u64> {
        let (index, end) = (*self.confirmed.borrow())?;
        (Instant::now() < end).then_some(index)
    }

    /// Returns when [`Self::index`] is no longer `index`.
    pub(crate) async fn until_unconfirmed(&self, index: u64) {
        let mut confirmed = self.confirmed.subscribe();
        let changed = confirmed.wait_for(|now| now.is_none_or(|now| now.0 != index));
        let end = || {
            self.confirmed
                .borrow()
                .map_or_else(Instant::now, |now| now.1)
        };
        until(end, async { drop(changed.await) }).await;
    }

    /// Notes the outcome of a report: the index of its answer, or `None` if the leader may or may not have it.
    pub(crate) fn note_report(&self, report: DatedReport, index: Option<u64>) {
        *self.delivered() = index.map(|index| (report, index));
    }

    /// Returns whether the leader repeats this report, and would give it the same answer as before. Every election
    /// changes the index, so a new leader always gets the report.
    pub(crate) fn covers(&self, report: &ProcessReport) -> bool {
        self.delivered().as_ref().is_some_and(|(last, index)| {
            self.index() == Some(*index)
                && last.at.elapsed() < REPORT_AGAIN_AFTER
                && last.is_repeated_by(report)
        })
    }

    fn delivered(&self) -> MutexGuard<'_, Option<(DatedReport, u64)>> {
        // A panic under the lock cannot leave the state inconsistent.
        self.delivered
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::pin::pin;
    use tokio::time::advance;

    fn report(clock_ms: u64) -> ProcessReport {
        ProcessReport {
            clock_ms,
            ..ProcessReport::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_is_left_out_only_while_it_is_confirmed_and_has_no_news() {
        let check_ins = CheckIns::default();
        check_ins.note_report(DatedReport::new(report(50_000)), Some(7));
        assert!(!check_ins.covers(&report(50_000)), "an older leader");
        advance(Duration::from_secs(4)).await;
        check_ins.confirm(7);
        assert!(check_ins.covers(&report(54_000)));
        assert!(!check_ins.covers(&report(50_000)), "the clock was set");
        let with_news = ProcessReport {
            fenced_clients: 1,
            ..report(54_000)
        };
        assert!(!check_ins.covers(&with_news));
        check_ins.confirm(8);
        assert!(!check_ins.covers(&report(54_000)), "the log has grown");
        check_ins.confirm(7);
        advance(CONFIRMED_FOR).await;
        assert!(!check_ins.covers(&report(58_500)), "the leader is silent");
        advance(REPORT_AGAIN_AFTER).await;
        check_ins.confirm(7);
        assert!(!check_ins.covers(&report(178_500)), "it is too old");
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_when_the_log_grows_or_the_leader_is_silent() {
        let check_ins = CheckIns::default();
        check_ins.confirm(7);
        let mut growth = pin!(check_ins.until_unconfirmed(7));
        for _ in 0..3 {
            advance(AGENT_REPORT_INTERVAL).await;
            check_ins.confirm(7);
            assert!(growth.as_mut().now_or_never().is_none());
        }
        check_ins.confirm(8);
        assert!(growth.now_or_never().is_some());
        check_ins.until_unconfirmed(8).await;
        assert_eq!(check_ins.index(), None);
    }
}
