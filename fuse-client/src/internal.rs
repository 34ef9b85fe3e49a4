//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::fuse::mount_table::{MountId, MountTables, MountedOverlay, fstab_paths};
pub use crate::linux_version::LinuxVersion;
pub use crate::replace::successor::take_mount_as;
pub use crate::roles::RoleOptions;
pub use crate::run::run_with_roles;
