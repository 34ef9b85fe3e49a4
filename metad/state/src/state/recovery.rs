//! What is kept per volume for disasters: the secret with which its recovery kit opens the label of the cluster, and
//! its drills.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::time_correction::Correction;
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, DrillResult, Drills, MetadError, Mutation, Secret};
use qsfs_zstor::id::VolumeId;
use serde::{Deserialize, Serialize};

/// Maximum length of a secret in bytes. The error text of a drill is truncated to the same length.
const TEXT_BYTES_MAX: usize = 1_024;

/// The label secret and the drills of one volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumeRecovery {
    secret: Option<Secret>,
    kit_refused: bool,
    /// The schedule of the volume's drills, and the last result.
    pub drills: Drills,
}

impl VolumeRecovery {
    /// Returns the secret of the volume's recovery kit, if the kit may open the label.
    pub fn label_secret(self) -> Option<Secret> {
        self.secret.filter(|_| !self.kit_refused)
    }

    /// Whether an admin has forbidden the kit to open the label.
    #[doc(hidden)]
    pub const fn is_kit_refused(&self) -> bool {
        self.kit_refused
    }
}

pub(super) fn key(id: VolumeId) -> RowKey {
    Key::of(Table::Recovery).bytes(id.as_bytes()).done()
}

pub(super) fn change<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    mutation: &Mutation,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    state.existing_volume(id)?;
    let mut row = state.volume_recovery(id)?;
    match mutation {
        Mutation::SetLabelSecret { epoch, secret, .. } if secret.0.len() <= TEXT_BYTES_MAX => {
            state.volume_for_writer(id, *epoch)?;
            if !super::authority::is_current_secret(state, secret)? {
                let text =
                    "the secret is that of a former certificate authority; upgrade the client";
                return Err(MetadError::Invalid(text.into()).into());
            }
            row.secret = Some(secret.clone());
        }
        Mutation::SetKitRecovery { allowed, .. } => row.kit_refused = !allowed,
        Mutation::ScheduleDrills { every_ms, .. } => {
            (row.drills.every_ms, row.drills.scheduled_ms) = (*every_ms, now_ms)
        }
        Mutation::RecordDrill { result, .. } => {
            let problem =
                result.problem[..result.problem.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
            row.drills.last = Some(DrillResult {
                ended_ms: now_ms,
                problem,
                ..*result
            });
        }
        _ => return Err(MetadError::Invalid("the secret is too long".into()).into()),
    }
    state.put_row(key(id), &row);
    Ok(Applied::Done)
}

pub(super) fn forget_secret<K: Kv>(state: &mut State<K>, id: VolumeId) -> Result<(), KvError> {
    let row = state.volume_recovery(id)?;
    state.put_row(
        key(id),
        &VolumeRecovery {
            secret: None,
            ..row
        },
    );
    Ok(())
}

pub(super) fn correct<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    correction: Correction,
) -> Result<(), KvError> {
    if let Some(mut row) = state.row::<VolumeRecovery>(&key(id))? {
        row.drills.scheduled_ms = correction.shifted(row.drills.scheduled_ms);
        if let Some(last) = &mut row.drills.last {
            last.ended_ms = correction.shifted(last.ended_ms);
        }
        state.put_row(key(id), &row);
    }
    Ok(())
}

impl<K: Kv> State<K> {
    /// Reads the label secret and the drills of a volume.
    pub fn volume_recovery(&self, id: VolumeId) -> Result<VolumeRecovery, KvError> {
        Ok(self.row(&key(id))?.unwrap_or_default())
    }
}
