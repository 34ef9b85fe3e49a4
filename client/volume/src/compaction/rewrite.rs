//! Copies live data to new datafiles, and lets the files refer to the copies.
//!
//! Data is read in the order in which it is stored, so that each chunk is fetched once. It is written in batches that
//! are in the order of the files, so that a file which was written out of order becomes quick to read.
//!
//! Bytes get a checksum before they are last compared with their source, and must still have it when they are written.
//!
//! Programs have priority. While they use the mount, copying pauses after every part, unless programs write faster than
//! compaction copies, or space is low. Copies never fill the push queue, where they would delay the push of new data.

use super::{Compaction, CompactionError};
use crate::fetch::salvage::SalvagedDatafile;
use crate::space_check::{SpaceClaim, VolumeSpace};
use crate::store::copies::CopyWriter;
use crate::store::copies::pause_after;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_disk::memory_errors;
use qsfs_fs::filesystem::Relocation;
use qsfs_fs::namespace::Time;
use qsfs_fs::namespace::copies::PlannedCopy;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeSet;
use std::iter::Peekable;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Size of the parts in which data is copied. A sync of a program may have to wait for one part.
const PART_BYTES: u64 = 256 << 10;
/// Limit on the bytes that are held in memory to change their order.
const BATCH_BYTES_MAX: u64 = 32 << 20;
/// Limit on the extents that one journal record changes. No other operation runs while the record is applied.
const OWNERS_PER_RECORD: usize = 64;
/// Compaction stops waiting for the push of its copies when the push has made no progress for this long.
const PUSH_STALL_MAX: Duration = Duration::from_secs(20);
/// Time between two polls of the push queue.
const PUSH_LOOK_EVERY: Duration = Duration::from_millis(10);
/// Limit on the reads of bytes that keep differing from their source.
const READS_MAX: usize = 3;
const CHANGED_COPY: &str = "old data changed while it was copied";

/// Bytes of a copy, with the CRC-32 that they had when they equalled their source.
struct SourceBytes {
    data: Bytes,
    crc: u32,
}

impl SourceBytes {
    fn new(data: Bytes) -> Self {
        let crc = crc32fast::hash(&data);
        Self { data, crc }
    }
}

/// A copy that is written, and waits for its push, which can take hours.
struct DoneCopy {
    copy: PlannedCopy,
    extent: DataExtent,
    /// The sum of the numbers that say from where and to where the bytes were copied.
    sum: u64,
}

fn sum_of_place(datafile: DatafileId, offset: u64, bytes: u64) -> u64 {
    datafile.0.wrapping_add(offset).wrapping_add(bytes)
}

fn sum_of_source(copy: &PlannedCopy) -> u64 {
    sum_of_place(copy.datafile, copy.offset, copy.bytes)
}

fn sum_of_target(extent: &DataExtent) -> u64 {
    sum_of_place(extent.datafile, extent.offset, extent.bytes.into())
        .wrapping_add(extent.crc.into())
}

impl DoneCopy {
    /// `source_sum` must be from before the bytes were read.
    fn new(copy: PlannedCopy, source_sum: u64, extent: DataExtent) -> Self {
        let sum = source_sum.wrapping_add(sum_of_target(&extent));
        Self { copy, extent, sum }
    }

    /// Fails if a place has changed in memory, so that files would get other bytes.
    fn check(&self) -> Result<(), StoreError> {
        if sum_of_source(&self.copy).wrapping_add(sum_of_target(&self.extent)) == self.sum {
            return Ok(());
        }
        memory_errors::note(&CHANGED_COPY);
        Err(changed_copy(self.copy.datafile))
    }
}

/// What compaction needs while it copies live extents: the cancellation token, the reserved disk space, and the values
/// that decide when it pauses.
struct Rewrite<'a> {
    cancelled: &'a CancellationToken,
    claim: SpaceClaim<'a>,
    /// The only source of the copies, if they rescue a damaged datafile.
    salvaged: Option<&'a SalvagedDatafile>,
    /// The bytes that programs had written when the rewrite began, plus the bytes copied since. Copying may pause only
    /// while programs have written no more than this.
    keeps_up_with_bytes: u64,
    /// End of the last pause.
    working_since: Instant,
}

impl Rewrite<'_> {
    fn pause(&mut self) {
        std::thread::sleep(pause_after(self.working_since));
        self.working_since = Instant::now();
    }
}

