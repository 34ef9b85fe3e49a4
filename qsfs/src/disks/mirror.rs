//! Chooses and opens a state of the given mirrors, for `qsfs extract` and `qsfs mount --from`.

use super::{DiskState, KnownState, failure};
use crate::exit::CommandError;
use crate::mirror::{self, place_of};
use crate::output::notice;
use qsfs_admin::history::StateName;
use qsfs_link::Limit;
use qsfs_mirror::internal::{Mirror, MirrorAddress, MirrorPlace, StateFile};
use qsfs_proto::ErrorKind;
use qsfs_proto::clock::format_utc;
use qsfs_recovery::internal::{
    DiskError, DiskVolume, ListedState, MirrorSet, StateRemark, VolumeMirror, WantedState,
};
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::{DatafileId, Epoch, VolumeId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use tokio::runtime::Handle;

/// A mirror that a user has given with `--from`.
pub(crate) struct GivenMirror {
    pub(crate) address: MirrorAddress,
    place: MirrorPlace,
}

impl GivenMirror {
    /// Returns the mirror at this address, or else those below its prefix in a bucket. Blocks.
    pub(super) fn find(
        address: MirrorAddress,
        credentials: Option<&Path>,
        volume: VolumeId,
    ) -> anyhow::Result<Vec<Self>> {
        let at = |address: MirrorAddress| -> anyhow::Result<Self> {
            let place = place_of(address.clone(), credentials)?;
            Ok(Self { address, place })
        };
        let given = at(address)?;
        let searching = Box::pin(given.place.clone().search_below(volume));
        let below = tokio::task::block_in_place(|| Handle::current().block_on(searching));
        match below {
            Ok(below) if !below.is_empty() => below.into_iter().map(at).collect(),
            Ok(_) => Ok(vec![given]),
            Err(error) => {
                // The key may be limited to the mirror. Any other problem shows again when the mirror is read.
                tracing::debug!(%error, "cannot search below the given prefix");
                Ok(vec![given])
            }
        }
    }
}

/// A state of one of the given mirrors.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChosenMirrorState {
    /// The position of the mirror among the given ones.
    pub(super) mirror: usize,
    pub(crate) file: StateFile,
}

pub(super) fn open_all(given: &[GivenMirror], kit: &RecoveryKit) -> anyhow::Result<MirrorSet> {
    let mut set = MirrorSet::default();
    for one in given {
        let mirror = Mirror::new(one.place.clone(), kit.volume_id, Limit::default());
        set.add(mirror.map_err(mirror::failure)?, &kit.key);
    }
    Ok(set)
}

/// Sorts the states of several mirrors, the newest first. The last value is the position of the mirror.
type StateRank = (Reverse<(u64, Epoch, DatafileId)>, usize);

async fn rank(mirrors: &[VolumeMirror], at: usize, file: StateFile) -> StateRank {
    // Times are whole seconds, so the heads decide between states of one second.
    let (id, epoch) = match mirrors {
        [_] => Default::default(),
        _ => mirrors[at].head_of(file).await.unwrap_or_default(),
    };
    (Reverse((file.time_ms, epoch, id)), at)
}

/// Returns the states up to the wanted one of each mirror that has it, by the rank of that state. There is at least
/// one such mirror. Numbers are those of the first given mirror.
async fn candidates(
    mirrors: &[VolumeMirror],
    wanted: Option<DiskState>,
) -> anyhow::Result<BTreeMap<StateRank, Vec<StateFile>>> {
    let is_number = matches!(wanted, Some(DiskState::Retained(StateName::Number(_))));
    let asked = if is_number { &mirrors[..1] } else { mirrors };
    let mut candidates = BTreeMap::new();
    let mut refusal = None;
    for (at, mirror) in asked.iter().enumerate() {
        let mut states = mirror.states().await.map_err(failure)?;
        match cut_after(&mut states, wanted) {
            Ok(last) => {
                candidates.insert(rank(asked, at, last).await, states);
            }
            Err(error) => refusal = refusal.or(Some(error)),
        }
    }
    if candidates.is_empty() {
        return Err(refusal.unwrap_or_else(|| failure(DiskError::EmptyMirror)));
    }
    Ok(candidates)
}

