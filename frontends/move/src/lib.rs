//! The work of `qsfs move`: moves a tree into a volume, even from the disks that the volume is stored on.
//!
//! Files are copied in batches that fit into the free space. The originals of a batch are removed when the copies are
//! stored at full policy and were read back from the backends, which makes room for the next batch. The command keeps
//! no list between runs: a copy gets its name only when it is complete, so a later run takes any file of that name for
//! a candidate, and compares it as it would compare its own copy.
//!
//! Invariants:
//! - No file is removed by its path. It is renamed first, and then identified (`aside.rs`).
//! - An original is removed only if its copy still has its name after that rename, so the two are different files.
//! - Every path that remains in the source was reported, and fails the command unless it stays on purpose.
//! - Lists that grow with the tree are on disk (`ledger.rs`).
//!
//! This crate is a part of the program `qsfs`, and offers nothing to other programs.

mod aside;
mod attributes;
mod batch;
mod configured;
mod copied;
mod copy;
mod dependents;
mod destination;
mod directories;
#[doc(hidden)]
pub mod internal;
mod kept;
mod ledger;
mod nfs4_acl;
mod overlays;
mod own_data;
mod parents;
mod pool;
mod removal_watch;
mod reporter;
mod run;
mod served;
mod source;
mod stamp;
mod usage;
mod walk;
