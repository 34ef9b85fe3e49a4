//! Says in plain words what the layout of the cluster gives a volume: which loss its files survive, and what keeps
//! working then.

use super::LeaderView;
use super::second_home::{MountAbility, SecondHome};
use crate::node::peers::node_info::NodeInfo;
use crate::state::command::MemberRow;
use qsfs_proto::api::{FollowerReport, Member};
use qsfs_proto::status::{Finding, FindingKind, LossBudget, VolumeStatus};
use std::collections::BTreeSet;

/// The places of the metadata nodes.
pub(super) struct Layout<'a> {
    members: &'a [Member],
    /// The reports of the members about themselves, in the same order.
    nodes: &'a [Option<NodeInfo>],
    /// The members that keep a copy at a second home.
    copies: &'a [MemberRow],
    view: &'a LeaderView,
}

pub(super) fn any(count: u32, kind: &str) -> String {
    match count {
        1 => format!("any one {kind}"),
        _ => format!("any {count} {kind}s"),
    }
}

/// Says after how much of the loss that the `files` survive the volume is still `usable`, if it is after any of it.
fn goes_on(files: LossBudget, usable: LossBudget) -> Option<String> {
    let (survived, usable, kind) = match files {
        LossBudget {
            locations: 0,
            nodes: 0,
            ..
        } => (files.backends, usable.backends, "disk"),
        LossBudget { locations: 0, .. } => (files.nodes, usable.nodes, "machine"),
        _ => (files.locations, usable.locations, "location"),
    };
    let loss = match usable {
        0 => return None,
        _ if usable >= survived => "such a loss".to_owned(),
        _ => format!("the loss of {}", any(usable, kind)),
    };
    Some(format!("Reading and writing go on after {loss}."))
}

/// Returns the host of a mount, whose name is `host:pid`.
fn host_of(holder: &str) -> &str {
    holder.rsplit_once(':').map_or(holder, |(host, _)| host)
}

/// Whether the loss of one location is known to hit both hosts. `known` has hosts with their locations. A name that
/// occurs at several locations proves nothing.
fn fail_together(one: &str, other: &str, known: &[(&str, &str)]) -> bool {
    let [here, there] = [one, other].map(|host| {
        let named = known.iter().filter(|(name, _)| *name == host);
        BTreeSet::from_iter(named.map(|(_, location)| location))
    });
    match here.len() {
        0 => one == other,
        1 => here == there,
        _ => false,
    }
}

impl<'a> Layout<'a> {
    pub(super) fn new(
        members: &'a [Member],
        nodes: &'a [Option<NodeInfo>],
        copies: &'a [MemberRow],
        view: &'a LeaderView,
    ) -> Self {
        Self {
            members,
            nodes,
            copies,
            view,
        }
    }

    fn ability(&self, follower: &FollowerReport) -> MountAbility {
        match (
            follower.standby,
            self.view.home_writers.get(&follower.holder),
        ) {
            (true, _) | (_, Some(true)) => MountAbility::Writes,
            (_, Some(false)) => MountAbility::Reads,
            (_, None) => MountAbility::Unknown,
        }
    }

    /// Looks at the mounts of the volume on the machine of this member. A mount shows that the machine has the key.
    fn second_home(&self, member: &MemberRow, volume: &VolumeStatus) -> SecondHome {
        let mut reports = self.members.iter().zip(self.nodes);
        let node =
            reports.find_map(|(one, node)| node.as_ref().filter(|_| one.name == member.name));
        let host = node.map_or(member.name.as_str(), |node| &node.process.host);
        let followers = volume
            .followers
            .iter()
            .filter(|one| one.problem().is_none());
        // The writer is usually at the main home, so a host name that both homes have proves nothing.
        let namesakes = self
            .nodes
            .iter()
            .flatten()
            .filter(|node| node.process.host == host);
        let is_unique = namesakes.count() <= 1;
        let is_there = |holder: &str| host_of(holder) == host;
        let has_writer = is_unique && volume.writer.as_deref().is_some_and(is_there);
        let (there, elsewhere): (Vec<_>, Vec<_>) = followers.partition(|one| is_there(&one.holder));
        let abilities = there.iter().map(|one| self.ability(one));
        SecondHome {
            mount: abilities
                .chain(has_writer.then_some(MountAbility::Writes))
                .max(),
            has_only_writer: has_writer
                && !elsewhere
                    .iter()
                    .any(|one| self.ability(one) == MountAbility::Writes),
            is_behind: self.view.copies_behind.contains(&member.id),
        }
    }

