//! Says where a volume whose policy names no location stays, and on which locations its files depend.

use crate::plan::index::Index;
use qsfs_metad_state::internal::Whereabouts;
use qsfs_proto::internal::VolumeLocations;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict, VolumeStatus};
use qsfs_proto::units;
use qsfs_zstor::id::VolumeId;
use std::collections::BTreeMap;

pub(super) type AllWhereabouts = BTreeMap<VolumeId, Whereabouts>;

pub(super) fn of_all(index: &Index) -> AllWhereabouts {
    let ids = index.volumes().map(|volume| volume.id);
    ids.filter_map(|id| Some((id, index.whereabouts(id)?)))
        .collect()
}

/// Adds the locations to the status of a volume, also to the sentences about what it survives.
pub(super) fn describe(whereabouts: &Whereabouts, status: &mut VolumeStatus) {
    let Whereabouts {
        locations,
        depends_on,
        ..
    } = whereabouts;
    status.locations = locations.names.iter().map(ToString::to_string).collect();
    status.depends_on = depends_on.iter().map(ToString::to_string).collect();
    let needed = VolumeLocations::of(depends_on);
    let mut text = match depends_on.len() {
        0 => format!("The volume stays at {locations}."),
        1 if needed == *locations => {
            format!("The volume stays at {locations}, and depends on no other location.")
        }
        1 => format!("The volume stays at {locations}, and depends on {needed}."),
        _ => format!(
            "The volume depends on {needed}: some files cannot be read while any of these is off."
        ),
    };
    if whereabouts.is_unasked && locations.names.len() > 1 && depends_on.len() > 1 {
        let admin = if status.retention.is_some() {
            "--local-admin "
        } else {
            ""
        };
        text += &format!(
            " `qsfs {admin}volume set {} --locations LOCATION --apply` brings it to one location.",
            status.name
        );
    }
    status.survives = format!("{} {text}", status.survives);
}

pub(super) fn find(name: &str, whereabouts: &Whereabouts) -> Option<Finding> {
    (whereabouts.outside > 0).then(|| {
        let text = format!(
            "volume {name} stays at {}, but has shards of {} elsewhere. They return as soon as the disks there have \
             room; replace a failed disk, or add one",
            whereabouts.locations,
            units::counted(whereabouts.outside, "datafile")
        );
        Finding::new(FindingKind::DataOutside, name, StatusVerdict::Warning, text)
    })
}
