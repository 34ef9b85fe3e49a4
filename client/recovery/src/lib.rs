//! Tools that check a volume and get its data back after a loss. They need no mount and no FUSE.
//!
//! | module | command | purpose |
//! | --- | --- | --- |
//! | `disks` | `qsfs mount --from` | reads a volume from the directories of its backends, or from a mirror |
//! | [`drill`] | `qsfs drill` | compares a volume that was mounted from its kit with the live one, on a schedule |
//! | `extract` | `qsfs extract` | copies the files of such a volume to an ordinary directory |
//! | `forks` | `qsfs cache export` | reads what the losing side of a takeover has pushed |
//! | [`fsck`] | `qsfs fsck` | checks the shards, journals and namespace of a volume |
//! | [`plan`] | `qsfs recover` | decides with which records the metadata service is rebuilt, and what is missing |
//! | `restore` | `qsfs fsck --repair --from`, `qsfs recover mirror` | stores datafiles from mirrors and old disks |
//! | [`salvage`] | `qsfs recover` | finds the newest complete state and the retained states of one volume |
//! | [`unpushed`] | `qsfs cache export` | copies the files that a client has not pushed out of its state directory |
//!
//! The replay of the journal at the start of a mount is not here, but in `qsfs_volume::recover`.

#![allow(
    clippy::result_large_err,
    reason = "`MountError` is a released type, and each tool fails at most once"
)]

mod compat;
mod disks;
pub mod drill;
mod extract;
mod forks;
pub mod fsck;
#[doc(hidden)]
pub mod internal;
mod local_file;
pub mod plan;
mod restore;
pub mod salvage;
mod scratch_table;
pub mod unpushed;
