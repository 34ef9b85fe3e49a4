//! `-o remount`: make a mounted volume read-only or writable, or change its limits or other mount flags of the kernel.

use super::MountArguments;
use super::options::ParsedOptions;
use crate::exit::{self, CommandError};
use crate::limit;
use crate::umount::control_error;
use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::{FsFlags, statvfs};
use qsfs_fuse_client::control::{Answer, Client, LimitsChange, Request, find};
use qsfs_fuse_client::fuse::{MountFlags, MountedVolume};
use std::time::Duration;

/// Time limit for the mount to report whether it follows another writer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Remounts the volume. Flags and limits that are not given stay unchanged.
pub(super) async fn run(arguments: &MountArguments, limits: LimitsChange) -> anyhow::Result<()> {
    let dir = &arguments.dir;
    let volume = MountedVolume::find(dir)
        .filter(|volume| volume.name() == arguments.source.to_string())
        .with_context(|| {
            format!(
                "volume {} is not mounted at {}",
                arguments.source,
                dir.display()
            )
        })?;
    let kept = statvfs(dir)
        .with_context(|| format!("reading the flags of {}", dir.display()))?
        .flags();
    let has = |flag| kept.contains(flag);
    let present = MountFlags {
        relatime: !has(FsFlags::ST_NOATIME),
        dev: !has(FsFlags::ST_NODEV),
        suid: !has(FsFlags::ST_NOSUID),
        exec: !has(FsFlags::ST_NOEXEC),
        sync: has(FsFlags::ST_SYNCHRONOUS),
        ..MountFlags::default()
    };
    let wanted = ParsedOptions::new(&arguments.options, present);
    if wanted.flags.relatime != present.relatime {
        bail!(
            "a remount cannot change relatime or noatime; unmount {} and mount it again",
            dir.display()
        );
    }
    let read_only = wanted.read_only.unwrap_or(has(FsFlags::ST_RDONLY));
    if !read_only && is_follower(&volume).await {
        bail!(
            "{} was mounted read-only and follows the writer of the volume; to write, unmount it and mount it without `-o ro`",
            dir.display()
        );
    }
    if limits != LimitsChange::default() {
        limit::change(&Client::find(dir).map_err(control_error)?, limits).await?;
        // Limits alone need no privileges.
        if wanted.flags == present && read_only == has(FsFlags::ST_RDONLY) {
            return Ok(());
        }
    }
    let flags = [
        (read_only, MsFlags::MS_RDONLY),
        (!wanted.flags.relatime, MsFlags::MS_NOATIME),
        (!wanted.flags.dev, MsFlags::MS_NODEV),
        (!wanted.flags.suid, MsFlags::MS_NOSUID),
        (!wanted.flags.exec, MsFlags::MS_NOEXEC),
        (wanted.flags.sync, MsFlags::MS_SYNCHRONOUS),
        (wanted.flags.dirsync, MsFlags::MS_DIRSYNC),
    ];
    let flags = flags
        .into_iter()
        .filter_map(|(set, flag)| set.then_some(flag))
        .fold(MsFlags::MS_REMOUNT, |all, flag| all | flag);
    let none = None::<&str>;
    match mount(none, volume.path(), none, flags, none) {
        Ok(()) => Ok(()),
        Err(Errno::EBUSY) => {
            let text = format!(
                "{0} is busy: a program has a file open there for writing; `fuser -vm {0}` shows which",
                dir.display()
            );
            Err(CommandError::new(exit::ERROR, text).into())
        }
        Err(Errno::EPERM) => bail!("only root may remount {}", dir.display()),
        Err(errno) => Err(errno).with_context(|| format!("remounting {}", dir.display())),
    }
}

/// Whether the mount is a read-only follower. False if it does not answer.
async fn is_follower(volume: &MountedVolume) -> bool {
    let Ok(found) = find(volume.path()) else {
        return false;
    };
    let client = Client::new(found.socket);
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.ask(&Request::Report, |_| {})).await;
    matches!(answer, Ok(Ok(Answer::Report(report))) if report.read_only)
}
