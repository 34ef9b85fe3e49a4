//! Checks and interprets the fields of requests. This module does no I/O.

use crate::v1::volume_capability::access_mode::Mode;
use crate::v1::{CapacityRange, VolumeCapability};
use qsfs_admin::volume::SettingsChange;
use qsfs_fs::namespace::KeepRule;
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::Geometry;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::Duration;
use tonic::Status;

const UNKNOWN_MODE: &str = "use ReadWriteOnce, ReadWriteOncePod, ReadWriteMany or ReadOnlyMany";

/// Returns a name that is valid for volumes, secrets and files. The names that Kubernetes makes stay as they are, and
/// other names are hashed.
pub(crate) fn name(text: &str) -> Result<String, Status> {
    if text.is_empty() {
        return Err(Status::invalid_argument("a name or an id is missing"));
    }
    let is_plain = text.len() < 64
        && text.trim_matches('-') == text
        && text
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    Ok(if is_plain {
        text.to_owned()
    } else {
        format!("csi-{}", &blake3::hash(text.as_bytes()).to_hex()[..32])
    })
}

/// The names of the volume and the snapshot in an id `VOLUME@SNAPSHOT`.
pub(crate) fn snapshot_id(id: &str) -> Result<[String; 2], Status> {
    let (volume, snapshot) = id.split_once('@').unwrap_or((id, id));
    Ok([name(volume)?, name(snapshot)?])
}

pub(crate) fn path(text: &str) -> Result<&Path, Status> {
    Some(Path::new(text))
        .filter(|path| path.is_absolute())
        .ok_or_else(|| Status::invalid_argument(format!("{text:?} is not an absolute path")))
}

pub(crate) fn mode(capability: &VolumeCapability) -> Mode {
    capability.access_mode.unwrap_or_default().mode()
}

pub(crate) fn is_read_only(capability: &VolumeCapability) -> bool {
    matches!(
        mode(capability),
        Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly
    )
}

/// Whether several nodes write the volume at once, each through a shared mount.
pub(crate) fn is_shared(capability: &VolumeCapability) -> bool {
    mode(capability) == Mode::MultiNodeMultiWriter
}

/// Returns why one of the capabilities cannot be served. An empty list is an error.
pub(crate) fn unsupported(
    capabilities: &[VolumeCapability],
) -> Result<Option<&'static str>, Status> {
    if capabilities.is_empty() {
        return Err(Status::invalid_argument(
            "the capability of the volume is missing",
        ));
    }
    Ok(capabilities
        .iter()
        .find_map(|capability| match (&capability.mount, mode(capability)) {
            (None, _) => Some("QSFS has no block devices; use volumeMode Filesystem"),
            (Some(mount), _) if !["", "qsfs"].contains(&mount.fs_type.as_str()) => {
                Some("the fsType must be qsfs or empty")
            }
            (_, Mode::Unknown | Mode::MultiNodeSingleWriter) => Some(UNKNOWN_MODE),
            _ => None,
        }))
}

/// Returns the quota in the range that is closest to `wanted`. A quota of 0 means no limit.
pub(crate) fn quota_within(range: Option<CapacityRange>, wanted: u64) -> Result<u64, Status> {
    let range = range.unwrap_or_default();
    match (
        u64::try_from(range.required_bytes),
        u64::try_from(range.limit_bytes),
    ) {
        (Ok(least), Ok(0)) => Ok(wanted.max(least)),
        (Ok(0), Ok(most)) if wanted == 0 => Ok(most),
        (Ok(least), Ok(most)) if least <= most => Ok(wanted.clamp(least, most)),
        _ => Err(Status::out_of_range(
            "the capacity is negative or above its limit",
        )),
    }
}

/// What a storage class says about its volumes.
#[derive(Debug, Clone, Default)]
pub struct ClassParameters {
    /// The number of data and parity shards.
    pub policy: Option<Geometry>,
    /// The failures that data must survive.
    pub survive: Option<RequiredSurvival>,
    /// Which snapshots are made and kept automatically.
    pub snapshot_schedule: Option<KeepRule>,
    /// The settings that differ from those of a new volume.
    pub settings: SettingsChange,
    /// How long the cluster retains earlier states.
    pub retain: Option<Duration>,
}

/// Interprets the parameters of a storage class, each given as `--NAME=VALUE`. The program supplies this function, so
/// that a storage class accepts exactly the options of `qsfs volume create`.
pub type ParseParameters = fn(&[String]) -> anyhow::Result<ClassParameters>;

/// Returns the parameters that are meant for QSFS as options, in a fixed order.
pub(crate) fn class_options(given: &HashMap<String, String>) -> Vec<String> {
    let own = given
        .iter()
        .filter(|(name, _)| !name.starts_with("csi.storage.k8s.io/"));
    let mut options: Vec<_> = own
        .map(|(name, value)| format!("--{}={}", name.trim().to_lowercase(), value.trim()))
        .collect();
    options.sort();
    options
}

/// Interprets the parameters of a request. Without a policy, a volume survives the loss of a location.
pub(crate) fn class_parameters(
    given: &HashMap<String, String>,
    parse: ParseParameters,
) -> Result<ClassParameters, Status> {
    let mut parameters = parse(&class_options(given)).map_err(|error| {
        Status::invalid_argument(format!("parameter of the storage class: {error}"))
    })?;
    if parameters.policy.is_none() {
        parameters.survive.get_or_insert(RequiredSurvival {
            locations: 1,
            nodes: 1,
        });
    }
    Ok(parameters)
}

/// Returns one page, and the token of the next page. A token holds the name of the first entry of its page, so changes
/// between two calls skip no entry.
pub(crate) fn page<T>(
    mut all: BTreeMap<String, T>,
    starting_token: &str,
    max_entries: i32,
) -> Result<(Vec<T>, String), Status> {
    const PREFIX: &str = "from:";
    let first = starting_token
        .strip_prefix(PREFIX)
        .or(starting_token.is_empty().then_some(""));
    let first =
        first.ok_or_else(|| Status::aborted("the token is not valid; list from the beginning"))?;
    let count = usize::try_from(max_entries)
        .map_err(|_| Status::invalid_argument("max_entries is negative"))?;
    let mut rest = all.split_off(first).into_iter();
    let entries = rest
        .by_ref()
        .take(if count == 0 { usize::MAX } else { count })
        .map(|(_, entry)| entry)
        .collect();
    Ok((
        entries,
        rest.next()
            .map(|(name, _)| format!("{PREFIX}{name}"))
            .unwrap_or_default(),
    ))
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
    #[test]
    fn every_name_becomes_one_that_is_safe_and_stays(text in ".{1,130}|[a-z./-]{1,70}") {
        let name = super::name(&text)?;
        assert!(name.parse::<qsfs_zstor::id::VolumeName>().is_ok() && !name.contains('.'));
        assert_eq!(super::name(&name)?, name);
    }
    }
}
