//! The safe state in the status: what a loss would cost now, and what was given up or set aside.

use crate::plan::index::Index;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_metad_state::internal::safe_state;
use qsfs_proto::api::Volume;
use qsfs_proto::clock::format_utc;
use qsfs_proto::internal::SafeState;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_zstor::id::VolumeId;
use std::collections::BTreeMap;

/// The safe states of the volumes that are below their policy.
pub(super) type SafeStates = BTreeMap<VolumeId, SafeState>;

pub(super) fn of_all<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    now_ms: u64,
) -> Result<SafeStates, KvError> {
    let mut all = SafeStates::new();
    for id in Vec::from_iter(index.volumes().map(|volume| volume.id)) {
        all.extend(safe_state(state, index, id, now_ms)?.map(|safe| (id, safe)));
    }
    Ok(all)
}

pub(super) fn describe(safe: &SafeState, volume: &Volume) -> String {
    let named = [
        (volume.policy.survive_locations, "location"),
        (volume.policy.survive_nodes, "machine"),
    ];
    let (count, kind) = named
        .into_iter()
        .find(|(count, _)| *count > 0)
        .unwrap_or((1, "disk"));
    safe.describe(&super::layout::any(count, kind))
}

pub(super) fn find<K: Kv>(state: &State<K>, volume: &Volume) -> Result<Vec<Finding>, KvError> {
    let name = &volume.name;
    let mut found = Vec::new();
    if let Some(backend) = state.copies_deleted_on(volume.id)? {
        let text = format!(
            "for lack of space, disk {backend} has deleted older copies of {name} before the newer data was at its \
             policy"
        );
        found.push(Finding::new(
            FindingKind::NeededCopyDeleted,
            name,
            StatusVerdict::Warning,
            text,
        ));
    }
    if let Some(aside) = state.set_aside_state(volume.id)? {
        let rollback_epoch = state.retention(volume.id)?.rollback_epoch;
        let undone = match state.set_aside_status(volume.id)? {
            Some(status) if status.epoch < rollback_epoch.0 => {
                ". What a later rollback has undone is kept with it; see `qsfs history`"
            }
            Some(status) if status.epoch > aside.epoch.next().0 => {
                ". Later takeovers have set further states aside; see `qsfs history`"
            }
            _ => "",
        };
        let text = format!(
            "the takeover of {} has set the latest changes aside. They are in the state {name}@{}, which needs the \
             disks that were missing then. Mount it, or export its newer files with the kit{undone}",
            format_utc(aside.time_ms),
            aside.number
        );
        found.push(Finding::new(
            FindingKind::StateSetAside,
            name,
            StatusVerdict::Warning,
            text,
        ));
    }
    Ok(found)
}
