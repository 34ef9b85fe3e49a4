//! Compaction: copy the live entries of a datafile to another one, then remove it.
//!
//! - **Crash safety** comes from the order: copies are durable before they are published, and the
//!   old datafile is durably removed before its entries are forgotten. After a crash in between
//!   there are copies of the same version, of which the index takes one. A tombstone is copied as
//!   long as the disk has an older entry that would reappear without it.
//! - **Pacing:** after every small piece the caller is asked whether to continue, and may wait
//!   first, so that compaction does not slow down writes. Each piece is written to disk at once but
//!   not synced. Syncs delay others most, so one sync covers many pieces.
//! - **Output:** copies are appended to the output of the previous compaction while it has room.
//!   Otherwise a few long-lived keys among many short-lived ones would leave one small datafile per
//!   compaction.

mod victim;

use super::EngineError;
use super::damage::DamageReport;
use super::entry::EntryHeader;
use super::header_copies::HeaderCopies;
use super::index::EntryLocation;
use super::snapshot::{EntryInfo, FrameKind};
use super::spacing::PieceSpacing;
use super::store::{DatafileStore, append_counters, file_header, file_name};
use bytes::Bytes;
use qsfs_disk::datafile::{
    Datafile, DatafileError, DatafileReader, Frame, FrameParts, frame_bytes,
};
use std::path::PathBuf;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

/// Bytes written to the disk at a time, at most `PIECE_PART` of a datafile. Small, because
/// concurrent writes wait behind them.
const PIECE_BYTES: u64 = 128 << 10;
const PIECE_PART: u64 = 64;
/// Pieces and entries after which the copies are synced.
const SYNC_PIECES: usize = 32;
const SYNC_ENTRIES: usize = 16_384;
/// Entries processed under one lock of the index.
const BATCH_ENTRIES: usize = 512;
/// Called after every piece of work with the time it took. It may pause; false means stop.
pub(super) type KeepGoing<'a> = &'a dyn Fn(Duration) -> bool;

/// A datafile that receives copies.
#[derive(Debug)]
pub(super) struct CompactionOutput {
    pub(super) number: u32,
    pub(super) datafile: Datafile,
    header_copies: HeaderCopies,
    spacing: PieceSpacing,
    /// Length before this compaction.
    before: u64,
}

/// The compaction of one datafile.
struct CompactionPass<'a> {
    reader: &'a DatafileReader,
    victim: u32,
    /// Bytes of the live entries in the datafile.
    live_bytes: u64,
    /// The datafile that receives the copies.
    output: Option<CompactionOutput>,
    /// Copies since the last sync, and their number of pieces.
    copied: Vec<CopiedEntry>,
    pieces: usize,
    damaged: bool,
}

/// A copy that is not yet durable.
struct CopiedEntry {
    /// Key and version, if the frame is an entry.
    entry: Option<(Bytes, u64)>,
    from: EntryLocation,
    to: EntryLocation,
    bytes: u64,
}

impl DatafileStore {
    /// Compact one datafile, or drop older versions if nothing else frees space. Returns false if
    /// there is nothing to do or `keep_going` said stop.
    pub(super) fn compact_step(&self, keep_going: KeepGoing<'_>) -> Result<bool, EngineError> {
        let stepped = self.compact_one(keep_going);
        self.forget_copied();
        stepped
    }

    /// Stop counting the copies separately: their originals were removed, or will stay.
    fn forget_copied(&self) {
        self.written_copy_bytes.store(0, Ordering::Release);
        self.copied_bytes.store(0, Ordering::Release);
    }

