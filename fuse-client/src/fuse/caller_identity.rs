//! Identifies the caller of a request by its process if the kernel does not send the user.
//!
//! If a filesystem allows id-mapped mounts (`FUSE_ALLOW_IDMAP`), only requests that create a file contain the caller's
//! user and group. Capabilities are never sent. The calling process waits for the answer, so both can be read from
//! `/proc`. Few requests need this.

use super::convert::caller;
use fuser::Request;
use qsfs_fs::filesystem::Caller;
use std::path::Path;

/// Inode number of the initial user namespace (`USER_NS_INIT_INO` of `linux/nsfs.h`).
const INITIAL_USER_NAMESPACE: &str = "user:[4026531837]";
/// `CAP_SYS_ADMIN` of `linux/capability.h`.
const CAP_SYS_ADMIN: u32 = 21;
/// Prefix of extended attributes that only administrators can see.
const TRUSTED_PREFIX: &[u8] = b"trusted.";

/// The values in the line of `/proc/PID/status` that begins with this name.
pub(super) fn status_fields<'a>(
    status: &'a str,
    name: &str,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap_or_default().split_whitespace()
}

/// Identity of a process according to `/proc/PID/status`.
#[derive(Debug, PartialEq, Eq)]
struct ProcessStatus {
    /// Filesystem user and group.
    uid: u32,
    gid: u32,
    capabilities: u64,
}

impl ProcessStatus {
    fn of(pid: u32) -> Option<Self> {
        // The kernel reports process id 0 for a process outside of our PID namespace.
        let path = format!("/proc/{pid}/status");
        (pid != 0)
            .then(|| std::fs::read_to_string(path).ok())??
            .parse()
            .ok()
    }
}

impl std::str::FromStr for ProcessStatus {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let field = |name: &str, index: usize| status_fields(text, name).nth(index).ok_or(());
        // The columns are the real, effective, saved and filesystem ids.
        let id = |name| field(name, 3)?.parse().map_err(|_| ());
        Ok(Self {
            uid: id("Uid:")?,
            gid: id("Gid:")?,
            capabilities: u64::from_str_radix(field("CapEff:", 0)?, 16).map_err(|_| ())?,
        })
    }
}

/// Identifies the caller of a request that does not create a file. An unknown caller keeps the invalid user id and is
/// therefore not treated as root.
pub(super) fn resolve_caller(request: &Request) -> Caller {
    let mut caller = caller(request);
    if request.uid().is_none()
        && let Some(status) = ProcessStatus::of(request.pid())
    {
        (caller.uid, caller.gid) = (status.uid, status.gid);
    }
    caller
}

/// Returns `names` without the extended attributes that the calling process may not read. Each name in the list ends
/// with NUL.
pub(super) fn readable_xattrs(names: Vec<u8>, pid: u32) -> Vec<u8> {
    let is_trusted = |name: &[u8]| name.starts_with(TRUSTED_PREFIX);
    let each = names.split_inclusive(|&byte| byte == 0);
    if !each.clone().any(is_trusted) || may_read_trusted(pid) {
        return names;
    }
    each.filter(|name| !is_trusted(name))
        .flatten()
        .copied()
        .collect()
}

/// Whether the process has `CAP_SYS_ADMIN` in the initial user namespace. A process outside of our PID namespace is
/// assumed to have it, so that a backup by root is complete.
fn may_read_trusted(pid: u32) -> bool {
    let Some(status) = ProcessStatus::of(pid) else {
        return pid == 0;
    };
    let elsewhere = std::fs::read_link(format!("/proc/{pid}/ns/user"))
        .is_ok_and(|namespace| namespace != Path::new(INITIAL_USER_NAMESPACE));
    status.capabilities & (1 << CAP_SYS_ADMIN) != 0 && !elsewhere
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_of_a_process_are_read() {
        let text = "Name:\tcp\nUid:\t1\t2\t3\t4\nGid:\t5\t6\t7\t8\nCapPrm:\t0\nCapEff:\t0000000000200000\n";
        let status = ProcessStatus {
            uid: 4,
            gid: 8,
            capabilities: 1 << CAP_SYS_ADMIN,
        };
        assert_eq!(text.parse(), Ok(status));
        assert_eq!("Name:\tcp\n".parse::<ProcessStatus>(), Err(()));
        assert!(ProcessStatus::of(std::process::id()).is_some());
        assert_eq!(ProcessStatus::of(0), None);
    }
}
