//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::fake_metad::FakeMetad;
pub use crate::plan::deletions::note_time_jumps;
pub use crate::plan::limit_shortage::limit_reserve_bytes;
pub use crate::plan::locations::Whereabouts;
pub use crate::plan::names::{has_outdated_geometry, names_without_margin, wider_stripe};
pub use crate::plan::needed_copies::volume_that_needs;
pub use crate::plan::offers::{lost_records, rebuild_for_offer};
pub use crate::plan::offsite::offsite_status;
pub use crate::plan::room_shortage::{note_wanted_room, note_writer_report};
pub use crate::plan::safe_state::{rollback_confirmations, safe_state, safe_state_updates};
pub use crate::state::authority::NewAuthority;
pub use crate::state::choices::{Choice, ChoiceDigest, VolumeChoice, duration_argument};
pub use crate::state::forks::Fork;
pub use crate::state::lost_changes::{ChoiceMerge, CommonState, LostChange, LostChanges};
pub use crate::state::required_disks::RequiredDisks;
pub use crate::state::volume_rows::VolumeRows;
