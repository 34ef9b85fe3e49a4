//! Long cuts: truncations and holes that remove more extents than one draft should hold.
//!
//! ```text
//! operation: size, times, both ends of the range, and a pending cut in the meta row
//! steps:     delete the extents in between, a few at a time, while other operations go on
//! ```
//!
//! The operation is one record of the journal, and the steps are in none: every machine makes its own.
//!
//! Invariants: readers never see the extents of a pending cut; an operation that could meet them waits for the last
//! step, and so do checkpoints and scans; the rows then are exactly what one draft would have made of them.
//! Later records rely on that, because the steps of a restore or of a snapshot's removal count rows.

use super::extents::{self, FileExtent};
use super::rows::{self, Inode, META_KEY, MetaRow, PendingCut, inode_key, orphan_key};
use super::table::{Draft, ReadRows, TableError};
use super::{Action, ApplyError, Ino, Namespace, NamespaceError, Operation};
use super::{apply, history, quotas};
use parking_lot::MutexGuard;

/// The most extents that an operation cuts by itself, and that one step deletes. Other operations wait that long.
const STEP_EXTENTS: usize = 1024;

#[cfg(test)]
thread_local! {
    /// If set, this replaces [`STEP_EXTENTS`], and an operation leaves its cut pending.
    pub(crate) static TESTED_STEP_EXTENTS: std::cell::Cell<Option<usize>> = const { std::cell::Cell::new(None) };
}

fn tested_step_extents() -> Option<usize> {
    cfg_select! {
        test => TESTED_STEP_EXTENTS.get(),
        _ => None,
    }
}

fn step_extents() -> usize {
    tested_step_extents().unwrap_or(STEP_EXTENTS)
}

/// Like [`extents::cut`], but returns the range whose extents are left to steps if there are many.
pub(super) fn begin(
    draft: &mut Draft<'_>,
    ino: Ino,
    inode: &mut Inode,
    (start, end): (u64, u64),
) -> Result<Option<PendingCut>, ApplyError> {
    let (last_end, limit) = (end.min(inode.size), step_extents());
    let found = match inode.allocated > 0 && start < last_end {
        true => extents::overlapping(draft, ino, start, last_end, limit + 2)?,
        false => Vec::new(),
    };
    if found.len() < limit + 2 {
        extents::cut(draft, ino, inode, start, end)?;
        return Ok(None);
    }
    // No extent then lies across an end of the range. None is split in vain, because snapshots would keep a row for it.
    let last = extents::overlapping(draft, ino, last_end - 1, last_end, 1)?.pop();
    let last_start = last.map_or(last_end - 1, |last| last.start);
    extents::cut(draft, ino, inode, start, found[0].end())?;
    extents::cut(draft, ino, inode, last_start, end)?;
    Ok(Some(PendingCut {
        ino,
        start,
        end: last_end,
    }))
}

/// Like [`extents::overlapping`], without the extents of a pending cut.
pub(super) fn visible_extents(
    rows: &impl ReadRows,
    ino: Ino,
    (start, end): (u64, u64),
    limit: usize,
) -> Result<Vec<FileExtent>, TableError> {
    let meta = match rows.shown_snapshot() {
        None => rows.get(META_KEY)?,
        Some(_) => None,
    };
    let pending = meta.map(|row| MetaRow::decode(&row)).transpose()?;
    let pending = pending.and_then(|meta| meta.pending_cut);
    let Some(cut) = pending.filter(|cut| cut.ino == ino) else {
        return extents::overlapping(rows, ino, start, end, limit);
    };
    let mut found = Vec::new();
    for part in [start..end.min(cut.start), start.max(cut.end)..end] {
        if !part.is_empty() {
            let left = limit - found.len();
            found.extend(extents::overlapping(rows, ino, part.start, part.end, left)?);
        }
    }
    Ok(found)
}

/// Whether an action neither reads nor changes the extents of this file, unless it removes its last name.
pub(super) fn spares_extents_of(file: Ino, action: &Action) -> bool {
    match action {
        Action::Write { ino, .. }
        | Action::Punch { ino, .. }
        | Action::Reap { ino }
        | Action::SetAttr {
            ino, size: Some(_), ..
        } => *ino != file,
        Action::Share { from, to, .. } => from.today() != file && *to != file,
        Action::Create { .. }
        | Action::Link { .. }
        | Action::Unlink { .. }
        | Action::Rmdir { .. }
        | Action::Rename { .. }
        | Action::SetAttr { size: None, .. }
        | Action::SetXattr { .. }
        | Action::RemoveXattr { .. }
        | Action::SetFlags { .. }
        | Action::Released { .. }
        | Action::SetMember { .. }
        | Action::NoteResult { .. }
        | Action::OwnTree { .. }
        | Action::ReleaseTree { .. }
        | Action::BeginTerm { .. }
        | Action::HoldSnapshot { .. }
        | Action::SetSnapshotDirectory { .. }
        | Action::SetKeepRule { .. } => true,
        Action::Relocate { .. }
        | Action::MarkLost { .. }
        | Action::JoinExtents { .. }
        | Action::CreateSnapshot { .. }
        | Action::RemoveSnapshot { .. }
        | Action::PruneSnapshot { .. }
        | Action::BeginRestore { .. }
        | Action::RestartRestore
        | Action::ContinueRestore
        | Action::SetQuota { .. }
        | Action::JoinQuota { .. }
        | Action::LeaveQuota { .. } => false,
    }
}

