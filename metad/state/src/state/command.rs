//! The commands in the Raft log.
//!
//! Variants are encoded by position: append new ones, and never reorder or remove old ones. A node that reads an
//! unknown command stops applying.

use super::Outcome;
use super::tombstones::Place;
use qsfs_types::api::{
    Applied, AuditEvent, ClusterSettings, KnownClient, Mutation, RepairChange, RequestId, Role,
    ShardReport, Verdict,
};
use qsfs_zstor::id::{BackendId, ClusterId, Epoch, LocationName, MetadId, NodeName, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
pub use crate::compat::command::*;

/// The highest level of commands that this version can apply. Raise it together with a new command or a new meaning of
/// an old one. The leader proposes a command only when every member has reached its level.
///
/// Level 2: the lifetime of certificates is a setting. Level 3: shards may be deleted before they are due.
/// Level 4: removed volumes can be brought back. Level 5: clients can be fenced; names, policies, keys and addresses
/// can change. Level 6: volumes have tails, drills and secrets for the label of the cluster. Level 7: repairs can be
/// paused and limited, writers can replace records and push to the last backend, and clients report stranded data.
/// Level 8: volumes retain states, changes are audited, tokens can be for one volume, and writers prove their key.
/// Level 9: absences can be announced. Level 10: log time can be set back.
/// Level 11: the authority can be replaced, and volumes have access rules and storage limits.
/// Level 12: agents prove that they have the disks of their backends, backends can move between agents, and leases are
/// renewed without an entry.
/// Level 13: a cluster can have a main location.
/// Level 14: copiers report on mirrors.
/// Level 15: volumes have push logs, and a takeover can fall back to an earlier state and keeps its losing side.
/// A sole voter can undo a jump of its clock, and the leader decides when audit events expire.
/// The losing side of a takeover hands its choices over.
/// Level 16: terms have ids, and the stores on each backend are counted.
/// A volume whose policy names no location stays at its own locations.
/// A volume can have a number of disks whose loss it must survive.
/// Under any policy, writers can push to the last backend that has room.
/// Breaks are recorded, and the losing side of a takeover becomes a retained state.
pub const FEATURE_LEVEL: u32 = 16;

/// A command with its time and its request, as proposed to the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's clock, in ms since the epoch. Log time is the highest value since it was last set back.
    pub time_ms: u64,
    /// The client request, so that a retry is not applied again. `None`: the cluster itself proposed the command.
    pub request: Option<RequestId>,
    /// The change to apply.
    pub command: Command,
}

impl Entry {
    /// A command that the cluster itself proposes.
    pub fn internal(time_ms: u64, command: Command) -> Self {
        Self {
            time_ms,
            request: None,
            command,
        }
    }
}