    fn compact_one(&self, keep_going: KeepGoing<'_>) -> Result<bool, EngineError> {
        self.free_bytes();
        let Some(victim) = self.compaction_victim() else {
            let must = self.must_drop_history();
            if must {
                tracing::info!(
                    dir = %self.dir.display(),
                    "the disk is nearly full; dropping half of the older versions of keys"
                );
                self.state.write().index.halve_history();
            }
            return Ok(must);
        };
        self.check_running()?;
        self.check_directory()?;
        let Some(reader) = self.state.read().readers.get(&victim).cloned() else {
            self.block_missing(victim);
            return Ok(true);
        };
        let before = self.state.read().index.file_usage(victim).live_bytes;
        let mut pass = CompactionPass {
            reader: &reader,
            victim,
            live_bytes: before,
            output: None,
            copied: Vec::new(),
            pieces: 0,
            damaged: false,
        };
        let copied = self.copy_needed(&mut pass, keep_going);
        let began = Instant::now();
        // Publish even after a failure: an unpublished copy could bring back a key that is deleted
        // later.
        let published = self.publish_copies(&mut pass);
        if let Some(output) = pass.output.take() {
            self.complete_output(output)?;
        }
        published?;
        if !copied? || !keep_going(began.elapsed()) {
            return Ok(false);
        }
        {
            let mut state = self.state.write();
            let left = state.index.file_usage(victim).live_bytes;
            if left > 0 {
                // Live entries could not be read. Keep the file, so that reading them reports
                // corruption.
                tracing::warn!(
                    file = %reader.path().display(),
                    damaged = pass.damaged,
                    "cannot compact a damaged datafile"
                );
                state.blocked.insert(victim, left);
                return Ok(left < before);
            }
        }
        self.remove_compacted(victim, &reader, keep_going)?;
        Ok(true)
    }

    /// Finish the output of a compaction and keep it for the next one. If nothing was copied into
    /// it, remove it.
    fn complete_output(&self, mut output: CompactionOutput) -> Result<(), EngineError> {
        let datafile = &mut output.datafile;
        let is_unused = self
            .state
            .read()
            .index
            .file_usage(output.number)
            .total_bytes
            == 0;
        if is_unused && !datafile.is_stopped() && self.media.remove(datafile.path()).is_ok() {
            self.forget_file(output.number);
            return Ok(());
        }
        output.header_copies.write(datafile);
        // A missing mark does no harm if there is no space for it.
        if let Err(error) = datafile.mark()
            && datafile.is_stopped()
        {
            self.stop(error.to_string());
            return Err(error.into());
        }
        self.state.write().output = Some(output);
        Ok(())
    }

    /// Remove a datafile without live entries.
    fn remove_compacted(
        &self,
        victim: u32,
        reader: &DatafileReader,
        keep_going: KeepGoing<'_>,
    ) -> Result<(), EngineError> {
        if self.sync != super::SyncPolicy::Always {
            // The newer entries that replaced those in this datafile must be durable first.
            self.sync_active()?;
        }
        // Keep a truncated datafile in the manifest: the lost entries are unknown, and the damage
        // must still be reported.
        let was_cut = self.manifest_bytes(victim) > reader.durable_bytes();
        self.keep_open(victim)?;
        self.write_manifest(|file| file != victim || was_cut)?;
        let began = Instant::now();
        // Reset this before the space is freed. Otherwise a waiting SET would count the space twice, stop waiting and
        // be rejected.
        self.written_copy_bytes.store(0, Ordering::Release);
        match self.media.remove(reader.path()) {
            // A flush has already removed it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.map_err(EngineError::io("remove", reader.path()))?,
        }
        self.forget_copied();
        if let Err(error) = self.media.sync_dir(&self.dir) {
            // It is unknown whether the removal is durable, and a second sync could wrongly
            // succeed.
            self.stop(error.to_string());
            return Err(EngineError::io("sync directory", &self.dir)(error));
        }
        let _ = keep_going(began.elapsed());
        self.forget_entries(victim, reader, keep_going)?;
        self.forget_file(victim);
        Ok(())
    }

