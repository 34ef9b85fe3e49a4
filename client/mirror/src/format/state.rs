//! States, and the lists of their datafiles. Both are text, and their names hold the hashes of their contents.
//!
//! A list ends where the id of a datafile says so. A change of the volume therefore changes only the lists around it,
//! and all other lists are shared with the earlier states. No state depends on another one.

use super::object::{MirroredDatafile, inverted};
use super::{LISTS_DIR, STATES_DIR};
use bytes::Bytes;
use chrono::{DateTime, NaiveDateTime};
use qsfs_proto::api::Volume;
use qsfs_zstor::id::{DatafileId, Stream};
use std::fmt::{self, Write as _};

const STATE_VERSION: u32 = 1;
const HEADING: &str = "QSFS mirror state, version ";
const SPARE_PREFIX: &str = "spare-";
const TIME_PATTERN: &str = "%Y%m%dT%H%M%SZ";
/// Maximum number of datafiles in a list. The average is 1,024.
const LIST_DATAFILES_MAX: usize = 8_192;

/// The first 16 bytes of the BLAKE3 hash of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TextHash(u128);

impl TextHash {
    pub(crate) fn of(text: &[u8]) -> Self {
        let mut first = [0; 16];
        first.copy_from_slice(&blake3::hash(text).as_bytes()[..16]);
        Self(u128::from_be_bytes(first))
    }

    fn parse(text: &str) -> Option<Self> {
        let parsed = Self(u128::from_str_radix(text, 16).ok()?);
        (parsed.to_string() == text).then_some(parsed)
    }

    /// Returns the path of the list with this hash.
    pub(crate) fn list_path(self) -> String {
        format!("{LISTS_DIR}/{self}")
    }

    /// Returns the list of which this path is a copy.
    pub(crate) fn parse_list_path(path: &str) -> Option<(Self, TextCopy)> {
        let (name, copy) = TextCopy::of_name(path.strip_prefix(LISTS_DIR)?.strip_prefix('/')?);
        Some((Self::parse(name)?, copy))
    }
}

impl fmt::Display for TextHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// What the name of a state says. States sort from the oldest to the newest, whatever the clocks have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateFile {
    /// One more than the highest number that the copier has found. Two copiers may choose the same.
    pub number: u64,
    /// When the volume was in this state, by the cluster's clock, in ms since the epoch. It is a whole second.
    pub time_ms: u64,
    /// The bytes of all its objects.
    pub bytes: u64,
    pub(crate) hash: TextHash,
}

impl StateFile {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('-');
        let number = parts.next()?.parse().ok()?;
        let time = NaiveDateTime::parse_from_str(parts.next()?, TIME_PATTERN).ok()?;
        let parsed = Self {
            number,
            time_ms: u64::try_from(time.and_utc().timestamp_millis()).ok()?,
            bytes: parts.next()?.parse().ok()?,
            hash: TextHash::parse(parts.next()?)?,
        };
        (parsed.to_string() == name).then_some(parsed)
    }

    pub(crate) fn path(&self) -> String {
        format!("{STATES_DIR}/{self}")
    }
}

/// One of the two files of a state or of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TextCopy {
    Original,
    Spare,
}

impl TextCopy {
    pub(crate) const BOTH: [Self; 2] = [Self::Original, Self::Spare];

    pub(crate) fn path(self, state: StateFile) -> String {
        match self {
            Self::Original => state.path(),
            Self::Spare => format!("{STATES_DIR}/{SPARE_PREFIX}{state}"),
        }
    }

    pub(crate) fn list_path(self, hash: TextHash) -> String {
        match self {
            Self::Original => hash.list_path(),
            Self::Spare => format!("{LISTS_DIR}/{SPARE_PREFIX}{hash}"),
        }
    }

    /// Returns the name of the original, and which copy has this name.
    fn of_name(name: &str) -> (&str, Self) {
        let rest = name.strip_prefix(SPARE_PREFIX);
        rest.map_or((name, Self::Original), |rest| (rest, Self::Spare))
    }

    pub(crate) fn parse(name: &str) -> Option<(StateFile, Self)> {
        let (name, copy) = Self::of_name(name);
        Some((StateFile::parse(name)?, copy))
    }

    /// Turns a text into the bytes of this file, or back.
    pub(crate) fn convert(self, bytes: Bytes) -> Bytes {
        match self {
            Self::Original => bytes,
            Self::Spare => inverted(&bytes),
        }
    }
}

