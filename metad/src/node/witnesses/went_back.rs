//! The objection of a witness, the file `went-back` that keeps it, and the advice that it leads to.

use super::position::{HistoryPosition, NodePosition};
use crate::node::NodeError;
use crate::node::datadir::{DataDir, NodeFile};
use crate::raft::LogId;
use crate::state::command::MemberRow;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::clock::format_utc;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_zstor::id::MetadId;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;

const WENT_BACK_FILE: &str = "went-back";
/// The directory of the metadata node that `qsfs init` and `qsfs join` set up by default.
const DEFAULT_DIR: &str = "/var/lib/qsfs/metad";

/// A witness has seen a position that the history of this node lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Objection {
    /// The disk or the node, as messages name it.
    pub(crate) witness: String,
    pub(crate) seen: HistoryPosition,
    /// Whether no leader can bring this node there, because it has led since, or belongs to an earlier start.
    pub(crate) is_final: bool,
}

impl Objection {
    /// Whether a log that ends with this entry can have what the witness has seen.
    pub(super) fn is_met_by(&self, last: Option<LogId>) -> bool {
        !self.is_final && self.seen.is_reached_by(last)
    }

    pub(super) fn join(self, other: Self) -> Self {
        Self {
            is_final: self.is_final || other.is_final,
            ..if other.seen > self.seen { other } else { self }
        }
    }
}

/// What a node that has gone back leaves for its next start, and for the commands that end its stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WentBack {
    /// The file says nothing about a node that has got another id since.
    pub(super) node: MetadId,
    pub(super) objection: Objection,
    /// What has happened, and the command that brings the newest state back.
    pub advice: String,
    /// The addresses of the agents that the node knows.
    pub agents: Vec<String>,
}

impl WentBack {
    /// Reads the file of the node in this directory. A file that is lost only costs another question to the witnesses.
    pub fn read(dir: &Path) -> Option<Self> {
        let (node, ..) = DataDir::read(dir).ok()?;
        Self::of(dir, node.id)
    }

    pub(crate) fn of(dir: &Path, node: MetadId) -> Option<Self> {
        let bytes = std::fs::read(dir.join(WENT_BACK_FILE)).ok()?;
        let found: Self = serde_json::from_slice(&bytes).ok()?;
        (found.node == node).then_some(found)
    }

    /// The latest start of the cluster that a witness has seen, in seconds since the epoch.
    pub(crate) const fn seen_start_s(&self) -> u64 {
        self.objection.seen.start_s
    }

    pub(super) fn save(&self, dir: &Path) -> Result<(), NodeError> {
        let path = dir.join(WENT_BACK_FILE);
        let bytes = serde_json::to_vec(self).expect("plain fields always encode");
        atomic_file::replace(&path, &bytes, FileMode::Private).map_err(|error| NodeError::Io {
            step: "write",
            path,
            source: error.source,
        })
    }

    pub(super) fn remove(dir: &Path) {
        match std::fs::remove_file(dir.join(WENT_BACK_FILE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, "cannot remove the file {WENT_BACK_FILE}");
            }
            _ => {}
        }
    }
}

/// Another metadata node, and its answer.
pub(super) struct AskedPeer {
    pub(super) member: MemberRow,
    pub(super) votes: bool,
    pub(super) position: Option<NodePosition>,
}

impl AskedPeer {
    fn has(&self, seen: &HistoryPosition) -> bool {
        self.position
            .is_some_and(|own| own.applied.start_s == seen.start_s && seen.is_reached_by(own.last))
    }
}

/// Whether the voters have gone back, and this node has not merely been off. Each majority has a node with every
/// committed entry, so a majority without one is the proof.
pub(super) fn is_proven(objection: &Objection, peers: &[AskedPeer]) -> bool {
    let voters = || peers.iter().filter(|peer| peer.votes);
    let answering = voters().filter(|peer| peer.position.is_some()).count();
    let is_majority = 2 * (answering + 1) > voters().count() + 1;
    objection.is_final || (is_majority && !voters().any(|peer| peer.has(&objection.seen)))
}

