//! The finding that the recovery kits could not bring the cluster back after the loss of all metadata nodes.
//!
//! That takes a label that survives the loss, and a kit that opens it. What follows from the replicated state is
//! reported at once, and stays across elections. What the leader or a writer normally settles within moments is
//! reported only after [`PATIENCE_MS`]. A key rotation needs no new label, because a kit also has the former keys.

#[cfg(test)]
mod tests;

use crate::state::backends::BackendLoad;
use crate::stored_backup::writer::StoredBackupState;
use qsfs_proto::api::{Backend, Intent};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::units;
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::placement::RequiredSurvival;
use std::collections::{BTreeMap, BTreeSet};

/// Time for which a label may be missing. A writer whose secret was refused sends it again after a minute.
const PATIENCE_MS: u64 = 5 * 60_000;

/// Whether the kit of a volume is meant to open the label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KitAccess {
    /// A writer has sent the secret with which the kit opens the label.
    Granted,
    /// No writer has sent the secret since the volume was created, or since the authority was replaced.
    NoSecret,
    /// An admin has set `--kit-recovers-cluster no`.
    Refused,
}

/// What the replicated state says about a volume and its kit.
#[derive(Debug, Clone)]
pub(super) struct VolumeKit {
    pub(super) id: VolumeId,
    pub(super) name: String,
    pub(super) access: KitAccess,
    pub(super) has_data: bool,
    pub(super) has_writer: bool,
    /// The losses that its policy promises to survive.
    pub(super) survives: RequiredSurvival,
}

/// A reason why kits could not recover the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KitGap {
    /// The volume whose kit is concerned; `None` for all.
    pub(super) volume: Option<VolumeId>,
    pub(super) finding: Finding,
    /// Whether the gap normally closes by itself.
    may_close: bool,
}

impl KitGap {
    fn new(volume: Option<&VolumeKit>, may_close: bool, text: String) -> Self {
        let subject = volume.map_or("all volumes", |volume| &volume.name);
        let kind = FindingKind::KitCannotRecover;
        Self {
            volume: volume.map(|volume| volume.id),
            finding: Finding::new(kind, subject, StatusVerdict::Warning, text),
            may_close,
        }
    }
}

/// Since when the leader has seen each gap that may close by itself.
#[derive(Debug, Default)]
pub(crate) struct KitGapAges(BTreeMap<Option<VolumeId>, u64>);

impl KitGapAges {
    /// Notes the present gaps, and returns those to report.
    pub(super) fn lasting(&mut self, mut gaps: Vec<KitGap>, now_ms: u64) -> Vec<KitGap> {
        let before = std::mem::take(&mut self.0);
        gaps.retain(|gap| {
            let since_ms = before.get(&gap.volume).copied().unwrap_or(now_ms);
            self.0.insert(gap.volume, since_ms);
            !gap.may_close || now_ms.saturating_sub(since_ms) >= PATIENCE_MS
        });
        gaps
    }
}

/// Returns all present gaps: at most one for the cluster, and one for each volume.
pub(super) fn gaps(
    volumes: &[VolumeKit],
    backends: &[(Backend, BackendLoad)],
    label: &StoredBackupState,
) -> Vec<KitGap> {
    let hosted = backends.iter().map(|(backend, _)| backend);
    let hosted = hosted.filter(|backend| backend.address.tls && backend.intent != Intent::Retire);
    let hosted: Vec<_> = hosted.collect();
    if hosted.is_empty() && !volumes.is_empty() {
        let text = "no backend holds the label of the cluster, because attached 0-dbs cannot: if all metadata nodes \
                    are lost, the kits recover nothing. Give an agent at each location a small directory: \
                    `qsfs backend attach DIR=1GiB --apply`";
        return vec![KitGap::new(None, false, text.into())];
    }
    let of_volumes = volumes.iter().filter_map(|one| volume_gap(one, label));
    let of_cluster = refusal(volumes).or_else(|| too_few_places(volumes, &hosted, label));
    of_cluster.into_iter().chain(of_volumes).collect()
}

fn volume_gap(volume: &VolumeKit, label: &StoredBackupState) -> Option<KitGap> {
    let name = &volume.name;
    let (may_close, advice) = match volume.access {
        _ if !volume.has_data => return None,
        KitAccess::Refused => return None,
        KitAccess::Granted if label.kits.contains(&volume.id) => return None,
        KitAccess::Granted => (
            true,
            "Check that the agents run and have room, and that the leader reaches them",
        ),
        KitAccess::NoSecret if volume.has_writer => {
            (true, "Upgrade its writer, and mount the volume again")
        }
        KitAccess::NoSecret => (false, "Mount the volume for writing once"),
    };
    let text = format!(
        "no label is known that the kit of {name} opens: if all metadata nodes are lost, that kit may not recover \
         the cluster. {advice}"
    );
    Some(KitGap::new(Some(volume), may_close, text))
}

fn refusal(volumes: &[VolumeKit]) -> Option<KitGap> {
    let counts = |volume: &&VolumeKit| volume.has_data || volume.access == KitAccess::Granted;
    let mut counting = volumes.iter().filter(counts);
    let name = &counting.clone().next()?.name;
    let text = format!(
        "no kit may open the label of the cluster: if all metadata nodes are lost, the kits recover nothing without \
         `ca-key.pem`. Allow it for a volume whose kit you keep to yourself, as with \
         `qsfs volume set {name} --kit-recovers-cluster yes`"
    );
    let are_all_refused = counting.all(|volume| volume.access == KitAccess::Refused);
    are_all_refused.then(|| KitGap::new(None, false, text))
}

/// Checks that the label survives the losses that the volumes survive.
fn too_few_places(
    volumes: &[VolumeKit],
    hosted: &[&Backend],
    label: &StoredBackupState,
) -> Option<KitGap> {
    let outlived = |holders: &[&Backend]| {
        let locations: BTreeSet<_> = holders.iter().map(|one| &one.location).collect();
        let agents: BTreeSet<_> = holders.iter().map(|one| one.agent).collect();
        let survivor = volumes.iter().find(|volume| {
            locations.len() <= volume.survives.locations as usize
                || agents.len() <= volume.survives.nodes as usize
        })?;
        let locations: Vec<_> = locations.iter().map(ToString::to_string).collect();
        Some(format!(
            "the label of the cluster is on only {}, at {}: {} survives a loss after which no kit could recover the \
             cluster",
            units::counted(agents.len() as u64, "node"),
            locations.join(" and "),
            survivor.name
        ))
    };
    if let Some(text) = outlived(hosted) {
        let advice = "Attached 0-dbs hold no label, so give their agents a small directory: \
                      `qsfs backend attach DIR=1GiB --apply`";
        return Some(KitGap::new(None, false, format!("{text}. {advice}")));
    }
    let (refusing, holders): (Vec<&Backend>, Vec<&Backend>) = hosted
        .iter()
        .partition(|backend| label.refusing.contains(&backend.agent));
    let Backend { location, node, .. } = refusing.first()?;
    let text = format!(
        "{}. The agent {location}/{node} did not store it: see its log, make room or upgrade it, and restart it",
        outlived(&holders)?
    );
    Some(KitGap::new(None, true, text))
}
