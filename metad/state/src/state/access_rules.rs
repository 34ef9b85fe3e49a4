//! The access rules of a volume's S3 gateways. They are here because no snapshot or rollback reaches these rows, and no
//! read-only certificate reads them. Their names mean nothing to metad.

use super::kv::{Kv, KvError, prefix_end};
use super::row::{Key, Table};
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError, Secret};
use qsfs_zstor::id::VolumeId;

/// The limits on the rules of one volume, which the label of the cluster contains too.
const RULES_MAX: usize = 4_096;
const VALUE_BYTES_MAX: usize = 64;
/// The further room for the removal of keys that have no rule yet. A volume has at most 1,000 keys.
const REMOVALS_MAX: usize = 1_000;

pub(super) fn prefix(volume: VolumeId) -> Key {
    Key::of(Table::AccessRule).bytes(volume.as_bytes())
}

/// Returns the number of rules at which a new rule with this value is refused. Two kinds of rules are all that keeps an
/// ended access from returning, so other rules must not take their room.
fn limit_for<K: Kv>(state: &State<K>, value: &str) -> Result<usize, KvError> {
    Ok(match value {
        // Nodes of an older version must apply a command in the same way.
        _ if !state.has_term_ids()? => RULES_MAX,
        "removed" => RULES_MAX + REMOVALS_MAX,
        // This rule suspends all public access when the volume goes back.
        _ if value.starts_with("back-") => RULES_MAX + REMOVALS_MAX + 1,
        _ => RULES_MAX,
    })
}

pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    volume: VolumeId,
    name: &[u8; 16],
    value: &Secret,
) -> Result<Applied, ApplyCommandError> {
    state.existing_volume(volume)?;
    let key = prefix(volume).bytes(name).done();
    let all = prefix(volume).done();
    let limit = limit_for(state, &value.0)?;
    if value.0.is_empty() {
        state.delete(key);
    } else if value.0.len() > VALUE_BYTES_MAX {
        return Err(MetadError::Invalid("the access rule is too long".into()).into());
    } else if state.has(&key)? || state.range(&all, &prefix_end(&all), limit)?.len() < limit {
        state.put_row(key, value);
    } else {
        let text = format!(
            "the volume has {RULES_MAX} rules for access keys and buckets, which is the limit"
        );
        return Err(MetadError::Denied(text).into());
    }
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// Reads an access rule. It is empty if it was not set.
    #[doc(hidden)]
    pub fn access_rule(&self, volume: VolumeId, name: &[u8; 16]) -> Result<Secret, KvError> {
        let value = self.row(&prefix(volume).bytes(name).done())?;
        Ok(value.unwrap_or(Secret(String::new())))
    }
}