/// Everything that changes replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A change that a client asked for.
    Mutation(Mutation),
    /// The first command of a cluster.
    Initialize(Genesis),
    /// New verdicts of the planner.
    SetVerdicts(Vec<(BackendId, Verdict)>),
    /// An agent or a client joins. Uses up its token and binds it to the certificate signing request.
    ConsumeToken {
        /// BLAKE3 of the secret.
        hash: [u8; 32],
        /// The requested role.
        role: Role,
        /// BLAKE3 of the certificate signing request.
        csr: [u8; 32],
    },
    /// A metad joins: its token, its unique name and its new id in one step.
    AdmitMetad(Admission),
    /// A metad is removed for good. Its id and row stay; its name can be used again.
    RemoveMetad(MetadId),
    /// These deletions are about to be sent. From now on no shard may be written to these places.
    OrderDeletes(Vec<Place>),
    /// An agent deleted the pieces of a shard.
    ShardDeleted(Place),
    /// Turns the next records of a deleted volume into tombstones.
    ReapVolume(VolumeId),
    /// Proposals that share a log entry, and so one fdatasync per node. They are applied in order, and refusing one
    /// does not affect the others. A group contains no groups.
    Group(Vec<Entry>),
    /// Like `OrderDeletes`, but also for deletions that are not due yet. The planner decides which shards may be
    /// deleted early.
    OrderEarlyDeletes(Vec<Place>),
    /// The grace of a removed volume is over.
    ExpireVolume(VolumeId),
    /// A client was seen for the first time, or with further recovery kits.
    RecordClient(KnownClient),
    /// A re-encoded stripe replaces the present stripe. The record carries the version of the present record.
    ReplaceStripe(Box<EncodingRecord>),
    /// Deletes the shards of a re-encoded stripe, unless it has replaced the former one.
    DiscardStripe(Box<EncodingRecord>),
    /// Applies a command, and adds the event to the audit log unless the command is refused.
    Audited(Box<AuditEvent>, Box<Command>),
    /// Adds an event to the audit log.
    Audit(Box<AuditEvent>),
    /// Does the next step of what is due for the retention of a volume. The number is a time that the clocks of a
    /// majority have reached. Protection ends by that time, because log time may be ahead.
    AdvanceRetention(VolumeId, u64),
    /// Applies the shorter graces whose delay is over by such a time.
    ApplyDelayedGraces(u64),
    /// Like `Mutation::ReportShards`, but never marks a shard without which its datafile could not be read.
    ReportSpareShards(Vec<ShardReport>),
    /// Sets log time back to this time, which the clocks of a majority show, and corrects all later times.
    SetTimeBack(u64),
    /// Begins or shortens the log of the latest pushes of a volume.
    UpdatePushLog {
        /// The volume whose pushes are logged.
        volume: VolumeId,
        /// The entries before this position are forgotten.
        keep_from: u64,
        /// A backend that has deleted needed copies for lack of space, since the volume was last at its policy.
        copies_deleted_on: Option<BackendId>,
    },
    /// Stores which backends are known to have failed, as opposed to those that may only be switched off.
    SetFailedBackends(BTreeSet<BackendId>),
    /// Like `SetTimeBack`, for a sole voter. Protections that have begun later count from this time. That is safe even
    /// if this time is the wrong one, because the next jump ahead has no witness and ages nothing.
    #[doc(hidden)]
    UndoTimeJump(u64),
    /// Removes a page of the audit events that have expired by this time, for which the leader has a witness.
    #[doc(hidden)]
    ExpireAuditEvents(u64),
    /// Notes that the second home knows of the rollbacks of a volume up to this epoch.
    #[doc(hidden)]
    ConfirmRollback(VolumeId, Epoch),
    /// Notes stripes that a search after a takeover has found, and the backend whose search has ended with them.
    #[doc(hidden)]
    NoteUnknownStripes(Vec<EncodingRecord>, Option<BackendId>),
    /// Restores the protections of a node that has lost to a takeover, and lists its other changes.
    #[doc(hidden)]
    MergeChoices(Box<super::lost_changes::ChoiceMerge>),
    /// Lets the token with this hash admit only the one node of a second home, which has no vote.
    #[doc(hidden)]
    LimitTokenToCopy([u8; 32]),
    /// Stores which backends share a disk: for each, the lowest id on that disk. From the first such entry on, a policy
    /// may need several shards on a disk.
    #[doc(hidden)]
    SetSharedDisks(BTreeMap<BackendId, BackendId>),
    /// Gives the present term a random id, by which witnesses tell this history from others.
    #[doc(hidden)]
    BeginTerm {
        /// The term of Raft.
        term: u64,
        /// The random number that its leader has drawn.
        id: u64,
        /// No entry of an earlier term has a higher index.
        index: u64,
    },
    /// Stores where a volume whose policy names no location is now, so that it stays there.
    #[doc(hidden)]
    NoteLocations(VolumeId),
    /// From the first such entry on, a 1+1 stripe may lie on one backend under any policy.
    #[doc(hidden)]
    AllowLastBackend,
}

