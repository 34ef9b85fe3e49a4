//! Mount options (`-o`) as for mount(8), including those that `/etc/fstab` and `mount -o remount` pass.

use nix::unistd::{getgid, getuid};
use qsfs_admin::internal::ParseError;
use qsfs_fuse_client::fuse::{Access, MoreMountFlags, MountFlags};
use std::path::Path;

/// The options that have an effect, as the error for an unknown option lists them.
const KNOWN: &str = "ro, rw, noatime, relatime, strictatime, nodiratime, lazytime, allow_other, allow_root, dev, \
                     nodev, suid, nosuid, exec, noexec, sync, async, dirsync, nosymfollow, nosnapdir, remount, \
                     allow_offline, retained, shared, shared_mount, leader_async, write_behind, never_lead, \
                     writeback, noopen, max_read=BYTES, upload_limit=RATE, download_limit=RATE, max_at_risk=LIMIT, \
                     compaction_limit=RATE";

/// Options that need no action here: mount(8) or systemd carries them out, or they describe what every mount does.
const HANDLED_ELSEWHERE: [&str; 11] = [
    "",
    "auto",
    "noauto",
    "nouser",
    "nofail",
    "_netdev",
    "defaults",
    "default_permissions",
    "noiversion",
    "silent",
    "subtype=qsfs",
];

/// Prefixes of such options that have a value or a custom name.
const PREFIXES_HANDLED_ELSEWHERE: [&str; 4] = ["x-", "X-", "comment=", "fsname=qsfs:"];

/// Refuses an option that would be ignored.
pub(crate) fn check(option: &str) -> Result<String, ParseError> {
    let is_known = ParsedOptions::default().apply(option)
        || crate::limit::is_mount_option(option)
        || HANDLED_ELSEWHERE.contains(&option)
        || PREFIXES_HANDLED_ELSEWHERE.iter().any(|prefix| option.starts_with(prefix))
        // A remount repeats these two from the mount table; `check_owner` checks them for a new mount.
        || option.starts_with("user_id=")
        || option.starts_with("group_id=");
    match is_known {
        true => Ok(option.to_owned()),
        false => Err(ParseError::new(format!(
            "not a mount option of a volume; supported are {KNOWN}"
        ))),
    }
}

