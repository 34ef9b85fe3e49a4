//! The certificates of clients, admins, recovery kits and nodes, and which of them are fenced. A fence is never lifted.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, KnownClient, MetadError};

/// Maximum number of recovery kits that are remembered for one client.
pub const KITS_MAX: usize = 4_096;

fn key(table: Table, name: &str) -> RowKey {
    Key::of(table).bytes(name.as_bytes()).done()
}

/// Adds a client, or adds its kits to those that are known.
pub(super) fn record<K: Kv>(
    state: &mut State<K>,
    seen: &KnownClient,
) -> Result<Applied, ApplyCommandError> {
    let mut client = state.client(&seen.name)?.unwrap_or_else(|| seen.clone());
    for kit in &seen.kits {
        if !client.kits.contains(kit) && client.kits.len() < KITS_MAX {
            client.kits.push(kit.clone());
        }
    }
    state.put_row(key(Table::Client, &client.name), &client);
    Ok(Applied::Done)
}

pub(super) fn fence<K: Kv>(
    state: &mut State<K>,
    names: &[String],
) -> Result<Applied, ApplyCommandError> {
    for name in names {
        let Some(mut client) = state.client(name)? else {
            return Err(MetadError::NotFound(format!("client {name}")).into());
        };
        client.fenced = true;
        state.put_row(key(Table::Client, name), &client);
        state.put_row(key(Table::FencedClient, name), name);
    }
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// The client with this name.
    pub fn client(&self, name: &str) -> Result<Option<KnownClient>, KvError> {
        self.row(&key(Table::Client, name))
    }

    /// All clients, by name.
    pub fn clients(&self) -> Result<Vec<KnownClient>, KvError> {
        self.rows(&Key::of(Table::Client).done())
    }

    /// Returns the feature level that the stored rows prove to be in use, which every member needs in order to follow
    /// the log. It is derived from the repair controls and from tables that fill without any action of an admin.
    pub fn level_in_use(&self) -> Result<u32, KvError> {
        if self.has_term_ids()? || self.has_noted_locations()? {
            return Ok(16);
        }
        if self.has_push_logs()? || self.has_forks()? {
            return Ok(15);
        }
        let mirrors = Key::of(Table::Mirror).done();
        if !self
            .range(&mirrors, &super::kv::prefix_end(&mirrors), 1)?
            .is_empty()
        {
            return Ok(14);
        }
        if self.main_location()?.is_some() {
            return Ok(13);
        }
        if self.has_custodies()? {
            return Ok(12);
        }
        if self.has(&super::authority::key())? {
            return Ok(11);
        }
        let controls = if self.has_repair_controls()? { 7 } else { 1 };
        for (table, level) in [
            (Table::AccessRule, 11),
            (Table::StorageLimit, 11),
            (Table::Audit, 8),
            (Table::Retention, 8),
            (Table::KeyProof, 8),
            (Table::TokenScope, 8),
            (Table::Stranded, 7),
            (Table::Tail, 6),
            (Table::Recovery, 6),
            (Table::Client, 5),
        ] {
            let prefix = Key::of(table).done();
            if !self
                .range(&prefix, &super::kv::prefix_end(&prefix), 1)?
                .is_empty()
            {
                return Ok(controls.max(level));
            }
        }
        Ok(controls)
    }

    /// Whether a client is fenced.
    pub fn is_fenced(&self, name: &str) -> Result<bool, KvError> {
        self.has(&key(Table::FencedClient, name))
    }

    /// The names of the fenced clients.
    pub fn fenced_clients(&self) -> Result<Vec<String>, KvError> {
        self.rows(&Key::of(Table::FencedClient).done())
    }
}
