//! What a session does on request, for commands, gateways and other machines.

pub(super) mod access_rules;
pub(super) mod info;
pub(super) mod keys;
pub(super) mod quotas;
pub(super) mod snapshot_requests;
pub(super) mod space_report;
pub(crate) mod sync;
