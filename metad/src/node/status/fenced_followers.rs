//! Names the followers that a fence has cut off. They can no longer report that themselves, and would only vanish from
//! the status.
//!
//! The cluster cannot tell a stolen machine from one of the owner's, nor see that such a mount has ended. So the
//! finding ends when the machine mounts the volume again, or else after a day.

use qsfs_proto::api::{FollowerReport, ProcessReport};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};

/// How long a follower is named after its last report.
const NAMED_FOR_MS: u64 = 24 * 3_600_000;
/// Further followers are not remembered.
const FOLLOWERS_MAX: usize = 256;

/// The last reports of the followers that were running when their certificates were fenced.
#[derive(Debug, Default)]
pub(crate) struct FencedFollowers(Vec<ProcessReport>);

fn is_same_mount(one: &ProcessReport, other: &ProcessReport) -> bool {
    let clients = one.follower.as_ref().zip(other.follower.as_ref());
    // A container gets another host name at each start, but keeps its state directory.
    clients.is_some_and(|(one, other)| one.client == other.client)
        || (one.host == other.host && one.volume == other.volume)
}

impl FencedFollowers {
    /// Remembers the running followers that use one of the certificates that are about to be fenced.
    pub(crate) fn note_fence<'a>(
        &mut self,
        names: &[String],
        processes: impl Iterator<Item = &'a ProcessReport>,
        now_ms: u64,
    ) {
        self.0.retain(|old| old.received_ms + NAMED_FOR_MS > now_ms);
        for report in processes.filter(|report| {
            report.follower.is_some()
                && names.contains(&report.name)
                && report.received_ms + super::tails::SILENCE_MAX_MS > now_ms
        }) {
            self.0.retain(|old| !is_same_mount(old, report));
            self.0.push(report.clone());
        }
        self.0.truncate(FOLLOWERS_MAX);
    }

    /// Forgets the follower that this new process of a mount replaces.
    pub(crate) fn note_start(&mut self, report: &ProcessReport) {
        self.0.retain(|old| !is_same_mount(old, report));
    }

    /// Returns the findings about the followers whose volume `name_of` can name. `fenced` has the fenced certificates.
    pub(super) fn find<'a>(
        &self,
        fenced: &[String],
        name_of: impl Fn(&FollowerReport) -> Option<&'a str>,
        now_ms: u64,
    ) -> Vec<Finding> {
        let describe = |report: &ProcessReport| {
            let follower = report.follower.as_ref()?;
            let volume = name_of(follower)?;
            let text = format!(
                "follower {} of volume {volume} uses the fenced certificate {}, so it gets no newer changes. If that \
                 machine is yours, follow \"Admit a machine again\" in the manual. Otherwise this finding ends \
                 within a day",
                follower.holder, report.name
            );
            let kind = FindingKind::FollowerBehind;
            Some(Finding::new(kind, volume, StatusVerdict::Warning, text))
        };
        let named = self.0.iter().filter(|report| {
            fenced.contains(&report.name) && report.received_ms + NAMED_FOR_MS > now_ms
        });
        named.filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 100_000;

    fn follower(name: &str, host: &str, received_ms: u64) -> ProcessReport {
        ProcessReport {
            name: name.to_owned(),
            host: host.to_owned(),
            volume: "photos".to_owned(),
            received_ms,
            follower: Some(FollowerReport {
                client: host.to_owned(),
                holder: format!("{host}:7"),
                ..FollowerReport::default()
            }),
            ..ProcessReport::default()
        }
    }

    #[test]
    fn a_fenced_follower_is_named_until_it_mounts_again_or_for_a_day() {
        let fenced = ["kit-1".to_owned()];
        let processes = [
            follower("kit-1", "laptop", NOW_MS),
            follower("kit-1", "stolen", NOW_MS),
            follower("kit-1", "unmounted", 0),
            follower("kit-2", "other", NOW_MS),
        ];
        let mut followers = FencedFollowers::default();
        followers.note_fence(&fenced, processes.iter(), NOW_MS);
        let named = |followers: &FencedFollowers, fenced: &[String], now_ms| {
            let found = followers.find(fenced, |_| Some("photos"), now_ms);
            let holders = found.iter().filter_map(|one| one.text.split(' ').nth(1));
            Vec::from_iter(holders).join(" ")
        };
        assert_eq!(named(&followers, &fenced, NOW_MS), "laptop:7 stolen:7");
        assert_eq!(named(&followers, &[], NOW_MS), "", "the fence has failed");
        assert!(followers.find(&fenced, |_| None, NOW_MS).is_empty());
        followers.note_start(&follower("kit-3", "laptop", NOW_MS));
        assert_eq!(named(&followers, &fenced, NOW_MS), "stolen:7");
        assert_eq!(named(&followers, &fenced, NOW_MS + NAMED_FOR_MS), "");
    }
}