    /// Remove the entries of a removed datafile from the index.
    fn forget_entries(
        &self,
        victim: u32,
        reader: &DatafileReader,
        keep_going: KeepGoing<'_>,
    ) -> Result<(), EngineError> {
        let mut frames = reader.frame_infos(0);
        let mut done = false;
        while !done {
            let began = Instant::now();
            let mut gone: Vec<(Vec<u8>, EntryLocation, u64)> = Vec::with_capacity(BATCH_ENTRIES);
            while gone.len() < BATCH_ENTRIES {
                let Some(header) = frames.next_info() else {
                    done = true;
                    break;
                };
                match header.map(|header| EntryInfo::decode_frame(victim, &header)) {
                    Ok(FrameKind::Entry(entry)) => {
                        gone.push((
                            entry.header.key.to_vec(),
                            entry.location,
                            entry.header.version,
                        ));
                    }
                    // An unreadable entry counts as existing until the next open. That only keeps
                    // tombstones longer.
                    Ok(_) | Err(DatafileError::Damaged { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let mut state = self.state.write();
            // Read this under the lock, because a flush may happen in between.
            let flushed_before = self.flushed_before.load(Ordering::Acquire);
            for (key, location, version) in gone {
                if version >= flushed_before {
                    state.index.forget(&key, location)?;
                }
            }
            drop(state);
            // Call `keep_going` only for its pause and ignore the result, because this work must not stop half way.
            let _ = keep_going(began.elapsed());
        }
        Ok(())
    }

    /// Copy the live entries. Returns false if `keep_going` said stop. The last copies are not yet
    /// published.
    fn copy_needed(
        &self,
        pass: &mut CompactionPass<'_>,
        keep_going: KeepGoing<'_>,
    ) -> Result<bool, EngineError> {
        let mut frames = pass.reader.frame_infos(0);
        let piece_bytes = PIECE_BYTES.min(self.datafile_bytes / PIECE_PART);
        let mut batch: Vec<Frame> = Vec::new();
        let mut batch_bytes = 0;
        let mut began = Instant::now();
        while let Some(header) = frames.next_info() {
            let (location, payload_bytes, key) = match header {
                Ok(header) => match EntryInfo::decode_frame(pass.victim, &header) {
                    FrameKind::Entry(entry) if self.is_needed(&entry)? => {
                        let key = Bytes::copy_from_slice(entry.header.key);
                        (entry.location, header.payload_bytes, key)
                    }
                    _ => continue,
                },
                Err(DatafileError::Damaged {
                    path,
                    offset,
                    bytes,
                }) => {
                    self.report_damage(pass, path, offset..offset + bytes, None);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            match pass.reader.read_sized(location.offset, payload_bytes) {
                Ok(frame) => {
                    batch_bytes += frame.payload.len() as u64;
                    batch.push(frame);
                }
                Err(DatafileError::Damaged {
                    path,
                    offset,
                    bytes,
                }) => self.report_damage(pass, path, offset..offset + bytes, Some(key)),
                Err(error) => return Err(error.into()),
            }
            if batch_bytes >= piece_bytes || batch.len() >= BATCH_ENTRIES {
                self.write_piece(pass, &mut batch)?;
                batch_bytes = 0;
                if pass.pieces >= SYNC_PIECES || pass.copied.len() >= SYNC_ENTRIES {
                    self.publish_copies(pass)?;
                }
                if !keep_going(began.elapsed()) {
                    return Ok(false);
                }
                began = Instant::now();
            }
        }
        self.write_piece(pass, &mut batch)?;
        Ok(true)
    }

    fn report_damage(
        &self,
        pass: &mut CompactionPass<'_>,
        path: PathBuf,
        range: std::ops::Range<u64>,
        key: Option<Bytes>,
    ) {
        pass.damaged = true;
        self.report(DamageReport {
            path,
            offset: range.start,
            bytes: range.end - range.start,
            key,
        });
    }

    fn is_needed(&self, entry: &EntryInfo<'_>) -> Result<bool, EngineError> {
        let state = self.state.read();
        let flushed = entry.header.version < self.flushed_before.load(Ordering::Acquire);
        Ok(!flushed && state.index.is_needed(entry.header.key, entry.location)?)
    }

    /// Append a piece of copies and write it to the disk.
    fn write_piece(
        &self,
        pass: &mut CompactionPass<'_>,
        batch: &mut Vec<Frame>,
    ) -> Result<(), EngineError> {
        if batch.is_empty() {
            return Ok(());
        }
        let pass_victim = pass.victim;
        let mut copied = Vec::with_capacity(batch.len());
        let output = self.output(pass)?;
        let split: Vec<(&[u8], [&[u8]; 1])> = batch.iter().map(split_at_header).collect();
        let frames: Vec<FrameParts<'_>> = batch
            .iter()
            .zip(&split)
            .map(|(frame, (prefix, value))| FrameParts {
                kind: frame.kind,
                prefix,
                parts: value,
            })
            .collect();
        // Count the piece before writing it, so that measurements of free space never miss it.
        let piece: u64 = batch
            .iter()
            .map(|one| frame_bytes(one.payload.len() as u64))
            .sum();
        let number = output.number;
        self.copied_bytes
            .store(output.copied_bytes() + piece, Ordering::Release);
        // A releasing store alone does not keep later writes behind it.
        fence(Ordering::Release);
        let offsets = output.spacing.append(&mut output.datafile, &frames, None)?;
        self.written_copy_bytes
            .store(output.copied_bytes(), Ordering::Release);
        if let Err(error) = output.datafile.write_out(offsets[0]) {
            self.stop(error.to_string());
            return Err(error.into());
        }
        for ((frame, (_, [value])), offset) in batch.iter().zip(&split).zip(offsets) {
            let to = EntryLocation {
                file: number,
                offset,
            };
            let header = EntryHeader::decode(frame.kind, &frame.payload);
            if let Some(header) = header {
                output.header_copies.push(&EntryInfo {
                    header,
                    kind: frame.kind,
                    location: to,
                    value_bytes: u32::try_from(value.len()).unwrap_or(u32::MAX),
                    value_crc: crc32fast::hash(value),
                });
            }
            copied.push(CopiedEntry {
                entry: header.map(|header| (Bytes::copy_from_slice(header.key), header.version)),
                from: EntryLocation {
                    file: pass_victim,
                    offset: frame.offset,
                },
                to,
                bytes: frame_bytes(frame.payload.len() as u64),
            });
        }
        if output.header_copies.is_due() {
            output.header_copies.write(&mut output.datafile);
        }
        pass.copied.append(&mut copied);
        pass.pieces += 1;
        batch.clear();
        Ok(())
    }

    /// The datafile for the copies: the previous output if everything fits, otherwise a new one.
    /// Chosen on first use.
    fn output<'a>(
        &self,
        pass: &'a mut CompactionPass<'_>,
    ) -> Result<&'a mut CompactionOutput, EngineError> {
        if pass.output.is_none() {
            let counters = self.writer.lock().counters;
            let mut state = self.state.write();
            let fitting = state.output.take_if(|last| {
                let bytes = last.datafile.len() + pass.live_bytes;
                last.number != pass.victim && bytes <= self.datafile_bytes
            });
            if let Some(complete) = state.output.take() {
                state.close_datafile(complete.number, &self.open_files);
            }
            drop(state);
            let mut output = match fitting {
                Some(last) => last,
                None => self.new_output()?,
            };
            output.before = output.datafile.len();
            // Copied entries have lower versions than these counters, which distinguishes them from
            // new entries.
            let told = append_counters(&mut output.datafile, counters);
            pass.output = Some(output);
            told?;
        }
        Ok(pass.output.as_mut().expect("made above"))
    }

    fn new_output(&self) -> Result<CompactionOutput, EngineError> {
        let number = self.new_file_number();
        let path = self.dir.join(file_name(number));
        let made = Datafile::create(&self.media, &path, file_header(number));
        if made.is_err() {
            let _ = self.media.remove(&path);
        }
        let datafile = made?;
        let mut state = self.state.write();
        state.readers.insert(number, datafile.reader());
        // Register the datafile even if nothing is copied into it.
        state.index.add_bytes(number, 0);
        Ok(CompactionOutput {
            number,
            datafile,
            header_copies: HeaderCopies::default(),
            spacing: PieceSpacing::default(),
            before: 0,
        })
    }

    /// Sync the copies and point the index to them.
    fn publish_copies(&self, pass: &mut CompactionPass<'_>) -> Result<(), EngineError> {
        let Some(output) = pass.output.as_ref().filter(|_| !pass.copied.is_empty()) else {
            return Ok(());
        };
        if let Err(error) = output.datafile.sync() {
            self.stop(error.to_string());
            return Err(error.into());
        }
        for copies in pass.copied.chunks(BATCH_ENTRIES) {
            let mut state = self.state.write();
            let flushed_before = self.flushed_before.load(Ordering::Acquire);
            for copy in copies {
                match &copy.entry {
                    Some((key, version)) if *version >= flushed_before => {
                        state.index.add_copy(key, copy.from, copy.to, copy.bytes)?;
                    }
                    _ => state.index.add_bytes(output.number, copy.bytes),
                }
            }
            state.dirty.insert(output.number);
        }
        pass.copied.clear();
        pass.pieces = 0;
        Ok(())
    }
}

impl CompactionOutput {
    /// Bytes copied by this compaction.
    fn copied_bytes(&self) -> u64 {
        self.datafile.len() - self.before
    }
}

fn split_at_header(frame: &Frame) -> (&[u8], [&[u8]; 1]) {
    let header = EntryHeader::decode(frame.kind, &frame.payload);
    let (prefix, value) = frame
        .payload
        .split_at(header.map_or(0, |header| header.bytes()));
    (prefix, [value])
}
