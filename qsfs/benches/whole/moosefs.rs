//! A MooseFS on this machine, with two chunkservers. Its two copies take as much space as 4+4 shards.

use crate::everyday::run;
use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, unshare};
pub(crate) use qsfs_jepsen_tests::moosefs::MooseFs;
use std::path::Path;
use std::process::Command;

/// This address is reserved for documentation, and exists only inside the namespace.
const ADDRESS: &str = "192.0.2.1";

/// Starts it in a network namespace of its own, because MooseFS refuses loopback addresses.
pub(crate) fn start(prefix: &Path, root: &Path) -> Result<MooseFs> {
    // Only this thread and the processes that it starts enter the namespace.
    let start = || {
        unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace for MooseFS")?;
        run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        run(Command::new("ip").args(["address", "add", ADDRESS, "dev", "lo"]))?;
        let mut moose = MooseFs::start_master(prefix, root, ADDRESS.parse()?)?;
        moose.start_chunkserver()?;
        moose.start_chunkserver()?;
        moose.start_mount().map(|()| moose)
    };
    let started = std::thread::scope(|scope| scope.spawn(start).join());
    started.map_err(|_| anyhow!("starting MooseFS has panicked"))?
}
