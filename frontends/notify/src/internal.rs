//! The entry points for the program `qsfs`. They are not offered to other programs, and may change at any time.

pub use crate::node_environment::{check_not_edited, other_trust_variables};
pub use crate::refusal::{adopt, is_refused};
pub use crate::settings::{
    NotifyArguments, NotifyChange, check_webhook, save_webhook, saved_webhook,
};
pub use crate::start::{request_test, send_test, send_test_to_saved, start};
