//! What is mounted: a volume, or one of its snapshots.

use qsfs_zstor::id::{IdError, VolumeName};
use std::fmt;
use std::str::FromStr;

/// The source of a mount, written as `VOLUME` or `VOLUME@SNAPSHOT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountSource {
    /// The name of the volume, which has no `@`.
    pub volume: VolumeName,
    /// `None` for the present state of the volume.
    pub snapshot: Option<String>,
}

/// Why a text is neither `VOLUME` nor `VOLUME@SNAPSHOT`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidSource {
    /// The text ends with its first `@`.
    #[error("the name of the snapshot is missing after @")]
    NoSnapshot,
    /// The part before the `@` is not a valid name of a volume.
    #[error(transparent)]
    Volume(#[from] IdError),
}

impl FromStr for MountSource {
    type Err = InvalidSource;

    fn from_str(text: &str) -> Result<Self, InvalidSource> {
        let (volume, snapshot) = match text.split_once('@') {
            Some((_, "")) => return Err(InvalidSource::NoSnapshot),
            Some((volume, snapshot)) => (volume, Some(snapshot.to_owned())),
            None => (text, None),
        };
        let volume = volume.parse()?;
        Ok(Self { volume, snapshot })
    }
}

impl fmt::Display for MountSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.snapshot {
            Some(snapshot) => write!(f, "{}@{snapshot}", self.volume),
            None => write!(f, "{}", self.volume),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_follows_the_first_at_sign() {
        for text in ["photos", "photos@2026-12-24T18-00-00Z", "photos@a@b c"] {
            let parsed = text.parse::<MountSource>().ok();
            assert_eq!(
                parsed.map(|source| source.to_string()),
                Some(text.to_owned())
            );
        }
        for bad in ["", "@x", "photos@", "a/b"] {
            assert!(bad.parse::<MountSource>().is_err(), "{bad:?}");
        }
    }
}
