//! Mount options (`-o`) as for mount(8), including those that `/etc/fstab` and `mount -o remount` pass.

use qsfs_fuse_client::fuse::{Access, MountFlags};

/// Supported options.
const KNOWN: [&str; 18] = [
    "ro",
    "rw",
    "noatime",
    "relatime",
    "allow_other",
    "allow_root",
    "dev",
    "nodev",
    "suid",
    "nosuid",
    "exec",
    "noexec",
    "sync",
    "async",
    "dirsync",
    "nosnapdir",
    "remount",
    "defaults",
];

/// Accepted options without effect: they are meant for mount(8), systemd or the kernel, or are always on.
const WITHOUT_EFFECT: [&str; 19] = [
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "owner",
    "group",
    "nofail",
    "_netdev",
    "diratime",
    "nodiratime",
    "norelatime",
    "nostrictatime",
    "nolazytime",
    "iversion",
    "noiversion",
    "default_permissions",
    "nosymfollow",
    "silent",
];

/// Prefixes of further options without effect, which have a value or a custom name.
const PREFIXES_WITHOUT_EFFECT: [&str; 9] = [
    "x-",
    "X-",
    "comment=",
    "subtype=",
    "fsname=",
    "user_id=",
    "group_id=",
    "max_read=",
    "user=",
];

/// Rejects unknown options instead of ignoring them.
pub(crate) fn check(option: &str) -> Result<String, String> {
    let known = KNOWN.contains(&option)
        || crate::limit::is_mount_option(option)
        || WITHOUT_EFFECT.contains(&option)
        || PREFIXES_WITHOUT_EFFECT
            .iter()
            .any(|prefix| option.starts_with(prefix));
    if known || option.is_empty() {
        Ok(option.to_owned())
    } else {
        Err(format!(
            "not a mount option of a volume; supported are {}, upload_limit=RATE, download_limit=RATE, \
             max_at_risk=LIMIT",
            KNOWN.join(", ")
        ))
    }
}

/// The combined options. If options conflict, the last one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ParsedOptions {
    /// `None` if neither `ro` nor `rw` was given.
    pub(crate) read_only: Option<bool>,
    /// Change an existing mount.
    pub(crate) remount: bool,
    /// Directories have no hidden entry `.snapshots`.
    pub(crate) hide_snapshots: bool,
    pub(crate) flags: MountFlags,
}

impl ParsedOptions {
    /// Applies options that passed [`check`] to `flags`.
    pub(crate) fn new(options: &[String], flags: MountFlags) -> Self {
        let mut all = Self {
            flags,
            ..Self::default()
        };
        for option in options {
            let flags = &mut all.flags;
            match option.as_str() {
                "ro" => all.read_only = Some(true),
                "rw" => all.read_only = Some(false),
                "remount" => all.remount = true,
                "nosnapdir" => all.hide_snapshots = true,
                "allow_other" => flags.access = Access::Everybody,
                "allow_root" => flags.access = Access::OwnerAndRoot,
                "noatime" => flags.relatime = false,
                "relatime" => flags.relatime = true,
                "dev" | "nodev" => flags.dev = option == "dev",
                "suid" | "nosuid" => flags.suid = option == "suid",
                "exec" | "noexec" => flags.exec = option == "exec",
                "sync" | "async" => flags.sync = option == "sync",
                "dirsync" => flags.dirsync = true,
                _ => {}
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_options_are_accepted_and_the_last_one_wins() {
        let line = "rw,nosuid,ro,_netdev,x-systemd.automount,allow_other,relatime,suid,noexec";
        let options: Vec<String> = line
            .split(',')
            .map(|option| check(option).expect("it is known"))
            .collect();
        let expected = ParsedOptions {
            read_only: Some(true),
            remount: false,
            hide_snapshots: false,
            flags: MountFlags {
                access: Access::Everybody,
                relatime: true,
                exec: false,
                ..MountFlags::default()
            },
        };
        assert_eq!(
            ParsedOptions::new(&options, MountFlags::default()),
            expected
        );
        let refused = check("discard").expect_err("it means nothing here");
        assert!(refused.contains("relatime"), "{refused}");
    }
}
