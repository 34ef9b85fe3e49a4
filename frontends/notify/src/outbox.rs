//! Decides what is news, and keeps it until it is delivered. It does no I/O.
//!
//! Every node with a destination has an outbox, and they all get the same news. Only one node sends. The others hold
//! each notice for a while, and send what they hold if that node fails: a duplicate is better than a lost message.

use crate::message::{Notice, NoticeEvent};
use qsfs_proto::api::{AuditAction, AuditEvent};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use serde::{Deserialize, Serialize};

/// Maximum number of notices that wait.
const WAITING_MAX: usize = 512;
/// Maximum number of audit events that wait. Further events stay in the audit log until there is room.
const AUDIT_WAITING_MAX: usize = 64;
/// How long a node holds a notice that another node should send. It covers the time until the failure of that node is
/// known: a delivery that times out, and the life of its last report.
const HOLD_MS: u64 = 120_000;
/// A sender is behind when a notice has waited this long. The other nodes must learn of it within [`HOLD_MS`].
const BEHIND_AFTER_MS: u64 = 45_000;
/// A notice is given up when the destination has objected to it this often, so that it does not block the others.
const OBJECTIONS_MAX: u32 = 5;

/// A finding that was seen, and has not ended yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Tracked {
    finding: Finding,
    first_seen_ms: u64,
    absent_since_ms: Option<u64>,
    /// The highest severity that was announced.
    announced: Option<StatusVerdict>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Waiting {
    notice: Notice,
    queued_ms: u64,
    /// Whether this node sends it, whatever the other nodes do.
    is_own: bool,
    objections: u32,
}

/// The position in the audit log up to which events were taken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuditCursor {
    pub(crate) number: u64,
    pub(crate) since_ms: u64,
    /// The last restore of the metadata. A restore may use numbers again.
    pub(crate) began_anew: u64,
}

/// What a node remembers across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outbox {
    tracked: Vec<Tracked>,
    waiting: Vec<Waiting>,
    pub(crate) audit: AuditCursor,
}

/// The outcome of an attempt to deliver a notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Done,
    Failed,
    /// The destination works, but objects to the notice.
    Objected,
}

/// Whether a finding may be the work of an intruder, who could end it again before it has lasted.
fn is_urgent(name: &str) -> bool {
    matches!(
        name.parse(),
        Ok(FindingKind::UnusualChange | FindingKind::ProtectionEnding)
    )
}

const fn is_grave(action: AuditAction) -> bool {
    use AuditAction::{Fence, Removal, Retention, Rollback, Rotation, Takeover};
    matches!(
        action,
        Takeover | Fence | Removal | Retention | Rotation | Rollback
    )
}

