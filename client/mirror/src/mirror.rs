//! Reads the files of a mirror, and verifies all that can be verified without the key.

use crate::error::MirrorError;
use crate::format::catalog::Catalog;
use crate::format::object::{HASH_BYTES, MirroredDatafile};
use crate::format::state::{DatafileList, MirrorState, StateFile, TextCopy, TextHash, parse_list};
use crate::format::{LISTS_DIR, OBJECTS_DIR, README_FILE, STATES_DIR};
use crate::sent_parts::SentParts;
use crate::target::fault::FaultCause;
use crate::target::{Contents, MirrorPlace, Target, Uplink};
use bytes::Bytes;
use futures::future::{FutureExt, join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use qsfs_link::Limit;
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::codec::ObjectHeader;
use qsfs_zstor::id::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Wrong bytes are fetched this often, because a server may have damaged them only on their way.
const READ_ATTEMPTS: usize = 3;
/// One failure while other files are delivered proves nothing, because an outage may just have ended.
const WITHHELD_AFTER_FAILURES: u32 = 5;
const FAILURE_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// The number of states, and of lists, that are read at the same time.
const TEXTS_AHEAD: usize = 8;
/// An object is verified in ranges of this size.
const VERIFY_BYTES: u64 = 16 << 20;

/// The mirror of one volume.
pub struct Mirror {
    pub(crate) target: Box<dyn Target>,
    pub(crate) uplink: Arc<Uplink>,
    /// The volume that is mirrored.
    pub volume: VolumeId,
    /// The objects that the server has failed for, while it delivered other files.
    withheld: Mutex<BTreeSet<MirroredDatafile>>,
}

impl std::fmt::Debug for Mirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Mirror").field(&self.volume).finish()
    }
}

impl Mirror {
    /// Prepares the access, without a request.
    pub fn new(
        place: MirrorPlace,
        volume: VolumeId,
        upload_limit: Limit,
    ) -> Result<Self, MirrorError> {
        let uplink = Arc::new(Uplink::new(upload_limit));
        let target = place.open(volume, Arc::clone(&uplink))?;
        Ok(Self {
            target,
            uplink,
            volume,
            withheld: Mutex::default(),
        })
    }

    pub(crate) async fn catalog(&self) -> Result<Catalog, MirrorError> {
        let mut catalog = Catalog::default();
        self.target
            .list(STATES_DIR, &mut |file| {
                catalog.add(&file.path, file.stored_ms)
            })
            .await?;
        Ok(catalog)
    }

    /// Lists the states, the oldest first.
    pub async fn states(&self) -> Result<Vec<StateFile>, MirrorError> {
        Ok(self.catalog().await?.states.into_keys().collect())
    }

    /// Lists the objects that have the size in their name, in the order of their ids.
    pub async fn objects(&self) -> Result<Vec<MirroredDatafile>, MirrorError> {
        let mut objects = Vec::new();
        self.target
            .list(OBJECTS_DIR, &mut |file| {
                objects.extend(
                    MirroredDatafile::parse_path(&file.path)
                        .filter(|object| object.bytes() == file.bytes),
                );
            })
            .await?;
        objects.sort_unstable();
        objects.shrink_to_fit();
        Ok(objects)
    }

    /// Lists the files of the lists.
    pub(crate) async fn lists(&self) -> Result<BTreeSet<(TextHash, TextCopy)>, MirrorError> {
        let mut lists = BTreeSet::new();
        self.target
            .list(LISTS_DIR, &mut |file| {
                lists.extend(TextHash::parse_list_path(&file.path))
            })
            .await?;
        Ok(lists)
    }

    /// Reads a file or a range of it, until `accept` takes its bytes.
    async fn read<T>(
        &self,
        path: String,
        range: Option<Range<u64>>,
        accept: impl Fn(Bytes) -> Option<T>,
    ) -> Result<T, MirrorError> {
        for _ in 0..READ_ATTEMPTS {
            if let Some(accepted) = accept(self.target.get(&path, range.clone()).await?) {
                return Ok(accepted);
            }
        }
        Err(MirrorError::Damaged(path))
    }

    /// Returns the text of a state or of a list from one of its files.
    pub(crate) async fn read_copy(
        &self,
        path: String,
        hash: TextHash,
        copy: TextCopy,
    ) -> Result<Bytes, MirrorError> {
        let accept = |read| Some(copy.convert(read)).filter(|text| TextHash::of(text) == hash);
        self.read(path, None, accept).await
    }