/// Lists the datafiles of the newest state of any mirror, or of an earlier one.
pub(super) async fn list_state(
    mirrors: &[VolumeMirror],
    wanted: Option<DiskState>,
) -> anyhow::Result<(ListedState, StateFile)> {
    let newest = candidates(mirrors, wanted).await?.pop_first();
    let ((_, mirror), mut states) = newest.ok_or_else(|| failure(DiskError::EmptyMirror))?;
    let file = cut_after(&mut states, None)?;
    match Box::pin(mirrors[mirror].list_state(file)).await {
        Err(error) if error.kind() == ErrorKind::DataUnavailable => {
            let text = format!("{error}; give an earlier state with --state");
            Err(CommandError::new(error.kind(), text).into())
        }
        listed => Ok((listed.map_err(failure)?, file)),
    }
}

/// Opens the newest state of any mirror, or an earlier one.
pub(super) async fn open_state(
    mirrors: &[VolumeMirror],
    wanted: Option<DiskState>,
    hide_snapshots: bool,
) -> anyhow::Result<(DiskVolume, ChosenMirrorState)> {
    let mut lost: Option<DiskError> = None;
    let mut candidates = candidates(mirrors, wanted).await?;
    while let Some(((_, mirror), mut states)) = candidates.pop_first() {
        // If this state is lost, another mirror may have a newer one than the state before it.
        if !candidates.is_empty()
            && let [.., before, last] = states[..]
            && let Err(error) = mirrors[mirror].head_of(last).await
            && error.kind() == ErrorKind::DataUnavailable
        {
            lost = lost.or(Some(error));
            states.pop();
            candidates.insert(rank(mirrors, mirror, before).await, states);
            continue;
        }
        match Box::pin(mirrors[mirror].open_state(&states, hide_snapshots)).await {
            Ok((mut volume, file)) => {
                volume
                    .remarks
                    .extend(lost.map(|error| StateRemark::ReplayFailed(error.to_string())));
                return Ok((volume, ChosenMirrorState { mirror, file }));
            }
            Err(error) if error.kind() == ErrorKind::DataUnavailable => lost = lost.or(Some(error)),
            Err(error) => return Err(failure(error)),
        }
    }
    Err(failure(lost.unwrap_or(DiskError::EmptyMirror)))
}

/// Lists the states of a mirror, the oldest first.
pub(super) async fn known_states(mirror: &VolumeMirror) -> anyhow::Result<Vec<KnownState>> {
    let states = mirror.states().await.map_err(failure)?;
    let incomplete = Box::pin(mirror.incomplete_states(&states)).await;
    if let Err(error) = &incomplete {
        notice(&format!(
            "it is unknown which states are incomplete: {error}"
        ));
    }
    let known = |state: &StateFile| KnownState {
        number: state.number,
        time_ms: state.time_ms,
        is_incomplete: incomplete.as_ref().ok().map(|all| all.contains(state)),
    };
    Ok(states.iter().map(known).collect())
}

/// Returns the name by which a state of a mirror is found together with disks.
pub(super) async fn resolve(
    mirror: &VolumeMirror,
    wanted: DiskState,
) -> anyhow::Result<WantedState> {
    let mut states = mirror.states().await.map_err(failure)?;
    let file = cut_after(&mut states, Some(wanted))?;
    let (id, epoch) = mirror.head_of(file).await.map_err(failure)?;
    Ok(WantedState::Journal(id, epoch))
}

/// Drops the states after the wanted one, and returns that state.
fn cut_after(states: &mut Vec<StateFile>, wanted: Option<DiskState>) -> anyhow::Result<StateFile> {
    if let Some((wanted, oldest)) = wanted.zip(states.first().copied()) {
        let found = states.iter().rposition(|state| match wanted {
            DiskState::Retained(StateName::Number(number)) => state.number == number,
            DiskState::Retained(StateName::Time(time_ms)) => state.time_ms <= time_ms,
            DiskState::Journal(_) | DiskState::BeforeTakeover(_) => false,
        });
        let Some(at) = found else {
            let text = format!(
                "the mirror does not have that state; its oldest is number {} of {}, and `qsfs extract --list` \
                 shows all",
                oldest.number,
                format_utc(oldest.time_ms)
            );
            return Err(CommandError::new(ErrorKind::NotFound, text).into());
        };
        states.truncate(at + 1);
    }
    states
        .last()
        .copied()
        .ok_or_else(|| failure(DiskError::EmptyMirror))
}