impl Outbox {
    /// Takes the findings of a status. A finding is announced when it is seen `after_ms` after it was first seen, and
    /// ends when it has been absent for that time. So a finding that comes and goes is announced once.
    pub(crate) fn observe(&mut self, findings: &[Finding], after_ms: u64, now_ms: u64) {
        let is_same =
            |one: &Finding, other: &Finding| one.name == other.name && one.subject == other.subject;
        let mut news = Vec::new();
        let has_quorum = !findings
            .iter()
            .any(|finding| finding.is(FindingKind::NoQuorum));
        // Without a quorum, the findings of the last status count as lasting. A lost node may have announced one of
        // them a moment before this node would have, and this node must then announce its end.
        let presumed: Vec<_> = self
            .tracked
            .iter()
            .filter(|tracked| !has_quorum && tracked.absent_since_ms.is_none())
            .map(|tracked| tracked.finding.clone())
            .collect();
        for finding in findings
            .iter()
            .chain(&presumed)
            .filter(|finding| !finding.is(FindingKind::StillCounting))
        {
            let at = self
                .tracked
                .iter()
                .position(|tracked| is_same(&tracked.finding, finding))
                .unwrap_or_else(|| {
                    self.tracked.push(Tracked {
                        finding: finding.clone(),
                        first_seen_ms: now_ms,
                        absent_since_ms: None,
                        announced: None,
                    });
                    self.tracked.len() - 1
                });
            let tracked = &mut self.tracked[at];
            tracked.absent_since_ms = None;
            let has_lasted =
                is_urgent(&finding.name) || now_ms.abs_diff(tracked.first_seen_ms) >= after_ms;
            let event = match tracked.announced {
                None if has_lasted => NoticeEvent::Began,
                Some(announced) if finding.severity > announced => NoticeEvent::Worsened,
                _ => continue,
            };
            tracked.announced = Some(finding.severity);
            news.push(Notice::of_finding(event, finding, now_ms));
        }
        // An incomplete status proves only that there is a quorum.
        let is_complete = has_quorum
            && !findings
                .iter()
                .any(|finding| finding.is(FindingKind::StillCounting));
        self.tracked.retain_mut(|tracked| {
            let is_seen = findings
                .iter()
                .any(|finding| is_same(&tracked.finding, finding));
            if is_seen || !(is_complete || tracked.finding.is(FindingKind::NoQuorum)) {
                return true;
            }
            let has_ended =
                now_ms.abs_diff(*tracked.absent_since_ms.get_or_insert(now_ms)) >= after_ms;
            if has_ended && tracked.announced.is_some() {
                news.push(Notice::of_finding(
                    NoticeEvent::Ended,
                    &tracked.finding,
                    now_ms,
                ));
            }
            !has_ended
        });
        news.into_iter()
            .for_each(|notice| self.queue(notice, now_ms));
    }

    /// Forgets how long the findings that were not announced have lasted, because nobody has watched them.
    pub(crate) fn resume(&mut self) {
        self.tracked.retain(|tracked| tracked.announced.is_some());
        self.tracked
            .iter_mut()
            .for_each(|tracked| tracked.absent_since_ms = None);
    }

    /// Takes the next events of the audit log, as far as there is room.
    pub(crate) fn observe_audit(&mut self, events: &[AuditEvent], now_ms: u64) {
        for event in events {
            if is_grave(event.action) {
                let audited = self
                    .waiting
                    .iter()
                    .filter(|waiting| waiting.notice.event == NoticeEvent::Audit);
                if audited.count() >= AUDIT_WAITING_MAX {
                    return;
                }
                self.queue(Notice::of_audit(event), now_ms);
            }
            self.audit.number = event.number;
            self.audit.since_ms = event.time_ms;
        }
    }

