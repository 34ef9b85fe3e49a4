//! Wire forms of retained states and of the audit log.

use super::{Wire, WireError, pb, required, wire_enum, wire_list, wire_struct};
use crate::api::{AuditAction, AuditEvent, DelayedChange, RetainedState, Retention, Rewrite};

wire_struct!(RetainedState {
    number,
    time_ms,
    head,
    key_id,
    epoch,
    bytes,
    added_bytes,
    removed_bytes,
    frees_bytes,
    rolled_back_to_ms
});
wire_struct!(DelayedChange {
    value_ms,
    effective_ms
});
wire_struct!(Retention {
    retain_ms,
    shortening,
    states,
    oldest_ms,
    newest_ms,
    held_datafiles,
    held_bytes,
    first_freed_ms,
    all_freed_ms,
    rollback_epoch,
    rolling_back
});
wire_struct!(Rewrite {
    bytes,
    of_bytes,
    age_ms
});
wire_enum!(AuditAction {
    Join,
    Credential,
    Lease,
    Takeover,
    Fence,
    Creation,
    Removal,
    Setting,
    Retention,
    Rotation,
    Rollback
});
wire_struct!(AuditEvent {
    number,
    time_ms,
    actor,
    action,
    subject,
    text,
    omitted
});
wire_list!(RetainedState => RetainedStateList);
wire_list!(AuditEvent => AuditEventList);

impl Wire<pb::LeaseHolder> for Option<String> {
    fn to_wire(&self) -> pb::LeaseHolder {
        pb::LeaseHolder { name: self.clone() }
    }
    fn from_wire(wire: pb::LeaseHolder) -> Result<Self, WireError> {
        Wire::from_wire(wire.name)
    }
}