/// Takes the next copies that fit into `bytes_max` together, but at least one.
fn take_up_to(
    copies: &mut Peekable<impl Iterator<Item = PlannedCopy>>,
    bytes_max: u64,
) -> Vec<PlannedCopy> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    while let Some(copy) = copies.next_if(|copy| bytes == 0 || bytes + copy.bytes <= bytes_max) {
        bytes += copy.bytes;
        taken.push(copy);
    }
    taken
}

fn changed_copy(datafile: DatafileId) -> StoreError {
    StoreError::Unavailable {
        datafile,
        reason: "its bytes changed in memory while they were copied".to_owned(),
    }
}

/// Fails if written bytes lack the checksum of their source. The whole target is then dropped, because its page
/// checksums may be wrong too, and a later compaction makes the copies again.
fn check_unchanged(
    copy: &PlannedCopy,
    source_crc: Option<u32>,
    crc: u32,
) -> Result<(), StoreError> {
    if source_crc.is_none_or(|source_crc| source_crc == crc) {
        return Ok(());
    }
    memory_errors::note(&CHANGED_COPY);
    Err(changed_copy(copy.datafile))
}

impl Compaction {
    /// Makes these copies, but begins no new target datafile after the deadline. Copies from `salvaged` are urgent, so
    /// they heed neither the deadline nor the limit of compaction.
    pub(super) fn rewrite(
        &self,
        mut copies: Vec<PlannedCopy>,
        salvaged: Option<&SalvagedDatafile>,
        claim: SpaceClaim<'_>,
        deadline: Instant,
        cancelled: &CancellationToken,
    ) -> Result<(), CompactionError> {
        let datafile_bytes = self.local.datafile_bytes();
        self.leave_out_oversized(&mut copies, datafile_bytes);
        let mut rewrite = Rewrite {
            cancelled,
            claim,
            salvaged,
            keeps_up_with_bytes: self.written_bytes(),
            working_since: Instant::now(),
        };
        let mut copies = copies.into_iter().peekable();
        while copies.peek().is_some()
            && (salvaged.is_some() || self.wait_for_allowance(deadline, cancelled)?)
        {
            let begun = tokio::time::Instant::now();
            *self.copying_after.lock() = Some(self.local.last_id());
            let _journaled = Journaled(&self.copying_after);
            let mut target = self.local.write_copies()?;
            let mut done = Vec::new();
            rewrite.working_since = Instant::now();
            let mut planned = take_up_to(&mut copies, datafile_bytes)
                .into_iter()
                .peekable();
            while planned.peek().is_some() {
                let batch = take_up_to(&mut planned, BATCH_BYTES_MAX);
                let expected = done.len() + batch.len();
                done.extend(self.copy_batch(batch, &mut target, &mut rewrite)?);
                if done.len() < expected {
                    // Give up the other copies too: if the backends cannot be reached, each of them would wait for a
                    // timeout.
                    copies.by_ref().for_each(drop);
                    break;
                }
            }
            if done.is_empty() {
                break;
            }
            let bytes = target.bytes();
            self.allowance.lock().note_copied(begun, bytes);
            target.close()?;
            // Push before relocating: if the journal referred to uncommitted copies, the tail would have to carry them.
            let pushed = self.wait_for_push(cancelled)?;
            self.relocate(&done, &mut rewrite)?;
            self.copied_bytes.fetch_add(bytes, Ordering::Relaxed);
            if !pushed {
                break;
            }
        }
        Ok(())
    }

    /// Waits until the limit allows the next datafile of copies. Returns false if that is not before the deadline.
    fn wait_for_allowance(
        &self,
        deadline: Instant,
        cancelled: &CancellationToken,
    ) -> Result<bool, CompactionError> {
        while !cancelled.is_cancelled() {
            let wait = self.allowance.lock().wait();
            if wait >= deadline.saturating_duration_since(Instant::now()) {
                return Ok(false);
            }
            if wait.is_zero() {
                return Ok(true);
            }
            std::thread::sleep(PUSH_LOOK_EVERY);
        }
        Err(CompactionError::Cancelled)
    }

    /// Skips each datafile that has an oversized extent. An extent is oversized if it is larger than a new datafile and
    /// its copy would take more than half of the room on the local disk, which programs need.
    fn leave_out_oversized(&self, copies: &mut Vec<PlannedCopy>, datafile_bytes: u64) {
        let room = self.local.disk_room().unwrap_or(u64::MAX);
        let bytes_max = datafile_bytes.max(room / 2);
        let oversized = copies.iter().filter(|copy| copy.bytes > bytes_max);
        let datafiles: BTreeSet<DatafileId> = oversized.map(|copy| copy.datafile).collect();
        if datafiles.is_empty() {
            return;
        }
        tracing::warn!(
            ?datafiles,
            "datafiles are not compacted, because the disk of the state directory has too little room for their copies"
        );
        copies.retain(|copy| !datafiles.contains(&copy.datafile));
        let since = datafiles.into_iter().map(|id| (id, Instant::now()));
        self.left_alone.lock().extend(since);
    }

