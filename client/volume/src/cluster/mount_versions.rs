//! What the versions of the running mounts allow a writer to do.

use qsfs_proto::api::ProcessReport;

/// The first version of the program that can replay a join.
const JOINING_VERSION: [u64; 2] = [0, 8];

/// Whether all mounts of a volume among these processes can replay a join. A new leader of metad has no reports yet,
/// so at least one mount must be listed.
pub(super) fn all_can_replay_joins(processes: &[ProcessReport], volume: &str) -> bool {
    let is_recent = |mount: &ProcessReport| {
        let numbers = mount
            .version
            .split('.')
            .map_while(|number| number.parse::<u64>().ok());
        numbers.take(2).ge(JOINING_VERSION)
    };
    let mut mounts = processes
        .iter()
        .filter(|process| process.volume == volume)
        .peekable();
    mounts.peek().is_some() && mounts.all(is_recent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_mount_of_the_volume_holds_the_first_join_back() {
        let can_replay = |mounts: &[(&str, &str)]| {
            let report = |(volume, version): &(&str, &str)| ProcessReport {
                volume: (*volume).to_owned(),
                version: (*version).to_owned(),
                ..ProcessReport::default()
            };
            all_can_replay_joins(&mounts.iter().map(report).collect::<Vec<_>>(), "a")
        };
        assert!(can_replay(&[
            ("a", "0.8.0+g1234abc"),
            ("a", "0.10.1"),
            ("a", "1.0.0"),
            ("b", "0.7.0")
        ]));
        assert!(!can_replay(&[("a", "0.8.0"), ("a", "0.7.0+g1234abc")]));
        assert!(!can_replay(&[("a", "0.8.0"), ("a", "")]));
        assert!(!can_replay(&[("b", "0.8.0")]));
    }
}
