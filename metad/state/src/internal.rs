//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::fake_metad::FakeMetad;
pub use crate::state::authority::NewAuthority;
pub use crate::state::volume_rows::VolumeRows;
