//! Opens a state of a mirror. The state names its datafiles, so no search is needed, and only the lists and the ranges
//! that a read needs are downloaded.

pub(crate) mod earlier;
pub(crate) mod listed;
pub(crate) mod set;

use super::DiskError;
use super::contents::{CountedUses, DatafileSource};
use super::remark::StateRemark;
use super::volume::{DiskVolume, replay_chain};
use crate::salvage::chain::MetaSpan;
use crate::salvage::meta_file::{self, FetchedMeta, UnusableMeta};
use crate::scratch_table::ScratchError;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use qsfs_mirror::internal::{Mirror, MirrorError, MirrorState, MirroredDatafile, StateFile};
use qsfs_volume::internal::COUNTED_ID_MAX;
use qsfs_volume::recover::replay::MetaDatafile;
use qsfs_zstor::codec::{ChunkOpener, ObjectError, ObjectHeader, ObjectIds};
use qsfs_zstor::id::{DatafileId, Epoch, Salt, Stream};
use qsfs_zstor::key::VolumeKey;
use set::MirrorSet;
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::io::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// The first request for an object takes this many bytes, which is the header of a datafile of 64 MiB.
const FIRST_BYTES: u64 = 4_224;
/// The size of a header without any chunk.
const HEADER_BYTES_MIN: u64 = 120;
/// A journal is downloaded in ranges of this much plaintext.
const JOURNAL_RANGE_BYTES: u64 = 8 << 20;
const JOURNALS_AHEAD: usize = 8;
/// The number of open objects, and of lists, that stay in memory.
const CACHED_MAX: usize = 64;
/// After the target has failed, reads fail at once for this long. The requests were already repeated for minutes.
const OUTAGE_PAUSE: Duration = Duration::from_secs(30);

/// A mirror with the key of its volume.
struct MirrorReader {
    mirror: Mirror,
    key: VolumeKey,
    /// All objects. They are listed only if a state does not lead to a datafile, or to say which files are incomplete.
    stored: OnceCell<Vec<MirroredDatafile>>,
}

/// A mirror whose states can be opened.
pub struct VolumeMirror {
    reader: Arc<MirrorReader>,
    /// The mirrors that supply what this one has lost.
    others: MirrorSet,
    scratch: PathBuf,
}

/// An object whose header is authentic.
struct OpenObject {
    name: MirroredDatafile,
    header: ObjectHeader,
    opener: ChunkOpener,
}

/// What the first bytes of an object have given.
enum HeaderRead {
    Open(Box<OpenObject>),
    /// The header has this length.
    Longer(u64),
}

impl OpenObject {
    async fn open(
        mirror: &Mirror,
        key: &VolumeKey,
        name: MirroredDatafile,
    ) -> Result<Self, MirrorError> {
        let ids = ObjectIds {
            volume: mirror.volume,
            stream: name.stream(),
            datafile: name.id,
            epoch: name.epoch,
            salt: Salt::from_bytes([0; 16]),
        };
        let decode = |start: Bytes| match ObjectHeader::open(key, &start) {
            Ok((header, key)) if ObjectHeader::names(&ids, &start) => {
                Some(HeaderRead::Open(Box::new(Self {
                    name,
                    opener: ChunkOpener::new(&key, header.ids()),
                    header,
                })))
            }
            Err(ObjectError::Length { want, .. }) if want as u64 <= name.bytes() => {
                Some(HeaderRead::Longer(want as u64))
            }
            _ => None,
        };
        let mut bytes = FIRST_BYTES.min(name.bytes());
        let mut is_first = true;
        loop {
            bytes = match mirror.read_object(name, 0..bytes, &decode).await {
                Ok(HeaderRead::Open(object)) => return Ok(*object),
                Ok(HeaderRead::Longer(wanted)) => wanted,
                // An unreadable sector may lie behind the header.
                Err(MirrorError::Damaged(_)) if is_first => HEADER_BYTES_MIN.min(bytes),
                Err(error) => return Err(error),
            };
            is_first = false;
        }
    }

    /// Reads and decrypts a range of the plaintext, which must lie within it.
    async fn read(&self, mirror: &Mirror, range: Range<u64>) -> Result<Bytes, MirrorError> {
        let header = &self.header;
        if range.end > header.plain_bytes() {
            return Err(MirrorError::Damaged(self.name.path()));
        }
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let chunks = header.chunks_covering(range.clone());
        let decrypt = |mut cipher: Bytes| {
            let mut plain = Vec::with_capacity(
                chunks
                    .clone()
                    .map(|chunk| header.plain_bytes_of(chunk))
                    .sum(),
            );
            for chunk in chunks.clone() {
                let entry = header.entry(chunk);
                let stored = cipher.split_to(entry.cipher_bytes as usize).to_vec();
                plain.extend_from_slice(
                    &self
                        .opener
                        .open(chunk, entry, header.plain_bytes_of(chunk), stored)
                        .ok()?,
                );
            }
            Some(Bytes::from(plain))
        };
        let plain = mirror
            .read_object(self.name, header.object_range(chunks.clone()), decrypt)
            .await?;
        let first = u64::from(chunks.start) * u64::from(header.chunk_bytes());
        let at = |offset: u64| usize::try_from(offset - first).expect("the chunks are in memory");
        Ok(plain.slice(at(range.start)..at(range.end)))
    }
}