    /// Waits until more may be copied. Returns false if the push is stalled.
    pub(super) fn wait_for_push(
        &self,
        cancelled: &CancellationToken,
    ) -> Result<bool, CompactionError> {
        let begun = Instant::now();
        while self.local.copies_must_wait() {
            if cancelled.is_cancelled() {
                return Err(CompactionError::Cancelled);
            }
            let backlog = self.local.backlog();
            let is_stalled =
                backlog.progressed(begun).elapsed() > PUSH_STALL_MAX && !backlog.status().moving;
            if is_stalled || self.local.failure().is_some() {
                return Ok(false);
            }
            std::thread::sleep(PUSH_LOOK_EVERY);
        }
        Ok(true)
    }

    fn may_pause(&self, rewrite: &Rewrite<'_>) -> bool {
        self.local.is_in_use()
            && self.written_bytes() <= rewrite.keeps_up_with_bytes
            && !self.volume_store.space().is_some_and(VolumeSpace::is_low)
    }

    /// Appends copies to `target` in the order of their files, and returns them with their locations. If a source
    /// cannot be read, the result lacks that copy and all that are stored behind it.
    fn copy_batch(
        &self,
        batch: Vec<PlannedCopy>,
        target: &mut CopyWriter,
        rewrite: &mut Rewrite<'_>,
    ) -> Result<Vec<DoneCopy>, CompactionError> {
        let place = |copy: &PlannedCopy| copy.owners.first().copied();
        let is_in_order = batch.is_sorted_by_key(place);
        let mut sources = Vec::new();
        for copy in batch {
            if rewrite.cancelled.is_cancelled() {
                return Err(CompactionError::Cancelled);
            }
            let sum = sum_of_source(&copy);
            if let Some(salvaged) = rewrite.salvaged {
                let range = copy.offset..copy.offset + copy.bytes;
                let source = salvaged.read(&range).map(SourceBytes::new);
                if !salvaged.is_unchanged(&range) {
                    memory_errors::note(&CHANGED_COPY);
                    return Err(changed_copy(copy.datafile).into());
                }
                sources.extend(source.map(|source| (copy, sum, Some(source))));
            } else if is_in_order {
                sources.push((copy, sum, None));
            } else if let Some(mut source) = self.read(copy.datafile, copy.offset, copy.bytes) {
                // Fetched bytes are a slice that keeps its whole chunk in memory, so they are copied.
                source.data = Bytes::copy_from_slice(&source.data);
                sources.push((copy, sum, Some(source)));
            } else {
                break;
            }
        }
        sources.sort_by_key(|(copy, ..)| place(copy));
        let mut done = Vec::new();
        for (copy, sum, loaded) in sources {
            match self.copy(&copy, loaded, target, rewrite)? {
                Some(extent) => done.push(DoneCopy::new(copy, sum, extent)),
                None => break,
            }
        }
        Ok(done)
    }

    /// Appends one planned copy to `target`, and returns the location of the copy. The bytes are read unless they are
    /// `loaded`. Returns `None` if they cannot be read.
    fn copy(
        &self,
        copy: &PlannedCopy,
        mut loaded: Option<SourceBytes>,
        target: &mut CopyWriter,
        rewrite: &mut Rewrite<'_>,
    ) -> Result<Option<DataExtent>, CompactionError> {
        let mut whole: Option<DataExtent> = None;
        let mut crc = crc32fast::Hasher::new();
        let end = copy.offset + copy.bytes;
        let mut at = copy.offset;
        while at < end {
            if rewrite.cancelled.is_cancelled() {
                return Err(CompactionError::Cancelled);
            }
            let bytes = (end - at).min(PART_BYTES);
            let (data, source_crc) = match &mut loaded {
                Some(loaded) => (
                    loaded
                        .data
                        .split_to(usize::try_from(bytes).unwrap_or(usize::MAX)),
                    None,
                ),
                None => match self.read(copy.datafile, at, bytes) {
                    Some(source) => (source.data, Some(source.crc)),
                    None => return Ok(None),
                },
            };
            let written = target.append(&data)?;
            check_unchanged(copy, source_crc, written.crc)?;
            rewrite.claim.used(bytes);
            crc.update(&data);
            whole
                .get_or_insert(DataExtent {
                    bytes: 0,
                    ..written
                })
                .bytes += written.bytes;
            at += bytes;
            rewrite.keeps_up_with_bytes += bytes;
            let part_is_full = target.bytes() / PART_BYTES > written.offset / PART_BYTES;
            if part_is_full && self.may_pause(rewrite) {
                target.write_out()?;
                rewrite.pause();
            }
        }
        let crc = crc.finalize();
        check_unchanged(copy, loaded.map(|loaded| loaded.crc), crc)?;
        Ok(whole.map(|whole| DataExtent { crc, ..whole }))
    }

