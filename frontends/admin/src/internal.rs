//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::cluster_choice::ClusterChoice;
pub use crate::duration::{ParseError, parse_duration};
pub use crate::home_copy::{HomeCopy, ReadableFiles};
pub use crate::node_dir::{
    AGENT_DATA_DIR, AGENT_PORT, CLOCK_DIFFERENCE_MAX_MS, IDENTITY_DIR, MACHINE_DATA_DIR,
    METAD_DATA_DIR, METAD_PORT, follow_was_interrupted, has_systemd,
};
pub use crate::policy::locations::{
    PlacedPolicy, PolicyRequest, SurviveOption, backends_of_new_volume, locations_line,
};
pub use crate::policy::plan::{policy_plan, policy_summary, room_without, shortage_after_resize};
pub use crate::policy::space::check_space_at;
pub use crate::status_text::mirror::{mirror_details, mirror_state};
pub use crate::temporary_dir::{MOUNT_POINT, TemporaryDir};
