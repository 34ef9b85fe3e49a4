//! Copies one namespace and compares the copy with the source.

use super::source::{ImportSource, SourceNamespace};
use super::{ImportError, ImportProgress, OnImportProgress};
use crate::client::{ClientError, ScanEntry, ScanPage, ZdbClient};
use crate::crc32c::crc32c;
use crate::engine::{EngineError, Mode, Namespace};
use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use redis::Value;
use std::collections::BTreeMap;

/// Number of connections to the source.
const CONNECTIONS: usize = 8;
/// Number of keys that are compared at a time.
const PAGE_KEYS: usize = 1000;
/// Attempts to copy one value. If the value changes on every attempt, the next comparison handles it.
const ATTEMPTS_MAX: usize = 3;
/// The error with which the original refuses a cursor whose key was overwritten in a sequential namespace.
const CURSOR_INVALID: &str = "Invalid key format";

/// Copies one namespace.
pub(super) struct NamespaceCopier<'a> {
    clients: Vec<ZdbClient>,
    target: &'a Namespace,
    reports_checksums: bool,
    accepts_damaged: bool,
    /// Keys with damaged values at the source, and whether they were copied anyway.
    damaged: Mutex<BTreeMap<Bytes, bool>>,
    on: OnImportProgress<'a>,
}

/// The result for one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyStatus {
    /// The copy matches the source.
    Same,
    Copied,
    /// The source does not have the key.
    Gone,
    /// The value changed on every attempt.
    Changing,
}

/// The information about a value that a cursor of the original contains.
struct ValueChecksum {
    bytes: u32,
    crc: u32,
}

impl ValueChecksum {
    /// Layout: length of the key, file, length of the value, offset, checksum.
    fn decode(cursor: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(u32::from_le_bytes(cursor.get(at..at + 4)?.try_into().ok()?));
        Some(Self {
            bytes: number(5)?,
            crc: number(13)?,
        })
    }

    fn matches(&self, value: &[u8]) -> bool {
        value.len() == self.bytes as usize && crc32c(value) == self.crc
    }
}

impl<'a> NamespaceCopier<'a> {
    pub(super) fn new(
        source: &ImportSource,
        described: &SourceNamespace,
        target: &'a Namespace,
        on: OnImportProgress<'a>,
    ) -> Self {
        let password = described.settings.password.as_deref();
        let client = |_| source.client(&described.name, password);
        Self {
            clients: (0..CONNECTIONS).map(client).collect(),
            target,
            reports_checksums: source.reports_checksums,
            accepts_damaged: source.accepts_damaged(),
            damaged: Mutex::default(),
            on,
        }
    }

    /// Keys with damaged values at the source, and how many of them were not copied.
    pub(super) fn damaged(&self) -> (Vec<Bytes>, u64) {
        let damaged = self.damaged.lock();
        let left_out = damaged.values().filter(|copied| !**copied).count() as u64;
        (damaged.keys().cloned().collect(), left_out)
    }

    /// List the keys of the source and copy those that are missing or have another size or time.
    /// Returns their number.
    pub(super) async fn copy_listed(&self) -> Result<u64, ImportError> {
        // In sequential mode, copy one by one in order: an id that arrives after a higher one would
        // count as an update, which also uses up an id.
        let sequential = self.target.settings().mode == Mode::Sequential;
        let connections = if sequential { 1 } else { CONNECTIONS };
        let mut copied = 0;
        let mut last: Option<ScanPage> = None;
        while let Some(page) = self.page_after(last.as_ref()).await? {
            let mut different = Vec::new();
            for entry in &page.entries {
                let here = self.target.stat(&entry.key)?;
                let is_same = here.is_some_and(|here| {
                    u64::from(here.bytes) == entry.bytes
                        && u64::from(here.timestamp) == entry.timestamp
                });
                if is_same {
                    (self.on)(ImportProgress::Done(entry.bytes));
                } else {
                    different.push(entry.clone());
                }
            }
            copied += self
                .for_each(connections, different, async |client, entry: ScanEntry| {
                    let timestamp = u32::try_from(entry.timestamp).unwrap_or(u32::MAX);
                    let outcome = self.copy_key(client, &entry.key, Some(timestamp)).await?;
                    (self.on)(ImportProgress::Done(entry.bytes));
                    Ok(matches!(outcome, KeyStatus::Copied | KeyStatus::Changing))
                })
                .await?;
            last = Some(page);
        }
        Ok(copied)
    }

    /// Read every copied value and compare it with the source. Returns the number of values that
    /// were changed or removed.
    pub(super) async fn compare_all(&self) -> Result<u64, ImportError> {
        let mut changed = 0;
        let mut position = None;
        loop {
            let page = self.target.keys_after(position, PAGE_KEYS)?;
            changed += self
                .for_each(CONNECTIONS, page.keys, async |client, here| {
                    let outcome = self.copy_key(client, &here.key, None).await?;
                    if outcome == KeyStatus::Gone {
                        self.target.delete(&here.key).await?;
                    }
                    (self.on)(ImportProgress::Done(u64::from(here.bytes)));
                    Ok(outcome != KeyStatus::Same)
                })
                .await?;
            if page.next.is_none() {
                return Ok(changed);
            }
            position = page.next;
        }
    }

