//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::filesystem::incomplete::{
    INCOMPLETE_XATTR, ends_mark, filled_by, remove_mark, set_mark,
};
pub use crate::filesystem::lost::LOST_XATTR;
pub use crate::filesystem::objects::{OBJECT_XATTR, SETTER_XATTR, UMASK_XATTR, is_listed};
pub use crate::local_file::{
    ACCESS_ACL, DEFAULT_ACL, Lacking, LocalAttributes, LocalFile, Xattrs, local_xattrs,
};
pub use crate::memtables::make_room_in_memtable;
pub use crate::namespace::extents::LOST_DATAFILE;
pub use crate::namespace::feed::{FeedPosition, KnownPaths, PathEvent, PositionError};
pub use crate::namespace::fragments::Fragment;
pub use crate::namespace::owners::{
    OwnedTree, Owners, QUEUE_END_SLOT, QUEUE_HAS_MARKS, QUEUE_SLOT, QueueState,
};
pub use crate::namespace::renaming::RenamableRecord;
pub use crate::namespace::snapshots::name_pattern::NamePattern;
pub use crate::namespace::snapshots::search::{FileFate, FileVersion, FileVersions};
pub use crate::pinned_rows::{PinnedRows, PinnedScan};
