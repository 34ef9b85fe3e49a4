//! Says what each of two homes can do with a volume while the other one is off.

use qsfs_proto::api::Member;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_zstor::id::MetadId;

/// What a mount can do after a takeover at its home, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MountAbility {
    Reads,
    /// The mount is of a version that does not report it.
    Unknown,
    Writes,
}

/// What the second home has of a volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct SecondHome {
    /// The ability of its best mount.
    pub(super) mount: Option<MountAbility>,
    /// Whether it has the writer, and no mount elsewhere would take over.
    pub(super) has_only_writer: bool,
    /// Whether its copy of the metadata may lack a change.
    pub(super) is_behind: bool,
}

impl SecondHome {
    pub(super) fn describe(self, main: &str, other: &str) -> String {
        let without_other = match self.has_only_writer {
            true => "the volume has no writer until you mount it for writing elsewhere",
            false => "everything keeps working",
        };
        let without_main = match self.mount {
            None => format!(
                "only a machine with the recovery kit can read, and no mount at {other} follows the volume now"
            ),
            Some(_) if self.is_behind => {
                format!("{other} may have only an earlier state, until its metadata has caught up")
            }
            Some(MountAbility::Writes) => {
                format!("{other} can read, and can write after `qsfs takeover --apply` there")
            }
            Some(MountAbility::Unknown) => {
                format!("{other} can read; its mount is too old to report whether it may write")
            }
            Some(MountAbility::Reads) => {
                format!("{other} can only read, because its kit or its mount is read-only")
            }
        };
        format!("Without {other}, {without_other}. Without {main}, {without_main}.")
    }
}

/// Reports the copies that answer, but are behind. A silent one has its own finding.
pub(super) fn find_behind(members: &[Member], behind: &[MetadId]) -> Vec<Finding> {
    let members = members
        .iter()
        .filter(|member| member.healthy && behind.contains(&member.id));
    let found = members.map(|Member { name, location, .. }| {
        let text = format!(
            "metad {name} at {location} has not caught up, so a takeover there would lack the latest changes; keep the \
             main home running"
        );
        Finding::new(FindingKind::MetadBehind, name, StatusVerdict::Warning, text)
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::MountAbility::{Reads, Unknown, Writes};
    use super::*;

    /// The status promised a writer at a home with a read-only kit, and that all works without the only writer.
    #[test]
    fn only_what_the_second_home_can_do_is_promised() {
        for (mount, has_only_writer, is_behind, words) in [
            (Some(Writes), false, false, "everything keeps working"),
            (
                Some(Writes),
                true,
                false,
                "Without par, the volume has no writer",
            ),
            (Some(Writes), false, true, "an earlier state"),
            (Some(Reads), false, false, "par can only read"),
            (Some(Unknown), false, false, "too old"),
            (None, false, false, "no mount at par"),
        ] {
            let text = SecondHome {
                mount,
                has_only_writer,
                is_behind,
            }
            .describe("ams", "par");
            assert!(text.contains(words), "{text}");
            assert_eq!(
                text.contains("can write after"),
                mount == Some(Writes) && !is_behind
            );
        }
    }
}