    /// Returns the followers that can work, without the standbys that would be lost together with the writer.
    fn successors<'v>(&self, volume: &'v VolumeStatus) -> Vec<&'v FollowerReport> {
        let reports = self.members.iter().zip(self.nodes);
        let known = Vec::from_iter(reports.filter_map(|(member, node)| {
            Some((
                node.as_ref()?.process.host.as_str(),
                member.location.as_str(),
            ))
        }));
        let is_beside_writer = |one: &FollowerReport| {
            let writer = volume.writer.as_deref().map(host_of);
            writer.is_some_and(|writer| fail_together(writer, host_of(&one.holder), &known))
        };
        let followers = volume.followers.iter();
        followers
            .filter(|one| one.problem().is_none() && !(one.standby && is_beside_writer(one)))
            .collect()
    }

    /// Describes `files`, the losses that the stored files survive, and `usable`, those after which the volume can
    /// still be mounted.
    pub(super) fn survives(
        &self,
        files: LossBudget,
        usable: LossBudget,
        volume: &VolumeStatus,
        has_main_home: bool,
    ) -> String {
        let successors = self.successors(volume);
        let needs_takeover = has_main_home && !successors.iter().any(|one| one.standby);
        let loss = match files {
            LossBudget {
                locations: 0,
                nodes: 0,
                backends: 0,
            } => {
                return "The files may not survive the loss of one more disk.".to_owned();
            }
            LossBudget {
                locations: 0,
                nodes: 0,
                backends,
            } => format!("{}, but not of a whole machine", any(backends, "disk")),
            LossBudget {
                locations: 0,
                nodes,
                ..
            } => format!("{}, but not of a whole location", any(nodes, "machine")),
            LossBudget {
                locations,
                backends: 0,
                ..
            } => format!(
                "{}, but not of a disk that several share",
                any(locations, "location")
            ),
            LossBudget { locations, .. } => any(locations, "location"),
        };
        let voters: Vec<_> = self.members.iter().filter(|member| member.voter).collect();
        let goes_on = goes_on(files, usable);
        let stays_usable = goes_on.is_some();
        let goes_on = goes_on.unwrap_or_default();
        let then = match (self.copies.first(), &voters[..]) {
            (Some(copy), [main, ..]) if files.locations > 0 => self
                .second_home(copy, volume)
                .describe(main.location.as_str(), copy.location.as_str()),
            _ if stays_usable && needs_takeover && files.locations > 0 => {
                let next_writer = match successors.iter().map(|one| self.ability(one)).max() {
                    Some(MountAbility::Writes) => {
                        "Without the main home, another one writes after `qsfs takeover --apply` there"
                    }
                    _ => "If the writer is lost, no other mount is known that could take its place",
                };
                format!("{goes_on} {next_writer}.")
            }
            _ if stays_usable => goes_on,
            (_, [only]) => format!("The volume works only while {} runs.", only.name),
            _ => "The volume works only while most metadata nodes run.".to_owned(),
        };
        format!("The files survive the loss of {loss}. {then}")
    }

    /// Removes the findings that ask for more voters, if the owner has chosen two homes.
    pub(super) fn accept_two_homes(&self, found: &mut Vec<Finding>) {
        let is_copy = |name: &str| self.copies.iter().any(|copy| copy.name.as_str() == name);
        found.retain(|finding| match finding.kind() {
            Some(FindingKind::MetadFew | FindingKind::MetadMajority) => self.copies.is_empty(),
            Some(FindingKind::MetadRenewing) => !is_copy(&finding.subject),
            _ => true,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With three voters, the status promised that the volume works without two of three locations.
    #[test]
    fn work_goes_on_only_after_the_losses_that_leave_the_volume_usable() {
        let budget = |locations| LossBudget {
            locations,
            nodes: 2,
            backends: 2,
        };
        let said = [0, 1, 2].map(|usable| goes_on(budget(2), budget(usable)));
        let after = |loss| Some(format!("Reading and writing go on after {loss}."));
        assert_eq!(
            said,
            [
                None,
                after("the loss of any one location"),
                after("such a loss")
            ]
        );
    }

    /// A standby on the machine of the writer counted, so the status promised that writing goes on.
    #[test]
    fn hosts_fail_together_if_they_are_known_at_one_location() {
        let known = [
            ("nas", "home"),
            ("tower", "home"),
            ("mini", "parents"),
            ("debian", "office"),
            ("debian", "parents"),
        ];
        for (writer, standby, expected) in [
            ("nas", "nas", true),
            ("nas", "tower", true),
            ("laptop", "laptop", true),
            ("nas", "mini", false),
            ("nas", "laptop", false),
            ("laptop", "desktop", false),
            ("debian", "debian", false),
        ] {
            let found = fail_together(writer, standby, &known);
            assert_eq!(found, expected, "{writer} and {standby}");
        }
    }
}
