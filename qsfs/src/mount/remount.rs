//! `-o remount`: make a mounted volume read-only or writable, or change its limits or other mount flags of the kernel.

use super::MountArguments;
use super::options::ParsedOptions;
use crate::limit;
use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_volume::control::{Client, LimitsChange, find, requests};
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
    let mut present = ParsedOptions::of_kernel_cache(volume.path());
    // The mount table shows `strictatime` by listing neither `noatime` nor `relatime`.
    (present.flags.relatime, present.more_flags.strictatime) = (true, true);
    let shown = volume.options();
    let present = present.with(&shown);
    let was_read_only = shown.iter().any(|option| option == "ro");
    let wanted = ParsedOptions {
        read_only: None,
        ..present
    }
    .with(&arguments.options);
    let fixed = |options: &ParsedOptions| {
        let more = options.more_flags;
        (
            options.flags.relatime,
            more.strictatime,
            more.nodiratime,
            more.max_read,
            more.cache_options(),
        )
    };
    if fixed(&wanted) != fixed(&present) {
        bail!(
            "a remount cannot change writeback, noopen, max_read or the options of access times, such as relatime \
             or noatime; unmount {} and mount it again",
            dir.display()
        );
    }
    let read_only = wanted.read_only.unwrap_or(was_read_only);
    if !read_only && is_follower(&volume).await {
        bail!(
            "{} was mounted read-only and follows the writer of the volume; to write, unmount it and mount it \
             without `-o ro`",
            dir.display()
        );
    }
    if limits != LimitsChange::default() {
        limit::change(&Client::find(dir)?, limits).await?;
        // A remount that changes only limits needs no privileges, so call the kernel only if a flag changes.
        if (wanted.flags, wanted.more_flags, read_only)
            == (present.flags, present.more_flags, was_read_only)
        {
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
        .fold(
            MsFlags::MS_REMOUNT | wanted.more_flags.for_kernel(),
            |all, flag| all | flag,
        );
    let none = None::<&str>;
    match mount(none, volume.path(), none, flags, none) {
        Ok(()) => Ok(()),
        Err(Errno::EBUSY) => {
            let text = format!(
                "{0} is busy: a program has a file open there for writing; `fuser -vm {0}` shows which",
                dir.display()
            );
            bail!(text)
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
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.call(requests::Report)).await;
    matches!(answer, Ok(Ok(report)) if report.read_only && report.shared.is_none())
}
