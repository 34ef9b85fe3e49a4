//! Paths of earlier releases, kept for programs that use them.

#[deprecated = "use `qsfs_disk::datafile`"]
pub use qsfs_disk::datafile;
#[deprecated = "use `qsfs_disk::media`"]
pub use qsfs_disk::media;
