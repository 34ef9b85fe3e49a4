//! What a session does when its volume and its state directory may disagree: after a restore of metad, a rollback, a
//! takeover or a re-encoding.

pub(super) mod comparison;
pub(super) mod reencoded;
pub(super) mod rollback;
pub(super) mod stranded;
pub(super) mod verification;
