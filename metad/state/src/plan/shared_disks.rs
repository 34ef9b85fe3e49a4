//! Finds the backends that share a physical disk, so that they count as one in placement and in what a record survives.
//!
//! Agents report names of disks that change with each boot, so the result is stored by the ids of the backends. It then
//! holds while an agent is away, and for a new leader.

use super::facts::Facts;
use crate::placement::SiteMap;
use crate::state::command::Command;
use qsfs_types::api::{Backend, Intent};
use qsfs_zstor::id::BackendId;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the command that stores what the reports show, unless that is stored already.
pub(super) fn update(sites: &SiteMap, facts: &Facts) -> Option<Command> {
    let backends = Vec::from_iter(
        sites
            .backends()
            .filter(|backend| backend.intent != Intent::Retire),
    );
    let reported = |backend: &Backend| {
        let facts = facts.backends.get(&backend.id)?;
        (facts.healthy && !facts.disks.is_empty()).then_some(&facts.disks)
    };
    let mut by_name = BTreeMap::<_, Vec<&Backend>>::new();
    for backend in &backends {
        for name in reported(backend).into_iter().flatten() {
            by_name.entry(name).or_default().push(backend);
        }
    }
    let serving = || {
        backends
            .iter()
            .filter(|backend| backend.intent == Intent::Serve)
    };
    // On a single disk, two backends are the best protection that there is.
    let is_single =
        BTreeSet::from_iter(serving().filter_map(|backend| reported(backend))).len() <= 1;
    if is_single && serving().any(|backend| reported(backend).is_none()) {
        return None;
    }
    // A disk that several agents share belongs to a trial on one machine, whose locations are pretended too.
    let mut groups = Vec::from_iter(by_name.into_values());
    groups.retain(|all| !is_single && all.iter().all(|one| one.agent == all[0].agent));
    for silent in backends
        .iter()
        .filter(|backend| reported(backend).is_none())
    {
        let as_before = backends
            .iter()
            .filter(|other| sites.disk_of(other.id) == sites.disk_of(silent.id));
        groups.push(as_before.copied().collect());
    }
    let mut disks: BTreeMap<BackendId, BackendId> =
        backends.iter().map(|one| (one.id, one.id)).collect();
    for pair in groups.iter().flat_map(|all| all.windows(2)) {
        let [a, b] = [pair[0], pair[1]].map(|one| disks[&one.id]);
        disks
            .values_mut()
            .filter(|disk| **disk == a.max(b))
            .for_each(|disk| *disk = a.min(b));
    }
    let has_changed = disks.iter().any(|(id, disk)| sites.disk_of(*id) != *disk);
    disks.retain(|id, disk| id != disk);
    has_changed.then_some(Command::SetSharedDisks(disks))
}
