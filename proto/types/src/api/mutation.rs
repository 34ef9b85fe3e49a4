//! Changes of the replicated state, and their answers.

use super::{
    BackendAddress, ClientReport, ClusterSettings, Head, Intent, Role, ShardReport, Volume,
    VolumeSettings,
};
use super::{
    DrillResult, FsyncMode, Handover, RepairChange, Rewrite, Secret, SnapshotRequest, StrandedData,
    TailLog,
};
use qsfs_zstor::id::{
    AgentId, BackendId, ClientId, DatafileId, Epoch, KeyId, LocationName, MetadId, NodeName,
    VolumeId, VolumeName,
};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};

/// A change of the replicated state that a program asks for. The description of each variant begins with the roles that
/// may ask for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    /// Admin: create a volume.
    CreateVolume {
        /// Id of the new volume. The caller chooses it, so that a repeated request creates no second volume.
        id: VolumeId,
        /// Name of the new volume, which no other volume may have.
        name: VolumeName,
        /// Policy of the new volume. It is refused if the backends of the cluster cannot meet it.
        policy: Policy,
        /// Random name of the volume key.
        key_id: KeyId,
        /// The push interval, datafile size and quota of the new volume.
        settings: VolumeSettings,
    },
    /// Admin: change the settings of a volume.
    AlterVolume {
        /// The volume whose settings change.
        volume: VolumeId,
        /// The settings that replace the present settings.
        settings: VolumeSettings,
    },
    /// Admin: delete a volume at once, so that it cannot be brought back. All its records become tombstones.
    DeleteVolume {
        /// The volume to delete.
        volume: VolumeId,
    },
    /// Client: acquire the lease of a volume under a new epoch. Refused while another client holds it, unless
    /// `takeover` is set.
    AcquireLease {
        /// The volume that the client wants to write.
        volume: VolumeId,
        /// Id of the client, from its state directory.
        client: ClientId,
        /// `host:pid` of the client, for display.
        holder: String,
        /// Take the lease even if it has not expired.
        takeover: bool,
    },
    /// Client: renew the lease. The request is refused as fenced if `epoch` is not the current epoch of the volume.
    RenewLease {
        /// The volume whose lease is renewed.
        volume: VolumeId,
        /// The epoch under which the client holds the lease.
        epoch: Epoch,
        /// State of the client, for display.
        report: ClientReport,
    },
    /// Client: give the lease back.
    ReleaseLease {
        /// The volume whose lease is given back.
        volume: VolumeId,
        /// The epoch under which the client holds the lease.
        epoch: Epoch,
    },
    /// Client: commit datafiles, all or none. Refused when the epoch is outdated, when the head would go back, or when
    /// a stripe would not survive the loss of one backend. The last rule has an exception for policies with one data
    /// shard.
    CommitDatafiles {
        /// The volume of the datafiles.
        volume: VolumeId,
        /// The epoch under which the client holds the lease.
        epoch: Epoch,
        /// The encoding records of the datafiles, each with version 0.
        records: Vec<EncodingRecord>,
        /// The new head of the volume, if one of the datafiles is a journal.
        head: Option<Head>,
    },
    /// Client: release datafiles that are not needed any more. Their records become tombstones.
    ReleaseDatafiles {
        /// The volume of the datafiles.
        volume: VolumeId,
        /// The epoch under which the client holds the lease.
        epoch: Epoch,
        /// Ids of the datafiles; unknown ones are ignored.
        datafiles: Vec<DatafileId>,
    },
    /// Agent: record that a shard was stored on another backend, or rebuilt in place. Refused if the record has changed
    /// since the rebuild read it.
    SwapShard {
        /// The volume of the datafile.
        volume: VolumeId,
        /// The datafile that the shard encodes.
        datafile: DatafileId,
        /// Index of the shard in the record.
        shard: u32,
        /// Backend that had the shard.
        from: BackendId,
        /// The backend that has the shard now. After a rebuild in place it is the same as `from`.
        to: BackendId,
        /// Version of the record that the rebuild used.
        version: u64,
    },
    /// Client or agent: report damaged and missing shards.
    ReportShards {
        /// One report for each damaged or missing shard.
        reports: Vec<ShardReport>,
    },
    /// Agent: register itself. A repeated request for the same location and node returns the same id.
    RegisterAgent {
        /// The location in which the agent runs.
        location: LocationName,
        /// Name of the machine on which the agent runs.
        node: NodeName,
    },
    /// Agent: register a backend. A repeated request for the same endpoint and namespace returns the same id.
    RegisterBackend {
        /// The agent that hosts or attached the backend.
        agent: AgentId,
        /// How clients and other agents reach the backend.
        address: BackendAddress,
        /// Capacity in bytes.
        capacity_bytes: u64,
    },
    /// Admin: choose whether a backend serves, is drained or is retired.
    SetBackendIntent {
        /// The backend whose intent changes.
        backend: BackendId,
        /// What the backend is to do from now on.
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
        /// Lifetime of the token in ms.
        ttl_ms: u64,
    },
    /// Admin: revoke a join token.
    RevokeToken {
        /// First 8 hexadecimal digits of the hash, as listed.
        prefix: String,
    },
    /// Admin: set the lifetime of new certificates. The lifetime is not a field of [`ClusterSettings`], because the
    /// encoding of that struct in the Raft log cannot change.
    SetCertificateLife {
        /// Lifetime of new certificates in ms.
        life_ms: u64,
    },
    /// Admin: remove a volume. It can be brought back until its grace period ends.
    RemoveVolume {
        /// The volume to remove.
        volume: VolumeId,
    },
    /// Admin: bring a removed volume back.
    UndeleteVolume {
        /// The removed volume to bring back.
        volume: VolumeId,
        /// The name that the volume has from now on.
        name: VolumeName,
    },
    /// Admin: delete a removed volume for good before its grace is over.
    PurgeVolume {
        /// The removed volume to delete.
        volume: VolumeId,
    },
    /// Admin: set how long volumes that are removed from now on can be brought back. Like the lifetime of certificates,
    /// this time is not a field of [`ClusterSettings`].
    SetVolumeGrace {
        /// How long a removed volume can be brought back, in ms.
        grace_ms: u64,
    },
    /// Writer: delete the shards of pushes that were never committed. If a push was committed after all, its shards
    /// stay.
    AbandonStripes {
        /// The volume that the pushes were for.
        volume: VolumeId,
        /// Epoch of the writer.
        epoch: Epoch,
        /// The records of the pushes, which say where shards may have been stored. Their hashes are not used.
        records: Vec<EncodingRecord>,
    },
    /// Admin: give a volume another name.
    RenameVolume {
        /// The volume to rename.
        volume: VolumeId,
        /// The name that the volume has from now on.
        name: VolumeName,
    },
    /// Admin: change the policy of a volume. Its datafiles are re-encoded if the geometry changes.
    SetPolicy {
        /// The volume whose policy changes.
        volume: VolumeId,
        /// The new policy. It is refused if the backends of the cluster cannot meet it.
        policy: Policy,
    },
    /// Writer: announce that it encrypts with a new key.
    RotateKey {
        /// The volume whose key changes.
        volume: VolumeId,
        /// Epoch of the writer.
        epoch: Epoch,
        /// Id of the new key.
        key_id: KeyId,
    },
    /// Admin, or the agent of the backend: declare a backend lost if it is down, so that its shards are rebuilt
    /// elsewhere without further waiting.
    GiveUpBackend {
        /// The backend to give up.
        backend: BackendId,
        /// Whether to drain the backend too, because another backend replaces it. Its shards then move away even if it
        /// is up.
        drain: bool,
    },
    /// Admin: change the address of a metadata node.
    SetMemberAddress {
        /// The metadata node whose address changes.
        member: MetadId,
        /// The new `host:port` of the node.
        address: String,
    },
    /// Admin: refuse the certificates with these names for good.
    FenceClients {
        /// Names of known clients.
        names: Vec<String>,
    },
    /// Writer: record which backends hold the segments of the tail. The request is refused as fenced if the epoch in
    /// `log` is not the current epoch of the volume.
    SetTailLog {
        /// The volume that the tail belongs to.
        volume: VolumeId,
        /// The new list of segments, which replaces the stored list.
        log: TailLog,
    },
    /// Admin: choose when an `fsync` returns.
    SetFsync {
        /// The volume whose mode changes.
        volume: VolumeId,
        /// The mode for mounts that have no option of their own.
        mode: FsyncMode,
    },
    /// Client: ask the writer for a handover.
    SetHandover {
        /// The volume to hand over.
        volume: VolumeId,
        /// The request for a handover, or `None` to withdraw the request.
        handover: Option<Handover>,
    },
    /// Writer: set the secret with which the recovery kit opens the label of the cluster.
    SetLabelSecret {
        /// The volume of the recovery kit.
        volume: VolumeId,
        /// Epoch of the writer.
        epoch: Epoch,
        /// The secret, which is derived from the present key of the volume.
        secret: Secret,
    },
    /// Admin: choose whether the recovery kit of a volume opens the label of the cluster.
    SetKitRecovery {
        /// The volume of the recovery kit.
        volume: VolumeId,
        /// Whether the kit may open the label. For a new volume it may.
        allowed: bool,
    },
    /// Client: set the schedule of drills.
    ScheduleDrills {
        /// The volume that the drills recover.
        volume: VolumeId,
        /// Time between two drills in ms. The value 0 turns scheduled drills off.
        every_ms: u64,
    },
    /// Client: record a drill.
    RecordDrill {
        /// The volume that the drill recovered.
        volume: VolumeId,
        /// The outcome of the drill.
        result: DrillResult,
    },
    /// Client: ask the writer to make or remove a snapshot. The request replaces any earlier request.
    RequestSnapshot {
        /// The volume of the snapshot.
        volume: VolumeId,
        /// Which snapshot to make or remove.
        request: SnapshotRequest,
        /// The writer sets this flag when it has committed the change, which ends the request.
        done: bool,
    },
    /// Admin: pause, resume or limit repairs and scrubs.
    ControlRepairs(RepairChange),
    /// Writer: replace the record of a datafile whose shards are gone. The new record describes another stripe with the
    /// same contents.
    ReplaceRecord {
        /// Epoch of the writer.
        epoch: Epoch,
        /// The new record. It carries the version and the epoch of the record that it replaces.
        record: EncodingRecord,
    },
    /// Client: say whether a state directory has changes that exist nowhere else.
    SetStranded {
        /// The volume that the changes belong to.
        volume: VolumeId,
        /// Id of the client, from that state directory.
        client: ClientId,
        /// Where the changes are, or `None` once they are in the tail, committed, exported or discarded.
        data: Option<StrandedData>,
    },
    /// Admin: set how long the states of a volume are retained. A shorter time applies only when the present retention
    /// has run out.
    SetRetention {
        /// The volume whose retention changes.
        volume: VolumeId,
        /// The new retention in ms. The value 0 turns retention off.
        retain_ms: u64,
    },
    /// Admin: make a retained state the present one, under a new epoch. The state that it replaces is retained.
    RollBack {
        /// The volume to roll back.
        volume: VolumeId,
        /// Number of the retained state.
        state: u64,
        /// Roll back even if a writer holds the lease.
        takeover: bool,
    },
    /// Writer: report that programs have overwritten or removed an unusual part of the volume.
    ReportRewrite {
        /// The volume that has changed.
        volume: VolumeId,
        /// Epoch of the writer.
        epoch: Epoch,
        /// How much has changed, and since when.
        rewrite: Rewrite,
    },
    /// Admin: create a join token for a client that may access one volume only.
    CreateVolumeToken {
        /// BLAKE3 hash of the secret.
        hash: [u8; 32],
        /// Lifetime of the token in ms.
        ttl_ms: u64,
        /// The volume that the client may access.
        volume: VolumeId,
        /// Whether the client may only read.
        read_only: bool,
    },
    /// Writer, or the creator of the volume: store the value with which metad checks the proof of a key.
    SetKeyVerifier {
        /// The volume of the key.
        volume: VolumeId,
        /// Epoch of the writer. It is 0 for a volume that never had one.
        epoch: Epoch,
        /// The key that the verifier belongs to.
        key_id: KeyId,
        /// BLAKE3 hash of the proof.
        verifier: [u8; 32],
    },
    /// Client: works like [`Self::AcquireLease`], with a proof that the client has the key of the volume. metad checks
    /// the proof and logs an `AcquireLease`, so that the proof is never stored.
    AcquireLeaseWithProof {
        /// The volume that the client wants to write.
        volume: VolumeId,
        /// Id of the client, from its state directory.
        client: ClientId,
        /// `host:pid` of the client, for display.
        holder: String,
        /// Take the lease even if it has not expired.
        takeover: bool,
        /// A secret that is derived from the present key of the volume, and reveals nothing of that key.
        proof: Secret,
    },
    /// Admin: choose whether every client must prove that it has the key before it gets the lease.
    RequireKeyProof {
        /// The volume whose rule changes.
        volume: VolumeId,
        /// Whether the proof is required. Clients of the releases before the proof cannot write the volume then.
        required: bool,
    },
    /// Writer: store what S3 gateways must know of an access key or a bucket, where no rollback reaches it.
    SetAccessRule {
        /// The volume of the gateways.
        volume: VolumeId,
        /// A hash of the subject that only holders of the volume's key can compute.
        name: [u8; 16],
        /// The rule. An empty text removes it.
        value: Secret,
    },
    /// Admin: limit what a volume stores on all backends together.
    SetStorageLimit {
        /// The volume whose limit changes.
        volume: VolumeId,
        /// The limit, with parity. The value 0 removes it.
        limit_bytes: u64,
    },
    /// Agent: claim a part of a volume's storage limit.
    ClaimStorage(crate::internal::StorageClaim),
    /// Agent: prove that it has the disk of a backend, and serve that backend from now on.
    ClaimBackend(crate::internal::BackendClaim),
    /// Admin: choose the main location. While the metadata nodes are at fewer than three locations, only those at the
    /// main location vote.
    SetMainLocation {
        /// A location that has a metadata node.
        location: LocationName,
    },
    /// Client: report on a mirror of a volume. A read-only certificate may do this too, but may not forget a mirror.
    ReportMirror {
        /// The volume that is copied.
        volume: VolumeId,
        /// Replaces the former report with the same target.
        report: crate::internal::MirrorReport,
        /// Whether the mirror with this target is removed from the status instead.
        forget: bool,
    },
    /// Admin: continue a volume from an earlier state, as a rollback does, and set its present aside.
    FallBack {
        /// The volume whose present cannot be read.
        volume: VolumeId,
        /// The position of the state, as the status gives it.
        position: u64,
        /// The backends without which the volume continues.
        missing: Vec<BackendId>,
    },
    /// Admin: let the states expire that [`Mutation::FallBack`] has set aside.
    DiscardSetAside {
        /// The volume that has such states.
        volume: VolumeId,
    },
    /// Stop keeping what the losing side of a takeover has pushed.
    SettleFork {
        /// The volume, which the winning side need not know.
        volume: VolumeId,
        /// The newest journal of that history. If a newer one has been found since, nothing changes.
        journal: DatafileId,
        /// Whether its owner gives the data up. Otherwise a client has found that the volume has all its changes.
        discard: bool,
    },
    /// Admin: a metadata node that has lost to a takeover tells what the owner had chosen on its side. metad logs only
    /// the result of the comparison.
    MergeChoices {
        /// When the cluster of that node last started again, in seconds since the epoch; 0 is never.
        start_s: u64,
        /// The term of the last entry of its log.
        term: u64,
        /// The index of that entry.
        index: u64,
        /// Each choice as JSON, which only metadata nodes read.
        choices: Vec<Secret>,
    },
    /// Admin: forget the list of the changes that the losing side of a takeover had made.
    DismissLostChanges,
    /// Client: stop reporting unreadable datafiles that only retained states have. Their records and shards stay.
    AcceptLoss {
        /// The volume of the datafiles.
        volume: VolumeId,
        /// The epoch under which the client holds the lease.
        epoch: Epoch,
        /// Ids of the datafiles. Those that the present has, or that the cluster can read, are ignored.
        datafiles: Vec<DatafileId>,
    },
    /// Client: say how many datafiles the files use although they have no record, as a recovery may leave it.
    ReportUnrecorded {
        /// The volume of the datafiles.
        volume: VolumeId,
        /// The epoch under which the client holds the lease.
        epoch: Epoch,
        /// The number of these datafiles.
        datafiles: u64,
    },
    /// Admin: create a volume that is recovered from a mirror, or continue its recovery. Only `client` gets the lease,
    /// until it has committed a head.
    RecoverVolume {
        /// The id that the volume had.
        id: VolumeId,
        /// Name of the volume, which no other volume may have. It is ignored if the recovery has begun.
        name: VolumeName,
        /// Policy of the volume. It is ignored if the recovery has begun.
        policy: Policy,
        /// Random name of the volume key.
        key_id: KeyId,
        /// The highest epoch of the datafiles in the mirror.
        epoch: Epoch,
        /// The client that stores the datafiles.
        client: ClientId,
    },
    /// Admin: choose for how long new data may be only at the home of the writer.
    #[doc(hidden)]
    SetOffsiteWithin {
        /// The volume whose setting changes.
        volume: VolumeId,
        /// The allowed time.
        within_ms: u64,
    },
    /// Admin: give a volume a policy that names no location, and choose the locations at which it stays.
    #[doc(hidden)]
    SetLocations {
        /// The volume that changes.
        volume: VolumeId,
        /// Its policy from now on, which the disks at these locations must be able to meet.
        policy: Policy,
        /// At least one location.
        locations: Vec<LocationName>,
    },
    /// Client: say what it has found in a stripe whose shards have their hashes. This replaces earlier reports.
    /// An agent calls a stripe undecryptable if its shards contradict each other.
    #[doc(hidden)]
    ReportContents {
        /// The volume of the datafile.
        volume: VolumeId,
        /// The datafile that was read.
        datafile: DatafileId,
        /// The salt of the stripe. A report about a former stripe is ignored.
        salt: qsfs_zstor::id::Salt,
        /// A part of the object does not decrypt.
        is_undecryptable: bool,
        /// The parity does not fit the data shards.
        has_wrong_parity: bool,
    },
    /// Writer: say that the present needs none of the oldest keys any more.
    #[doc(hidden)]
    RetireKeys {
        /// The volume that was encrypted again.
        volume: VolumeId,
        /// The epoch of the writer.
        epoch: Epoch,
        /// The number of these keys.
        count: u64,
    },
    /// Client: make a retained state of what the losing side of a takeover has pushed.
    #[doc(hidden)]
    RetainBranch {
        /// The volume that has gone on without the branch.
        volume: VolumeId,
        /// The next datafiles of the branch.
        page: crate::internal::BranchPage,
    },
    /// Agent: list the segments on a disk that has returned without the system disk of its machine.
    #[doc(hidden)]
    ReportTails {
        /// The backend on that disk.
        backend: BackendId,
        /// Its segments that have entries.
        segments: Vec<crate::internal::VolumeSegment>,
    },
    /// Admin: give a volume a policy, and the number of disks whose loss it must survive. Later policies keep that
    /// number.
    #[doc(hidden)]
    SetPolicyWithDisks {
        /// The volume that changes.
        volume: VolumeId,
        /// Its policy from now on.
        policy: Policy,
        /// The number of disks, whichever they are.
        disks: u32,
        /// The locations at which it stays, as in `SetLocations`. If there are none, they do not change.
        locations: Vec<LocationName>,
    },
}

/// Result of a [`Mutation`] that was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// The mutation was applied and returns no value.
    Done,
    /// The volume after the change.
    Volume(Box<Volume>),
    /// The epoch under which the lease was granted.
    Epoch(Epoch),
    /// The id under which the agent is registered.
    Agent(AgentId),
    /// The id under which the backend is registered.
    Backend(BackendId),
    /// Version of the record after the change.
    Version(u64),
    /// The bytes that the backend may store in all.
    Claimed(u64),
}
