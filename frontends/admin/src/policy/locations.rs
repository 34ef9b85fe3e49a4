//! Chooses a policy together with the locations at which its volume stays.

use super::{ChosenPolicy, choose_at, in_service};
use crate::CommandError;
use crate::connection::ClusterConnection;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Mutation, Verdict, Volume};
use qsfs_proto::internal::VolumeLocations;
use qsfs_zstor::id::{LocationName, VolumeId};
use qsfs_zstor::internal::{SizedBackend, VolumePolicy};
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::{Geometry, Policy};
use std::collections::BTreeSet;

/// The value of `--locations` that stands for all locations that have disks now.
const ALL: &str = "all";

/// The value of `--survive`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SurviveOption {
    /// The locations and nodes. `None` if it names neither.
    pub losses: Option<RequiredSurvival>,
    /// The disks, if it names them.
    pub disks: Option<u32>,
}

/// The options `--policy`, `--survive` and `--locations`.
#[derive(Debug, Clone, Copy)]
pub struct PolicyRequest<'a> {
    /// The numbers of data and parity shards.
    pub geometry: Option<Geometry>,
    /// The losses to survive.
    pub survive: Option<RequiredSurvival>,
    /// The number of disks whose loss to survive. Without it, a volume keeps its number.
    pub disks: Option<u32>,
    /// The locations at which the volume is to stay. It is empty if the user has named none.
    pub locations: &'a [LocationName],
}

/// A policy, and where it applies.
pub struct PlacedPolicy {
    /// The policy to set.
    pub policy: VolumePolicy,
    /// The locations at which the volume will stay.
    pub locations: VolumeLocations,
    /// A warning for the user, if a better policy would be possible with the backends that are lost.
    pub warning: Option<String>,
    /// Whether the owner has asked for these locations, so that metad must be told them.
    is_asked: bool,
    /// Whether the number of disks changes. Older metadata nodes accept all other changes.
    changes_disks: bool,
}

impl PlacedPolicy {
    /// The change that gives a volume this policy at these locations.
    pub fn mutation(&self, volume: VolumeId) -> Mutation {
        let policy = *self.policy;
        match self.is_asked {
            is_asked if self.changes_disks => Mutation::SetPolicyWithDisks {
                volume,
                policy,
                disks: self.policy.survive_disks,
                locations: match is_asked {
                    true => self.locations.names.clone(),
                    false => Vec::new(),
                },
            },
            true => Mutation::SetLocations {
                volume,
                policy,
                locations: self.locations.names.clone(),
            },
            false => Mutation::SetPolicy { volume, policy },
        }
    }
}

