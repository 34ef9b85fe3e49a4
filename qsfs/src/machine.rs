//! `qsfs init` and `qsfs join`: set up a whole machine with one command.
//!
//! Both commands first decide what the machine becomes, and save that as a [`Machine`]. Then they take the steps of
//! the commands `metad`, `agent`, `client`, `volume` and `mount` in order. Each step first looks whether it has been
//! taken, so the same command continues after an interruption, and only starts the processes of a finished machine.
//!
//! A repeated command changes only what it names, and asks the owner of each setting first. The cluster owns the name
//! and the retention of the volume, and the agent owns the disks. The files in `/etc/default` own the options of
//! services; in the foreground, `machine.toml` does.

mod arguments;
mod checks;
mod disks;
mod environment_file;
mod file;
mod init;
mod join;
mod kits;
mod options;
mod questions;
mod recover;
mod services;
mod setup;
mod supervisor;
mod systemd;

pub(crate) use arguments::{InitArguments, JoinArguments};
pub(crate) use file::Machine;
pub(crate) use init::run as init;
pub(crate) use join::run as join;
pub(crate) use recover::{RecoverMirrorArguments, run as recover_mirror};
pub(crate) use services::StoppedMetad;

/// The directory with the data of the packaged services.
pub(crate) const DATA_DIR: &str = "/var/lib/qsfs";