    /// Process all items, one at a time per connection. Returns how many calls returned true.
    async fn for_each<T>(
        &self,
        connections: usize,
        all: Vec<T>,
        work: impl AsyncFn(&ZdbClient, T) -> Result<bool, ImportError>,
    ) -> Result<u64, ImportError> {
        let rest = Mutex::new(all.into_iter());
        let (rest, work) = (&rest, &work);
        let workers = self
            .clients
            .iter()
            .take(connections)
            .map(|client| async move {
                let mut count = 0;
                loop {
                    let next = rest.lock().next();
                    let Some(next) = next else {
                        return Ok::<u64, ImportError>(count);
                    };
                    count += u64::from(work(client, next).await?);
                }
            });
        Ok(try_join_all(workers).await?.into_iter().sum())
    }

    async fn page_after(&self, last: Option<&ScanPage>) -> Result<Option<ScanPage>, ImportError> {
        let client = &self.clients[0];
        let cursor = last.map(|page| &page.cursor[..]);
        let error = match client.scan(cursor).await {
            Err(ClientError::Refused { endpoint, text }) if text == CURSOR_INVALID => {
                ClientError::Refused { endpoint, text }
            }
            page => return Ok(page?),
        };
        // Continue from the last key that still exists.
        for entry in last.iter().flat_map(|page| page.entries.iter().rev()) {
            if let Some(cursor) = client.cursor(&entry.key).await? {
                return Ok(client.scan(Some(&cursor)).await?);
            }
        }
        Err(error.into())
    }

    /// Copy a key if it differs from the source. `timestamp` is the time it was set there, if
    /// known.
    async fn copy_key(
        &self,
        client: &ZdbClient,
        key: &Bytes,
        timestamp: Option<u32>,
    ) -> Result<KeyStatus, ImportError> {
        self.damaged.lock().remove(key);
        let here = match self.target.get(key).await {
            // A corrupt copy counts as missing, so that the value is copied again.
            Err(EngineError::Corrupt(_)) => None,
            here => here?,
        };
        for _ in 0..ATTEMPTS_MAX {
            let mut sum = None;
            if self.reports_checksums {
                let Some(cursor) = client.cursor(key).await? else {
                    return Ok(KeyStatus::Gone);
                };
                sum = ValueChecksum::decode(&cursor);
            }
            if let (Some(sum), Some(here)) = (&sum, &here)
                && sum.matches(here)
            {
                return self.store(client, key, here, timestamp, true).await;
            }
            let value = match client.get(key).await {
                Err(ClientError::Corrupt { .. }) => return self.skip_damaged(client, key).await,
                value => value?,
            };
            let Some(value) = value else {
                return Ok(KeyStatus::Gone);
            };
            let is_here = here.as_ref() == Some(&value);
            if sum.is_none_or(|sum| sum.matches(&value)) {
                return self.store(client, key, &value, timestamp, is_here).await;
            }
            // The value does not match its checksum. Ask the source to check it, because the original returns damaged
            // values without an error. If the check succeeds, the value was changed between the two requests.
            if client.check(key).await? == Some(false) {
                if !self.accepts_damaged {
                    return self.skip_damaged(client, key).await;
                }
                self.damaged.lock().insert(key.clone(), true);
                return self.store(client, key, &value, timestamp, is_here).await;
            }
        }
        Ok(KeyStatus::Changing)
    }

    /// Store a value of the source. `is_here` means that the copy has the same value already.
    async fn store(
        &self,
        client: &ZdbClient,
        key: &Bytes,
        value: &Bytes,
        timestamp: Option<u32>,
        is_here: bool,
    ) -> Result<KeyStatus, ImportError> {
        let set_at = self.target.stat(key)?.map(|here| here.timestamp);
        if is_here && (timestamp.is_none() || timestamp == set_at) {
            return Ok(KeyStatus::Same);
        }
        let timestamp = match timestamp {
            Some(timestamp) => timestamp,
            None => match self.source_timestamp(client, key).await? {
                Some(timestamp) => timestamp,
                None => return Ok(KeyStatus::Gone),
            },
        };
        self.target.restore(key, value.clone(), timestamp).await?;
        Ok(KeyStatus::Copied)
    }

    /// Ask the source when a key was set.
    async fn source_timestamp(
        &self,
        client: &ZdbClient,
        key: &Bytes,
    ) -> Result<Option<u32>, ImportError> {
        let answer = client.command(&[b"KEYTIME", key]).await?;
        Ok(match answer {
            Value::Int(time) => u32::try_from(time).ok(),
            _ => None,
        })
    }

    /// Handle a value that the source cannot read: keep an earlier copy of the same version, remove
    /// any other.
    async fn skip_damaged(
        &self,
        client: &ZdbClient,
        key: &Bytes,
    ) -> Result<KeyStatus, ImportError> {
        let here = self.target.stat(key)?.map(|here| here.timestamp);
        if !self.reports_checksums
            && here.is_some()
            && here == self.source_timestamp(client, key).await?
        {
            return Ok(KeyStatus::Same);
        }
        self.target.delete(key).await?;
        self.damaged.lock().insert(key.clone(), false);
        Ok(KeyStatus::Same)
    }
}
