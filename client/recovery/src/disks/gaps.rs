//! Replays the operations that follow a *gap*, as far as they can be trusted. A gap is a lost journal, or a lost entry
//! of the tail.
//!
//! Nobody knows what the gap did to the files that are older than it. So the operations are rewritten:
//!
//! | operation after a gap | what is done |
//! | --- | --- |
//! | uses an unknown directory | the directory is made in `lost+found` |
//! | changes a part of an older or unknown file | a *patched copy* in `lost+found` is changed instead |
//! | removes or replaces an older file | the file moves to `lost+found`, because the gap may have renamed it |
//! | concerns snapshots, quotas or shared mounts | nothing |
//! | restores a snapshot | the replay ends |
//!
//! Invariants: only a patched copy can have contents that its file never had. The snapshots stay as they were before
//! the first gap. The result is only read, and never becomes the state of a volume.

#[cfg(test)]
mod tests;

use super::DiskError;
use crate::salvage::chain::MetaSpan;
use crate::scratch_table::ScratchTable;
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_fs::namespace::{
    Action, ApplyError, FileRange, Ino, Namespace, NamespaceError, Operation, RenameMode,
    TableError, Time,
};
use qsfs_volume::internal::INCOMPLETE_SUFFIX;
use qsfs_volume::recover::replay::{MetaDatafile, visit};
use qsfs_volume::store::append::KIND_RECORD;
use qsfs_zstor::id::DatafileId;
use std::path::Path;
use std::sync::Arc;

const LOST_AND_FOUND: &str = "lost+found";
/// The inodes that the replay adds get numbers from here on downwards, which no volume reaches.
const HIGHEST_INO: Ino = Ino(u64::MAX).today();
/// A name in `lost+found` keeps so many bytes of the former name, after the number of its inode.
const KEPT_NAME_BYTES: usize = 200;

/// What the table knows of an inode.
#[derive(Clone, Copy)]
enum InodeFact {
    /// It was created after the gap with this number.
    Created,
    /// Its contents are certain since the gap with this number.
    Certain,
    /// The inode of its patched copy, or 0.
    PatchedCopy,
    /// It is the patched copy of this inode.
    CopyOf,
}

/// Why a file may differ from the newest state of the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapDoubt {
    /// A gap may have changed, renamed or removed the file.
    Older,
    /// The file was changed after a gap, and has a patched copy.
    ChangedLater,
    /// The file is a patched copy.
    Patched,
}

/// What a replay across gaps has found out.
pub(crate) struct PassedGaps {
    facts: ScratchTable,
    /// The number of gaps so far.
    count: u64,
    /// The journals that were replayed after the first gap.
    pub(crate) journals: Vec<DatafileId>,
}

/// Returns the name that the patched copy of a file has in `lost+found`.
pub(crate) fn patched_name(ino: Ino) -> String {
    format!("{}{INCOMPLETE_SUFFIX}", ino.0)
}

fn key_of(fact: InodeFact, ino: Ino) -> Vec<u8> {
    [&[fact as u8][..], &ino.0.to_be_bytes()].concat()
}

impl PassedGaps {
    fn get(&self, fact: InodeFact, ino: Ino) -> Result<u64, DiskError> {
        Ok(self.facts.get(&key_of(fact, ino))?.unwrap_or(0))
    }

    fn set(&self, fact: InodeFact, ino: Ino, value: u64) -> Result<(), DiskError> {
        Ok(self.facts.insert(&key_of(fact, ino), &value)?)
    }

    fn is_certain(&self, ino: Ino) -> Result<bool, DiskError> {
        Ok(ino != ino.today() || self.get(InodeFact::Certain, ino)? == self.count)
    }

    fn patched_copy(&self, ino: Ino) -> Result<Option<Ino>, DiskError> {
        Ok(Some(Ino(self.get(InodeFact::PatchedCopy, ino)?)).filter(|copy| copy.0 != 0))
    }

