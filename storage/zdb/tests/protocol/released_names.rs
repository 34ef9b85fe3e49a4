//! Public names of an earlier release. Programs that import them must still compile, even after a name was changed.
//!
//! The former names of `qsfs_disk` are pinned here too, because they were first released under these paths.
#![expect(unused_imports, reason = "importing the names is the test")]
#![expect(deprecated, reason = "the former names are deprecated")]

use qsfs_zdb::datafile::{Datafile, DatafileReader};
use qsfs_zdb::media::{DiskMedia, Fault, Identity, Media, SimMedia};