/// The values that were used last. Reads that need the same value wait for one download.
struct RecentValues<K, V>(Mutex<VecDeque<(K, Arc<OnceCell<V>>)>>);

impl<K: PartialEq, V> RecentValues<K, V> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    fn cell(&self, key: K) -> Arc<OnceCell<V>> {
        let mut recent = self.0.lock();
        let known = recent.iter().position(|(other, _)| *other == key);
        let cell = known
            .and_then(|at| recent.remove(at))
            .map(|(_, cell)| cell)
            .unwrap_or_default();
        recent.truncate(CACHED_MAX - 1);
        recent.push_front((key, Arc::clone(&cell)));
        cell
    }
}

/// The datafiles with the file contents of one state.
struct MirrorSource {
    reader: Arc<MirrorReader>,
    /// It is empty if the state comes from another source.
    state: MirrorState,
    /// By their position in the state. `None` stands for a lost list.
    lists: RecentValues<usize, Option<Vec<MirroredDatafile>>>,
    /// An error says why the object is lost.
    objects: RecentValues<DatafileId, Result<OpenObject, String>>,
    outage: Mutex<Option<(Instant, String)>>,
}

fn with_id(sorted: &[MirroredDatafile], id: DatafileId) -> impl Iterator<Item = &MirroredDatafile> {
    sorted[sorted.partition_point(|one| one.id < id)..]
        .iter()
        .take_while(move |one| one.id == id)
}

/// Returns the datafile with file contents that has this id. Of several, the one of the latest epoch is taken.
fn find_in(sorted: &[MirroredDatafile], id: DatafileId) -> Option<MirroredDatafile> {
    with_id(sorted, id)
        .filter(|one| one.stream() == Stream::Data && !one.is_partial())
        .last()
        .copied()
}

/// Separates the loss of one file from a failure of the whole target.
fn unless_outage<T>(outcome: Result<T, MirrorError>) -> Result<Result<T, String>, MirrorError> {
    match outcome {
        Err(error) if error.is_loss() => Ok(Err(error.to_string())),
        other => other.map(Ok),
    }
}

impl MirrorSource {
    fn new(reader: &Arc<MirrorReader>, state: MirrorState) -> Self {
        Self {
            reader: Arc::clone(reader),
            state,
            lists: RecentValues::new(),
            objects: RecentValues::new(),
            outage: Mutex::default(),
        }
    }

    async fn open(&self, id: DatafileId) -> Result<Result<OpenObject, String>, MirrorError> {
        let mut name = None;
        if let Some(at) = self
            .state
            .lists
            .partition_point(|list| list.first <= id)
            .checked_sub(1)
        {
            let cell = self.lists.cell(at);
            let read = || {
                async move {
                    unless_outage(self.reader.mirror.read_list(self.state.lists[at]).await)
                        .map(Result::ok)
                }
                .boxed()
            };
            name = match cell.get_or_try_init(read).await? {
                Some(list) => find_in(list, id),
                None => find_in(self.reader.stored().await?, id),
            };
        }
        let MirrorReader { mirror, key, .. } = &*self.reader;
        let named = match name {
            Some(name) => unless_outage(OpenObject::open(mirror, key, name).await)?,
            None => Err("this state of the mirror does not have it".to_owned()),
        };
        if named.is_ok() {
            return Ok(named);
        }
        // The mirror may have a part of the datafile, or one that a later writer has stored again. A counted id may
        // have other contents in another epoch.
        let fits = |other: &MirroredDatafile| {
            other.stream() == Stream::Data
                && Some(*other) != name
                && (id > COUNTED_ID_MAX || Some(other.twin()) == name)
        };
        let mut others: Vec<_> = with_id(self.reader.stored().await?, id)
            .copied()
            .filter(fits)
            .collect();
        others.sort_by_key(|other| (other.is_partial(), Reverse(other.bytes())));
        for other in others {
            if let Ok(object) = unless_outage(OpenObject::open(mirror, key, other).await)? {
                return Ok(Ok(object));
            }
        }
        Ok(named)
    }