impl Command {
    /// The level that a version needs to apply this command. Give a new command the next level.
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Mutation(
                Mutation::CommitDatafiles { records, .. }
                | Mutation::AbandonStripes { records, .. },
            ) if records.iter().any(crate::placement::is_on_last_backend) => 7,
            Self::Mutation(Mutation::ControlRepairs(RepairChange::SetAbsence { .. })) => 9,
            Self::SetTimeBack(_) => 10,
            Self::NoteLocations(_) | Self::Mutation(Mutation::SetLocations { .. }) => 16,
            Self::Mutation(Mutation::SetPolicyWithDisks { .. }) => 16,
            Self::AllowLastBackend | Self::Mutation(Mutation::ReportContents { .. }) => 16,
            Self::BeginTerm { .. } | Self::Mutation(Mutation::RetireKeys { .. }) => 16,
            Self::Mutation(Mutation::RetainBranch { .. } | Mutation::ReportTails { .. }) => 16,
            Self::Mutation(Mutation::AcceptLoss { .. } | Mutation::ReportUnrecorded { .. }) => 15,
            Self::Mutation(Mutation::RecoverVolume { .. } | Mutation::SetOffsiteWithin { .. }) => {
                15
            }
            Self::UndoTimeJump(_) | Self::ExpireAuditEvents(_) => 15,
            Self::NoteUnknownStripes(..) | Self::Mutation(Mutation::SettleFork { .. }) => 15,
            Self::Mutation(Mutation::ClaimBackend(_)) => 12,
            Self::Mutation(Mutation::SetMainLocation { .. }) => 13,
            Self::Mutation(Mutation::ReportMirror { .. }) => 14,
            Self::UpdatePushLog { .. }
            | Self::SetFailedBackends(_)
            | Self::SetSharedDisks(_)
            | Self::ConfirmRollback(..)
            | Self::MergeChoices(_)
            | Self::LimitTokenToCopy(_)
            | Self::Mutation(Mutation::MergeChoices { .. } | Mutation::DismissLostChanges)
            | Self::Mutation(Mutation::FallBack { .. } | Mutation::DiscardSetAside { .. }) => 15,
            Self::Mutation(
                Mutation::SetAccessRule { .. }
                | Mutation::SetStorageLimit { .. }
                | Mutation::ClaimStorage(_),
            ) => 11,
            Self::Mutation(Mutation::SetCertificateLife { .. }) => 2,
            Self::OrderEarlyDeletes(_) => 3,
            Self::ExpireVolume(_)
            | Self::Mutation(
                Mutation::RemoveVolume { .. }
                | Mutation::UndeleteVolume { .. }
                | Mutation::PurgeVolume { .. }
                | Mutation::AbandonStripes { .. }
                | Mutation::SetVolumeGrace { .. },
            ) => 4,
            Self::RecordClient(_)
            | Self::ReplaceStripe(_)
            | Self::DiscardStripe(_)
            | Self::Mutation(
                Mutation::RenameVolume { .. }
                | Mutation::SetPolicy { .. }
                | Mutation::RotateKey { .. }
                | Mutation::GiveUpBackend { .. }
                | Mutation::SetMemberAddress { .. }
                | Mutation::FenceClients { .. },
            ) => 5,
            Self::Mutation(
                Mutation::SetTailLog { .. }
                | Mutation::SetFsync { .. }
                | Mutation::SetLabelSecret { .. }
                | Mutation::SetKitRecovery { .. }
                | Mutation::ScheduleDrills { .. }
                | Mutation::RecordDrill { .. }
                | Mutation::RequestSnapshot { .. }
                | Mutation::SetHandover { .. },
            ) => 6,
            Self::Mutation(
                Mutation::ControlRepairs(_)
                | Mutation::ReplaceRecord { .. }
                | Mutation::SetStranded { .. },
            ) => 7,
            Self::Audited(_, command) => command.feature_level().max(8),
            Self::Audit(_)
            | Self::AdvanceRetention(..)
            | Self::ApplyDelayedGraces(_)
            | Self::ReportSpareShards(_)
            | Self::Mutation(
                Mutation::SetRetention { .. }
                | Mutation::RollBack { .. }
                | Mutation::ReportRewrite { .. }
                | Mutation::CreateVolumeToken { .. }
                | Mutation::SetKeyVerifier { .. }
                | Mutation::AcquireLeaseWithProof { .. }
                | Mutation::RequireKeyProof { .. },
            ) => 8,
            Self::Group(entries) => {
                let levels = entries.iter().map(|entry| entry.command.feature_level());
                levels.max().unwrap_or(1)
            }
            Self::Mutation(_)
            | Self::Initialize(_)
            | Self::SetVerdicts(_)
            | Self::ConsumeToken { .. }
            | Self::AdmitMetad(_)
            | Self::RemoveMetad(_)
            | Self::OrderDeletes(_)
            | Self::ShardDeleted(_)
            | Self::ReapVolume(_) => 1,
        }
    }
}

/// The initial state of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// The certificate of its certificate authority, as PEM.
    pub ca_pem: String,
    /// The first settings of the cluster.
    pub settings: ClusterSettings,
    /// The first metad.
    pub member: MemberRow,
    /// Hash, role and lifetime in ms of the first join tokens.
    pub tokens: Vec<([u8; 32], Role, u64)>,
}

/// A metad node as it joined. Raft decides whether it votes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    /// Raft id of the node.
    pub id: MetadId,
    /// Name of the node, unique in the cluster.
    pub name: NodeName,
    /// Location of the node.
    pub location: LocationName,
    /// The `host:port` at which other nodes reach the node.
    pub address: String,
    /// Whether the node was removed. The id is never used again.
    pub removed: bool,
}

/// The request of a metad to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// BLAKE3 of the token's secret.
    pub hash: [u8; 32],
    /// BLAKE3 of its certificate signing request.
    pub csr: [u8; 32],
    /// Name that the node asks for.
    pub name: NodeName,
    /// Location of the node.
    pub location: LocationName,
    /// The `host:port` at which other nodes reach the node.
    pub address: String,
}

/// The answer to a command that was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The answer to a mutation, or a plain acknowledgement.
    Applied(Applied),
    /// The Raft id of the admitted metad.
    Admitted(MetadId),
    /// Whether a deleted volume has more records to reap.
    Remaining(bool),
    /// The outcome of each command of a group.
    Group(Vec<Outcome>),
}