    /// Reads bytes of a datafile. If that fails, returns `None` and leaves the datafile alone for a while.
    fn read(&self, datafile: DatafileId, offset: u64, bytes: u64) -> Option<SourceBytes> {
        let read = || -> Result<SourceBytes, StoreError> {
            for _ in 0..READS_MAX {
                match self.read_and_compare(datafile, offset, bytes)? {
                    Some(source) => return Ok(source),
                    None => memory_errors::note(&CHANGED_COPY),
                }
            }
            Err(changed_copy(datafile))
        };
        let give_up = |error: &StoreError| {
            tracing::warn!(%datafile, %error, "a datafile cannot be compacted now, because it cannot be read");
            self.left_alone.lock().insert(datafile, Instant::now());
        };
        read().inspect_err(give_up).ok()
    }

    /// Returns `None` if the bytes differ from their source after they have got their checksum.
    fn read_and_compare(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<SourceBytes>, StoreError> {
        let store = self.filesystem.store();
        let bytes = u32::try_from(bytes).expect("a part or a batch is small");
        let read_local = || -> Result<Option<Bytes>, StoreError> {
            let mut buffer = vec![0; bytes as usize];
            Ok(self
                .local
                .read_data(datafile, offset, &mut buffer)?
                .then(|| buffer.into()))
        };
        let data = match read_local()? {
            Some(data) => data,
            None => self
                .runtime
                .block_on(store.fetch_in_background(datafile, offset, bytes))?,
        };
        let source = SourceBytes::new(data);
        let is_equal = match read_local()? {
            Some(again) => again == source.data,
            None => {
                let fetcher = self.volume_store.fetcher();
                self.runtime
                    .block_on(fetcher.has_stored_bytes(datafile, offset, &source.data))?
            }
        };
        Ok(is_equal.then_some(source))
    }

    /// Writes the new locations of the copied data to the journal, in records of limited size.
    fn relocate(
        &self,
        done: &[DoneCopy],
        rewrite: &mut Rewrite<'_>,
    ) -> Result<(), CompactionError> {
        let mut relocation = Relocation::default();
        for done @ DoneCopy { copy, extent, .. } in done {
            for owners in copy.owners.chunks(OWNERS_PER_RECORD) {
                if relocation.owners() + owners.len() > OWNERS_PER_RECORD {
                    let full = std::mem::take(&mut relocation);
                    self.filesystem.relocate(full, Time::now())?;
                    if self.may_pause(rewrite) {
                        rewrite.pause();
                    }
                }
                relocation.add((copy.datafile, copy.offset), *extent, owners);
                done.check()?;
            }
        }
        Ok(self.filesystem.relocate(relocation, Time::now())?)
    }
}

/// Clears `copying_after` when it is dropped. By then the journal refers to the copies, or never will.
struct Journaled<'a>(&'a Mutex<Option<DatafileId>>);

impl Drop for Journaled<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A bit flipped in the place of a copy while it was pushed, and the file had other bytes for good.
    #[test]
    fn a_copy_whose_place_has_changed_is_not_used() {
        let flips: [fn(&mut DoneCopy); 4] = [
            |done| done.copy.offset ^= 4,
            |done| done.copy.datafile.0 ^= 1,
            |done| done.extent.offset ^= 1 << 20,
            |done| done.extent.datafile.0 ^= 2,
        ];
        for flip in flips {
            let copy = PlannedCopy {
                datafile: DatafileId(1),
                offset: 100,
                bytes: 10,
                owners: Vec::new(),
            };
            let extent = DataExtent {
                datafile: DatafileId(5),
                offset: 0,
                bytes: 10,
                crc: 7,
            };
            let mut done = DoneCopy::new(copy.clone(), sum_of_source(&copy), extent);
            assert!(done.check().is_ok());
            flip(&mut done);
            assert!(done.check().is_err());
        }
    }
}
