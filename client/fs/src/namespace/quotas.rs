//! Quotas of directories.
//!
//! Every inode below a directory with a quota has a row that refers to this directory. Every operation uses these rows
//! to update the usage of each quota by the difference between the changed inodes before and after the operation. So
//! the usage is exact after crashes, moves and returns to a snapshot.

use super::ApplyError;
use super::operation::{Ino, QuotaLimits};
use super::rows::{
    self, Inode, QuotaRow, QuotaUsage, inode_key, member_key, number_in, quota_key, usage_key,
};
use super::table::{Draft, ReadRows, TableError};
use super::{Namespace, NamespaceError};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// The quota of a directory and what is used of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryQuota {
    /// The directory that has the quota.
    pub directory: Ino,
    /// The limits on the bytes and files that the directory may hold.
    pub limits: QuotaLimits,
    /// Bytes of all files below the directory, without holes.
    pub used_bytes: u64,
    /// Number of files and directories below the directory.
    pub used_files: u64,
    /// Whether the contents that the directory had before it got the quota are still being counted.
    pub counting: bool,
    /// Whether the quota was removed, but some inodes still refer to it and are being released.
    pub removed: bool,
}

/// The directory whose quota an inode counts towards.
pub(super) fn quota_of(rows: &impl ReadRows, ino: Ino) -> Result<Option<Ino>, TableError> {
    Ok(rows.get_as::<u64>(&member_key(ino))?.map(Ino))
}

/// Returns the directory whose quota applies to a new entry of `directory`, if any.
pub(super) fn quota_in(rows: &impl ReadRows, directory: Ino) -> Result<Option<Ino>, TableError> {
    if rows.get(&quota_key(directory))?.is_some() {
        return Ok(Some(directory));
    }
    quota_of(rows, directory)
}

/// By how much an operation changes the usage of a quota.
#[derive(Default)]
struct UsageChange {
    bytes: i128,
    files: i128,
}

/// Adds the bytes and the file count of an inode to its quota's entry in `changes`, or subtracts them if `sign` is -1.
fn share(
    quota: Option<u64>,
    inode: Option<&Inode>,
    sign: i128,
    changes: &mut BTreeMap<u64, UsageChange>,
) {
    if let (Some(quota), Some(inode)) = (quota, inode) {
        let change = changes.entry(quota).or_default();
        change.bytes += sign * i128::from(inode.allocated);
        change.files += sign;
    }
}

/// Updates the usage of every quota that the changes in the draft affect.
pub(super) fn count_usage(draft: &mut Draft<'_>) -> Result<(), ApplyError> {
    let of_inodes = |key: &&Vec<u8>| matches!(key[0], b'i' | b'p');
    let inodes: Result<BTreeSet<u64>, _> = draft
        .changed_keys()
        .filter(of_inodes)
        .map(|key| number_in(key, 1))
        .collect();
    let mut changes = BTreeMap::new();
    for ino in inodes?.into_iter().map(Ino) {
        let member = member_key(ino);
        let inode = inode_key(ino);
        share(
            draft.before_as(&member)?,
            draft.before_as(&inode)?.as_ref(),
            -1,
            &mut changes,
        );
        share(
            draft.get_as(&member)?,
            draft.get_as(&inode)?.as_ref(),
            1,
            &mut changes,
        );
    }
    for (quota, UsageChange { bytes, files }) in changes {
        if bytes == 0 && files == 0 {
            continue;
        }
        let key = usage_key(Ino(quota));
        let before: QuotaUsage = draft.get_as(&key)?.unwrap_or_default();
        let add = |number: u64, change: i128| {
            u64::try_from(i128::from(number) + change)
                .map_err(|_| ApplyError::Inconsistent("usage of a quota below zero"))
        };
        let after = QuotaUsage {
            bytes: add(before.bytes, bytes)?,
            files: add(before.files, files)?,
        };
        if after == QuotaUsage::default() {
            draft.delete(key);
        } else {
            draft.put(key, rows::encode(&after));
        }
    }
    Ok(())
}

/// Fails if the draft raises the usage of a quota above its limits. The limits apply as soon as everything below the
/// directory is counted.
pub(super) fn check_limits(draft: &Draft<'_>) -> Result<(), ApplyError> {
    for key in draft.changed_keys().filter(|key| key[0] == b'u') {
        let before: QuotaUsage = draft.before_as(key)?.unwrap_or_default();
        let after: QuotaUsage = draft.get_as(key)?.unwrap_or_default();
        let quota: Option<QuotaRow> = draft.get_as(&quota_key(Ino(number_in(key, 1)?)))?;
        let Some(limits) = quota
            .filter(|quota| !quota.removed && !quota.counting)
            .map(|quota| quota.limits)
        else {
            continue;
        };
        let exceeds = |limit: u64, before: u64, after: u64| limit > 0 && after > limit.max(before);
        if exceeds(limits.bytes, before.bytes, after.bytes)
            || exceeds(limits.files, before.files, after.files)
        {
            return Err(ApplyError::OverQuota);
        }
    }
    Ok(())
}

impl Namespace {
    /// Returns the quota that applies to a change of `ino` if it is a file, or to new entries of `ino` if it is a
    /// directory.
    pub fn quota(&self, ino: Ino) -> Result<Option<DirectoryQuota>, NamespaceError> {
        if !self.has_quotas() {
            return Ok(None);
        }
        let view = self.table.view();
        let Some(directory) = quota_in(&view, ino.today())? else {
            return Ok(None);
        };
        let row: Option<QuotaRow> = view.get_as(&quota_key(directory))?;
        let usage: QuotaUsage = view.get_as(&usage_key(directory))?.unwrap_or_default();
        Ok(row.map(|row| row.with_usage(directory, usage)))
    }

    /// Returns all directory quotas with their usage, including removed quotas whose inodes are still being released.
    pub fn quotas(&self) -> Result<Vec<DirectoryQuota>, NamespaceError> {
        let view = self.table.view();
        let mut found = Vec::new();
        view.scan(b"q", b"r", &mut |key, value| {
            let directory = Ino(number_in(key, 1)?);
            let usage: QuotaUsage = view.get_as(&usage_key(directory))?.unwrap_or_default();
            let row: QuotaRow = rows::decode(key, value)?;
            found.push(row.with_usage(directory, usage));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// At most `limit` inodes that count towards the quota of this directory, with numbers above `after`.
    pub(crate) fn members_of_quota(
        &self,
        directory: Ino,
        after: Ino,
        limit: usize,
    ) -> Result<Vec<Ino>, NamespaceError> {
        let mut found = Vec::new();
        let rows = self.frozen_rows()?;
        rows.scan(&member_key(Ino(after.0 + 1)), b"q", &mut |key, value| {
            if rows::decode::<u64>(key, value)? == directory.0 {
                found.push(Ino(number_in(key, 1)?));
            }
            Ok(if found.len() < limit {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })?;
        Ok(found)
    }
}

impl QuotaRow {
    fn with_usage(self, directory: Ino, usage: QuotaUsage) -> DirectoryQuota {
        DirectoryQuota {
            directory,
            limits: self.limits,
            used_bytes: usage.bytes,
            used_files: usage.files,
            counting: self.counting,
            removed: self.removed,
        }
    }
}
