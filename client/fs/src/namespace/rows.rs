//! Keys and values of the namespace's rows.
//!
//! All rows are in one ordered key space. The first byte of a key is the type of the row. Numbers in keys are
//! big-endian, so that keys are in numeric order. Values are `postcard | version (1 byte)`; the version of the meta row
//! is that of the volume, see `operation.rs`.
//!
//! ```text
//! i <ino:8>                 inode
//! d <parent:8> <name>       name -> inode, type, cookie
//! c <parent:8> <cookie:8>   the same entry ordered by cookie, for readdir
//! e <ino:8> <offset:8>      extent that starts at this offset of the file
//! t <name>                  number of the snapshot with this name
//! u <directory:8>           usage of the quota
//! x <ino:8> <name>          extended attribute (raw value)
//! o <ino:8>                 orphan: an inode without a name, which may be open
//! k                         which snapshots are made and kept by the schedule
//! l <datafile:8>            live bytes of a data datafile
//! m                         applied sequence, next inode number, number of inodes, clock, pending cut
//! n                         number of the newest snapshot
//! n <snapshot:8>            snapshot
//! h <key> 0 <snapshot:8>    row that this snapshot needs and that has changed since (`history.rs`)
//! j <snapshot:8> <key>      list of these rows by snapshot
//! p <ino:8>                 directory whose quota the inode counts towards
//! q <directory:8>           quota
//! r                         a return to a snapshot that is not finished
//! s <datafile:8>            bytes of a data datafile that extents in `h` rows refer to
//! g <snapshot:8>            hold on a snapshot
//! v                         name of the hidden directory with the snapshots
//! w <mount:8>               shared mount (`members.rs`)
//! a <mount:8> <slot:1>      number and result of the last call of a shared mount in this slot
//! b                         the trees that shared mounts own (`owners.rs`)
//! y                         term of the newest writer (`terms.rs`)
//! ```

use super::members::MountId;
use super::operation::{FORMAT_FIRST, Ino, QuotaLimits, RECORD_VERSION, Time};
use fjall::Slice;
use qsfs_zstor::id::DatafileId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Version byte of row values.
const ROW_VERSION: u8 = 1;

/// The `mode` of an inode row has the flags of `chattr` above the 16 bits of `st_mode`.
const FLAGS_SHIFT: u32 = 16;

/// Key of the meta row.
pub(super) const META_KEY: &[u8] = b"m";

/// Key of the row with the number of the newest snapshot.
pub(super) const SNAPSHOT_COUNTER_KEY: &[u8] = b"n";

/// Key of the row with the rule for scheduled snapshots.
pub(super) const KEEP_RULE_KEY: &[u8] = b"k";

/// Key of the row that records the progress of an unfinished restore.
pub(super) const RESTORE_KEY: &[u8] = b"r";

/// Key of the row with the name of the hidden directory that shows the snapshots.
pub(super) const SNAPSHOT_DIRECTORY_KEY: &[u8] = b"v";

/// Key of the row with the trees that shared mounts own.
pub(super) const OWNERS_KEY: &[u8] = b"b";

/// Key of the term of the newest writer.
pub(super) const TERM_KEY: &[u8] = b"y";

/// A row cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("row {key} does not decode: {reason}")]
pub struct RowError {
    pub(super) key: String,
    pub(super) reason: String,
}

/// Attributes of an inode (row `i`), without its names and contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inode {
    /// `st_mode` in the lower 16 bits, and the flags of `chattr` above them. Use the methods below to access either
    /// part.
    pub(super) mode: u32,
    pub(super) nlink: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) rdev: u32,
    pub(super) size: u64,
    /// Total length of the extents.
    pub(super) allocated: u64,
    pub(super) atime: Time,
    pub(super) mtime: Time,
    pub(super) ctime: Time,
    pub(super) btime: Time,
    /// Parent of a directory; the root is its own parent. 0 for other inodes.
    pub(super) parent: u64,
    /// Number of entries of a directory, so that no scan is needed to check whether it is empty.
    pub(super) entries: u64,
    /// Start of the last extent, if known, so that appending needs no search.
    pub(super) tail: Option<u64>,
    /// Number of extended attributes.
    pub(super) xattrs: u32,
    /// Symlink target.
    pub(super) target: Vec<u8>,
}

impl Inode {
    /// A new inode with one name and without contents.
    pub(super) fn new(mode: u32, (uid, gid): (u32, u32), time: Time) -> Self {
        Self {
            mode: mode & u32::from(u16::MAX),
            nlink: 1,
            uid,
            gid,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            parent: 0,
            entries: 0,
            tail: None,
            xattrs: 0,
            target: Vec::new(),
        }
    }

    /// Returns `st_mode`, without the flags.
    pub(super) fn mode(&self) -> u32 {
        self.mode & u32::from(u16::MAX)
    }

    pub(super) fn set_permissions(&mut self, permissions: u32) {
        self.mode = (self.mode & !0o7777) | (permissions & 0o7777);
    }

