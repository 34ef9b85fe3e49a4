//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::duration::{ParseError, parse_duration};
pub use crate::home_copy::{HomeCopy, ReadableFiles};
pub use crate::node_dir::{IDENTITY_DIR, METAD_DATA_DIR, follow_was_interrupted};
pub use crate::policy::plan::{policy_plan, policy_summary, room_without};
pub use crate::status_text::mirror::{mirror_details, mirror_state};
