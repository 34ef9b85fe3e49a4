//! The filesystem of a volume, without FUSE and without a network.
//!
//! [`filesystem::FileSystem`] offers the operations of POSIX. It keeps names, attributes and extents in a
//! [`namespace::Namespace`], and gives file contents and journal records to a [`store_api::Store`].

mod compat;
pub mod errno;
pub mod filesystem;
#[doc(hidden)]
pub mod internal;
mod local_file;
mod memtables;
pub mod namespace;
mod pinned_rows;
pub mod read_ahead;
pub mod reserve;
pub mod store_api;
pub mod tree_copy;
