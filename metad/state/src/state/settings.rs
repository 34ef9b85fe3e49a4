//! Rows that exist once: the cluster's identity and settings, id counters, log time, rot counters.

use super::command::{Genesis, Reply};
use super::graces::{self, Grace};
use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State, members, tokens};
use qsfs_types::api::{Applied, ClusterSettings, MetadError};
use qsfs_types::api::{CA_VALIDITY, LEAF_VALIDITY, LEAF_VALIDITY_MIN};
use qsfs_types::clock::millis;
use qsfs_types::status::RotStatus;
use qsfs_zstor::id::ClusterId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::settings::*;

/// The identity of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// Id of the cluster, which all its certificates carry.
    pub id: ClusterId,
    /// The certificate of its certificate authority, as PEM.
    pub ca_pem: String,
    /// When the cluster was bootstrapped, in ms since the epoch.
    pub created_ms: u64,
}

/// The next ids to assign. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The next agent id.
    pub agent: u64,
    /// The next backend id.
    pub backend: u64,
    /// The next metad id.
    pub metad: u64,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            agent: 1,
            backend: 1,
            metad: 2,
        }
    }
}

/// The key of a row that exists once.
pub(super) fn single(name: &str) -> RowKey {
    Key::of(Table::Single).bytes(name.as_bytes()).done()
}

/// Advances log time, which is the highest time of any entry so far, and returns it.
pub(super) fn advance_time<K: Kv>(state: &mut State<K>, time_ms: u64) -> Result<u64, KvError> {
    let last = state.log_time_ms()?;
    if time_ms > last {
        state.put_row(single("time"), &time_ms);
    }
    Ok(time_ms.max(last))
}

pub(super) fn initialize<K: Kv>(
    state: &mut State<K>,
    genesis: &Genesis,
    now_ms: u64,
) -> Result<Reply, ApplyCommandError> {
    if let Some(cluster) = state.cluster()? {
        return Err(MetadError::Exists(format!("cluster {}", cluster.id)).into());
    }
    check(&genesis.settings)?;
    let cluster = ClusterIdentity {
        id: genesis.cluster,
        ca_pem: genesis.ca_pem.clone(),
        created_ms: now_ms,
    };
    state.put_row(single("cluster"), &cluster);
    state.put_row(single("settings"), &genesis.settings);
    members::put(state, &genesis.member);
    for (hash, role, ttl_ms) in &genesis.tokens {
        tokens::create(state, hash, *role, *ttl_ms, now_ms)?;
    }
    state.changed_keys().settings = true;
    Ok(Reply::Applied(Applied::Done))
}

/// Whether this is the key of the cluster settings.
pub(super) fn is_settings(key: &[u8]) -> bool {
    key.first() == Some(&(Table::Single as u8)) && key.get(1..) == Some(b"settings".as_slice())
}

pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    settings: &ClusterSettings,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    check(settings)?;
    let change = (
        state.settings()?.tombstone_grace_ms,
        settings.tombstone_grace_ms,
    );
    let tombstone_grace_ms = graces::request(state, Grace::Tombstone, change, now_ms)?;
    state.put_settings(&ClusterSettings {
        tombstone_grace_ms,
        ..settings.clone()
    });
    Ok(Applied::Done)
}

/// Sets the lifetime of certificates that are issued from now on.
pub(super) fn set_certificate_life<K: Kv>(
    state: &mut State<K>,
    life_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    check_certificate_life(Duration::from_millis(life_ms))?;
    state.put_row(single("certificate-life"), &life_ms);
    Ok(Applied::Done)
}

/// Refuses a lifetime that leaves no time for renewal, or that is longer than that of the certificate authority.
pub fn check_certificate_life(life: Duration) -> Result<(), MetadError> {
    if (LEAF_VALIDITY_MIN..=CA_VALIDITY).contains(&life) {
        return Ok(());
    }
    let text = format!(
        "certificates must live for {} s to {} days",
        LEAF_VALIDITY_MIN.as_secs(),
        CA_VALIDITY.as_secs() / 86_400
    );
    Err(MetadError::Invalid(text))
}

/// Refuses settings that contradict each other or are out of range.
pub fn check(settings: &ClusterSettings) -> Result<(), MetadError> {
    let rules = [
        (
            settings.heartbeat_ms >= 50,
            "heartbeat must be at least 50 ms",
        ),
        (
            settings.suspect_after_ms >= settings.heartbeat_ms.saturating_mul(2),
            "suspect-after must be at least two heartbeats",
        ),
        (
            settings.down_after_ms >= settings.suspect_after_ms,
            "down-after must not be shorter than suspect-after",
        ),
        (
            settings.lost_after_ms >= settings.down_after_ms,
            "lost-after must not be shorter than down-after",
        ),
        (
            settings.scrub_interval_ms >= 1_000,
            "scrub interval must be at least 1 s",
        ),
        (
            settings.lease_ttl_ms >= 1_000,
            "lease lifetime must be at least 1 s",
        ),
        (
            settings.rebuilds_max >= 1,
            "at least one rebuild must be allowed",
        ),
    ];
    match rules.iter().find(|(holds, _)| !holds) {
        Some((_, rule)) => Err(MetadError::Invalid((*rule).to_owned())),
        None => Ok(()),
    }
}

impl<K: Kv> State<K> {
    /// Log time in ms since the epoch.
    pub fn log_time_ms(&self) -> Result<u64, KvError> {
        Ok(self.row(&single("time"))?.unwrap_or_default())
    }

    /// The cluster, once it is initialised.
    pub fn cluster(&self) -> Result<Option<ClusterIdentity>, KvError> {
        self.row(&single("cluster"))
    }

    /// When the cluster was last restarted from a copy of its state, in seconds since the epoch. 0: never.
    pub fn restarted_at_s(&self) -> Result<u64, KvError> {
        Ok(self.row(&single("began-anew"))?.unwrap_or_default())
    }

    pub(super) fn put_restarted_at_s(&mut self, began_s: u64) {
        self.put_row(single("began-anew"), &began_s);
    }

    /// The cluster settings.
    pub fn settings(&self) -> Result<ClusterSettings, KvError> {
        Ok(self.row(&single("settings"))?.unwrap_or_default())
    }

    pub(super) fn put_settings(&mut self, settings: &ClusterSettings) {
        self.put_row(single("settings"), settings);
        self.changed_keys().settings = true;
    }

    /// The lifetime of new certificates, in ms.
    pub fn certificate_life_ms(&self) -> Result<u64, KvError> {
        let set: Option<u64> = self.row(&single("certificate-life"))?;
        Ok(set.unwrap_or(millis(LEAF_VALIDITY)))
    }

    /// Counters of damaged shards that were found and repaired.
    pub fn rot(&self) -> Result<RotStatus, KvError> {
        Ok(self.row(&single("rot"))?.unwrap_or_default())
    }

    pub(super) fn put_rot(&mut self, rot: &RotStatus) {
        self.put_row(single("rot"), rot);
    }

    pub(super) fn counters(&self) -> Result<Counters, KvError> {
        Ok(self.row(&single("counters"))?.unwrap_or_default())
    }

    pub(super) fn put_counters(&mut self, counters: &Counters) {
        self.put_row(single("counters"), counters);
    }

    pub(super) fn last_sweep_ms(&self) -> Result<u64, KvError> {
        Ok(self.row(&single("sweep"))?.unwrap_or_default())
    }

    pub(super) fn put_last_sweep_ms(&mut self, now_ms: u64) {
        self.put_row(single("sweep"), &now_ms);
    }
}
