//! The audit log: who changed what in the cluster, and when.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The kind of an [`AuditEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditAction {
    /// A client, an agent or a metadata node joined.
    Join,
    /// A token was created or revoked, or a certificate was issued.
    Credential,
    /// A client got a lease that was free.
    Lease,
    /// A client got the lease of another client.
    Takeover,
    /// Certificates were fenced.
    Fence,
    /// A volume was created or brought back.
    Creation,
    /// A volume, a backend or a metadata node was removed.
    Removal,
    /// A setting of the cluster or of a volume was changed.
    Setting,
    /// The retention of a volume was changed.
    Retention,
    /// The key of a volume was rotated.
    Rotation,
    /// A volume was rolled back.
    Rollback,
}

impl fmt::Display for AuditAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// An entry of the audit log. Its texts contain what clients have sent, so they must be escaped for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEvent {
    /// Position in the log, from 1 on.
    pub number: u64,
    /// When it happened, by the clock of metad, in ms since the epoch.
    pub time_ms: u64,
    /// Who did it: the name of a certificate, as `qsfs client list` shows it.
    pub actor: String,
    /// The kind of the event.
    pub action: AuditAction,
    /// The volume, backend, node or certificate that was affected, or `cluster`.
    pub subject: String,
    /// What was done.
    pub text: String,
    /// Number of further events of this kind in the same hour, which were beyond the limit and are not in the log.
    pub omitted: u64,
}

impl AuditEvent {
    /// Describes an event. The log gives it its number and its time.
    pub fn new(
        actor: &str,
        action: AuditAction,
        subject: impl ToString,
        text: impl Into<String>,
    ) -> Self {
        Self {
            number: 0,
            time_ms: 0,
            actor: actor.to_owned(),
            action,
            subject: subject.to_string(),
            text: text.into(),
            omitted: 0,
        }
    }
}
