//! Findings about certificates. They are renewed automatically when a third of their lifetime is left, so a finding
//! means that this failed.

use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use std::time::Duration;

const DAY_MS: u64 = 24 * 3_600_000;
/// Warn if a certificate expires within this time, or within this fraction of its lifetime if that is shorter.
const WARN_WITHIN: (u64, u64) = (30 * DAY_MS, 6);
/// The finding is critical within this time, or within this fraction of the lifetime if that is shorter.
const CRITICAL_WITHIN: (u64, u64) = (3 * DAY_MS, 24);
/// Warn if the certificate authority expires within this time.
const AUTHORITY_WARN_WITHIN: Duration = Duration::from_secs(2 * 366 * 24 * 3_600);
/// The finding is critical if the certificate authority expires within this time.
const AUTHORITY_CRITICAL_WITHIN: Duration = Duration::from_secs(183 * 24 * 3_600);

/// Expiry dates of certificates, except the certificates of metads. Times are in ms since the epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Certificates {
    /// Expiry of the cluster's certificate authority; 0 if unknown.
    pub authority_expires_ms: u64,
    /// Lifetime of new certificates.
    pub life_ms: u64,
    /// Agents by `location/node`, and when the certificate they presented expires.
    pub agents: Vec<(String, u64)>,
}

/// Severity of a certificate with lifetime `life_ms` that expires in `left_ms`; `None` if it is fine.
fn severity(left_ms: u64, life_ms: u64) -> Option<StatusVerdict> {
    let within = |(at_most, share): (u64, u64)| left_ms <= at_most.min(life_ms / share);
    match (within(CRITICAL_WITHIN), within(WARN_WITHIN)) {
        (true, _) => Some(StatusVerdict::Critical),
        (_, true) => Some(StatusVerdict::Warning),
        _ => None,
    }
}

fn remaining(left_ms: u64) -> String {
    match left_ms {
        0 => "has expired".into(),
        1..DAY_MS => format!("expires in {} minutes", left_ms / 60_000),
        _ => format!("expires in {} days", left_ms / DAY_MS),
    }
}

/// Adds a finding if the certificate of a process expires soon. `whose` names the process, as in `metad m1`.
pub(super) fn check_expiry(
    (whose, subject): (&str, &str),
    (expires_ms, life_ms): (u64, u64),
    now_ms: u64,
    advice: &str,
    found: &mut Vec<Finding>,
) {
    let left_ms = expires_ms.saturating_sub(now_ms);
    if let Some(severity) = severity(left_ms, life_ms) {
        let text = format!(
            "the certificate of {whose} {}, and its renewal has failed. Without a valid certificate, nobody can \
             connect to this process; {advice}",
            remaining(left_ms)
        );
        found.push(Finding::new(
            FindingKind::CertificateExpires,
            subject,
            severity,
            text,
        ));
    }
}

pub(super) fn find(certificates: &Certificates, now_ms: u64, found: &mut Vec<Finding>) {
    for (place, expires_ms) in &certificates.agents {
        let whose = format!("agent {place}");
        let advice = "see its log for the reason, and run qsfs certificate renew --data DIR there";
        let ends = (*expires_ms, certificates.life_ms);
        check_expiry((&whose, place), ends, now_ms, advice, found);
    }
    let ends_ms = certificates.authority_expires_ms;
    let left_ms = ends_ms.saturating_sub(now_ms);
    let within = |span: Duration| u128::from(left_ms) <= span.as_millis();
    if ends_ms > 0 && within(AUTHORITY_WARN_WITHIN) {
        let severity = if within(AUTHORITY_CRITICAL_WITHIN) {
            StatusVerdict::Critical
        } else {
            StatusVerdict::Warning
        };
        let text = format!(
            "the certificate authority of the cluster {}, and all certificates become invalid with it; plan the move \
             to a new cluster (qsfs explain AUTHORITY_EXPIRES)",
            remaining(left_ms)
        );
        found.push(Finding::new(
            FindingKind::AuthorityExpires,
            "cluster",
            severity,
            text,
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 20_000 * DAY_MS;

    fn told(certificates: &Certificates) -> Vec<(String, String, StatusVerdict)> {
        let mut found = Vec::new();
        find(certificates, NOW_MS, &mut found);
        let found = found.into_iter();
        found.map(|f| (f.name, f.subject, f.severity)).collect()
    }

    #[test]
    fn an_agent_that_was_not_renewed_is_told_in_proportion_to_its_life() {
        let agent = |life_days: u64, left_ms: u64| Certificates {
            life_ms: life_days * DAY_MS,
            agents: vec![("ams/n1".into(), NOW_MS + left_ms)],
            ..Certificates::default()
        };
        let one = |severity| vec![("CERTIFICATE_EXPIRES".into(), "ams/n1".into(), severity)];
        // Certificates are renewed when a third of their lifetime is left: no finding, however short the lifetime is.
        assert!(told(&agent(732, 244 * DAY_MS)).is_empty());
        assert!(told(&agent(30, 10 * DAY_MS)).is_empty());
        assert_eq!(told(&agent(732, 30 * DAY_MS)), one(StatusVerdict::Warning));
        assert_eq!(told(&agent(30, 5 * DAY_MS)), one(StatusVerdict::Warning));
        assert_eq!(told(&agent(732, 3 * DAY_MS)), one(StatusVerdict::Critical));
        assert_eq!(told(&agent(30, DAY_MS)), one(StatusVerdict::Critical));
        assert_eq!(told(&agent(30, 0)), one(StatusVerdict::Critical));
    }

    #[test]
    fn the_end_of_the_authority_is_told_years_before() {
        let ends_in = |days: u64| Certificates {
            authority_expires_ms: NOW_MS + days * DAY_MS,
            ..Certificates::default()
        };
        let one = |severity| vec![("AUTHORITY_EXPIRES".into(), "cluster".into(), severity)];
        assert!(told(&ends_in(733)).is_empty());
        assert_eq!(told(&ends_in(732)), one(StatusVerdict::Warning));
        assert_eq!(told(&ends_in(183)), one(StatusVerdict::Critical));
        assert!(told(&Certificates::default()).is_empty(), "unknown");
    }
}