    fn queue(&mut self, notice: Notice, now_ms: u64) {
        if self.waiting.len() >= WAITING_MAX {
            let is_ordinary = |waiting: &Waiting| {
                waiting.notice.event != NoticeEvent::Audit && !is_urgent(&waiting.notice.name)
            };
            let dropped = self.waiting.remove(
                self.waiting
                    .iter()
                    .position(is_ordinary)
                    .unwrap_or(WAITING_MAX - 1),
            );
            tracing::warn!(
                name = dropped.notice.name,
                "a notification is dropped, because too many are waiting"
            );
        }
        // Without a quorum, the nodes cannot know which of them reaches the destination.
        let is_own = matches!(
            notice.name.parse(),
            Ok(FindingKind::NoQuorum | FindingKind::MetadWentBack)
        );
        self.waiting.push(Waiting {
            notice,
            queued_ms: now_ms,
            is_own,
            objections: 0,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether a notice that this node must send has waited for long.
    pub(crate) fn is_behind(&self, now_ms: u64) -> bool {
        self.waiting
            .iter()
            .any(|waiting| waiting.is_own && now_ms.abs_diff(waiting.queued_ms) >= BEHIND_AFTER_MS)
    }

    /// Makes this node the sender of all that waits.
    pub(crate) fn take_over(&mut self) {
        self.waiting
            .iter_mut()
            .for_each(|waiting| waiting.is_own = true);
    }

    /// Forgets what another node must have sent by now.
    pub(crate) fn stand_by(&mut self, now_ms: u64) {
        self.waiting
            .retain(|waiting| waiting.is_own || now_ms.abs_diff(waiting.queued_ms) < HOLD_MS);
    }

    /// A flood of other notices does not delay an urgent finding.
    fn next_index(&self) -> Option<usize> {
        let own = self
            .waiting
            .iter()
            .enumerate()
            .filter(|(_, waiting)| waiting.is_own);
        own.min_by_key(|(_, waiting)| !is_urgent(&waiting.notice.name))
            .map(|(at, _)| at)
    }

    /// The notice that this node sends next.
    pub(crate) fn next(&self) -> Option<&Notice> {
        self.next_index().map(|at| &self.waiting[at].notice)
    }

    /// Records what has become of [`Self::next`].
    pub(crate) fn record(&mut self, delivery: Delivery) {
        let Some(at) = self.next_index() else { return };
        let waiting = &mut self.waiting[at];
        waiting.objections += u32::from(delivery == Delivery::Objected);
        if delivery == Delivery::Done || waiting.objections >= OBJECTIONS_MAX {
            self.waiting.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FindingKind::{BackendDown, NoQuorum, StillCounting, UnusualChange};
    use NoticeEvent::{Audit, Began, Ended, Worsened};

    const AFTER_MS: u64 = 60;

    fn warning(kind: FindingKind) -> Finding {
        Finding::new(kind, "a", StatusVerdict::Warning, "")
    }

    fn deliver(outbox: &mut Outbox) -> Vec<NoticeEvent> {
        let next = || {
            let event = outbox.next()?.event;
            outbox.record(Delivery::Done);
            Some(event)
        };
        std::iter::from_fn(next).collect()
    }

    /// Shows a status to the sending node, and returns what it sends.
    fn look(outbox: &mut Outbox, now_ms: u64, findings: &[Finding]) -> Vec<NoticeEvent> {
        outbox.observe(findings, AFTER_MS, now_ms);
        outbox.take_over();
        deliver(outbox)
    }

    #[test]
    fn a_finding_is_sent_when_it_has_lasted_when_it_worsens_and_when_it_has_ended() {
        let outbox = &mut Outbox::default();
        let critical = Finding {
            severity: StatusVerdict::Critical,
            ..warning(BackendDown)
        };
        assert_eq!(look(outbox, 0, &[warning(BackendDown)]), []);
        assert_eq!(look(outbox, 60, &[warning(BackendDown)]), [Began]);
        assert_eq!(
            look(outbox, 70, std::slice::from_ref(&critical)),
            [Worsened]
        );
        outbox.resume();
        assert_eq!(look(outbox, 80, &[warning(BackendDown)]), []);
        assert_eq!(look(outbox, 90, &[critical]), []);
        assert_eq!(look(outbox, 100, &[]), []);
        assert_eq!(look(outbox, 160, &[]), [Ended]);
        assert_eq!(*outbox, Outbox::default());
    }

    #[test]
    fn a_short_finding_is_not_sent_and_a_flapping_one_once() {
        let outbox = &mut Outbox::default();
        let seen = |time_ms: u64| time_ms == 0 || (time_ms >= 200 && time_ms.is_multiple_of(40));
        let sent = (0..100).map(|step| step * 10).flat_map(|time_ms| {
            let sent = look(
                outbox,
                time_ms,
                seen(time_ms).then(|| warning(BackendDown)).as_slice(),
            );
            sent.into_iter().map(move |event| (time_ms, event))
        });
        assert_eq!(sent.collect::<Vec<_>>(), [(280, Began)]);
    }

    #[test]
    fn an_incomplete_status_ends_nothing() {
        let outbox = &mut Outbox::default();
        assert_eq!(look(outbox, 0, &[warning(UnusualChange)]), [Began]);
        assert_eq!(look(outbox, 10, &[warning(NoQuorum)]), []);
        assert_eq!(look(outbox, 100, &[warning(NoQuorum)]), [Began]);
        assert_eq!(look(outbox, 200, &[warning(StillCounting)]), []);
        assert_eq!(look(outbox, 300, &[warning(StillCounting)]), [Ended]);
        assert_eq!(look(outbox, 400, &[warning(UnusualChange)]), []);
    }

    #[test]
    fn a_finding_from_just_before_the_loss_of_the_quorum_gets_its_end() {
        let outbox = &mut Outbox::default();
        assert_eq!(look(outbox, 0, &[warning(BackendDown)]), []);
        assert_eq!(look(outbox, 50, &[warning(NoQuorum)]), []);
        assert_eq!(look(outbox, 110, &[warning(NoQuorum)]), [Began, Began]);
        assert_eq!(look(outbox, 120, &[]), []);
        assert_eq!(look(outbox, 180, &[]), [Ended, Ended]);
    }

    #[test]
    fn a_node_that_stands_by_sends_only_the_loss_of_the_quorum_until_it_takes_over() {
        let mut outbox = Outbox::default();
        outbox.observe(&[warning(BackendDown)], 0, 0);
        outbox.observe(&[warning(UnusualChange), warning(NoQuorum)], 0, 1);
        outbox.stand_by(HOLD_MS);
        assert_eq!(outbox.next().map(|notice| &*notice.name), Some("NO_QUORUM"));
        assert_eq!(deliver(&mut outbox), [Began]);
        outbox.take_over();
        assert_eq!(
            outbox.next().map(|notice| &*notice.name),
            Some("UNUSUAL_CHANGE")
        );
        assert_eq!(deliver(&mut outbox), [Began]);
    }

    #[test]
    fn a_node_that_has_gone_back_says_so_also_after_the_loss_of_the_quorum_was_sent() {
        let mut outbox = Outbox::default();
        outbox.observe(&[warning(NoQuorum)], 0, 0);
        assert_eq!(deliver(&mut outbox), [Began]);
        let findings = [warning(FindingKind::MetadWentBack), warning(NoQuorum)];
        outbox.observe(&findings, 0, 1);
        assert_eq!(deliver(&mut outbox), [Began]);
    }

    #[test]
    fn a_flood_neither_displaces_nor_delays_an_urgent_finding() {
        let mut outbox = Outbox::default();
        let event = |number| AuditEvent {
            number,
            ..AuditEvent::new("a", AuditAction::Takeover, "b", "c")
        };
        outbox.observe_audit(&(1..=100).map(event).collect::<Vec<_>>(), 0);
        assert_eq!(outbox.audit.number, AUDIT_WAITING_MAX as u64);
        let flood =
            (0..WAITING_MAX).map(|id| Finding::new(BackendDown, id, StatusVerdict::Warning, ""));
        outbox.observe(
            &[warning(UnusualChange)]
                .into_iter()
                .chain(flood)
                .collect::<Vec<_>>(),
            0,
            0,
        );
        outbox.take_over();
        assert_eq!(
            outbox.next().map(|notice| &*notice.name),
            Some("UNUSUAL_CHANGE")
        );
        let sent = deliver(&mut outbox);
        assert_eq!(sent.len(), WAITING_MAX);
        assert_eq!(
            sent.iter().filter(|event| **event == Audit).count(),
            AUDIT_WAITING_MAX
        );
    }

    #[test]
    fn only_objections_end_the_attempts() {
        let mut outbox = Outbox::default();
        outbox.observe(&[warning(NoQuorum)], 0, 0);
        (0..100).for_each(|_| outbox.record(Delivery::Failed));
        assert!(!outbox.is_empty());
        (0..OBJECTIONS_MAX).for_each(|_| outbox.record(Delivery::Objected));
        assert!(outbox.is_empty());
    }
}