    /// Returns the flags of `chattr`, with the bit values of `FS_IOC_GETFLAGS`.
    pub(super) fn flags(&self) -> u32 {
        self.mode >> FLAGS_SHIFT
    }

    pub(super) fn set_flags(&mut self, flags: u32) {
        self.mode = self.mode() | (flags << FLAGS_SHIFT);
    }

    pub(super) fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    pub(super) fn is_dir(&self) -> bool {
        self.kind() == libc::S_IFDIR
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind() == libc::S_IFREG
    }
}

/// Directory entry by name (row `d`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Dirent {
    pub(super) ino: u64,
    /// The file type, as `S_IFMT` bits.
    pub(super) kind: u32,
    pub(super) cookie: u64,
}

/// Directory entry by cookie (row `c`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CookieEntry {
    pub(super) ino: u64,
    pub(super) kind: u32,
    pub(super) name: Vec<u8>,
}

/// Extent of a file (row `e`). Its offset in the file is in the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExtentRow {
    pub(super) datafile: u64,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

/// A snapshot (row `n`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotRow {
    pub(super) name: Vec<u8>,
    pub(super) created: Time,
    pub(super) sequence: u64,
    pub(super) next_ino: u64,
    pub(super) inodes: u64,
    /// Whether the schedule made the snapshot, and so may remove it.
    pub(super) scheduled: bool,
    /// Whether the snapshot was removed and only waits for its rows to be pruned.
    pub(super) removed: bool,
}

/// Quota of a directory (row `q`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct QuotaRow {
    pub(super) limits: QuotaLimits,
    /// Whether the contents that the directory had before it got the quota are still being counted.
    pub(super) counting: bool,
    /// Whether the quota was removed, although some inodes still refer to it.
    pub(super) removed: bool,
}

/// What is used of a quota (row `u`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct QuotaUsage {
    pub(super) bytes: u64,
    pub(super) files: u64,
}

/// A return to a snapshot that is not finished (row `r`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoreRow {
    pub(super) snapshot: u64,
    /// The snapshot that keeps the state from before the restore.
    pub(super) until: u64,
    /// Key of the `j` row with which the restore continues.
    pub(super) next: Vec<u8>,
}

/// Tells which rows can have existed when a snapshot was made. Inode numbers and cookies only grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SnapshotLimit {
    /// Number of the snapshot, or 0 if there is none.
    pub(super) number: u64,
    pub(super) next_ino: u64,
    pub(super) sequence: u64,
}

impl SnapshotLimit {
    /// Returns whether the row with this key can have existed when the snapshot was made. The key must belong to a row
    /// that describes a file.
    pub(super) fn may_have(&self, key: &[u8]) -> Result<bool, RowError> {
        Ok(number_in(key, 1)? < self.next_ino
            && (key[0] != b'c' || number_in(key, 9)? <= newest_cookie(self.sequence)))
    }
}

/// Returns the greatest cookie that the operations up to this sequence number can have assigned.
pub(super) const fn newest_cookie(sequence: u64) -> u64 {
    sequence * 4 + 3
}

/// State of the namespace (row `m`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MetaRow {
    pub(super) applied_sequence: u64,
    pub(super) next_ino: u64,
    pub(super) inodes: u64,
    pub(super) clock: Time,
    /// Format version of the volume: the highest version that any operation has needed.
    #[serde(skip)]
    pub(super) format: u8,
    /// The newest snapshot. It is not stored in this row, but read from the snapshot's row.
    #[serde(skip)]
    pub(super) latest: SnapshotLimit,
    /// Whether there may be quotas of directories.
    #[serde(skip)]
    pub(super) quotas: bool,
    #[serde(skip)]
    pub(super) pending_cut: Option<PendingCut>,
}

/// A range of a file whose extents an operation has removed, and whose rows are not deleted yet (`long_cuts.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingCut {
    pub(super) ino: Ino,
    pub(super) start: u64,
    pub(super) end: u64,
}

/// The version byte of a meta row with a pending cut. No checkpoint has such a row. An older program would show the
/// extents of the cut, so it must not decode the row, and then rebuilds its namespace.
const VERSION_WITH_CUT: u8 = u8::MAX;

