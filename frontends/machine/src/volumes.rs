//! The volumes of a machine, each with its mount and its gateway.
//!
//! A command concerns one volume, the *chosen* one. Methods of [`Machine`] that speak of "the volume" mean it.

use crate::file::Machine;
use crate::options::ServiceOptions;
use crate::services::Service;
use anyhow::ensure;
use clap::ValueEnum;
use qsfs_zstor::id::{VolumeId, VolumeName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// What a machine does with one volume. A machine without a kit has a first volume without a name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineVolume {
    /// The name that the volume had at the last set-up.
    #[serde(rename = "volume")]
    pub name: Option<VolumeName>,
    /// The id of the volume, which stays when it is renamed.
    #[serde(rename = "volume_id", with = "hex_id")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<VolumeId>,
    /// The earlier names of the volume, oldest first. Services and the command of a container may still have them.
    pub(super) former_names: Vec<VolumeName>,
    /// The services that must be restarted, because their options or their kit have changed.
    pub(super) outdated: BTreeSet<Service>,
    /// Where `qsfs init` writes the recovery kit.
    pub(super) kit: Option<PathBuf>,
    /// The kit that `qsfs join` was last given. The owner may take it away, and leave it in the command.
    pub(super) given_kit: Option<PathBuf>,
    /// A cluster file for this volume alone, if the certificate of the machine is limited to another one.
    pub(super) cluster_file: Option<PathBuf>,
    /// The retention that `qsfs init` has last set.
    pub(super) retain_ms: Option<u64>,
    /// Whether `qsfs join` has yet to give the volume a copy at another home. It does that only once, so that a
    /// repeated command does not undo what the owner has set since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) awaits_policy: bool,
    pub(super) mount: Option<PathBuf>,
    /// The mount point that the machine has given up last. Without a mount, it is the place of the next one.
    pub(super) former_mount: Option<PathBuf>,
    pub(super) mount_as: Option<MountMode>,
    /// All options of the mount. If there is no such list, they follow from `mount_as`.
    pub(super) mount_options: Option<ServiceOptions>,
    pub(super) s3: Option<SocketAddr>,
    /// The options of the gateway, without its address.
    pub(super) s3_options: ServiceOptions,
}

/// How a machine mounts its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountMode {
    /// Writable while this location is the main home, and read-only otherwise
    Home,
    /// Read-only
    Reader,
    /// The only writer of the volume
    Writer,
    /// Writable together with other machines, which must all mount in this way
    Shared,
    /// Read-only until the volume has no writer, and then its writer
    // Version 0.9.0 must be able to read the file. The options of the mount tell the two modes apart.
    #[serde(rename(serialize = "reader"))]
    Standby,
}

/// Writes an id as commands print it.
mod hex_id {
    use qsfs_zstor::id::VolumeId;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(
        id: &Option<VolumeId>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        id.map(|id| id.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(
        from: D,
    ) -> Result<Option<VolumeId>, D::Error> {
        String::deserialize(from)?
            .parse()
            .map(Some)
            .map_err(D::Error::custom)
    }
}

impl MachineVolume {
    /// Notes the name that the volume has in the cluster. Services and directories keep their names.
    pub(super) fn rename(&mut self, name: VolumeName) {
        let former = self.name.replace(name.clone());
        let former = former.filter(|former| *former != name && !self.former_names.contains(former));
        self.former_names.extend(former);
    }

    /// The names that the volume has had on this machine, oldest first.
    pub(super) fn names(&self) -> impl Iterator<Item = &VolumeName> {
        self.former_names.iter().chain(&self.name)
    }

    /// The name of the volume at the first set-up, which its services keep.
    pub(super) fn first_name(&self) -> &str {
        self.names().next().map_or("", |name| name.as_str())
    }

    /// The value of [`qsfs_admin::pinned_volume::VARIABLE`] for a service that knows the volume by this name.
    pub(super) fn pin(&self, name: &str) -> Option<String> {
        self.id.map(|id| format!("{name}:{id}"))
    }

    /// Where the volume is mounted, if the machine has a mount of it.
    pub fn mount_point(&self) -> Option<&Path> {
        self.mount.as_deref()
    }
}

impl Machine {
    pub(super) fn volumes(&self) -> impl Iterator<Item = &MachineVolume> {
        std::iter::once(&self.first_volume).chain(&self.further_volumes)
    }

    pub(super) const fn positions(&self) -> Range<usize> {
        0..self.further_volumes.len() + 1
    }

    pub(super) fn volume(&self) -> &MachineVolume {
        match self.chosen {
            0 => &self.first_volume,
            further => &self.further_volumes[further - 1],
        }
    }

    pub(super) fn volume_mut(&mut self) -> &mut MachineVolume {
        match self.chosen {
            0 => &mut self.first_volume,
            further => &mut self.further_volumes[further - 1],
        }
    }

    pub(super) fn volume_name(&self) -> &str {
        self.volume().name.as_ref().map_or("", |name| name.as_str())
    }

    /// Returns this machine with another volume chosen.
    pub(super) fn choosing(&self, chosen: usize) -> Self {
        Self {
            chosen,
            ..self.clone()
        }
    }

    /// Returns this machine once for each volume that exists. A further volume has no id until it is created.
    pub(super) fn for_each_volume(&self) -> impl Iterator<Item = Self> {
        let all = self.positions().map(|position| self.choosing(position));
        all.filter(|one| one.chosen == 0 || one.volume().id.is_some())
    }

    /// Chooses a volume without a name, and adds one if all have names.
    pub(super) fn choose_unused_volume(&mut self) {
        let unused = self.volumes().position(|volume| volume.name.is_none());
        self.chosen = unused.unwrap_or_else(|| {
            self.further_volumes.push(MachineVolume::default());
            self.further_volumes.len()
        });
    }

    /// Refuses a mount point or an address that another volume has.
    pub(super) fn check_places_differ(&self) -> anyhow::Result<()> {
        let own = self.volume();
        for other in self
            .for_each_volume()
            .filter(|other| other.chosen != self.chosen)
        {
            let name = other.volume_name();
            let other = other.volume();
            ensure!(
                own.mount.is_none() || own.mount != other.mount,
                "the volume {name} is mounted at that place; give another one with --mount DIR"
            );
            let is_nested =
                |(one, two): (&Path, &Path)| one.starts_with(two) || two.starts_with(one);
            ensure!(
                !own.mount_point()
                    .zip(other.mount_point())
                    .is_some_and(is_nested),
                "one volume cannot be mounted inside another, because it would vanish when that one restarts; give \
                 a place apart from that of {name} with --mount DIR"
            );
            ensure!(
                own.s3.is_none() || own.s3 != other.s3,
                "the gateway of the volume {name} has that address; give another port with --s3"
            );
        }
        Ok(())
    }

    /// The volumes whose mounts become the writers when this location becomes the main home.
    pub fn volumes_that_follow_home(&self) -> Vec<MachineVolume> {
        let follows = |volume: &MachineVolume| {
            self.has_metad
                && volume.mount.is_some()
                && matches!(
                    volume.mount_as,
                    Some(MountMode::Home | MountMode::Shared | MountMode::Standby)
                )
        };
        let existing = self.for_each_volume().map(|one| one.volume().clone());
        existing.filter(follows).collect()
    }
}
