//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::codec::parity_check::ParityCheck;
pub use crate::codec::proof::{ObjectSum, PieceSums, ProvenEncoder};
pub use crate::codec::remains::StripeRemains;
pub use crate::codec::spare_buffers::{SharedSpareBuffers, SpareBuffers};
pub use crate::key::RetiredKeys;
pub use crate::piece::is_damaged_piece;
pub use crate::placement::advice::{WantedDisk, advised_policy, advised_policy_for_disks};
pub use crate::placement::capacity::DiskShares;
pub use crate::placement::choose::place;
pub use crate::placement::disks::SizedBackend;
pub use crate::placement::geometry::check_placeable;
pub use crate::placement::moves::{repair, repair_in_home_order};
pub use crate::placement::names::{NamesMargin, names_geometry, names_margin, place_names};
pub use crate::placement::order::{has_home_order, is_in_home_order, put_data_at_home};
pub use crate::placement::volume_policy::VolumePolicy;