    async fn try_read(
        &self,
        id: DatafileId,
        range: Range<u64>,
    ) -> Result<Result<Bytes, String>, MirrorError> {
        let cell = self.objects.cell(id);
        match cell.get_or_try_init(|| self.open(id).boxed()).await? {
            Ok(object) => unless_outage(object.read(&self.reader.mirror, range).await),
            Err(reason) => Ok(Err(reason.clone())),
        }
    }
}

#[async_trait]
impl DatafileSource for MirrorSource {
    async fn read(&self, datafile: DatafileId, range: Range<u64>) -> Result<Bytes, String> {
        let recent = self
            .outage
            .lock()
            .clone()
            .filter(|(since, _)| since.elapsed() < OUTAGE_PAUSE);
        if let Some((_, reason)) = recent {
            return Err(reason);
        }
        self.try_read(datafile, range)
            .await
            .unwrap_or_else(|error| {
                *self.outage.lock() = Some((Instant::now(), error.to_string()));
                Err(error.to_string())
            })
    }

    async fn list_stored(&self) -> Result<(), DiskError> {
        Ok(self.reader.stored().await.map(drop)?)
    }

    fn stored_bytes(&self, datafile: DatafileId) -> Result<u64, ScratchError> {
        let is_usable = datafile > COUNTED_ID_MAX || !self.state.journals.is_empty();
        let is_stored = self
            .reader
            .stored
            .get()
            .is_none_or(|stored| find_in(stored, datafile).is_some());
        Ok(if is_usable && is_stored { u64::MAX } else { 0 })
    }

    fn outage(&self) -> Option<String> {
        self.outage.lock().clone().map(|(_, reason)| reason)
    }
}

/// Why a journal of a state is of no use.
type JournalFault = (UnusableMeta, String);

impl VolumeMirror {
    /// Returns the newest journal of a state, and the epoch of its writer.
    pub async fn head_of(&self, file: StateFile) -> Result<(DatafileId, Epoch), DiskError> {
        let state = self.reader.mirror.read_state(file).await?;
        Ok(state
            .journals
            .last()
            .map(|head| (head.id, head.epoch))
            .unwrap_or_default())
    }

    /// Lists the states, the oldest first.
    pub async fn states(&self) -> Result<Vec<StateFile>, DiskError> {
        Ok(self.reader.mirror.states().await?)
    }

    /// Returns those of these states of which the mirror lacks an object.
    pub async fn incomplete_states(
        &self,
        states: &[StateFile],
    ) -> Result<BTreeSet<StateFile>, DiskError> {
        let stored = self.reader.stored().await?;
        Ok(self.reader.mirror.incomplete_states(states, stored).await?)
    }

    /// Builds the namespace of the last one of these states. If its file is lost, an earlier state is taken, with a
    /// remark. A state that was opened before must have been dropped. Blocks.
    pub async fn open_state(
        &self,
        states: &[StateFile],
        hide_snapshots: bool,
    ) -> Result<(DiskVolume, StateFile), DiskError> {
        let mut lost = None;
        for &file in states.iter().rev() {
            match self.reader.mirror.read_state(file).await {
                Ok(state) => {
                    let remarks = lost
                        .iter()
                        .map(|error: &MirrorError| StateRemark::ReplayFailed(error.to_string()));
                    let remarks = remarks.collect();
                    return Ok((self.open_read(state, remarks, hide_snapshots).await?, file));
                }
                Err(error) if error.is_loss() => lost = lost.or(Some(error)),
                Err(error) => return Err(error.into()),
            }
        }
        Err(lost.map_or(DiskError::EmptyMirror, DiskError::from))
    }

