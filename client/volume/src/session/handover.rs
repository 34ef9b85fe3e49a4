//! What a standby says about its readiness, and how a writer makes sure of it before it steps down.
//!
//! ```text
//! request in metad -> the standby sees it, checks itself, and accepts in its report -> the writer pushes and steps down
//! ```
//!
//! If the standby fails after that, the former writer takes the volume back ([`super::failover`]).

use super::Session;
use crate::lease;
use qsfs_proto::api::FollowerReport;
use qsfs_proto::round_trip::allowance_for;
use std::time::{Duration, Instant};

/// Longest wait for the standby to accept on a fast network. It reports every two seconds, and a new leader of metad
/// has no reports yet.
const ACCEPT_WAIT_MAX: Duration = Duration::from_secs(12);
const LOOK_EVERY: Duration = Duration::from_millis(250);

impl Session {
    /// `None` if this is the writer.
    pub(super) fn follower_report(&self) -> Option<FollowerReport> {
        if self.lease().is_some() {
            return None;
        }
        let (age, view) = (self.age.borrow().clone(), self.views.borrow().clone());
        let obstacle = || {
            let outdated = self
                .check_standby(&view)
                .err()
                .map(|error| error.to_string());
            outdated.or_else(|| self.takeover_failure.lock().clone())
        };
        let problem = (self.mount.gap.clone())
            .or_else(|| self.options.standby.then(obstacle)?)
            .unwrap_or(age.problem);
        let is_asked = self.options.standby && view.successor() == Some(self.holder_id);
        Some(FollowerReport {
            volume_id: self.volume.id.to_string(),
            client: self.holder_id.to_string(),
            holder: lease::holder(),
            standby: self.options.standby,
            age_ms: u64::try_from(age.current_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            accepts_handover: Some(is_asked && problem.is_empty()),
            problem,
        })
    }

    /// Waits until the standby that is to get the volume says that it can take over. The error says why it has not.
    pub(super) async fn until_successor_accepts(&self) -> Result<(), String> {
        let begun = Instant::now();
        let mut allowance = Duration::ZERO;
        loop {
            let asked = Instant::now();
            let successor = self.views.borrow().successor();
            let successor = successor.ok_or("the request was withdrawn")?.to_string();
            let obstacle = match self.context.cluster.followers(self.volume.id).await {
                Ok(followers) => match followers.iter().find(|one| one.client == successor) {
                    None => "the standby does not report to metad".to_owned(),
                    Some(standby) if !standby.problem.is_empty() => {
                        format!("the standby cannot take over: {}", standby.problem)
                    }
                    Some(standby) if standby.accepts_handover == Some(false) => {
                        "the standby has not answered the request".to_owned()
                    }
                    Some(_) => return Ok(()),
                },
                Err(error) => format!("metad does not say whether the standby is ready: {error}"),
            };
            // The calls of the standby take about as long as this one.
            allowance = allowance.max(allowance_for(asked.elapsed()));
            if begun.elapsed() > ACCEPT_WAIT_MAX + allowance {
                return Err(obstacle);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}
