//! Changes of the replicated state, and their answers.

use super::{
    BackendAddress, ClientReport, ClusterSettings, Head, Intent, Role, ShardReport, Volume,
    VolumeSettings,
};
use super::{
    DrillResult, FsyncMode, Handover, RepairChange, Secret, SnapshotRequest, StrandedData, TailLog,
};
use qsfs_zstor::id::{
    AgentId, BackendId, ClientId, DatafileId, Epoch, KeyId, LocationName, MetadId, NodeName,
    VolumeId, VolumeName,
};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};

/// A change of the replicated state that a program asks for. The first words name the roles that may ask for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    /// Admin: create a volume.
    CreateVolume {
        /// Chosen by the caller, so that a repeated request creates no second volume.
        id: VolumeId,
        /// Unique name.
        name: VolumeName,
        /// Checked against the backends of the cluster.
        policy: Policy,
        /// Random name of the volume key.
        key_id: KeyId,
        /// Settings of the volume.
        settings: VolumeSettings,
    },
    /// Admin: change the settings of a volume.
    AlterVolume {
        /// Id of the volume.
        volume: VolumeId,
        /// New settings.
        settings: VolumeSettings,
    },
    /// Admin: delete a volume without grace. All its records become tombstones.
    DeleteVolume {
        /// Id of the volume.
        volume: VolumeId,
    },
    /// Client: acquire the lease of a volume under a new epoch. Refused while another client holds it, unless
    /// `takeover` is set.
    AcquireLease {
        /// Volume.
        volume: VolumeId,
        /// Id of the client, from its state directory.
        client: ClientId,
        /// `host:pid` of the client, for display.
        holder: String,
        /// Take the lease even if it has not expired.
        takeover: bool,
    },
    /// Client: renew the lease. Refused as fenced when the epoch is not the volume's.
    RenewLease {
        /// Volume.
        volume: VolumeId,
        /// Epoch held.
        epoch: Epoch,
        /// State of the client, for display.
        report: ClientReport,
    },
    /// Client: give the lease back.
    ReleaseLease {
        /// Volume.
        volume: VolumeId,
        /// Epoch held.
        epoch: Epoch,
    },
    /// Client: commit datafiles, all or none. Refused when the epoch is outdated, when the head would go back, or when
    /// a stripe would not survive the loss of one backend. Only a policy with one data shard allows such a stripe.
    CommitDatafiles {
        /// Volume.
        volume: VolumeId,
        /// Epoch held.
        epoch: Epoch,
        /// New records with version 0.
        records: Vec<EncodingRecord>,
        /// New head, if there is a journal datafile among them.
        head: Option<Head>,
    },
    /// Client: release datafiles that are not needed any more. Their records become tombstones.
    ReleaseDatafiles {
        /// Volume.
        volume: VolumeId,
        /// Epoch held.
        epoch: Epoch,
        /// Ids of the datafiles; unknown ones are ignored.
        datafiles: Vec<DatafileId>,
    },
    /// Agent: record that a shard was stored on another backend, or rebuilt in place. Refused when the record has
    /// changed since.
    SwapShard {
        /// Volume.
        volume: VolumeId,
        /// Datafile.
        datafile: DatafileId,
        /// Shard.
        shard: u32,
        /// Backend that had the shard.
        from: BackendId,
        /// Backend that has it now; the same as `from` after a rebuild in place.
        to: BackendId,
        /// Version of the record that the rebuild used.
        version: u64,
    },
    /// Client or agent: report damaged and missing shards.
    ReportShards {
        /// The shards.
        reports: Vec<ShardReport>,
    },
    /// Agent: register itself. A repeated request for the same location and node returns the same id.
    RegisterAgent {
        /// Location.
        location: LocationName,
        /// Node.
        node: NodeName,
    },
    /// Agent: register a backend. A repeated request for the same endpoint and namespace returns the same id.
    RegisterBackend {
        /// Agent that hosts or attached it.
        agent: AgentId,
        /// How to reach it.
        address: BackendAddress,
        /// Capacity in bytes.
        capacity_bytes: u64,
    },
    /// Admin: say what a backend is to do.
    SetBackendIntent {
        /// Id of the backend.
        backend: BackendId,
        /// New intent.
        intent: Intent,
    },
    /// Admin: change the settings of the cluster.
    SetSettings(ClusterSettings),
    /// Admin: create a join token. Only the hash of its secret is logged and stored.
    CreateToken {
        /// BLAKE3 hash of the secret.
        hash: [u8; 32],
        /// Role that the joining process gets.
        role: Role,
        /// Lifetime in ms.
        ttl_ms: u64,
    },
    /// Admin: revoke a join token.
    RevokeToken {
        /// First 8 hexadecimal digits of the hash, as listed.
        prefix: String,
    },
    /// Admin: set the lifetime of new certificates. It is not part of [`ClusterSettings`], whose format in logs is
    /// fixed.
    SetCertificateLife {
        /// Lifetime in ms.
        life_ms: u64,
    },
    /// Admin: remove a volume. It can be brought back during its grace.
    RemoveVolume {
        /// Id of the volume.
        volume: VolumeId,
    },
    /// Admin: bring a removed volume back.
    UndeleteVolume {
        /// Id of the volume.
        volume: VolumeId,
        /// Its name from now on.
        name: VolumeName,
    },
    /// Admin: delete a removed volume for good before its grace is over.
    PurgeVolume {
        /// Id of the volume.
        volume: VolumeId,
    },
    /// Admin: set the grace of volumes that are removed from now on. Like the lifetime of certificates, it is not part
    /// of [`ClusterSettings`].
    SetVolumeGrace {
        /// Grace in ms.
        grace_ms: u64,
    },
    /// Writer: delete the shards of pushes that were never committed. One that was committed after all is left alone.
    AbandonStripes {
        /// Id of the volume.
        volume: VolumeId,
        /// Epoch of the writer.
        epoch: Epoch,
        /// Where shards may have been stored. Their hashes are not used.
        records: Vec<EncodingRecord>,
    },
    /// Admin: give a volume another name.
    RenameVolume {
        /// Id of the volume.
        volume: VolumeId,
        /// Its name from now on.
        name: VolumeName,
    },
    /// Admin: change the policy of a volume. Its datafiles are re-encoded if the geometry changes.
    SetPolicy {
        /// Id of the volume.
        volume: VolumeId,
        /// Checked against the backends of the cluster.
        policy: Policy,
    },
    /// Writer: announce that it encrypts with a new key.
    RotateKey {
        /// Id of the volume.
        volume: VolumeId,
        /// Epoch of the writer.
        epoch: Epoch,
        /// Id of the new key.
        key_id: KeyId,
    },
    /// Admin, or the agent of the backend: if it is down, rebuild its shards elsewhere without further waiting.
    GiveUpBackend {
        /// Id of the backend.
        backend: BackendId,
        /// Also move its shards away while it is up, because another backend replaces it.
        drain: bool,
    },
    /// Admin: change the address of a metadata node.
    SetMemberAddress {
        /// Id of the node.
        member: MetadId,
        /// Its new `host:port`.
        address: String,
    },
    /// Admin: refuse the certificates with these names for good.
    FenceClients {
        /// Names of known clients.
        names: Vec<String>,
    },
    /// Writer: say where the tail is. Refused as fenced when the epoch of the log is not the volume's.
    SetTailLog {
        /// Id of the volume.
        volume: VolumeId,
        /// Replaces the present log.
        log: TailLog,
    },
    /// Admin: choose when an `fsync` returns.
    SetFsync {
        /// Id of the volume.
        volume: VolumeId,
        /// New mode.
        mode: FsyncMode,
    },
    /// Client: ask the writer for a handover.
    SetHandover {
        /// Id of the volume.
        volume: VolumeId,
        /// `None` withdraws the request.
        handover: Option<Handover>,
    },
    /// Writer: set the secret with which the recovery kit opens the label of the cluster.
    SetLabelSecret {
        /// Id of the volume.
        volume: VolumeId,
        /// Epoch of the writer.
        epoch: Epoch,
        /// Derived from the present key.
        secret: Secret,
    },
    /// Admin: choose whether the recovery kit of a volume opens the label of the cluster.
    SetKitRecovery {
        /// Id of the volume.
        volume: VolumeId,
        /// True for new volumes.
        allowed: bool,
    },
    /// Client: set the schedule of drills.
    ScheduleDrills {
        /// Id of the volume.
        volume: VolumeId,
        /// Time between two drills; 0 for none.
        every_ms: u64,
    },
    /// Client: record a drill.
    RecordDrill {
        /// Id of the volume.
        volume: VolumeId,
        /// Its outcome.
        result: DrillResult,
    },
    /// Client: ask the writer for a change of the snapshots, in the place of an earlier request.
    RequestSnapshot {
        /// Id of the volume.
        volume: VolumeId,
        /// The change.
        request: SnapshotRequest,
        /// From the writer: the change is committed, which ends this request.
        done: bool,
    },
    /// Admin: pause, resume or limit repairs and scrubs.
    ControlRepairs(RepairChange),
    /// Writer: replace the record of a datafile whose shards are gone by that of another stripe with the same contents.
    ReplaceRecord {
        /// Epoch of the writer.
        epoch: Epoch,
        /// The new record, with the version and the epoch of the present one.
        record: EncodingRecord,
    },
    /// Client: say whether a state directory has changes that exist nowhere else.
    SetStranded {
        /// Id of the volume.
        volume: VolumeId,
        /// Id of the client, from that state directory.
        client: ClientId,
        /// `None` once they are in the tail, committed, exported or discarded.
        data: Option<StrandedData>,
    },
}

/// Result of a [`Mutation`] that was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// No value.
    Done,
    /// The volume after the change.
    Volume(Box<Volume>),
    /// Granted epoch.
    Epoch(Epoch),
    /// Id of the agent.
    Agent(AgentId),
    /// Id of the backend.
    Backend(BackendId),
    /// Version of the record after the change.
    Version(u64),
}