    async fn open_read(
        &self,
        state: MirrorState,
        mut remarks: Vec<StateRemark>,
        hide_snapshots: bool,
    ) -> Result<DiskVolume, DiskError> {
        let fetch = |name: MirroredDatafile| self.fetch_journal(name).boxed();
        let mut fetched = stream::iter(state.journals.clone())
            .map(fetch)
            .buffered(JOURNALS_AHEAD)
            .boxed();
        let mut chain: Vec<(MetaSpan, MetaDatafile)> = Vec::new();
        let mut beyond_gap = Vec::new();
        let mut fault = None;
        while let Some(journal) = fetched.next().await {
            let next = chain.last().map(|(span, _)| span.last + 1);
            match journal? {
                // A checkpoint replaces all that precedes it.
                Ok((span, file)) if span.first.is_none() => {
                    chain = vec![(span, file)];
                    beyond_gap.clear();
                    fault = None;
                }
                // A lost checkpoint leaves no gap if the state still has the journals before it.
                Ok(journal) if fault.is_none() || journal.0.first == next => {
                    chain.push(journal);
                    fault = None;
                }
                Ok(journal) => beyond_gap.push(journal),
                Err(found) => fault = fault.or(Some(found)),
            }
        }
        let head = chain.last().map(|(span, _)| (span.id, span.epoch));
        if !matches!(fault, Some((UnusableMeta::Incomplete, _))) {
            beyond_gap.clear();
        }
        match (head, fault) {
            (None, Some((UnusableMeta::Incomplete, reason))) => {
                // An older state of another mirror has more files than the journals after a lost checkpoint.
                if beyond_gap.is_empty() || !self.others.0.is_empty() {
                    return Err(DiskError::MirrorJournal(reason));
                }
                remarks.push(StateRemark::MirrorJournalLost(reason));
            }
            (_, Some((UnusableMeta::Incomplete, reason))) if !beyond_gap.is_empty() => {
                remarks.push(StateRemark::MirrorJournalLost(reason));
            }
            (None, Some((reason, _))) => return Err(DiskError::Journal(reason)),
            (_, Some((UnusableMeta::Incomplete, reason))) => {
                remarks.push(StateRemark::ReplayFailed(reason))
            }
            (_, Some((reason, _))) => remarks.push(StateRemark::NewerJournals { count: 1, reason }),
            (_, None) => {}
        }
        let mut replayed = replay_chain(&self.scratch, chain)?;
        if replayed.pass_gaps(&self.scratch, &beyond_gap, None)? {
            remarks.push(StateRemark::GapsPassed { exact: None });
        }
        let source = MirrorSource::new(&self.reader, state);
        replayed.finish(
            |_: CountedUses| self.others.behind(Box::new(source)),
            head.unwrap_or_default(),
            remarks,
            hide_snapshots,
        )
    }

    /// Decrypts a journal or a checkpoint into the scratch directory.
    async fn fetch_journal(
        &self,
        name: MirroredDatafile,
    ) -> Result<Result<(MetaSpan, MetaDatafile), JournalFault>, DiskError> {
        let file = MetaDatafile {
            id: name.id,
            path: self.scratch.join(format!("journal-{name}")),
        };
        let readers = std::iter::once(&self.reader).chain(&self.others.0);
        let copies = readers
            .flat_map(|reader| name.copies().map(move |copy| (&**reader, copy)))
            .collect();
        Ok(fetch_any(copies, &file)
            .await?
            .map(|(span, _)| (span, file)))
    }
}

/// Decrypts the first usable copy of a journal or a checkpoint. A failed request counts only if there is none, because
/// some servers fail every request for a damaged file.
async fn fetch_any(
    copies: Vec<(&MirrorReader, MirroredDatafile)>,
    file: &MetaDatafile,
) -> Result<Result<FetchedMeta, JournalFault>, DiskError> {
    let mut outage = None;
    let mut fault = None;
    for (reader, name) in copies {
        match reader.fetch_copy(name, file).await {
            Ok(Err((UnusableMeta::Incomplete, reason))) => fault = fault.or(Some(reason)),
            Err(error @ DiskError::Mirror(_)) => outage = outage.or(Some(error)),
            other => return other,
        }
    }
    outage.map_or(
        Ok(Err((UnusableMeta::Incomplete, fault.unwrap_or_default()))),
        Err,
    )
}

impl MirrorReader {
    async fn stored(&self) -> Result<&Vec<MirroredDatafile>, MirrorError> {
        self.stored
            .get_or_try_init(|| self.mirror.objects().boxed())
            .await
    }

    /// Decrypts a journal or a checkpoint from one of its files.
    async fn fetch_copy(
        &self,
        name: MirroredDatafile,
        file: &MetaDatafile,
    ) -> Result<Result<FetchedMeta, JournalFault>, DiskError> {
        let object = match OpenObject::open(&self.mirror, &self.key, name).await {
            // If the file has the right hash, its header is not damaged.
            Err(MirrorError::Damaged(path)) if self.mirror.is_intact(name).await? => {
                return Ok(Err((UnusableMeta::OtherKey, path)));
            }
            Err(error) if error.is_loss() => {
                return Ok(Err((UnusableMeta::Incomplete, error.to_string())));
            }
            opened => opened?,
        };
        let mut out =
            std::fs::File::create(&file.path).map_err(DiskError::io("create", &file.path))?;
        let mut at = 0;
        while at < object.header.plain_bytes() {
            let end = object.header.plain_bytes().min(at + JOURNAL_RANGE_BYTES);
            match unless_outage(object.read(&self.mirror, at..end).await)? {
                Ok(plain) => out
                    .write_all(&plain)
                    .map_err(DiskError::io("write", &file.path))?,
                Err(reason) => return Ok(Err((UnusableMeta::Incomplete, reason))),
            }
            at = end;
        }
        Ok(meta_file::inspect(file, name.epoch).map_err(|reason| (reason, String::new())))
    }
}
