//! Appends planned entries to the active datafile and rotates to a new one when it is full.

use super::EngineError;
use super::commit::{PlannedEntry, WriteResult};
use super::header_copies::HeaderCopies;
use super::index::EntryLocation;
use super::recent_entries::{CompletedDatafile, RecentEntries};
use super::spacing::PieceSpacing;
use super::spacing::WritePath;
use super::store::{ActiveDatafile, DatafileStore, append_counters, file_header, file_name};
use qsfs_disk::datafile::{Datafile, DatafileError, FrameParts};

/// A datafile that is mostly garbage is completed at this fraction of its full size, so that
/// compaction can reclaim it.
const EARLY_ROTATION_PART: u64 = 8;

/// Before small appends, the datafile is extended by this much, but at most by `FILL_AHEAD_PART` of
/// its full size.
const FILL_AHEAD_BYTES: u64 = 1 << 20;
const FILL_AHEAD_PART: u64 = 8;
/// After a large append, this many small appends do not extend the datafile. A shard usually ends with a small piece,
/// and the next large piece would overwrite the zeros.
const SMALL_APPENDS_AFTER_LARGE: u8 = 4;

impl DatafileStore {
    /// Append entries in order and rotate when a datafile is full. If an entry cannot be written,
    /// its outcome becomes the error.
    pub(super) fn append_planned(
        &self,
        writer: &mut ActiveDatafile,
        planned: &mut [PlannedEntry],
        outcomes: &mut [WriteResult],
    ) {
        writer.write_copies_if_due();
        let mut rest = planned;
        while !rest.is_empty() {
            if let Err(gone) = self.rotate_if_due(writer, rest[0].frame_bytes()) {
                for entry in rest {
                    outcomes[entry.operation] = Err(gone.clone());
                }
                return;
            }
            let room = self.datafile_bytes.saturating_sub(writer.active.len());
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|entry| {
                bytes += entry.frame_bytes();
                bytes <= room
            });
            let count = fitting.count().max(1);
            let (now, later) = rest.split_at_mut(count);
            if let Err(error) = self.append_run(writer, now) {
                if matches!(self.note_write_error(writer, error), EngineError::NoSpace) {
                    let deletes = now.iter().any(|entry| entry.deleted);
                    self.on_disk_full(writer, deletes);
                }
                // Retry one by one: a small entry, such as a deletion, may still fit.
                for entry in now {
                    if let Err(error) = self.append_run(writer, std::slice::from_mut(entry)) {
                        outcomes[entry.operation] = Err(self.note_write_error(writer, error));
                    }
                }
            }
            rest = later;
        }
    }

    fn append_run(
        &self,
        writer: &mut ActiveDatafile,
        run: &mut [PlannedEntry],
    ) -> Result<(), DatafileError> {
        let values: Vec<[&[u8]; 1]> = run.iter().map(|entry| [&entry.value[..]]).collect();
        let frames: Vec<FrameParts<'_>> = run
            .iter()
            .zip(&values)
            .map(|(entry, value)| FrameParts {
                kind: entry.kind,
                prefix: &entry.header,
                parts: value,
            })
            .collect();
        let crcs: Vec<u32> = run.iter().map(|entry| entry.value_crc).collect();
        self.fill_ahead(writer, run);
        let path = match self.pace.is_slow() {
            true => WritePath::Cached,
            false => WritePath::Direct,
        };
        let crcs = Some((&crcs[..], path));
        let offsets = writer.spacing.append(&mut writer.active, &frames, crcs)?;
        let mut state = self.state.write();
        let file = state.active;
        for (entry, offset) in run.iter_mut().zip(offsets) {
            entry.location = EntryLocation { file, offset };
        }
        // Register the entries before the datafile can be completed: until they are in the index,
        // only this keeps compaction from treating them as garbage.
        state.pending.add(file, run);
        drop(state);
        writer.record_entries(run);
        Ok(())
    }

    /// Extend the file once for many small appends.
    fn fill_ahead(&self, writer: &mut ActiveDatafile, run: &[PlannedEntry]) {
        let fill = FILL_AHEAD_BYTES.min(self.datafile_bytes / FILL_AHEAD_PART);
        let bytes: u64 = run.iter().map(PlannedEntry::frame_bytes).sum();
        let ahead = writer.active.ahead_bytes();
        let room = self.datafile_bytes.saturating_sub(writer.active.len());
        let follows_large = writer.appends_until_fill > 0;
        if bytes > fill / 4 {
            writer.appends_until_fill = SMALL_APPENDS_AFTER_LARGE;
            return;
        }
        writer.appends_until_fill -= u8::from(follows_large);
        if follows_large || bytes <= ahead || room < fill * 2 {
            return;
        }
        if let Err(error) = writer.active.fill_ahead(fill) {
            // The append itself reports a full disk.
            tracing::debug!(%error, "cannot extend the datafile ahead");
        }
    }

    /// Rotate if the next entry does not fit. Fails only if the directory is gone.
    fn rotate_if_due(
        &self,
        writer: &mut ActiveDatafile,
        next_bytes: u64,
    ) -> Result<(), EngineError> {
        let length = writer.active.len();
        let mostly_garbage = {
            let state = self.state.read();
            let live = state.index.file_usage(state.active).live_bytes
                + state.pending.bytes_in(state.active);
            length > self.datafile_bytes / EARLY_ROTATION_PART && live < length / 4
        };
        let full = length + next_bytes > self.datafile_bytes && !writer.active.is_empty();
        if !full && !mostly_garbage {
            return Ok(());
        }
        // Never create a datafile in a directory that replaced the opened one.
        self.check_directory()?;
        if let Err(error) = self.rotate(writer) {
            // The entry may still fit into the old datafile; otherwise the append reports the
            // reason.
            tracing::warn!(dir = %self.dir.display(), %error, "cannot start a new datafile");
            self.observer.note_error(&error);
        }
        Ok(())
    }

    pub(super) fn rotate(&self, writer: &mut ActiveDatafile) -> Result<(), EngineError> {
        let number = self.new_file_number();
        let path = self.dir.join(file_name(number));
        let fresh =
            Datafile::create(&self.media, &path, file_header(number)).and_then(|mut file| {
                append_counters(&mut file, writer.counters)?;
                file.sync()?;
                Ok(file)
            });
        let fresh = match fresh {
            Ok(fresh) => fresh,
            Err(error) => {
                // The new file has no acknowledged entry. If it cannot be removed, the next open finds it empty.
                let _ = self.media.remove(&path);
                return Err(error.into());
            }
        };
        if let Err(error) = writer.complete() {
            if writer.active.is_stopped() {
                self.stop(error.to_string());
            }
            // If the old datafile was not stopped, only the space for its mark was missing, and it stays active.
            let _ = self.media.remove(&path);
            return Err(error.into());
        }
        let mut state = self.state.write();
        state.readers.insert(number, fresh.reader());
        let complete = std::mem::replace(&mut state.active, number);
        state.close_datafile(complete, &self.open_files);
        let none_yet = RecentEntries::starting_at(fresh.len());
        state.completed = Some(CompletedDatafile {
            file: complete,
            entries: std::mem::replace(&mut writer.recent_entries, none_yet),
            counters: writer.counters,
        });
        writer.active = fresh;
        writer.header_copies = HeaderCopies::default();
        writer.spacing = PieceSpacing::default();
        Ok(())
    }

    /// The disk is full: release the preallocated space and remove the snapshots, which can be
    /// written again.
    pub(super) fn free_last_space(&self, writer: &mut ActiveDatafile) {
        if let Err(error) = writer.active.trim() {
            tracing::debug!(%error, "cannot trim the datafile");
        }
        self.free_snapshot_space();
    }
}
