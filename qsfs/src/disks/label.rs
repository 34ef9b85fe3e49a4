//! What the label of the cluster adds to the pieces: the list of the disks, rollbacks, and the numbers and times of
//! retained states. The files can be read without it.

use super::find::FoundBackend;
use qsfs_metad::label::{ClusterLabel, key_of};
use qsfs_metad::state::State;
use qsfs_metad::state::kv::MemoryKv;
use qsfs_metad::state::retention::import::KnownHistory;
use qsfs_proto::api::{LABEL_FILE, RetainedState};
use qsfs_recovery::internal::LabelFacts;
use qsfs_shards::ShardClients;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::VolumeId;
use std::fs;
use std::path::Path;

/// Opens an encrypted label with any key of these kits.
pub(crate) fn open_with_kits(sealed: &[u8], kits: &[RecoveryKit]) -> Option<ClusterLabel> {
    let salt = ClusterLabel::salt_of(sealed);
    let mut keys = kits.iter().flat_map(|kit| kit.key.generations());
    keys.find_map(|key| ClusterLabel::open(sealed, &key_of(&key.salted_label_secret(salt))))
}

/// Returns the newest label on these backends that the kit opens.
pub(super) fn newest(backends: &[FoundBackend], kit: &RecoveryKit) -> Option<ClusterLabel> {
    let open = |backend: &FoundBackend| {
        let sealed = fs::read(backend.dir.join(LABEL_FILE)).ok()?;
        open_with_kits(&sealed, std::slice::from_ref(kit))
    };
    let labels = backends.iter().filter_map(open);
    labels.max_by_key(ClusterLabel::recency)
}

fn history_in(label: &ClusterLabel, volume: VolumeId) -> anyhow::Result<Option<KnownHistory>> {
    let no_backup = MemoryKv::default();
    Ok(KnownHistory::read(&label.state(), &no_backup, volume, &[])?)
}

pub(super) fn facts(
    label: &ClusterLabel,
    volume: VolumeId,
    lacks_disks: bool,
) -> anyhow::Result<LabelFacts> {
    let listed = label.state().kept_volume(volume)?;
    let history = history_in(label, volume)?;
    let left = label.state().set_aside_segments(volume, None)?;
    Ok(LabelFacts {
        left_segments: left.iter().map(|segment| segment.id).collect(),
        rollbacks: history.map(|known| known.rollbacks).unwrap_or_default(),
        continued: label.state().breaks(volume)?.continued_heads(),
        head: listed.map(|listed| (listed.head.datafile, listed.epoch)),
        lacks_disks,
    })
}

/// Returns the retained states of a volume, the oldest first. The label has the newest ones, and the stored backup has
/// the others.
pub(super) async fn retained_states(
    label: &ClusterLabel,
    volume: VolumeId,
    clients: &ShardClients,
    scratch: &Path,
) -> anyhow::Result<Vec<RetainedState>> {
    let Some(known) = history_in(label, volume)? else {
        return Ok(Vec::new());
    };
    let mut states = Vec::new();
    let file = scratch.join("backup");
    for backup in label.backups.iter().rev().filter(|_| known.has_gap) {
        let fetched = qsfs_metad::stored_backup::fetch_without_key(label, backup, clients, &file);
        if fetched.await.is_ok() {
            let history = qsfs_metad::read_history(&file)?;
            states = State::new(&history).retained_states(volume, 0, usize::MAX)?;
            break;
        }
    }
    let _ = fs::remove_file(file);
    let first_newer = known.newer.first().map_or(u64::MAX, |first| first.number);
    states.retain(|state| state.number < first_newer);
    states.extend(known.newer.into_iter().chain(known.stranded));
    states.sort_by_key(|state| state.number);
    states.dedup_by_key(|state| state.number);
    Ok(states)
}
