//! The replacement of the certificate authority.
//!
//! Whoever had the former key could change any row. So the replacement drops every row that gives access: tokens, the
//! secrets that open the label, and the members. A former member gets its id back when it joins with a new token. It
//! needs none of its votes, because no node that knows them has a certificate of the new authority.

use super::command::MemberRow;
use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::settings::single;
use super::{State, audit, members, recovery, repair_controls};
use qsfs_types::api::{AuditEvent, Secret};
use qsfs_zstor::id::{MetadId, NodeName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The time for which no shard of an agent that has not followed yet is rebuilt.
const FOLLOW_TIME_MS: u64 = 24 * 3_600_000;

/// A certificate authority that replaces the present one.
#[derive(Debug)]
pub struct NewAuthority {
    /// Its certificate, as PEM.
    pub ca_pem: String,
    /// The start of every secret that may open the label from now on.
    pub label_salt: String,
    /// The node that has made it, which becomes the only member.
    pub member: MemberRow,
    /// The event for the audit log.
    pub event: AuditEvent,
}

/// What remains to be known of the last replacement.
#[derive(Debug, Default, Serialize, Deserialize)]
struct ReplacedAuthority {
    label_salt: String,
    /// The other members at that time, except those that were removed since.
    former_members: BTreeMap<NodeName, MetadId>,
}

pub(super) fn key() -> RowKey {
    single("replaced-authority")
}

/// Keeps the ids of these former members from being used again.
pub(super) fn retire_ids<K: Kv>(
    state: &mut State<K>,
    is_retired: impl Fn(MetadId) -> bool,
) -> Result<(), KvError> {
    if let Some(mut row) = state.row::<ReplacedAuthority>(&key())? {
        row.former_members.retain(|_, id| !is_retired(*id));
        state.put_row(key(), &row);
    }
    Ok(())
}

/// Whether a secret for the label was derived for the present authority. The thief of a node knows the former secrets.
pub(super) fn is_current_secret<K: Kv>(state: &State<K>, secret: &Secret) -> Result<bool, KvError> {
    let row: ReplacedAuthority = state.row(&key())?.unwrap_or_default();
    Ok(secret.0.starts_with(&row.label_salt))
}

impl<K: Kv> State<K> {
    /// Works like [`Self::restart_cluster`], under a new authority and without new ids for the metadata nodes.
    #[doc(hidden)]
    pub fn replace_authority(&mut self, now_ms: u64, new: NewAuthority) -> Result<(), KvError> {
        let mut former_members = self.former_members()?;
        for member in self.members()? {
            // A row that says "removed" would make a node with an older snapshot refuse the returned member.
            self.delete(members::key(member.id));
            former_members.insert(member.name, member.id);
        }
        former_members.retain(|_, id| *id != new.member.id);
        self.start_again(now_ms / 1_000, 0, |_| new.member)?;
        self.record_start(qsfs_types::internal::BreakKind::Recovery)?;
        self.put_row(
            key(),
            &ReplacedAuthority {
                label_salt: new.label_salt,
                former_members,
            },
        );
        if let Some(mut cluster) = self.cluster()? {
            cluster.ca_pem = new.ca_pem;
            self.put_row(single("cluster"), &cluster);
        }
        for table in [
            Table::Token,
            Table::TokenScope,
            Table::Client,
            Table::FencedClient,
        ] {
            self.delete_all(&Key::of(table).done())?;
        }
        for volume in self.kept_volumes()? {
            recovery::forget_secret(self, volume.id)?;
        }
        let now_ms = now_ms.max(self.log_time_ms()?);
        repair_controls::await_all_locations(self, FOLLOW_TIME_MS, now_ms)?;
        audit::append(self, &new.event, now_ms)?;
        self.finish_entry();
        Ok(())
    }

    /// The ids that metadata nodes get back when they follow the present authority, by their names.
    #[doc(hidden)]
    pub fn former_members(&self) -> Result<BTreeMap<NodeName, MetadId>, KvError> {
        let row: ReplacedAuthority = self.row(&key())?.unwrap_or_default();
        Ok(row.former_members)
    }
}