impl Namespace {
    /// Applies an operation to an empty draft, and returns that with the next meta row. If a pending cut is in the way,
    /// it is finished first, without letting other operations in.
    pub(super) fn apply_beside_cut<'a>(
        &'a self,
        mut draft: Draft<'a>,
        meta: &mut MetaRow,
        operation: &Operation,
    ) -> Result<(Draft<'a>, MetaRow), ApplyError> {
        let (pending, mut next) = (meta.pending_cut, *meta);
        let spares = |cut: PendingCut| {
            let mut actions = operation.actions();
            actions.all(|action| spares_extents_of(cut.ino, action))
        };
        if pending.is_none_or(spares) {
            apply::apply(&mut draft, &mut next, operation)?;
            let has_passed = |cut: PendingCut| {
                let orphan = orphan_key(cut.ino);
                next.pending_cut == pending && draft.changed_keys().all(|key| *key != orphan)
            };
            if pending.is_none_or(has_passed) {
                return Ok((draft, next));
            }
        }
        drop(draft);
        while meta.pending_cut.is_some() {
            self.continue_cut(meta)?;
        }
        self.apply_beside_cut(Draft::new(self.table.view()), meta, operation)
    }

    /// Takes the lock of the operations at a moment when no cut is pending. Other operations go on until then.
    pub(super) fn lock_without_cut(&self) -> Result<MutexGuard<'_, MetaRow>, NamespaceError> {
        let mut meta = self.writer.lock();
        while meta.pending_cut.is_some() {
            let sequence = meta.applied_sequence;
            self.continue_cut(&mut meta).map_err(|error| match error {
                ApplyError::Table(error) => NamespaceError::Table(error),
                source => NamespaceError::Replay { sequence, source },
            })?;
            MutexGuard::bump(&mut meta);
        }
        Ok(meta)
    }

    /// Returns when no cut is pending. Call it before an operation that would have to wait for one, so that other
    /// operations need not wait too. After a failure the cut stays pending, which readers do not notice.
    pub(crate) fn finish_cut(&self) {
        if tested_step_extents().is_none()
            && let Err(error) = self.lock_without_cut()
        {
            tracing::warn!(%error, "cannot free the space of a shortened file yet");
        }
    }

    /// Makes one step of the pending cut.
    #[cfg(test)]
    pub(crate) fn step_cut(&self) -> Result<bool, ApplyError> {
        let mut meta = self.writer.lock();
        let was_pending = meta.pending_cut.is_some();
        self.continue_cut(&mut meta).map(|()| was_pending)
    }

    fn continue_cut(&self, meta: &mut MetaRow) -> Result<(), ApplyError> {
        let Some(cut) = meta.pending_cut else {
            return Ok(());
        };
        self.table.check()?;
        let mut draft = Draft::new(self.table.view());
        let inode: Option<Inode> = draft.get_as(&inode_key(cut.ino))?;
        let mut inode = inode.ok_or(ApplyError::Inconsistent("a cut file is missing"))?;
        let found = extents::overlapping(&draft, cut.ino, cut.start, cut.end, step_extents())?;
        extents::remove(&mut draft, cut.ino, &mut inode, &found)?;
        draft.put(inode_key(cut.ino), rows::encode(&inode));
        if meta.quotas {
            quotas::count_usage(&mut draft)?;
        }
        history::keep_former_rows(&mut draft, &meta.latest)?;
        let start = found.last().map(FileExtent::end);
        let next = MetaRow {
            pending_cut: start.map(|start| PendingCut { start, ..cut }),
            ..*meta
        };
        draft.put(META_KEY.to_vec(), next.encode());
        let changes = draft.finish();
        self.note_edited_rows(&changes, false);
        self.note_freed_rows(&changes);
        self.continue_undo(meta.applied_sequence, &changes);
        self.table.commit(changes);
        *meta = next;
        Ok(())
    }
}