impl MetaRow {
    pub(super) fn encode(&self) -> Slice {
        match self.pending_cut {
            None => encode_as(self, self.format),
            Some(cut) => encode_as(&(self, self.format, cut), VERSION_WITH_CUT),
        }
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, RowError> {
        match value.split_last() {
            Some((&VERSION_WITH_CUT, body)) => {
                let (meta, format, cut): (Self, u8, PendingCut) = postcard::from_bytes(body)
                    .map_err(|error| undecodable(META_KEY, error.to_string()))?;
                Ok(Self {
                    format,
                    pending_cut: Some(cut),
                    ..meta
                })
            }
            Some((&format, body)) if (FORMAT_FIRST..=RECORD_VERSION).contains(&format) => {
                let meta: Self = postcard::from_bytes(body)
                    .map_err(|error| undecodable(META_KEY, error.to_string()))?;
                Ok(Self { format, ..meta })
            }
            _ => decode(META_KEY, value),
        }
    }
}

fn encode_as<T: Serialize>(value: &T, version: u8) -> Slice {
    postcard::serialize_with_flavor(value, Vec::with_capacity(96))
        .map(|mut bytes: Vec<u8>| {
            bytes.push(version);
            bytes
        })
        .expect("writing plain data into a vector cannot fail")
        .into()
}

pub(super) fn undecodable(key: &[u8], reason: String) -> RowError {
    RowError {
        key: key.escape_ascii().to_string(),
        reason,
    }
}

pub(super) fn encode<T: Serialize>(value: &T) -> Slice {
    encode_as(value, ROW_VERSION)
}

pub(super) fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, RowError> {
    match value.split_last() {
        Some((&ROW_VERSION, body)) => {
            postcard::from_bytes(body).map_err(|error| undecodable(key, error.to_string()))
        }
        Some((version, _)) => Err(undecodable(key, format!("version {version}"))),
        None => Err(undecodable(key, "empty".into())),
    }
}

fn numbered(tag: u8, number: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(32);
    key.push(tag);
    key.extend_from_slice(&number.to_be_bytes());
    key
}

pub(super) fn inode_key(ino: Ino) -> Vec<u8> {
    numbered(b'i', ino.0)
}

pub(super) fn dirent_key(parent: Ino, name: &[u8]) -> Vec<u8> {
    let mut key = numbered(b'd', parent.0);
    key.extend_from_slice(name);
    key
}

pub(super) fn cookie_key(parent: Ino, cookie: u64) -> Vec<u8> {
    let mut key = numbered(b'c', parent.0);
    key.extend_from_slice(&cookie.to_be_bytes());
    key
}

pub(super) fn extent_key(ino: Ino, offset: u64) -> Vec<u8> {
    let mut key = numbered(b'e', ino.0);
    key.extend_from_slice(&offset.to_be_bytes());
    key
}

pub(super) fn xattr_key(ino: Ino, name: &[u8]) -> Vec<u8> {
    let mut key = numbered(b'x', ino.0);
    key.extend_from_slice(name);
    key
}

/// Returns the exclusive upper bound for a scan of the inode's extended attributes.
pub(super) fn xattr_end(ino: Ino) -> Vec<u8> {
    numbered(b'x', ino.0 + 1)
}

pub(super) fn orphan_key(ino: Ino) -> Vec<u8> {
    numbered(b'o', ino.0)
}

pub(super) fn live_key(datafile: DatafileId) -> Vec<u8> {
    numbered(b'l', datafile.0)
}

pub(super) fn snapshot_key(number: u64) -> Vec<u8> {
    numbered(b'n', number)
}

pub(super) fn hold_key(snapshot: u64) -> Vec<u8> {
    numbered(b'g', snapshot)
}

pub(super) fn snapshot_name_key(name: &[u8]) -> Vec<u8> {
    [b"t", name].concat()
}

/// Returns the key under which a former row is kept for a snapshot. Names contain no NUL, so all kept versions of one
/// key are adjacent, and keys keep their order.
pub(super) fn history_key(key: &[u8], snapshot: u64) -> Vec<u8> {
    let mut whole = Vec::with_capacity(key.len() + 10);
    whole.push(b'h');
    whole.extend_from_slice(key);
    whole.push(0);
    whole.extend_from_slice(&snapshot.to_be_bytes());
    whole
}

pub(super) fn list_key(snapshot: u64, key: &[u8]) -> Vec<u8> {
    let mut whole = numbered(b'j', snapshot);
    whole.extend_from_slice(key);
    whole
}

pub(super) fn member_key(ino: Ino) -> Vec<u8> {
    numbered(b'p', ino.0)
}

pub(super) fn quota_key(directory: Ino) -> Vec<u8> {
    numbered(b'q', directory.0)
}

pub(super) fn usage_key(directory: Ino) -> Vec<u8> {
    numbered(b'u', directory.0)
}

pub(super) fn mount_key(mount: MountId) -> Vec<u8> {
    numbered(b'w', mount.0)
}

pub(super) fn result_key(mount: MountId, slot: u8) -> Vec<u8> {
    let mut key = numbered(b'a', mount.0);
    key.push(slot);
    key
}

pub(super) fn held_key(datafile: DatafileId) -> Vec<u8> {
    numbered(b's', datafile.0)
}

/// Decodes the 8-byte number at byte `at` of a key. The first number is at byte 1, after the type, and the second is at
/// byte 9.
pub(super) fn number_in(key: &[u8], at: usize) -> Result<u64, RowError> {
    key.get(at..at + 8)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u64::from_be_bytes)
        .ok_or_else(|| undecodable(key, "key too short".into()))
}