impl PolicyRequest<'_> {
    /// Whether any of the options was given.
    pub const fn is_given(&self) -> bool {
        self.geometry.is_some()
            || self.survive.is_some()
            || self.disks.is_some()
            || !self.locations.is_empty()
    }

    /// Chooses the policy of a new volume. Returns `None` if the user has named no locations and at most one disk.
    pub async fn for_new_volume(
        &self,
        connection: &ClusterConnection,
    ) -> anyhow::Result<Option<PlacedPolicy>> {
        if self.locations.is_empty() && self.survive_disks() == 1 {
            return Ok(None);
        }
        let all = in_service(connection).await?;
        let placed = match self.locations {
            [] => {
                let main = connection.client().homes().await?.main;
                self.at_first_locations(&all, VolumeLocations::of(&main))?
            }
            _ => self.at_named_locations(&all)?,
        };
        Ok(Some(PlacedPolicy {
            changes_disks: self.survive_disks() > 1,
            ..placed
        }))
    }

    /// Chooses the next policy of a volume.
    pub async fn for_volume(
        &self,
        connection: &ClusterConnection,
        volume: &Volume,
    ) -> anyhow::Result<PlacedPolicy> {
        let all = in_service(connection).await?;
        let present = connection.client().locations(volume.id).await?;
        let old = connection.client().policy_of(volume).await?;
        let mut request = Self {
            disks: self.disks.or(Some(old.survive_disks)),
            ..*self
        };
        // A new number of disks gives up nothing else, and needs no re-encoding if the geometry can meet it.
        if self.disks.is_some() && self.survive.is_none() {
            request.survive = Some(RequiredSurvival {
                locations: old.survive_locations,
                nodes: old.survive_nodes,
            });
            let as_it_is = Self {
                geometry: self.geometry.or(Some(old.geometry)),
                ..request
            };
            if as_it_is.change(&all, *old, present.clone()).is_ok() {
                request = as_it_is;
            }
        }
        Ok(PlacedPolicy {
            changes_disks: request.survive_disks() != old.survive_disks,
            ..request.change(&all, *old, present)?
        })
    }

    fn survive_disks(&self) -> u32 {
        self.disks.unwrap_or(1).max(1)
    }

    fn choose_at(
        &self,
        all: &[(Verdict, SizedBackend)],
        locations: &VolumeLocations,
    ) -> Result<ChosenPolicy, CommandError> {
        choose_at(
            all,
            locations,
            self.geometry,
            (self.survive, self.survive_disks()),
        )
    }

    fn placed(
        &self,
        chosen: ChosenPolicy,
        locations: VolumeLocations,
        is_asked: bool,
    ) -> PlacedPolicy {
        PlacedPolicy {
            policy: chosen.policy.with_disks(self.survive_disks()),
            locations,
            warning: chosen.warning,
            is_asked,
            changes_disks: false,
        }
    }

    /// A new volume whose policy names no location begins at the main `home`, if the disks there suffice.
    fn at_first_locations(
        &self,
        all: &[(Verdict, SizedBackend)],
        home: VolumeLocations,
    ) -> Result<PlacedPolicy, CommandError> {
        let anywhere = VolumeLocations::default();
        let widest = self.choose_at(all, &anywhere)?;
        if widest.policy.survive_locations > 0 {
            return Ok(self.placed(widest, anywhere, false));
        }
        Ok(match self.choose_at(all, &home) {
            Ok(chosen) => self.placed(chosen, home, false),
            Err(_) => self.placed(widest, locations_of(all), true),
        })
    }

    fn change(
        mut self,
        all: &[(Verdict, SizedBackend)],
        old: Policy,
        present: VolumeLocations,
    ) -> Result<PlacedPolicy, CommandError> {
        if !self.locations.is_empty() {
            if self.geometry.is_none() && self.survive.is_none() {
                self.geometry = Some(old.geometry);
            }
            // The loss of a location must be given up in so many words.
            if self.survive.is_none()
                && (old.survive_locations > 0 || self.geometry == Some(old.geometry))
            {
                self.survive = Some(RequiredSurvival {
                    locations: old.survive_locations,
                    nodes: old.survive_nodes,
                });
            }
            return self.at_named_locations(all);
        }
        let anywhere = VolumeLocations::default();
        let widest = self.choose_at(all, &anywhere)?;
        if widest.policy.survive_locations > 0
            || all.iter().all(|(_, one)| present.allows(&one.location))
        {
            let locations = if widest.policy.survive_locations > 0 {
                anywhere
            } else {
                present
            };
            return Ok(self.placed(widest, locations, false));
        }
        match self.choose_at(all, &present) {
            Ok(chosen) => Ok(self.placed(chosen, present, false)),
            // An owner who asks to survive the loss of a machine asks for the machines that this takes.
            Err(_)
                if self
                    .survive
                    .is_some_and(|survive| survive.nodes > old.survive_nodes) =>
            {
                Ok(self.placed(widest, locations_of(all), true))
            }
            Err(error) => Err(CommandError::new(
                ErrorKind::PolicyUnmet,
                present.explain(&error.to_string()),
            )),
        }
    }

    fn at_named_locations(
        &self,
        all: &[(Verdict, SizedBackend)],
    ) -> Result<PlacedPolicy, CommandError> {
        if self.survive.is_some_and(|survive| survive.locations > 0) {
            let text = "a volume that survives the loss of a location uses all locations. Leave out --locations, or \
                        give up that protection with --survive location=0";
            return Err(CommandError::new(ErrorKind::Usage, text.to_owned()));
        }
        let known = locations_of(all);
        let locations = match (
            self.locations,
            self.locations
                .iter()
                .find(|name| !known.names.contains(name)),
        ) {
            (named, None) => VolumeLocations::of(named),
            ([only], _) if only.as_str() == ALL => known,
            (_, Some(unknown)) => {
                let text = format!("there is no disk at {unknown}; the disks are at {known}");
                return Err(CommandError::new(ErrorKind::Usage, text));
            }
        };
        let mut chosen = self.choose_at(all, &locations).map_err(|error| {
            CommandError::new(
                ErrorKind::PolicyUnmet,
                format!("at {locations}, the {error}"),
            )
        })?;
        chosen.policy.survive_locations = 0;
        Ok(self.placed(chosen, locations, true))
    }
}

fn locations_of(all: &[(Verdict, SizedBackend)]) -> VolumeLocations {
    VolumeLocations::of(all.iter().map(|(_, one)| &one.location))
}

/// Returns the backends that a new volume with this policy would use, as inputs of the capacity model.
pub async fn backends_of_new_volume(
    connection: &ClusterConnection,
    policy: &Policy,
) -> anyhow::Result<Vec<SizedBackend>> {
    let all = super::sized_backends(connection).await?;
    let main = connection.client().homes().await?.main;
    Ok(VolumeLocations::of_new_volume(policy, main.as_ref(), &all).select(&all))
}

/// Says where a volume stays, unless that goes without saying. `backends` are those of the whole cluster.
pub fn locations_line(
    policy: &Policy,
    locations: &VolumeLocations,
    backends: &[SizedBackend],
) -> Option<String> {
    let is_losable = |name: &LocationName| {
        let there = backends.iter().filter(|one| one.location == *name);
        BTreeSet::from_iter(there.map(|one| &one.node)).len() <= policy.survive_nodes as usize
    };
    match locations.names.len() {
        0 => None,
        1 if backends.iter().all(|one| locations.allows(&one.location)) => None,
        1 => Some(format!(
            "the volume stays at {locations}, and has no copy elsewhere"
        )),
        _ if locations.names.iter().all(is_losable) => {
            Some(format!("the volume is spread over {locations}"))
        }
        _ => Some(format!(
            "the volume is spread over {locations}, and the loss of one of these can cost files"
        )),
    }
}
