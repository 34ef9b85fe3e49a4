//! The key-value store under the replicated state: what `apply` needs of it, and a version in memory for tests.
//!
//! Invariants: ranges are in key order; a batch becomes visible as a whole or not at all.

use super::changes::Changes;
use nix::errno::Errno;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The key of a row. Nearly all keys fit inline, so that comparing them needs no further memory access.
pub type RowKey = SmallVec<[u8; 40]>;

/// A key and its value.
pub type Pair = (RowKey, Vec<u8>);

/// A key and its new value. `None`: deleted.
pub type Changed = (RowKey, Option<Vec<u8>>);

/// Changes by key, as a store takes them. `None` deletes.
pub type Batch = BTreeMap<RowKey, Option<Vec<u8>>>;

/// The local store failed. This is never the refusal of a command.
#[derive(Debug, thiserror::Error)]
pub enum KvError {
    /// The disk could not be read or written.
    #[error("state store: {0}")]
    Io(#[from] std::io::Error),
    /// The database failed for another reason.
    #[error("state store: {0}")]
    Store(String),
    /// The state was replaced by a newer snapshot while it was being copied.
    #[error("the state was replaced while it was being copied")]
    Replaced,
    /// The store's pages do not verify or contradict each other.
    #[error("the state store is damaged: {0}")]
    Damaged(String),
    /// The store has the format of an older version. It is converted when the node starts.
    #[error("the state store has the old format 1, which is converted when this node starts")]
    OldFormat,
    /// The store was written by a newer version.
    #[error(
        "the state store has format {found}, but this version of metad knows formats up to {known}: run the newer \
         version on this node, or recreate the node from its peers"
    )]
    NewerFormat {
        /// The format of the store.
        found: u32,
        /// The newest format that this version knows.
        known: u32,
    },
    /// A row does not decode: the state is damaged, or a newer version wrote it.
    #[error("state row {key} does not decode ({reason}): restore this node from its peers")]
    Row {
        /// The key in hexadecimal.
        key: String,
        /// Why the row does not decode.
        reason: String,
    },
}

const CHANGED_IN_MEMORY: &str = "a row has changed in memory";

impl KvError {
    pub(super) fn changed_in_memory() -> Self {
        Self::Damaged(CHANGED_IN_MEMORY.to_owned())
    }

    /// Whether the damage is only in memory.
    #[doc(hidden)]
    pub fn is_memory_error(&self) -> bool {
        matches!(self, Self::Damaged(text) if text == CHANGED_IN_MEMORY)
    }

    /// Converts an error of a read: data that the disk cannot return is lost, so `EIO` counts as damage.
    #[must_use]
    pub fn of_read(self) -> Self {
        match self {
            Self::Io(error) if error.raw_os_error() == Some(Errno::EIO as i32) => Self::Damaged(
                format!("the disk cannot read back what was written: {error}"),
            ),
            other => other,
        }
    }

    /// Whether stored data is no longer as it was written.
    pub fn is_rot(&self) -> bool {
        matches!(self, Self::Damaged(_))
    }
}

/// The reads that `apply` needs.
pub trait Kv {
    /// Calls `read` with the value of a key, and returns whether the key has a value.
    ///
    /// Every store must implement this method. The default serves only stores that implement its former name instead.
    #[expect(
        deprecated,
        reason = "stores written for the first release implement only `look`"
    )]
    fn read_with(&self, key: &[u8], read: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        self.look(key, read)
    }

    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let mut found = None;
        self.read_with(key, &mut |value| found = Some(value.to_vec()))?;
        Ok(found)
    }

    /// At most `max` pairs of `[from, until)`, in key order.
    fn range(&self, from: &[u8], until: &[u8], max: usize) -> Result<Vec<Pair>, KvError>;

    // This former name stays here, because a method of a trait cannot be defined in `compat.rs`.
    #[doc(hidden)]
    #[deprecated = "use `read_with`"]
    fn look(&self, key: &[u8], see: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        self.read_with(key, see)
    }
}

impl<T: Kv + ?Sized> Kv for &T {
    fn read_with(&self, key: &[u8], read: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        (**self).read_with(key, read)
    }

    fn range(&self, from: &[u8], until: &[u8], max: usize) -> Result<Vec<Pair>, KvError> {
        (**self).range(from, until, max)
    }
}

/// A store in memory, for tests and simulations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryKv {
    rows: BTreeMap<RowKey, Vec<u8>>,
}

impl MemoryKv {
    /// Writes the changed rows. A change without a value deletes its row.
    pub fn commit(&mut self, changes: impl IntoIterator<Item = Changed>) {
        for (key, value) in changes {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
    }

    /// All rows, in key order.
    pub fn rows(&self) -> &BTreeMap<RowKey, Vec<u8>> {
        &self.rows
    }
}

impl Kv for MemoryKv {
    fn read_with(&self, key: &[u8], read: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        Ok(self.rows.get(key).map(|value| read(value)).is_some())
    }

    fn range(&self, from: &[u8], until: &[u8], max: usize) -> Result<Vec<Pair>, KvError> {
        if from >= until {
            return Ok(Vec::new());
        }
        let pairs = self
            .rows
            .range::<[u8], _>((Bound::Included(from), Bound::Excluded(until)));
        let pairs = pairs.take(max);
        Ok(pairs.map(|(k, v)| (k.clone(), v.clone())).collect())
    }
}

/// The rows of `[from, until)`, at most `max`, with `layers` of changes (oldest first) applied over the `stored` rows.
/// `stored` returns the rows of the range one by one. The newest layer that has a key decides its value.
pub fn overlaid(
    layers: &[&Changes],
    mut stored: impl FnMut() -> Result<Option<Pair>, KvError>,
    (from, until): (&[u8], &[u8]),
    max: usize,
) -> Result<Vec<Pair>, KvError> {
    let mut found = Vec::new();
    if from >= until {
        return Ok(found);
    }
    let mut over: Vec<_> = layers
        .iter()
        .map(|layer| layer.rows_in(from, until).peekable())
        .collect();
    let mut below = None;
    let mut ended = false;
    while found.len() < max {
        if below.is_none() && !ended {
            below = stored()?;
            ended = below.is_none();
        }
        let heads = over.iter_mut().filter_map(|o| Some(&o.peek()?.0));
        let least = heads.min().cloned();
        let (key, mut value) = match (least, below.take()) {
            (None, None) => break,
            (None, Some((key, value))) => (key, Some(value)),
            (Some(key), None) => (key, None),
            (Some(least), Some((key, value))) if key <= least => (key, Some(value)),
            (Some(least), pair) => {
                below = pair;
                (least, None)
            }
        };
        for layer in &mut over {
            if let Some((_, newer)) = layer.next_if(|(k, _)| *k == key) {
                value.clone_from(&newer.value);
                newer.check(&key)?;
            }
        }
        found.extend(value.map(|value| (key, value)));
    }
    Ok(found)
}

/// The smallest key greater than `key`.
pub fn after(key: &[u8]) -> RowKey {
    let mut next = RowKey::from_slice(key);
    next.push(0);
    next
}

/// The end of the range of all keys that begin with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> RowKey {
    let mut end = RowKey::from_slice(prefix);
    while let Some(last) = end.last_mut() {
        if *last < u8::MAX {
            *last += 1;
            return end;
        }
        end.pop();
    }
    RowKey::from_elem(u8::MAX, prefix.len() + 64)
}
