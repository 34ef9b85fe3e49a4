//! Finds a head of the volume and all datafiles that it needs, without the key and while the volume changes.
//!
//! A writer commits a journal after its data, and releases a datafile only when the head no longer needs it. So the
//! records that exist while a journal is the head include all that it needs. A listing takes many requests, though. If
//! the head has moved meanwhile, a watch supplies the changes from the start of the listing up to that head.
//!
//! A rollback and a restore change the records without such events. Both raise the epoch, which makes the copier list
//! again. The inventory may have datafiles that the head does not need.

use crate::format::object::MirroredDatafile;
use crate::format::state::MirrorState;
use qsfs_proto::api::{Head, MetadError, Volume};
use qsfs_proto::client::{MetadClient, PAGE_MAX};
use qsfs_proto::watch::{Change, WatchEvent, WatchRequest};
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::{Shard, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A watch does not show which records only retention still holds. So a volume that changes is listed this often.
const LIST_EVERY: Duration = Duration::from_secs(24 * 3_600);
const LISTINGS_MAX: u32 = 8;
/// A watch that has not reached the head after this time is replaced by a listing.
const WATCH_TIME_MAX: Duration = Duration::from_secs(300);

/// Where a watch continues the inventory.
#[derive(Debug, Clone, Copy)]
struct WatchPosition {
    index: u64,
    began_anew: u64,
    listed_at: Instant,
    /// Whether the head had been the same for a day when the records were listed, and has not moved since.
    is_settled: bool,
}

#[derive(Debug)]
pub(super) struct VolumeInventory {
    pub(super) volume: Volume,
    /// The datafiles in the order of their ids. The only meta datafiles are those from which the head is recovered.
    pub(super) datafiles: Vec<MirroredDatafile>,
    /// When the volume had this head, by the cluster's clock.
    pub(super) time_ms: u64,
    /// Whether the last refresh has found exactly the present records. A watch stops at the head, so it misses the
    /// datafiles that the writer releases after that.
    pub(super) is_exact: bool,
    /// The number of datafiles that the files use, and that have no record or do not decrypt.
    pub(super) unrecorded: u64,
    /// A journal or checkpoint of the present that does not decrypt.
    pub(super) undecryptable_journal: Option<DatafileId>,
    /// Whether the writer says that most of the datafiles' bytes are unused. `None` if the cluster does not know.
    pub(super) is_mostly_dead: Option<bool>,
    /// Whether the volume has the finding `TAIL_ABSENT`.
    pub(super) is_tail_absent: bool,
    position: Option<WatchPosition>,
    head_since: Instant,
}

/// The records that have changed, each with its new name. `None` stands for a removed record.
type ChangedRecords = BTreeMap<DatafileId, Option<MirroredDatafile>>;

/// Applies changes to datafiles that are in the order of their ids, and drops the journals that `head` does not need.
fn apply(datafiles: &mut Vec<MirroredDatafile>, changes: &ChangedRecords, head: Head) {
    datafiles.retain(|datafile| !changes.contains_key(&datafile.id));
    datafiles.extend(changes.values().flatten());
    let journals = head.recover_from..=head.datafile;
    datafiles
        .retain(|datafile| datafile.stream() == Stream::Data || journals.contains(&datafile.id));
    datafiles.sort_unstable();
}

impl VolumeInventory {
    pub(super) fn new(volume: Volume) -> Self {
        Self {
            volume,
            datafiles: Vec::new(),
            time_ms: 0,
            is_exact: false,
            unrecorded: 0,
            undecryptable_journal: None,
            is_mostly_dead: None,
            is_tail_absent: false,
            position: None,
            head_since: Instant::now(),
        }
    }

    /// Whether the volume has no journal yet.
    pub(super) fn is_empty(&self) -> bool {
        self.volume.head.datafile == DatafileId(0)
    }

    /// Makes the next refresh list all records.
    pub(super) const fn forget(&mut self) {
        self.position = None;
    }

    /// Moves on to the present head.
    pub(super) async fn refresh(&mut self, metad: &MetadClient) -> Result<(), MetadError> {
        // The records of a small volume take one request, which is no more than a watch takes.
        let is_large = self.datafiles.len() > PAGE_MAX as usize;
        let is_usable =
            |at: &WatchPosition| is_large && (at.is_settled || at.listed_at.elapsed() < LIST_EVERY);
        let mut position = self.position.take().filter(is_usable);
        let name = metad.volume_by_id(self.volume.id).await?.name;
        let mut volumes = metad.status().await?.volumes.into_iter();
        if let Some(status) = volumes.find(|status| status.name == name.as_str()) {
            self.unrecorded = status.unrecorded;
            self.is_tail_absent = status.tail_absent;
            // The writer may have released those bytes after its last report.
            self.is_mostly_dead = status
                .excess_dead_bytes
                .map(|dead| (1..=status.bytes).contains(&dead));
            self.undecryptable_journal = None;
            if status.undecryptable > 0 {
                self.add_undecryptable(metad).await?;
            }
            // A watch would show only with the next head that the volume has released half of its datafiles.
            position = position.filter(|_| status.datafiles >= self.datafiles.len() as u64 / 2);
        }
        self.is_exact = false;
        for _ in 0..LISTINGS_MAX {
            let from = match position.take() {
                Some(position) => position,
                None => self.list(metad).await?,
            };
            self.position = self.follow(metad, from).await?;
            if self.position.is_some() {
                return Ok(());
            }
        }
        Err(MetadError::Busy(
            "the writer of the volume changes again and again while its records are listed"
                .to_owned(),
        ))
    }

    /// Counts the lost datafiles of the present that have enough shards. A copy of them is just as damaged.
    async fn add_undecryptable(&mut self, metad: &MetadClient) -> Result<(), MetadError> {
        let mut first = DatafileId(0);
        loop {
            let mut page = metad.lost_records(self.volume.id, first).await?;
            let Some(last) = page.last() else {
                return Ok(());
            };
            first = last.datafile.next();
            page.retain(|record| {
                let is_stored = |shard: &&Shard| shard.state == ShardState::Stored;
                record.shards.iter().filter(is_stored).count() >= record.geometry.data()
            });
            let ids = Vec::from_iter(page.iter().map(|record| record.datafile));
            for record in metad.records(self.volume.id, &ids).await? {
                match record.stream {
                    Stream::Data => self.unrecorded += 1,
                    Stream::Meta => self.undecryptable_journal = Some(record.datafile),
                }
            }
        }
    }

    /// Returns the state that the mirror must get.
    pub(super) fn state(&self) -> MirrorState {
        MirrorState {
            unrecorded: self.unrecorded,
            ..MirrorState::of(&self.datafiles)
        }
    }

    fn set_volume(&mut self, volume: Volume) {
        if volume.head != self.volume.head {
            self.head_since = Instant::now();
        }
        self.volume = volume;
    }

    async fn list(&mut self, metad: &MetadClient) -> Result<WatchPosition, MetadError> {
        let (observing, observed) = metad.observed();
        let volume = observing.volume_by_id(self.volume.id).await?;
        self.set_volume(volume);
        let position = WatchPosition {
            index: observed.freshness().map_or(0, |fresh| fresh.applied),
            began_anew: metad.began_anew(),
            listed_at: Instant::now(),
            is_settled: self.head_since.elapsed() >= LIST_EVERY,
        };
        self.datafiles.clear();
        self.is_exact = true;
        loop {
            let after = self
                .datafiles
                .last()
                .map(|last| last.id)
                .unwrap_or_default();
            let page = metad
                .list_records(self.volume.id, None, after, PAGE_MAX)
                .await?;
            if page.is_empty() {
                return Ok(position);
            }
            self.datafiles.extend(page.iter().map(MirroredDatafile::of));
        }
    }

    /// Applies the changes from a position up to the present head. Returns `None` if the records must be listed again.
    async fn follow(
        &mut self,
        metad: &MetadClient,
        mut from: WatchPosition,
    ) -> Result<Option<WatchPosition>, MetadError> {
        let present = metad.volume_by_id(self.volume.id).await?;
        let time_ms = metad.clock().dating_ms();
        if present.epoch != self.volume.epoch || metad.began_anew() != from.began_anew {
            return Ok(None);
        }
        let mut changes = ChangedRecords::new();
        if present.head != self.volume.head {
            let watching = self.watch_until(metad, from.index, present.head, &mut changes);
            let Ok(Ok(index)) = timeout(WATCH_TIME_MAX, watching).await else {
                return Ok(None);
            };
            if metad.began_anew() != from.began_anew {
                return Ok(None);
            }
            self.is_exact = false;
            from.index = index;
            from.is_settled = false;
        }
        apply(&mut self.datafiles, &changes, present.head);
        let ends = [present.head.recover_from, present.head.datafile];
        self.set_volume(present);
        self.time_ms = time_ms;
        Ok((self.is_empty() || ends.into_iter().all(|id| self.has(id))).then_some(from))
    }

    fn has(&self, id: DatafileId) -> bool {
        self.datafiles
            .binary_search_by_key(&id, |datafile| datafile.id)
            .is_ok()
    }

    /// Collects the changes after an index, and returns the index at which the volume has got `head`.
    async fn watch_until(
        &self,
        metad: &MetadClient,
        after: u64,
        head: Head,
        changed: &mut ChangedRecords,
    ) -> Result<u64, MetadError> {
        let id = self.volume.id;
        let mut watch = metad.watch(WatchRequest {
            records: true,
            ..WatchRequest::volume_only(id, Some(after))
        });
        // A record that is new to us, although it was changed before, is probably one that only retention holds.
        let mut doubtful = BTreeSet::new();
        loop {
            let ended = || MetadError::Unreachable("the watch has ended".to_owned());
            let WatchEvent::Changes { index, changes } = watch.next().await.ok_or_else(ended)??
            else {
                continue;
            };
            let mut is_reached = false;
            for change in changes {
                match change {
                    Change::Record(record) => {
                        let datafile = record.datafile;
                        if record.version == 0
                            || changed.contains_key(&datafile)
                            || self.has(datafile)
                        {
                            changed.insert(datafile, Some(MirroredDatafile::of(&record)));
                        } else {
                            doubtful.insert(datafile);
                        }
                    }
                    Change::RecordRemoved { datafile, .. } => drop(changed.insert(datafile, None)),
                    Change::Volume(volume) => is_reached |= volume.head == head,
                    Change::VolumeRemoved(_) | Change::Backend(_) | Change::Settings(_) => {}
                }
            }
            if is_reached {
                let present = metad.records(id, &Vec::from_iter(doubtful)).await?;
                changed.extend(
                    present
                        .iter()
                        .map(|record| (record.datafile, Some(MirroredDatafile::of(record)))),
                );
                return Ok(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_zstor::id::Epoch;

    #[test]
    fn changes_replace_records_and_only_the_journals_of_the_head_stay() {
        let named =
            |stream, id, bytes| MirroredDatafile::new(stream, DatafileId(id), Epoch(1), bytes);
        let data = |id| named(Stream::Data, id, 100);
        let meta = |id| named(Stream::Meta, id, 100);
        let mut datafiles = vec![data(1), meta(2), data(3), data(5), meta(6), meta(9)];
        let changes = ChangedRecords::from([
            (DatafileId(1), None),
            (DatafileId(3), Some(named(Stream::Data, 3, 200))),
            (DatafileId(4), Some(data(4))),
            (DatafileId(7), Some(meta(7))),
        ]);
        let head = Head {
            datafile: DatafileId(7),
            recover_from: DatafileId(6),
        };
        apply(&mut datafiles, &changes, head);
        assert_eq!(
            datafiles,
            [
                named(Stream::Data, 3, 200),
                data(4),
                data(5),
                meta(6),
                meta(7)
            ]
        );
    }
}
