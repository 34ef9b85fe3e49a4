//! Lists the datafiles of a state of a mirror, without reading the names of its files.

use super::{OpenObject, VolumeMirror, unless_outage};
use crate::disks::DiskError;
use crate::salvage::meta_file::UnusableMeta;
use qsfs_mirror::internal::{DatafileList, MirroredDatafile, StateFile};
use qsfs_proto::api::Head;
use qsfs_zstor::id::{DatafileId, Epoch, Stream, VolumeId};

/// The datafiles of a state.
pub struct ListedState {
    pub(crate) volume: VolumeId,
    pub(crate) head: Head,
    /// All datafiles, in the order of their ids.
    pub(crate) datafiles: Vec<MirroredDatafile>,
    /// The number of further datafiles that the volume had lost before this state was copied.
    pub unrecorded: u64,
    /// Whether a list is lost, and the stored objects do not add up to the state. Some may be missing then.
    pub is_doubtful: bool,
}

impl ListedState {
    /// Returns the epoch of the last writer of the state.
    pub fn epoch(&self) -> Epoch {
        self.datafiles
            .iter()
            .map(|name| name.epoch)
            .max()
            .unwrap_or_default()
    }
}

impl VolumeMirror {
    /// Reads a state and its lists. Fails if the key does not open its newest journal.
    pub async fn list_state(&self, file: StateFile) -> Result<ListedState, DiskError> {
        let state = self.reader.mirror.read_state(file).await?;
        let (Some(first), Some(last)) = (state.journals.first(), state.journals.last()) else {
            return Err(DiskError::EmptyMirror);
        };
        self.check_key(*last).await?;
        let mut datafiles = state.journals.clone();
        for (at, list) in state.lists.iter().enumerate() {
            let end = state
                .lists
                .get(at + 1)
                .map_or(DatafileId(u64::MAX), |next| next.first);
            datafiles.extend(self.read_list(*list, end).await?);
        }
        // Of several objects with one id, a reader takes that of the latest epoch.
        datafiles.sort_unstable_by_key(|name| {
            (
                name.id,
                name.stream() == Stream::Data,
                std::cmp::Reverse(name.epoch),
            )
        });
        datafiles.dedup_by_key(|name| name.id);
        datafiles.shrink_to_fit();
        Ok(ListedState {
            volume: self.reader.mirror.volume,
            head: Head {
                datafile: last.id,
                recover_from: first.id,
            },
            unrecorded: state.unrecorded,
            is_doubtful: datafiles.iter().map(|name| name.bytes()).sum::<u64>() != file.bytes,
            datafiles,
        })
    }

    async fn check_key(&self, journal: MirroredDatafile) -> Result<(), DiskError> {
        let (mirror, key) = (&self.reader.mirror, &self.reader.key);
        for copy in journal.copies() {
            if unless_outage(OpenObject::open(mirror, key, copy).await)?.is_ok() {
                break;
            }
            if mirror.is_intact(copy).await? {
                return Err(DiskError::Journal(UnusableMeta::OtherKey));
            }
        }
        Ok(())
    }

    /// A lost list is replaced by the stored objects before the id `end`. The first writer releases those that no file
    /// uses.
    async fn read_list(
        &self,
        list: DatafileList,
        end: DatafileId,
    ) -> Result<Vec<MirroredDatafile>, DiskError> {
        let readers = || std::iter::once(&self.reader).chain(&self.others.0);
        for reader in readers() {
            if let Ok(names) = unless_outage(reader.mirror.read_list(list).await)? {
                return Ok(names);
            }
        }
        let is_listed = |name: &&MirroredDatafile| {
            name.stream() == Stream::Data
                && !name.is_partial()
                && (list.first..end).contains(&name.id)
        };
        let mut names = Vec::new();
        for reader in readers() {
            names.extend(reader.stored().await?.iter().filter(is_listed));
        }
        Ok(names)
    }
}