/// Refuses options that would give a new mount to another user than the one who mounts.
pub(super) fn check_owner(options: &[String]) -> Result<(), ParseError> {
    let own = [
        format!("user_id={}", getuid()),
        format!("group_id={}", getgid()),
    ];
    let is_foreign = |option: &&String| {
        (option.starts_with("user_id=") || option.starts_with("group_id=")) && !own.contains(option)
    };
    match options.iter().find(is_foreign) {
        Some(option) => Err(ParseError::new(format!(
            "{option} cannot be set: a mount belongs to the user who mounts it"
        ))),
        None => Ok(()),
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
    /// Mount from the state directory if the cluster does not answer.
    pub(crate) allow_offline: bool,
    /// The text after the `@` of the source means a retained state, even if a snapshot has that name.
    pub(crate) retained: bool,
    /// Mount for writing together with other machines.
    pub(crate) shared: bool,
    /// See [`qsfs_shared::SharedOptions::leader_async`].
    pub(crate) leader_async: bool,
    /// See [`qsfs_shared::SharedOptions::write_behind`].
    pub(crate) write_behind: bool,
    /// See [`qsfs_shared::SharedOptions::never_leads`].
    pub(crate) never_lead: bool,
    pub(crate) flags: MountFlags,
    pub(crate) more_flags: MoreMountFlags,
}

impl ParsedOptions {
    /// Adds options that passed [`check`].
    pub(crate) fn with(mut self, options: &[String]) -> Self {
        for option in options {
            self.apply(option);
        }
        self
    }

    /// Reads which of the options `writeback` and `noopen` the mount at `root` has.
    pub(crate) fn of_kernel_cache(root: &Path) -> Self {
        Self::default().with(&qsfs_admin::write_back::cache_options(root))
    }

    /// Applies an option, and returns whether it is an option with an effect here.
    fn apply(&mut self, option: &str) -> bool {
        let flags = &mut self.flags;
        let more = &mut self.more_flags;
        let option = option.strip_suffix('=').unwrap_or(option);
        match option.split_once('=').unwrap_or((option, "")) {
            ("ro" | "rw", "") => self.read_only = Some(option == "ro"),
            ("remount", "") => self.remount = true,
            ("nosnapdir", "") => self.hide_snapshots = true,
            ("allow_offline", "") => self.allow_offline = true,
            ("retained", "") => self.retained = true,
            // mount(8) takes `shared` for the propagation of a mount, and does not pass it on.
            ("shared" | "shared_mount", "") => self.shared = true,
            ("leader_async", "") => self.leader_async = true,
            ("write_behind", "") => self.write_behind = true,
            ("never_lead", "") => self.never_lead = true,
            ("writeback", "") => more.writeback = true,
            ("noopen", "") => more.noopen = true,
            ("allow_other", "") => flags.access = Access::Everybody,
            ("allow_root", "") => flags.access = Access::OwnerAndRoot,
            ("noatime", "") => (flags.relatime, more.strictatime) = (false, false),
            ("atime" | "relatime", "") => (flags.relatime, more.strictatime) = (true, false),
            ("strictatime", "") => (flags.relatime, more.strictatime) = (true, true),
            ("norelatime", "") => flags.relatime = more.strictatime,
            ("nostrictatime", "") => more.strictatime = false,
            ("diratime" | "nodiratime", "") => more.nodiratime = option == "nodiratime",
            ("lazytime" | "nolazytime", "") => more.lazytime = option == "lazytime",
            ("symfollow" | "nosymfollow", "") => more.nosymfollow = option == "nosymfollow",
            ("dev" | "nodev", "") => flags.dev = option == "dev",
            ("suid" | "nosuid", "") => flags.suid = option == "suid",
            ("exec" | "noexec", "") => flags.exec = option == "exec",
            ("sync" | "async", "") => flags.sync = option == "sync",
            ("dirsync", "") => flags.dirsync = true,
            // These options imply the same flags as in mount(8). `user=NAME` only records who has mounted.
            ("user" | "users", "") => (flags.dev, flags.suid, flags.exec) = (false, false, false),
            ("owner" | "group", "") => (flags.dev, flags.suid) = (false, false),
            ("user", _) => {}
            ("max_read", bytes) if bytes.parse::<u32>().is_ok() => {
                more.max_read = bytes.parse().ok()
            }
            _ => return false,
        }
        true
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
            allow_offline: false,
            retained: false,
            shared: false,
            leader_async: false,
            write_behind: false,
            never_lead: false,
            flags: MountFlags {
                access: Access::Everybody,
                relatime: true,
                exec: false,
                ..MountFlags::default()
            },
            more_flags: MoreMountFlags::default(),
        };
        assert_eq!(ParsedOptions::default().with(&options), expected);
        let refused = check("discard").expect_err("it means nothing here");
        assert!(refused.to_string().contains("relatime"), "{refused}");
    }

    /// `ro=` gave a writable mount.
    #[test]
    fn an_empty_value_does_not_turn_an_option_into_its_opposite() {
        let parsed = |option: String| ParsedOptions::default().with(&[option]);
        for name in ["ro", "nodiratime", "lazytime", "nosymfollow", "dev", "sync"] {
            assert_eq!(parsed(format!("{name}=")), parsed(name.into()), "{name}");
        }
    }

    #[test]
    fn no_option_is_accepted_and_ignored() {
        for option in [
            "iversion",
            "fsname=disk",
            "subtype=ext4",
            "max_read=much",
            "ro=no",
        ] {
            assert!(check(option).is_err(), "{option}");
        }
        assert!(check_owner(&[format!("user_id={}", getuid().as_raw() + 1)]).is_err());
        for option in [
            "strictatime",
            "nodiratime",
            "lazytime",
            "nosymfollow",
            "max_read=4096",
            "allow_offline",
            "retained",
            "writeback",
            "noopen",
            "users",
            "owner",
        ] {
            let options = [check(option).expect("it is known")];
            assert_ne!(
                ParsedOptions::default().with(&options),
                ParsedOptions::default()
            );
        }
    }
}
