//! Quotas of directories: setting and removing them.

use super::{FileSystem, FsError};
use crate::namespace::{Action, DirectoryQuota, Ino, QuotaLimits, Time};
use crate::store_api::{Capacity, StoreError};
use std::ops::ControlFlow;

/// Maximum number of inodes that one operation adds to a quota or releases from it.
const MEMBERS_MAX: usize = 1024;

impl FileSystem {
    /// Sets or removes the quota of a directory. When this returns, everything in the directory is counted.
    pub fn set_quota(
        &self,
        directory: Ino,
        limits: Option<QuotaLimits>,
        now: Time,
    ) -> Result<(), FsError> {
        let known = self.namespace.quotas()?;
        let known = known.iter().find(|quota| quota.directory == directory);
        let counting = known.is_none_or(|quota| quota.counting);
        self.execute(now, |_| {
            Ok(Action::SetQuota {
                directory,
                limits,
                counting,
            })
        })?;
        self.finish_quotas(now, &|| false)
    }

    /// Finishes counting the inodes under new quotas and releasing the inodes under removed quotas, even if an earlier
    /// mount began that work. Ends early if `cancelled` returns true.
    pub fn finish_quotas(&self, now: Time, cancelled: &dyn Fn() -> bool) -> Result<(), FsError> {
        if !self.namespace.has_quotas() {
            return Ok(());
        }
        for quota in self.namespace.quotas()? {
            if quota.removed {
                self.release_members(quota.directory, now, cancelled)?;
            } else if quota.counting {
                self.count_members(&quota, now, cancelled)?;
            }
        }
        Ok(())
    }

    /// Adds everything below the directory to its quota, from the top down. Once a directory is added, its new entries
    /// are added when they are created, so no entry is missed.
    fn count_members(
        &self,
        quota: &DirectoryQuota,
        now: Time,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<(), FsError> {
        let mut directories = vec![quota.directory];
        while let Some(directory) = directories.pop() {
            let mut after = 0;
            loop {
                if cancelled() {
                    return Ok(());
                }
                let mut members = Vec::new();
                self.namespace
                    .entries(directory, after, false, &mut |entry, _| {
                        if members.len() == MEMBERS_MAX {
                            return ControlFlow::Break(());
                        }
                        after = entry.cookie;
                        members.push(entry.ino);
                        if entry.kind == libc::S_IFDIR {
                            directories.push(entry.ino);
                        }
                        ControlFlow::Continue(())
                    })?;
                if members.is_empty() {
                    break;
                }
                self.execute(now, |_| {
                    Ok(Action::JoinQuota {
                        directory: quota.directory,
                        members,
                    })
                })?;
            }
        }
        self.execute(now, |_| {
            Ok(Action::SetQuota {
                directory: quota.directory,
                limits: Some(quota.limits),
                counting: false,
            })
        })
    }

    fn release_members(
        &self,
        directory: Ino,
        now: Time,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<(), FsError> {
        let mut after = Ino(0);
        while !cancelled() {
            let members = self
                .namespace
                .members_of_quota(directory, after, MEMBERS_MAX)?;
            let last = members.last().copied();
            self.execute(now, |_| Ok(Action::LeaveQuota { directory, members }))?;
            match last {
                Some(last) => after = last,
                None => break,
            }
        }
        Ok(())
    }

    /// Refuses a change that would exceed the quota of the file's directory, before its data is stored.
    pub(super) fn check_directory_quota(
        &self,
        ino: Ino,
        added_bytes: impl FnOnce() -> Result<u64, FsError>,
        most_bytes: u64,
    ) -> Result<(), FsError> {
        let Some(quota) = self.namespace.quota(ino)? else {
            return Ok(());
        };
        let limit = quota.limits.bytes;
        let left = limit.saturating_sub(quota.used_bytes);
        if limit == 0
            || quota.removed
            || quota.counting
            || most_bytes <= left
            || added_bytes()? <= left
        {
            return Ok(());
        }
        Err(StoreError::OverDirectoryQuota(limit).into())
    }

    /// Returns the capacity, the used inodes and the free inodes for `statfs` of a file. If the file is under a quota,
    /// these are the numbers of that quota.
    pub fn statfs_of(&self, ino: Ino) -> (Capacity, u64, u64) {
        let (whole, inodes) = self.statfs();
        let free_files = whole.free_bytes / 4096;
        let quota = self.namespace.quota(ino).ok().flatten();
        let Some(quota) = quota.filter(|quota| !quota.removed) else {
            return (whole, inodes, free_files);
        };
        let limits = quota.limits;
        let used = quota.used_bytes;
        let capacity = match limits.bytes {
            0 => Capacity {
                total_bytes: used.saturating_add(whole.free_bytes),
                ..whole
            },
            limit => Capacity {
                total_bytes: limit,
                free_bytes: limit.saturating_sub(used).min(whole.free_bytes),
            },
        };
        let free_files = match limits.files {
            0 => free_files,
            limit => limit.saturating_sub(quota.used_files).min(free_files),
        };
        (capacity, quota.used_files, free_files)
    }
}
