//! Applies changes of quotas, and makes sure that every inode counts towards the quota of its directory.

use super::{Application, ApplyError, Outcome};
use crate::namespace::operation::{Ino, QuotaLimits};
use crate::namespace::quotas::{quota_in, quota_of};
use crate::namespace::rows::{self, QuotaRow, inode_key, member_key, number_in, quota_key};
use crate::namespace::table::ReadRows;
use std::ops::ControlFlow;

impl Application<'_, '_> {
    /// Sets the quota limits of a directory; `None` removes its quota.
    pub(super) fn set_quota(
        &mut self,
        directory: Ino,
        limits: Option<QuotaLimits>,
        counting: bool,
    ) -> Outcome {
        self.directory(directory)?;
        let key = quota_key(directory);
        let known: Option<QuotaRow> = self.draft.get_as(&key)?;
        let row = match (known, limits) {
            (None, None) => return Err(ApplyError::NotFound),
            (Some(known), None) => QuotaRow {
                removed: true,
                ..known
            },
            (Some(known), Some(_)) if known.removed => return Err(ApplyError::Exists),
            (Some(_), Some(limits)) => QuotaRow {
                limits,
                counting,
                removed: false,
            },
            (None, Some(limits)) => {
                self.check_nesting(directory)?;
                QuotaRow {
                    limits,
                    counting: true,
                    removed: false,
                }
            }
        };
        self.draft.put(key, rows::encode(&row));
        self.meta.quotas = true;
        Ok(())
    }

    /// Refuses a quota on a directory whose ancestor or descendant already has a quota.
    fn check_nesting(&self, directory: Ino) -> Outcome {
        let mut others = Vec::new();
        self.draft.scan(b"q", b"r", &mut |key, _| {
            others.push(Ino(number_in(key, 1)?));
            Ok(ControlFlow::Continue(()))
        })?;
        let mut nested = quota_of(self.draft, directory)?.is_some();
        for other in others {
            nested = nested || self.is_within(other, directory)?;
        }
        if nested {
            return Err(ApplyError::NestedQuota);
        }
        Ok(())
    }

    /// Adds inodes to the quota of a directory. Inodes that already count towards a quota are skipped.
    pub(super) fn join_quota(&mut self, directory: Ino, members: &[Ino]) -> Outcome {
        for &ino in members {
            if self.draft.get(&inode_key(ino))?.is_some() && quota_of(self.draft, ino)?.is_none() {
                self.set_member(ino, Some(directory));
            }
        }
        Ok(())
    }

    /// Releases inodes from a removed quota. If `members` is empty, deletes the quota itself.
    pub(super) fn leave_quota(&mut self, directory: Ino, members: &[Ino]) -> Outcome {
        for &ino in members {
            if quota_of(self.draft, ino)? == Some(directory) {
                self.set_member(ino, None);
            }
        }
        if members.is_empty() {
            self.draft.delete(quota_key(directory));
        }
        Ok(())
    }

    fn set_member(&mut self, ino: Ino, quota: Option<Ino>) {
        match quota {
            Some(directory) => self.draft.put(member_key(ino), rows::encode(&directory.0)),
            None => self.draft.delete(member_key(ino)),
        }
    }

    /// Gives a new inode the quota of its directory.
    pub(super) fn inherit_quota(&mut self, ino: Ino, parent: Ino) -> Outcome {
        if self.meta.quotas
            && let Some(quota) = quota_in(self.draft, parent)?
        {
            self.set_member(ino, Some(quota));
        }
        Ok(())
    }

    /// Checks that quotas allow an inode to get a name in `parent`. If a file with one name or an empty directory
    /// moves, it changes to the quota of `parent`. Any other inode under a different quota is refused, so the calling
    /// program must copy it.
    pub(super) fn enter_directory(&mut self, ino: Ino, parent: Ino, moves: bool) -> Outcome {
        if !self.meta.quotas {
            return Ok(());
        }
        let from = quota_of(self.draft, ino)?;
        let to = quota_in(self.draft, parent)?;
        if from == to {
            return Ok(());
        }
        let inode = self.inode(ino)?;
        let has_quota = self.draft.get(&quota_key(ino))?.is_some();
        let alone = if inode.is_dir() {
            inode.entries == 0 && !has_quota
        } else {
            inode.nlink <= 1
        };
        // A directory with a quota of its own counts towards no other quota.
        if has_quota && to.is_none() {
            return Ok(());
        }
        if !(moves && alone) {
            return Err(ApplyError::OtherQuota);
        }
        self.set_member(ino, to);
        Ok(())
    }
}
