//! Shortens the reports of an idle agent. Its heartbeats are all the same, so a frame of a few bytes stands for the
//! report before it.

use crate::wire::pb::session_frame::Kind;
use crate::wire::pb::{AgentReport, SessionFrame, Unit};
use prost::Message as _;

/// A larger report is never repeated, because the leader would have to keep it. Both ends rely on this size.
const REPEATED_BYTES_MAX: usize = 16 << 10;

/// The last report of a session, as both of its ends remember it.
#[derive(Debug, Default)]
pub(crate) struct LastReport(Option<AgentReport>);

impl LastReport {
    /// Returns the frame that the agent sends for a report.
    pub(crate) fn shorten(&mut self, report: AgentReport) -> Kind {
        if self.0.as_ref() == Some(&report) {
            return Kind::Repeat(Unit {});
        }
        self.remember(&report);
        Kind::Report(report)
    }

    /// Returns the report for which a frame stands, or `None` if it stands for none.
    pub(crate) fn expand(&mut self, frame: SessionFrame) -> Option<AgentReport> {
        match frame.kind? {
            Kind::Report(report) => {
                self.remember(&report);
                Some(report)
            }
            Kind::Repeat(_) => self.0.clone(),
            Kind::Open(_) => None,
        }
    }

    fn remember(&mut self, report: &AgentReport) {
        self.0 = (report.encoded_len() <= REPEATED_BYTES_MAX).then(|| report.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{self, BackendFacts};
    use crate::wire::Wire;

    #[test]
    fn the_leader_gets_every_report_and_only_small_repetitions_are_shortened() {
        let mut sent = LastReport::default();
        let mut received = LastReport::default();
        let repeat = SessionFrame {
            kind: Some(Kind::Repeat(Unit {})),
            checks_in: false,
        };
        assert_eq!(received.expand(repeat.clone()), None);
        let large = REPEATED_BYTES_MAX;
        let shortened = [1, 1, 1, 2, 1, large, large, 1, 1].map(|length| {
            let facts = vec![BackendFacts {
                problem: "x".repeat(length),
                ..BackendFacts::default()
            }];
            let checks = Vec::new();
            let report: AgentReport = api::AgentReport::Heartbeat { facts, checks }.to_wire();
            let frame = SessionFrame {
                kind: Some(sent.shorten(report.clone())),
                checks_in: false,
            };
            assert_eq!(received.expand(frame.clone()), Some(report));
            u8::from(frame == repeat)
        });
        assert_eq!(shortened, [0, 1, 1, 0, 0, 0, 0, 0, 1]);
    }
}
