//! Keys and encoding of rows.
//!
//! A key is the byte of its table followed by fixed-width big-endian parts, so that keys sort like the objects that
//! they name. A value is a format byte followed by postcard.

use super::State;
use super::kv::{Kv, KvError, RowKey, prefix_end};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::RefCell;

/// Format byte at the start of every value.
pub const ROW_VERSION: u8 = 1;

/// Rows read at once when walking through a table.
pub const PAGE_ROWS: usize = 512;

/// Declares the tables together with a list of them, which therefore cannot lack one.
macro_rules! tables {
    ($(#[$attribute:meta])* pub enum Table { $($(#[$doc:meta])* $name:ident = $byte:literal,)* }) => {
        $(#[$attribute])*
        pub enum Table { $($(#[$doc])* $name = $byte,)* }

        impl Table {
            const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

tables! {
    /// The first byte of every key.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    #[repr(u8)]
    pub enum Table {
        /// `agent id -> Agent`.
        Agent = b'a',
        /// `location 0 node -> agent id`.
        AgentName = b'A',
        /// `backend id -> Backend`.
        Backend = b'b',
        /// `backend id -> BackendLoad`.
        BackendLoad = b'B',
        /// Rows that exist once: settings, cluster, id counters, log time, rot counters.
        Single = b'c',
        /// `name -> KnownClient`.
        Client = b'C',
        /// `name -> name`: the fenced clients.
        FencedClient = b'F',
        /// `volume id -> ()`: deleted volumes that still have records.
        DeletingVolume = b'D',
        /// `client, session, sequence -> Outcome`.
        Answer = b'e',
        /// `client, session -> SessionRow`.
        Session = b'E',
        /// `backend, volume, datafile, shard -> ()`.
        RecordByBackend = b'i',
        /// `volume id -> RemovedVolume`: removed volumes that can be brought back.
        RemovedVolume = b'R',
        /// `metad id -> MemberRow`.
        Member = b'm',
        /// `volume name -> volume id`.
        VolumeName = b'n',
        /// `volume, datafile -> EncodingRecord`.
        Record = b'r',
        /// `token hash -> Token`.
        Token = b't',
        /// `volume, datafile, salt -> Tombstone`.
        Tombstone = b'd',
        /// `backend, due, volume, datafile, salt, shard -> ()`.
        TombstoneDue = b'u',
        /// `volume id -> Volume`.
        Volume = b'v',
        /// `volume id -> VolumeTotals`.
        VolumeTotals = b'V',
        /// `volume id -> VolumeTail`.
        Tail = b'T',
        /// `volume id -> VolumeRecovery`.
        Recovery = b'Y',
        /// `volume id -> list of StrandedReport`.
        Stranded = b'S',
        /// `volume id -> VolumeRetention`.
        Retention = b'H',
        /// `volume, number -> RetainedState`.
        RetainedState = b'h',
        /// `volume, datafile -> Lifetime`: the states to which a record belongs.
        Lifetime = b'l',
        /// `volume, number of the first state without the datafile, datafile -> ()`: records that only retention holds.
        Held = b'x',
        /// `number -> AuditEvent`.
        Audit = b'L',
        /// `volume id -> epoch, name`: the certificate that got the newest lease.
        LeaseHolder = b'W',
        /// `volume id -> KeyProofs`.
        KeyProof = b'K',
        /// `token hash -> TokenScope`: the tokens for one volume.
        TokenScope = b'k',
        /// `volume, name -> Secret`: the access rules of S3 gateways.
        AccessRule = b'G',
        /// `volume id -> StorageLimit`.
        StorageLimit = b'Q',
        /// `backend id -> Custody`: who has proven to have the disk of a backend.
        Custody = b'P',
        /// `volume id -> list of MirrorReport`.
        Mirror = b'M',
        /// `volume id -> PushLog`, and `volume, position -> PushEntry`.
        PushLog = b'p',
        /// `volume, datafile, salt -> EncodingRecord`: what the losing side of a takeover has pushed.
        StrandedStripe = b's',
        /// `volume, datafile -> set of backend ids`: held records whose loss was accepted, with their lost backends.
        AcceptedLoss = b'z',
        /// `backend, place in a ring -> DatafileSpan`: the datafiles of which a backend has last got shards.
        RecentStore = b'w',
        /// `volume, datafile -> ContentFault`: damage that has got into a stripe before its hashes.
        ContentFault = b'f',
    }
}

/// From where a recovery from the backends gets the rows of a table.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoverySource {
    /// The label of the cluster has them.
    Label,
    /// They come from the newest stored backup, for each volume whose history is recovered.
    History,
    /// They all come from the newest stored backup.
    Backup,
    /// They follow from the stripes that are found.
    Stripes,
    /// They are not kept.
    Nowhere,
}

impl Table {
    const fn recovery_source(self) -> RecoverySource {
        match self {
            Self::Agent
            | Self::AgentName
            | Self::Backend
            | Self::Custody
            | Self::Single
            | Self::Client
            | Self::FencedClient
            | Self::RemovedVolume
            | Self::Member
            | Self::VolumeName
            | Self::Volume
            | Self::Tail
            | Self::Recovery
            | Self::KeyProof
            | Self::AccessRule
            | Self::StorageLimit => RecoverySource::Label,
            Self::Retention
            | Self::RetainedState
            | Self::Lifetime
            | Self::Held
            | Self::AcceptedLoss => RecoverySource::History,
            Self::Audit => RecoverySource::Backup,
            Self::Record
            | Self::RecordByBackend
            | Self::BackendLoad
            | Self::VolumeTotals
            | Self::StrandedStripe => RecoverySource::Stripes,
            // These describe work in progress, which ends with the lost cluster.
            Self::Answer
            | Self::Session
            | Self::Token
            | Self::TokenScope
            | Self::LeaseHolder
            | Self::DeletingVolume
            | Self::Tombstone
            | Self::TombstoneDue
            | Self::PushLog
            | Self::RecentStore
            // Clients and copiers report these again.
            | Self::Stranded
            | Self::Mirror
            | Self::ContentFault => RecoverySource::Nowhere,
        }
    }

    /// The tables that a recovery gets from this source.
    #[doc(hidden)]
    pub fn recovered_from(source: RecoverySource) -> impl Iterator<Item = Self> {
        let all = Self::ALL.iter().copied();
        all.filter(move |table| table.recovery_source() == source)
    }
}

/// A key under construction.
#[derive(Debug, Clone)]
pub struct Key(RowKey);

impl Key {
    /// Starts the key of a row of this table.
    pub fn of(table: Table) -> Self {
        Self(RowKey::from_slice(&[table as u8]))
    }

    /// Appends bytes.
    #[must_use]
    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends a number, big-endian.
    #[must_use]
    pub fn number(mut self, number: u64) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    /// Appends a shard index, which fits in a byte.
    #[must_use]
    pub fn shard(mut self, shard: u32) -> Self {
        self.0
            .push(u8::try_from(shard).expect("shard indexes are below 64"));
        self
    }

    /// The finished key.
    pub fn done(self) -> RowKey {
        self.0
    }
}

/// Encodes a value.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    thread_local! {
        /// Rows are encoded here, so that the stored vector has no spare capacity.
        static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    }
    SCRATCH.with_borrow_mut(|scratch| {
        scratch.clear();
        scratch.push(ROW_VERSION);
        let encoded = postcard::serialize_with_flavor(value, std::mem::take(scratch));
        *scratch = encoded.expect("plain data types always encode");
        scratch.as_slice().to_vec()
    })
}

/// Decodes a value that was stored under `key`.
pub fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, KvError> {
    let bad = |reason: String| KvError::Row {
        key: key.iter().map(|byte| format!("{byte:02x}")).collect(),
        reason,
    };
    match value.split_first() {
        Some((&ROW_VERSION, body)) => {
            postcard::from_bytes(body).map_err(|error| bad(error.to_string()))
        }
        Some((version, _)) => Err(bad(format!("format {version} is unknown"))),
        None => Err(bad("empty value".into())),
    }
}

/// Whether the row belongs to an object that can be watched ([`qsfs_types::watch`]).
pub fn is_watched(key: &[u8]) -> bool {
    const WATCHED: [u8; 3] = [
        Table::Backend as u8,
        Table::Record as u8,
        Table::Volume as u8,
    ];
    key.first().is_some_and(|table| WATCHED.contains(table)) || super::settings::is_settings(key)
}

/// The big-endian number at `offset` of a key.
pub fn number_at(key: &[u8], offset: usize) -> Result<u64, KvError> {
    array_at::<8>(key, offset).map(u64::from_be_bytes)
}

/// The fixed-size bytes at `offset` of a key.
pub fn array_at<const N: usize>(key: &[u8], offset: usize) -> Result<[u8; N], KvError> {
    key.get(offset..offset + N)
        .and_then(|part| part.try_into().ok())
        .ok_or_else(|| KvError::Row {
            key: key.iter().map(|byte| format!("{byte:02x}")).collect(),
            reason: "key is too short".into(),
        })
}

/// Finds the last of `numbers` for which `holds` is true, by bisection. It must be true up to some number, and false
/// after it. Returns the first number if it is true for none.
pub(super) fn last_number_where(
    numbers: std::ops::RangeInclusive<u64>,
    holds: impl Fn(u64) -> Result<bool, KvError>,
) -> Result<u64, KvError> {
    let (mut low, mut high) = numbers.into_inner();
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if holds(middle)? {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    Ok(low)
}

impl<K: Kv> State<K> {
    /// The decoded value of a row.
    pub fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, KvError> {
        let mut row = None;
        self.read_with(key, &mut |value| row = Some(decode(key, value)))?;
        row.transpose()
    }

    /// Encodes and writes a row.
    pub fn put_row<T: Serialize>(&mut self, key: RowKey, value: &T) {
        self.put(key, encode(value));
    }

    /// Deletes all rows whose key begins with `prefix`. They must be few enough for one log entry.
    pub(super) fn delete_all(&mut self, prefix: &[u8]) -> Result<(), KvError> {
        for (key, _) in self.range(prefix, &prefix_end(prefix), usize::MAX)? {
            self.delete(key);
        }
        Ok(())
    }

    /// The decoded values of all rows whose key begins with `prefix`.
    pub fn rows<T: DeserializeOwned>(&self, prefix: &[u8]) -> Result<Vec<T>, KvError> {
        let until = prefix_end(prefix);
        let mut rows = Vec::new();
        let mut from = RowKey::from_slice(prefix);
        loop {
            let page = self.range(&from, &until, PAGE_ROWS)?;
            for (key, value) in &page {
                rows.push(decode(key, value)?);
            }
            match page.last() {
                Some((last, _)) if page.len() == PAGE_ROWS => from = super::kv::after(last),
                _ => return Ok(rows),
            }
        }
    }
}