impl fmt::Display for StateFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = DateTime::from_timestamp_millis(self.time_ms.cast_signed()).unwrap_or_default();
        write!(
            f,
            "{:08}-{}-{}-{}",
            self.number,
            time.format(TIME_PATTERN),
            self.bytes,
            self.hash
        )
    }
}

/// Refers to the list with the datafiles of a state from one id on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatafileList {
    /// The lowest id in the list.
    pub first: DatafileId,
    pub(crate) hash: TextHash,
}

/// The datafiles of a state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MirrorState {
    /// The journals and checkpoints in the order of their ids. The last one is the head.
    pub journals: Vec<MirroredDatafile>,
    /// The lists of the datafiles with file contents, in the order of their ids.
    pub lists: Vec<DatafileList>,
    /// The number of datafiles that the files use, and that no list can name because they have no record.
    pub unrecorded: u64,
}

/// Cuts datafiles, which are in the order of their ids, into lists. Returns each list with its text.
pub(crate) fn lists_of(
    datafiles: &[MirroredDatafile],
) -> impl Iterator<Item = (DatafileList, String)> {
    // Multiplying by this odd number spreads consecutive ids, so one id in 1,024 has the upper ten bits clear.
    let ends_list =
        |datafile: &MirroredDatafile| datafile.id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 54 == 0;
    let runs = datafiles.split_inclusive(ends_list);
    runs.flat_map(|run| run.chunks(LIST_DATAFILES_MAX))
        .filter_map(|run| {
            let mut data = run
                .iter()
                .filter(|datafile| datafile.stream() == Stream::Data)
                .peekable();
            let first = data.peek()?.id;
            let mut text = String::new();
            for datafile in data {
                let _ = writeln!(text, "{datafile}");
            }
            let hash = TextHash::of(text.as_bytes());
            Some((DatafileList { first, hash }, text))
        })
}

pub(crate) fn parse_list(text: &[u8]) -> Option<Vec<MirroredDatafile>> {
    str::from_utf8(text)
        .ok()?
        .lines()
        .map(MirroredDatafile::parse)
        .collect()
}

impl MirrorState {
    /// Returns the state that consists of these datafiles, which are in the order of their ids.
    pub(crate) fn of(datafiles: &[MirroredDatafile]) -> Self {
        let journals = datafiles
            .iter()
            .filter(|datafile| datafile.stream() == Stream::Meta);
        Self {
            journals: journals.copied().collect(),
            lists: lists_of(datafiles).map(|(list, _)| list).collect(),
            unrecorded: 0,
        }
    }

    pub(crate) fn head(&self) -> DatafileId {
        self.journals.last().map(|head| head.id).unwrap_or_default()
    }

    pub(crate) fn encode(&self, volume: &Volume) -> String {
        let mut text = format!(
            "{HEADING}{STATE_VERSION}\nvolume {}\nvolume-id {}\nkey-id {}\n",
            volume.name, volume.id, volume.key_id
        );
        for journal in &self.journals {
            let _ = writeln!(text, "journal {journal}");
        }
        for list in &self.lists {
            let _ = writeln!(text, "list {:016x} {}", list.first.0, list.hash);
        }
        if self.unrecorded > 0 {
            let _ = writeln!(text, "unrecorded {}", self.unrecorded);
        }
        text
    }

    /// Returns `None` for a text of another version. Lines of unknown kinds are ignored.
    pub(crate) fn decode(text: &[u8]) -> Option<Self> {
        let mut lines = str::from_utf8(text).ok()?.lines();
        if lines.next()?.strip_prefix(HEADING)?.parse() != Ok(STATE_VERSION) {
            return None;
        }
        let mut state = Self::default();
        for line in lines {
            match line.split_once(' ') {
                Some(("journal", name)) => state.journals.push(MirroredDatafile::parse(name)?),
                Some(("list", rest)) => {
                    let (first, hash) = rest.split_once(' ')?;
                    state.lists.push(DatafileList {
                        first: DatafileId(u64::from_str_radix(first, 16).ok()?),
                        hash: TextHash::parse(hash)?,
                    });
                }
                Some(("unrecorded", count)) => state.unrecorded = count.parse().ok()?,
                _ => {}
            }
        }
        (!state.journals.is_empty()).then_some(state)
    }
}
