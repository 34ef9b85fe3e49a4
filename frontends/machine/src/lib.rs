//! The work of `qsfs init` and `qsfs join`, which set up a whole machine with one command.
//!
//! Both commands first decide what the machine becomes, and save that as a `Machine`. Then they take the steps of
//! the commands `metad`, `agent`, `client`, `volume` and `mount` in order. Each step first looks whether it has been
//! taken, so the same command continues after an interruption, and only starts the processes of a finished machine.
//!
//! A repeated command changes only what it names, or adds the volume that it names. It asks the owner of each setting
//! first. The cluster owns the name and the retention of a volume, and the agent owns the disks. The files in
//! `/etc/default` own the options of services; in the foreground, `machine.toml` does.
//!
//! This crate is a part of the program `qsfs`, and offers nothing to other programs.

mod agent;
mod checks;
mod client;
mod disks;
mod environment_file;
mod file;
mod frontend;
mod init;
#[doc(hidden)]
pub mod internal;
mod join;
mod kits;
mod mount_list;
mod mount_point;
mod options;
mod questions;
mod quiet_disks;
mod recover;
mod request;
mod roles;
mod service_user;
mod services;
mod setup;
mod supervisor;
mod systemd;
mod volumes;