    pub(crate) async fn put_copy(
        &self,
        path: &str,
        copy: TextCopy,
        text: Bytes,
    ) -> Result<(), MirrorError> {
        self.put_bytes(path, copy.convert(text)).await
    }

    /// The spare is tried after any error, because some servers fail a request for a damaged file.
    async fn read_text(
        &self,
        [original, spare]: [String; 2],
        hash: TextHash,
    ) -> Result<Bytes, MirrorError> {
        let first = match self.read_copy(original, hash, TextCopy::Original).await {
            Err(error) => error,
            read => return read,
        };
        let spare = self.read_copy(spare, hash, TextCopy::Spare).await;
        spare.map_err(|second| if second.is_loss() { first } else { second })
    }

    /// Reads a state from either of its files.
    pub async fn read_state(&self, file: StateFile) -> Result<MirrorState, MirrorError> {
        let paths = TextCopy::BOTH.map(|copy| copy.path(file));
        let text = self.read_text(paths, file.hash).await?;
        MirrorState::decode(&text).ok_or_else(|| MirrorError::NewerFormat(file.path()))
    }

    /// Reads a list of a state.
    pub async fn read_list(
        &self,
        list: DatafileList,
    ) -> Result<Vec<MirroredDatafile>, MirrorError> {
        self.read_list_named(list.hash).await
    }

    pub(crate) async fn read_list_named(
        &self,
        hash: TextHash,
    ) -> Result<Vec<MirroredDatafile>, MirrorError> {
        let paths = TextCopy::BOTH.map(|copy| copy.list_path(hash));
        let text = self.read_text(paths, hash).await?;
        parse_list(&text).ok_or_else(|| MirrorError::NewerFormat(hash.list_path()))
    }

    /// Returns the states that are lost, or that name an object which is not in `stored`, the result of
    /// [`Self::objects`]. Reads each state and each list once, and no object.
    pub async fn incomplete_states(
        &self,
        states: &[StateFile],
        stored: &[MirroredDatafile],
    ) -> Result<BTreeSet<StateFile>, MirrorError> {
        let lacks_any = |objects: &[MirroredDatafile]| {
            objects.iter().any(|object| {
                object
                    .copies()
                    .all(|copy| stored.binary_search(&copy).is_err())
            })
        };
        let read_state =
            |file: StateFile| async move { (file, self.read_state(file).await) }.boxed();
        let read_list =
            |hash: TextHash| async move { (hash, self.read_list_named(hash).await) }.boxed();
        // States are read in groups, because a request that is not polled while lists are read would time out.
        let groups = stream::iter(states.to_vec())
            .map(read_state)
            .chunks(TEXTS_AHEAD);
        let mut states = groups.then(join_all).flat_map(stream::iter).boxed();
        let mut has_gap = BTreeMap::new();
        let mut incomplete = BTreeSet::new();
        while let Some((file, state)) = states.next().await {
            if state.as_ref().is_err_and(MirrorError::is_loss) {
                incomplete.insert(file);
                continue;
            }
            let state = state?;
            let mut unread: Vec<_> = state.lists.iter().map(|list| list.hash).collect();
            unread.retain(|hash| !has_gap.contains_key(hash));
            let mut lists = stream::iter(unread)
                .map(read_list)
                .buffered(TEXTS_AHEAD)
                .boxed();
            while let Some((hash, list)) = lists.next().await {
                // A reader can do without a list.
                let is_lost = list.as_ref().is_err_and(MirrorError::is_loss);
                has_gap.insert(hash, !is_lost && lacks_any(&list?));
            }
            if state.unrecorded > 0
                || lacks_any(&state.journals)
                || state.lists.iter().any(|list| has_gap[&list.hash])
            {
                incomplete.insert(file);
            }
        }
        Ok(incomplete)
    }

