//! Says which changes a new state of a mirror lacks. A mirror holds only what was pushed.

use crate::units;
use qsfs_proto::client::MetadClient;
use qsfs_proto::status::VolumeStatus;
use qsfs_zstor::id::VolumeName;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnpushedChanges {
    OnAbsentDisk,
    /// The writer has reported this amount.
    Bytes(u64),
    /// The volume has a tail, and no writer says what is in it.
    InTail,
    /// The cluster has not answered.
    Unknown,
}

impl UnpushedChanges {
    /// Returns `None` if the cluster knows of no such changes.
    pub(super) async fn ask(metad: &MetadClient, name: &VolumeName) -> Option<Self> {
        let Ok(status) = metad.status().await else {
            return Some(Self::Unknown);
        };
        let volume = status
            .volumes
            .iter()
            .find(|one| one.name == name.as_str())?;
        let has_tail = status
            .backends
            .iter()
            .any(|backend| backend.tails.contains(&volume.name));
        Self::of(volume, has_tail)
    }

    const fn of(volume: &VolumeStatus, has_tail: bool) -> Option<Self> {
        match volume.at_risk_bytes {
            _ if volume.tail_absent => Some(Self::OnAbsentDisk),
            0 if has_tail && volume.tail.is_none() => Some(Self::InTail),
            0 => None,
            bytes => Some(Self::Bytes(bytes)),
        }
    }

    pub(super) fn describe(self) -> String {
        match self {
            Self::OnAbsentDisk => "the mirror lacks the changes that were not pushed, and their tail may be only on an \
                absent disk; follow the advice of `qsfs status`, mount the volume, and repeat this command"
                .to_owned(),
            Self::Bytes(bytes) => format!(
                "the mirror lacks {} of changes that the writer has not pushed yet; to have them too, run `qsfs sync` \
                 on its mount, and repeat this command",
                units::bytes(bytes)
            ),
            Self::InTail => "the mirror lacks any changes that the last writer has left in the tail; to have them too, \
                mount the volume, run `qsfs sync` there, and repeat this command"
                .to_owned(),
            Self::Unknown => "the cluster did not say whether all changes were pushed, so the mirror may lack some; \
                see `qsfs status`"
                .to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_proto::api::TailReport;

    #[test]
    fn a_tail_counts_as_unpushed_unless_its_writer_says_otherwise() {
        let mut volume = VolumeStatus::default();
        assert_eq!(UnpushedChanges::of(&volume, false), None);
        assert_eq!(
            UnpushedChanges::of(&volume, true),
            Some(UnpushedChanges::InTail)
        );
        volume.tail = Some(TailReport::default());
        assert_eq!(UnpushedChanges::of(&volume, true), None);
    }
}
