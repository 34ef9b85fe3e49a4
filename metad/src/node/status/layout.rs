//! Says in plain words what the layout of the cluster gives a volume: which loss its files survive, and what keeps
//! working then.

use super::LeaderView;
use super::second_home::{MountAbility, SecondHome};
use crate::node::peers::node_info::NodeInfo;
use crate::state::command::MemberRow;
use qsfs_proto::api::{FollowerReport, Member};
use qsfs_proto::status::{Finding, FindingKind, LossBudget, VolumeStatus};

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
        let is_there = |holder: &str| holder.rsplit_once(':').is_some_and(|(at, _)| at == host);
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

    /// Describes `files`, the losses that the stored files survive, and `usable`, those after which the volume can
    /// still be mounted.
    pub(super) fn survives(
        &self,
        files: LossBudget,
        usable: LossBudget,
        volume: &VolumeStatus,
        has_main_home: bool,
    ) -> String {
        let needs_takeover = has_main_home && !volume.followers.iter().any(|one| one.standby);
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
        let stays_usable = match files {
            LossBudget {
                locations: 0,
                nodes: 0,
                ..
            } => usable.backends > 0,
            LossBudget { locations: 0, .. } => usable.nodes > 0,
            _ => usable.locations > 0,
        };
        let then = match (self.copies.first(), &voters[..]) {
            (Some(copy), [main, ..]) if files.locations > 0 => self
                .second_home(copy, volume)
                .describe(main.location.as_str(), copy.location.as_str()),
            _ if stays_usable && needs_takeover && files.locations > 0 => {
                let next_writer = match volume.followers.iter().map(|one| self.ability(one)).max() {
                    Some(MountAbility::Writes) => {
                        "Without the main home, another one writes after `qsfs takeover --apply` there"
                    }
                    _ => "If the writer is lost, no other mount is known that could take its place",
                };
                format!("Reading and writing go on after such a loss. {next_writer}.")
            }
            _ if stays_usable => "Reading and writing go on after such a loss.".to_owned(),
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