    /// Reads a range of an object, and passes it to `open`, which authenticates it. If that returns `None`, the range
    /// is fetched again.
    pub async fn read_object<T>(
        &self,
        object: MirroredDatafile,
        range: Range<u64>,
        open: impl Fn(Bytes) -> Option<T>,
    ) -> Result<T, MirrorError> {
        let bytes = range.end - range.start;
        let accept =
            |read: Bytes| (read.len() as u64 == bytes).then(|| open(object.convert(read)))?;
        let mut failures = 0;
        let mut pauses = FAILURE_PAUSES;
        loop {
            let error = match self.read(object.path(), Some(range.clone()), &accept).await {
                Err(error) => error,
                read => return read,
            };
            match error.cause() {
                Some(FaultCause::Archived) => return Err(MirrorError::Withheld(Box::new(error))),
                Some(FaultCause::Failure) if self.delivers_others().await => failures += 1,
                _ => return Err(error),
            }
            // A reader tries a damaged object piece by piece, and must not wait that long for each.
            if failures == WITHHELD_AFTER_FAILURES || self.withheld.lock().contains(&object) {
                self.withheld.lock().insert(object);
                return Err(MirrorError::Withheld(Box::new(error)));
            }
            tokio::time::sleep(pauses.next_pause()).await;
        }
    }

    /// Whether the target answers a request for another file, so that there is no outage.
    async fn delivers_others(&self) -> bool {
        let read = self.target.get(README_FILE, None).await;
        read.err().is_none_or(|error| error.is_loss())
    }

    /// Downloads an object, and returns whether it is the one of its name, and has the hash with which it ends.
    pub async fn is_intact(&self, object: MirroredDatafile) -> Result<bool, MirrorError> {
        for _ in 0..READ_ATTEMPTS {
            match self.has_its_hash(object).await {
                Ok(false) => {}
                Err(error) if error.is_loss() => {
                    tracing::debug!(%error, "an object of the mirror cannot be read");
                    break;
                }
                other => return other,
            }
        }
        Ok(false)
    }

    async fn has_its_hash(&self, object: MirroredDatafile) -> Result<bool, MirrorError> {
        let mut parts = self.verified(object);
        loop {
            match parts.try_next().await {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(true),
                Err(MirrorError::Damaged(_)) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns an object and its hash in parts. If the object is damaged, an error takes the place of a part.
    pub(crate) fn verified(&self, object: MirroredDatafile) -> Contents<'_> {
        let mut hasher = blake3::Hasher::new();
        let mut stored_hash = Vec::new();
        let read = move |part: u64| async move {
            let range = part * VERIFY_BYTES..object.bytes().min((part + 1) * VERIFY_BYTES);
            (range.clone(), self.read_object(object, range, Some).await)
        };
        let verify = move |(range, read): (Range<u64>, Result<Bytes, MirrorError>)| {
            let read = read?;
            let hashed = usize::try_from((object.bytes() - HASH_BYTES).saturating_sub(range.start))
                .unwrap_or(usize::MAX);
            let (contents, hash) = read.split_at(hashed.min(read.len()));
            hasher.update(contents);
            stored_hash.extend_from_slice(hash);
            let is_other =
                range.start == 0 && !ObjectHeader::names(&object.ids(self.volume), &read);
            let differs =
                range.end == object.bytes() && hasher.finalize().as_bytes()[..] != stored_hash[..];
            match is_other || differs {
                true => Err(MirrorError::Damaged(object.path())),
                false => Ok(read),
            }
        };
        stream::iter(0..object.bytes().div_ceil(VERIFY_BYTES))
            .then(read)
            .map(verify)
            .boxed()
    }

    /// Stores a file of a datafile. `contents` are the object and its hash.
    pub(crate) async fn put_object(
        &self,
        object: MirroredDatafile,
        contents: Contents<'_>,
    ) -> Result<(), MirrorError> {
        self.withheld.lock().remove(&object);
        let sent = Mutex::new(SentParts::new(object));
        let file = contents
            .map_ok(move |part| object.convert(part))
            .inspect_ok(|part| sent.lock().add(part.clone()));
        self.target
            .put(&object.path(), object.bytes(), file.boxed())
            .await?;
        match sent.into_inner().have_their_hash() {
            true => Ok(()),
            false => Err(MirrorError::ChangedInMemory(object.path())),
        }
    }

    pub(crate) async fn put_text(&self, path: &str, text: String) -> Result<(), MirrorError> {
        self.put_bytes(path, text.into()).await
    }

    async fn put_bytes(&self, path: &str, file: Bytes) -> Result<(), MirrorError> {
        let bytes = file.len() as u64;
        self.target
            .put(path, bytes, stream::iter([Ok(file)]).boxed())
            .await
    }
}