    /// Returns what is uncertain about the contents of a file, if anything is.
    pub(crate) fn doubt(&self, ino: Ino) -> Result<Option<GapDoubt>, DiskError> {
        Ok(if self.is_certain(ino)? {
            None
        } else if self.get(InodeFact::CopyOf, ino)? != 0 {
            Some(GapDoubt::Patched)
        } else if self.patched_copy(ino)?.is_some() {
            Some(GapDoubt::ChangedLater)
        } else {
            Some(GapDoubt::Older)
        })
    }
}

/// A replay across gaps.
pub(super) struct GapReplay<'a> {
    namespace: &'a Namespace,
    gaps: PassedGaps,
    /// Gets the older files that were written anew.
    rewritten: &'a mut dyn FnMut(Ino),
    /// The last operation before the first gap.
    exact: u64,
    /// The sequence number and the time of the last operation that was read.
    last: Option<(u64, Time)>,
    lost_and_found: Option<Ino>,
    added_inodes: u64,
    has_ended: bool,
}

impl<'a> GapReplay<'a> {
    /// `namespace` has the state before the first gap.
    pub(super) fn new(
        namespace: &'a Namespace,
        scratch: &Path,
        rewritten: &'a mut dyn FnMut(Ino),
    ) -> Result<Self, DiskError> {
        let dir = scratch.join("gaps");
        Namespace::reset(&dir)?;
        Ok(Self {
            namespace,
            gaps: PassedGaps {
                facts: ScratchTable::create(&dir)?,
                count: 0,
                journals: Vec::new(),
            },
            rewritten,
            exact: namespace.applied_sequence(),
            last: None,
            lost_and_found: None,
            added_inodes: 0,
            has_ended: false,
        })
    }

    /// Replays these journals, which are in the order of their operations.
    pub(super) fn add_journals(
        &mut self,
        journals: &[(MetaSpan, MetaDatafile)],
    ) -> Result<(), DiskError> {
        let media: Arc<dyn Media> = Arc::new(DiskMedia);
        for (span, file) in journals {
            self.gaps
                .journals
                .extend((!self.has_ended).then_some(span.id));
            let mut outcome = Ok(());
            visit(&media, file, |frame| {
                if frame.kind == KIND_RECORD && outcome.is_ok() {
                    outcome = self.add(&Operation::decode(frame.payload)?).map(drop);
                }
                Ok(())
            })?;
            outcome?;
        }
        Ok(())
    }

    /// Like [`Self::add`], but first replays and removes those of the `journals` that begin by this operation.
    /// Returns `None` if the operation is of another history.
    pub(super) fn add_between(
        &mut self,
        journals: &mut &[(MetaSpan, MetaDatafile)],
        operation: &Operation,
    ) -> Result<Option<bool>, DiskError> {
        let due = journals.partition_point(|(span, _)| span.first <= Some(operation.sequence));
        self.add_journals(&journals[..due])?;
        *journals = &journals[due..];
        let fits = !self.contradicts(operation);
        fits.then(|| self.add(operation)).transpose()
    }

    /// Returns `None` if no operation has followed a gap.
    pub(super) fn finish(self) -> Option<PassedGaps> {
        self.last.map(|_| self.gaps)
    }

    /// Ends the replay. The rest is one more gap, in which any file may have changed.
    pub(super) const fn lose_rest(&mut self) {
        self.gaps.count += 1;
        self.has_ended = true;
    }

    /// Whether an operation is of another history, because the last one had the same number at another time.
    fn contradicts(&self, operation: &Operation) -> bool {
        self.last.is_some_and(|(sequence, time)| {
            sequence == operation.sequence && time != operation.time
        })
    }

    /// Returns false if the replay has ended, or is past this operation.
    fn add(&mut self, operation: &Operation) -> Result<bool, DiskError> {
        if self.has_ended
            || operation.sequence <= self.last.map_or(self.exact, |(sequence, _)| sequence)
        {
            return Ok(false);
        }
        let before = self.last.replace((operation.sequence, operation.time));
        if before.is_none_or(|(sequence, _)| sequence.checked_add(1) != Some(operation.sequence)) {
            self.gaps.count += 1;
        }
        operation
            .actions()
            .try_for_each(|action| self.rewrite(action.clone()))?;
        Ok(true)
    }

