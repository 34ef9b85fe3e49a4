//! Decides whether a process may keep the set-group-id bit of a file when it sets the file's ACL.
//!
//! The kernel sends this decision only in an extended request, whose flags fuser does not pass on. The process waits
//! for our answer, so its groups and capabilities can be read from `/proc`.

use crate::fuse::caller_identity::status_fields;
use qsfs_fs::namespace::Attributes;
use std::fs;

/// `CAP_FSETID` of `linux/capability.h`.
const CAP_FSETID: u32 = 4;

/// Whether the file loses its set-group-id bit when this process sets its ACL.
pub(super) fn must_clear(file: Option<Attributes>, pid: u32) -> bool {
    file.is_some_and(|file| file.mode & libc::S_ISGID != 0 && !may_keep_setgid(pid, file.gid))
}

/// Whether the process is in the file's group or has `CAP_FSETID` in our user namespace. False if its status cannot be
/// read.
fn may_keep_setgid(pid: u32, group: u32) -> bool {
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else {
        return false;
    };
    let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/user")).ok();
    // The root user of another user namespace has all capabilities there, but they do not apply to this file.
    let here = namespace("self").is_some_and(|own| namespace(&pid.to_string()) == Some(own));
    in_group(&status, group) || (here && has_capability(&status))
}

fn in_group(status: &str, group: u32) -> bool {
    let group = group.to_string();
    // The columns are the real, effective, saved and filesystem ids.
    status_fields(status, "Gid:").nth(3) == Some(&group)
        || status_fields(status, "Groups:").any(|other| other == group)
}

fn has_capability(status: &str) -> bool {
    let effective = status_fields(status, "CapEff:").next();
    effective
        .and_then(|set| u64::from_str_radix(set, 16).ok())
        .is_some_and(|set| set & (1 << CAP_FSETID) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_capabilities_are_read_from_the_status() {
        let status = "Name:\tx\nGid:\t1\t2\t3\t4\nGroups:\t10 20 \nCapEff:\t0000000000000010\n";
        assert!([4, 10, 20].iter().all(|&group| in_group(status, group)));
        assert!([1, 2, 3, 0].iter().all(|&group| !in_group(status, group)));
        assert!(has_capability(status));
        assert!(!has_capability("CapEff:\t0000000000000020\n"));
        assert!(!may_keep_setgid(0, 0), "there is no process 0");
        let own = nix::unistd::getegid().as_raw();
        assert!(may_keep_setgid(std::process::id(), own));
    }
}