/// Says what has happened to the node in `dir`, and names the one command that brings the newest state back.
pub(super) fn finding(
    (node, dir): (&NodeFile, &Path),
    objection: &Objection,
    peers: &[AskedPeer],
) -> Finding {
    let name = &node.name;
    let copy = peers
        .iter()
        .find(|peer| peer.has(&objection.seen))
        .filter(|_| peers.iter().all(|peer| !peer.votes));
    let command = match copy {
        Some(AskedPeer { member, .. }) => format!(
            "`qsfs takeover --state newest --apply` as root on {} at {}",
            member.name, member.location
        ),
        None => format!(
            "`qsfs recover machine{} --apply` as root on {name}",
            data_option(dir)
        ),
    };
    let silent = peers.iter().filter(|peer| peer.position.is_none());
    let silent: Vec<_> = silent.map(|peer| peer.member.name.as_str()).collect();
    let first = match silent.is_empty() || copy.is_some() {
        true => String::new(),
        false => format!(
            ". If you can reach {}, do that first, and look at the status again",
            silent.join(" and ")
        ),
    };
    // A takeover and a recovery find only the pushes that continue their own state.
    let since = match objection.is_final {
        true => ". If files were written here after the restore, copy them out of the mount first",
        false => "",
    };
    let text = format!(
        "the metadata on {name} has gone back in time, as after the restore of its system disk: {} knows changes of \
         {} that it lacks. Nothing is written or deleted. To bring the newest state back, run {command}{first}\
         {since}",
        objection.witness,
        format_utc(objection.seen.time_ms),
    );
    Finding::new(
        FindingKind::MetadWentBack,
        name,
        StatusVerdict::Critical,
        text,
    )
}

fn data_option(dir: &Path) -> String {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let text = dir.to_string_lossy();
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-".contains(letter);
    if dir == Path::new(DEFAULT_DIR) {
        String::new()
    } else if text.chars().all(is_plain) {
        format!(" --data {text}")
    } else {
        format!(" --data '{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use openraft::CommittedLeaderId;
    use qsfs_zstor::id::ClusterId;

    fn objection() -> Objection {
        Objection {
            witness: "disk 1".into(),
            seen: HistoryPosition {
                term: 3,
                index: 100,
                ..HistoryPosition::default()
            },
            is_final: false,
        }
    }

    /// A peer whose log ends at this index, or that is silent.
    fn peer(votes: bool, index: Option<u64>) -> AskedPeer {
        AskedPeer {
            member: MemberRow {
                id: MetadId(2),
                name: "mini".parse().unwrap(),
                location: "parents".parse().unwrap(),
                address: String::new(),
                removed: false,
            },
            votes,
            position: index.map(|index| NodePosition {
                applied: HistoryPosition::default(),
                last: Some(LogId::new(CommittedLeaderId::new(3, 1), index)),
            }),
        }
    }

    #[test]
    fn only_a_majority_without_the_position_has_gone_back() {
        let is_proven_by = |peers: &[_]| is_proven(&objection(), peers);
        assert!(is_proven_by(&[]));
        assert!(is_proven_by(&[peer(false, Some(100))]));
        assert!(!is_proven_by(&[peer(true, None), peer(true, None)]));
        assert!(!is_proven_by(&[
            peer(true, Some(100)),
            peer(true, Some(99))
        ]));
        assert!(is_proven_by(&[peer(true, None), peer(true, Some(99))]));
    }

    #[test]
    fn a_takeover_is_advised_only_if_the_copy_has_all_that_was_witnessed() {
        let names = ("nas".parse().unwrap(), "home".parse().unwrap());
        let cluster = ClusterId::from_bytes([1; 16]);
        let node = NodeFile::new(cluster, MetadId(1), names, Default::default());
        let command = |dir: &str, peers: &[_]| {
            let text = finding((&node, Path::new(dir)), &objection(), peers).text;
            text.split('`').nth(1).unwrap().to_owned()
        };
        let takeover = "qsfs takeover --state newest --apply";
        assert_eq!(command(DEFAULT_DIR, &[peer(false, Some(100))]), takeover);
        for peers in [&[][..], &[peer(false, Some(99))], &[peer(false, None)]] {
            assert_eq!(command(DEFAULT_DIR, peers), "qsfs recover machine --apply");
        }
        assert_eq!(
            command("/Bob's NAS", &[]),
            r"qsfs recover machine --data '/Bob'\''s NAS' --apply"
        );
    }
}
