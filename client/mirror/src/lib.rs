//! A *mirror* is an encrypted copy of a volume in a directory or a bucket, which the recovery kit alone opens.
//!
//! ```text
//! metad ----records----> Copier --objects, lists, state--> Target (directory or bucket)
//! agents ---shards-----'                                      |
//!                                 qsfs_recovery <--- Mirror <-'
//! ```
//!
//! Invariants:
//! - A state is written after all that it names, and deleted before any of that. Only datafiles with file
//!   contents that the cluster has lost may be missing, and the state before such a gap stays.
//! - States, lists, journals and checkpoints are stored twice.
//! - Two objects with one name have the same meaning, so a repeated or a concurrent upload does no harm.
//! - The copier has no key and no files of its own. It learns all from the cluster and from the target.
//!
//! `docs/internals/format.md` describes the files. The crate offers nothing to other programs.

mod copier;
mod error;
mod format;
#[doc(hidden)]
pub mod internal;
mod mirror;
mod sent_parts;
mod target;