    fn rewrite(&mut self, mut action: Action) -> Result<(), DiskError> {
        match &mut action {
            Action::Create {
                parent, name, ino, ..
            } => {
                self.free_name(*parent, name)?;
                let ino = *ino;
                if self.apply(action)? {
                    self.gaps.set(InodeFact::Created, ino, self.gaps.count)?;
                    self.gaps.set(InodeFact::Certain, ino, self.gaps.count)?;
                }
                return Ok(());
            }
            Action::Link { parent, name, .. } => {
                self.free_name(*parent, name)?;
            }
            Action::Unlink { parent, name, .. } => {
                if !self.save_older(*parent, name)? {
                    return Ok(());
                }
            }
            Action::Rename {
                parent,
                name,
                new_parent,
                new_name,
                mode,
                ..
            } => {
                let is_known = self.namespace.lookup(*parent, name)?.is_some();
                if !is_known {
                    // An unknown file has replaced the file with the new name.
                    let replaced = self.namespace.lookup(*new_parent, new_name)?;
                    return replaced.map_or(Ok(()), |file| {
                        self.gaps.set(InodeFact::Certain, file.ino, 0)
                    });
                }
                let is_same = parent == new_parent && name == new_name;
                if is_same
                    || (*mode != RenameMode::Exchange && !self.free_name(*new_parent, new_name)?)
                {
                    return Ok(());
                }
            }
            Action::SetAttr {
                ino, size: Some(0), ..
            } if self.namespace.attributes(*ino)?.is_some() => {
                (self.rewritten)(*ino);
                self.gaps.set(InodeFact::Certain, *ino, self.gaps.count)?;
            }
            Action::Write { ino, .. }
            | Action::Punch { ino, .. }
            | Action::SetAttr {
                ino, size: Some(_), ..
            } => {
                *ino = self.writable(*ino)?;
            }
            Action::Share { from, to, .. } => {
                if !self.gaps.is_certain(*from)? || *from != from.today() {
                    *from = self.gaps.patched_copy(*from)?.unwrap_or(*from);
                    self.gaps.set(InodeFact::Certain, *to, 0)?;
                }
                *to = self.writable(*to)?;
            }
            // Outdated contents must not get a newer mtime, or they would pass for the newest ones.
            Action::SetAttr { ino, mtime, .. } => {
                if !self.gaps.is_certain(*ino)? {
                    *mtime = None;
                }
            }
            Action::Relocate { files, .. } => {
                for range in files.clone() {
                    let copy = self.gaps.patched_copy(range.ino)?;
                    files.extend(copy.map(|ino| FileRange { ino, ..range }));
                }
            }
            Action::BeginRestore { .. } | Action::ContinueRestore | Action::RestartRestore => {
                self.lose_rest();
                return Ok(());
            }
            Action::Rmdir { .. }
            | Action::Reap { .. }
            | Action::SetXattr { .. }
            | Action::RemoveXattr { .. }
            | Action::MarkLost { .. }
            | Action::SetFlags { .. } => {}
            _ => return Ok(()),
        }
        self.apply(action).map(drop)
    }

    /// Applies an action as the next operation. Returns false if it does not fit.
    fn apply(&self, action: Action) -> Result<bool, DiskError> {
        if let Action::Create { ino, .. } = action {
            if ino != ino.today() || self.namespace.attributes(ino)?.is_some() {
                return Ok(false);
            }
            self.namespace.set_next_ino(ino);
        }
        let (_, time) = self.last.unwrap_or_default();
        let operation = Operation::new(self.namespace.applied_sequence() + 1, time, action);
        match self.namespace.replay(&operation.encode()) {
            Ok(_) => Ok(true),
            Err(NamespaceError::Replay { source, .. }) if !is_local_failure(&source) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates an inode that only root can use, because its real rights are unknown.
    fn create(&self, parent: Ino, name: String, ino: Ino, kind: u32) -> Result<bool, DiskError> {
        let rights = if kind == libc::S_IFDIR { 0o700 } else { 0o600 };
        self.apply(Action::Create {
            parent,
            name: name.into_bytes(),
            ino,
            mode: kind | rights,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Vec::new(),
        })
    }

    const fn new_ino(&mut self) -> Ino {
        self.added_inodes += 1;
        Ino(HIGHEST_INO.0 - self.added_inodes)
    }

    fn lost_and_found(&mut self) -> Result<Ino, DiskError> {
        if let Some(known) = self.lost_and_found {
            return Ok(known);
        }
        let mut name = LOST_AND_FOUND.to_owned();
        let mut number = 1_u64;
        while self.namespace.lookup(Ino::ROOT, name.as_bytes())?.is_some() {
            number += 1;
            name = format!("{LOST_AND_FOUND}.{number}");
        }
        let ino = self.new_ino();
        self.create(Ino::ROOT, name, ino, libc::S_IFDIR)?;
        Ok(*self.lost_and_found.insert(ino))
    }

    /// Makes sure that a directory exists, and that no older file has this name in it. Returns false if one still has.
    fn free_name(&mut self, parent: Ino, name: &[u8]) -> Result<bool, DiskError> {
        if self.namespace.attributes(parent)?.is_none() {
            let home = self.lost_and_found()?;
            self.create(home, parent.0.to_string(), parent, libc::S_IFDIR)?;
        }
        self.save_older(parent, name)
    }

    /// Moves the file with this name to `lost+found` if it is older than the last gap. Returns false if that fails.
    fn save_older(&mut self, parent: Ino, name: &[u8]) -> Result<bool, DiskError> {
        let Some(file) = self.namespace.lookup(parent, name)? else {
            return Ok(true);
        };
        if self.gaps.get(InodeFact::Created, file.ino)? == self.gaps.count {
            return Ok(true);
        }
        let text = String::from_utf8_lossy(name);
        let new_name = format!(
            "{}-{}",
            file.ino.0,
            &text[..text.floor_char_boundary(KEPT_NAME_BYTES)]
        );
        let move_to = |new_parent| Action::Rename {
            parent,
            name: name.to_vec(),
            new_parent,
            new_name: new_name.clone().into_bytes(),
            mode: RenameMode::NoReplace,
            reap: false,
        };
        let home = self.lost_and_found()?;
        // A file that cannot leave the quota of its directory only gets the new name.
        Ok(self.apply(move_to(home))? || self.apply(move_to(parent))?)
    }

    /// Returns the inode that takes a change of a part of this file: the file itself, or its patched copy.
    fn writable(&mut self, ino: Ino) -> Result<Ino, DiskError> {
        if self.gaps.is_certain(ino)? {
            return Ok(ino);
        }
        if let Some(copy) = self.gaps.patched_copy(ino)? {
            return Ok(copy);
        }
        let home = self.lost_and_found()?;
        let copy = self.new_ino();
        self.create(home, patched_name(ino), copy, libc::S_IFREG)?;
        if let Some(file) = self.namespace.attributes(ino)? {
            self.apply(Action::Share {
                from: ino,
                from_offset: 0,
                to: copy,
                to_offset: 0,
                bytes: file.size,
                clear_privileges: false,
            })?;
        }
        self.gaps.set(InodeFact::PatchedCopy, ino, copy.0)?;
        self.gaps.set(InodeFact::CopyOf, copy, ino.0)?;
        Ok(copy)
    }
}

/// Whether the temporary files of the namespace have failed, and not the operation.
const fn is_local_failure(error: &ApplyError) -> bool {
    matches!(error, ApplyError::Table(error) if !matches!(error, TableError::SnapshotRemoved))
}
