//! Wire forms of the types that requests and answers contain.

use super::{Wire, WireError, pb, required, wire_enum, wire_list, wire_struct};
use crate::api::{
    Absence, AddressCheck, Agent, Backend, BackendAddress, BackendFacts, ClientReport,
    ClusterSettings, DrillResult, Drills, FollowerReport, FsyncMode, Handover, Head, Intent,
    KnownClient, Lease, LockWait, Member, OperationTotal, OverdueSnapshot, PlacementAnswer,
    ProcessReport, RemovedVolume, RemovedVolumes, RepairChange, RepairControls, RepairLimit, Role,
    SegmentId, ShardReport, SharedReport, SnapshotRequest, StrandedData, TailLog, TailReport,
    TailSegment, TokenInfo, UploadReport, Verdict, Volume, VolumeSettings, VolumeTail,
};
use crate::internal::{
    AbsentTails, BackendClaim, DatafileSpan, DiskCheck, DiskCondition, DiskWitness, MirrorReport,
    OffsiteStatus, PositionOrder, SafeState, SetAsideStatus, SnapshotRange, StorageClaim,
    StorageKind, SurvivingState, TimeGap, VolumeCapacity, VolumeLocations, VolumeSegment,
    VolumeStorage, WitnessedTime,
};
use crate::raft::RaftRpc;
use crate::status::{
    BackendStatus, Finding, LossBudget, QuorumStatus, RebalanceStatus, ResilverStatus, RotStatus,
    SharedMountStatus, Status, StatusVerdict, VolumeStatus,
};
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};

wire_enum!(Role {
    Metad,
    Agent,
    Client,
    Admin
});
wire_enum!(Stream { Data, Meta });
wire_enum!(ShardState {
    Stored,
    Missing,
    Corrupt
});
wire_enum!(Verdict {
    Up,
    Suspect,
    Down,
    Lost
});
wire_enum!(Intent {
    Serve,
    Drain,
    Retire
});
wire_enum!(RaftRpc {
    Append,
    Vote,
    Snapshot,
    ReadIndex,
    Elect,
    PreVote,
    Position
});
wire_enum!(StatusVerdict {
    Ok,
    Warning,
    Critical
});

impl Wire<pb::Geometry> for Geometry {
    fn to_wire(&self) -> pb::Geometry {
        let (data, parity) = (*self).into();
        pb::Geometry { data, parity }
    }
    fn from_wire(wire: pb::Geometry) -> Result<Self, WireError> {
        Self::new(wire.data, wire.parity).map_err(WireError::new)
    }
}
required!(Geometry => Geometry);

impl Wire<Option<pb::Position>> for (VolumeId, DatafileId) {
    fn to_wire(&self) -> Option<pb::Position> {
        Some(pb::Position {
            volume: self.0.to_wire(),
            datafile: self.1.to_wire(),
        })
    }
    fn from_wire(wire: Option<pb::Position>) -> Result<Self, WireError> {
        let wire = wire.ok_or_else(WireError::missing)?;
        Ok((
            Wire::from_wire(wire.volume)?,
            Wire::from_wire(wire.datafile)?,
        ))
    }
}

impl Wire<pb::BackendShard> for (EncodingRecord, u32) {
    fn to_wire(&self) -> pb::BackendShard {
        pb::BackendShard {
            record: self.0.to_wire(),
            shard: self.1,
        }
    }
    fn from_wire(wire: pb::BackendShard) -> Result<Self, WireError> {
        let record: EncodingRecord = Wire::from_wire(wire.record)?;
        check_shard(&record, wire.shard)?;
        Ok((record, wire.shard))
    }
}

/// Checks that a shard index is valid for the record.
pub(super) fn check_shard(record: &EncodingRecord, shard: u32) -> Result<(), WireError> {
    let total = record.geometry.total();
    if usize::try_from(shard).is_ok_and(|shard| shard < total) {
        Ok(())
    } else {
        Err(WireError::new(format_args!(
            "shard {shard}, but the record has {total} shards"
        )))
    }
}

fn check_record(record: &EncodingRecord) -> Result<(), WireError> {
    let (shards, total) = (record.shards.len(), record.geometry.total());
    if shards != total {
        let geometry = record.geometry;
        return Err(WireError::new(format_args!(
            "{shards} shards in a record of geometry {geometry}"
        )));
    }
    if record.chunk_bytes == 0 || record.piece_bytes == 0 {
        return Err(WireError::new("chunk_bytes and piece_bytes must not be 0"));
    }
    Ok(())
}

wire_struct!(Policy {
    geometry,
    survive_locations,
    survive_nodes
});
wire_struct!(Shard {
    backend,
    hash,
    state
});
wire_struct!(EncodingRecord {
    volume, datafile, stream, epoch, salt, geometry, chunk_bytes, plain_bytes, object_bytes,
    shard_bytes, piece_bytes, shards, version,
} check check_record);
wire_struct!(ClusterSettings {
    heartbeat_ms,
    suspect_after_ms,
    down_after_ms,
    lost_after_ms,
    scrub_interval_ms,
    scrub_bytes_per_s,
    tombstone_grace_ms,
    lease_ttl_ms,
    rebuilds_max,
});
wire_struct!(VolumeSettings {
    push_interval_ms,
    datafile_bytes,
    quota_bytes
});
wire_struct!(Head {
    datafile,
    recover_from
});
wire_struct!(Lease {
    client,
    holder,
    expires_ms
});
wire_struct!(Volume {
    id,
    name,
    policy,
    key_id,
    epoch,
    lease,
    head,
    settings,
    created_ms,
});
wire_struct!(RemovedVolume {
    volume,
    bytes,
    removed_ms,
    delete_ms
});
wire_struct!(RemovedVolumes { volumes, grace_ms });
wire_struct!(ClientReport {
    at_risk_bytes,
    at_risk_age_s,
    local_bytes,
    push_blocked,
    disk_full,
    tail,
    upload,
    overdue_snapshot,
    snapshot_bytes,
    is_nearly_full,
    slowdown,
    wanted_bytes,
    snapshots,
    excess_dead_bytes,
});
wire_struct!(OverdueSnapshot { late_s, problem });
super::wire_oneof!(FsyncMode in fsync_mode; fields {} values { Degrade } units { Local, Remote });
wire_struct!(DrillResult {
    ended_ms,
    first_byte_ms,
    total_ms,
    entries,
    compared,
    problem
});
wire_struct!(Drills {
    every_ms,
    scheduled_ms,
    last
});
wire_struct!(SegmentId { epoch, number });
wire_struct!(TailSegment {
    id,
    members,
    required,
    acknowledged,
    last_sequence
});
wire_struct!(TailLog {
    epoch,
    version,
    writer,
    segments
});
wire_struct!(MirrorReport {
    target,
    reported_ms,
    state_ms,
    head,
    current_ms,
    warn_after_ms,
    states,
    held_states,
    stored_bytes,
    state_bytes,
    left_bytes,
    bytes_per_s,
    checked_ms,
    lost_objects,
    repaired_objects,
    is_unplugged,
    problem,
    emptied_ms
});
wire_struct!(StrandedData {
    host,
    state_dir,
    epoch,
    kept_aside
});
wire_struct!(Handover { epoch, to });
wire_struct!(SnapshotRequest { name, remove });
wire_struct!(VolumeTail {
    fsync,
    handover,
    snapshot_request,
    log
});
wire_struct!(TailReport {
    window_ms,
    stored_bytes,
    backends,
    fsync,
    degraded,
    problem
});
wire_struct!(FollowerReport {
    volume_id,
    client,
    holder,
    standby,
    age_ms,
    problem,
    accepts_handover
});

wire_struct!(BackendAddress {
    endpoint,
    namespace,
    password,
    tls
});
wire_struct!(Backend {
    id,
    agent,
    location,
    node,
    address,
    capacity_bytes,
    verdict,
    verdict_since_ms,
    intent,
});
wire_struct!(AbsentTails { dir, readable });
wire_struct!(DiskCondition {
    failures,
    last_error,
    request_ms,
    is_sustained
});
wire_enum!(DiskCheck { Due, Running, Done });
wire_struct!(DiskWitness { position, check });
wire_struct!(PositionOrder {
    backend,
    former,
    position,
    check_first,
    check_only
});
wire_struct!(DatafileSpan {
    volume,
    first,
    last
});
wire_struct!(VolumeSegment { volume, id });
wire_struct!(BackendFacts {
    backend,
    healthy,
    problem,
    used_bytes,
    free_bytes,
    pieces,
    last_scrub_ms,
    scrub_percent,
    scrub_found,
    age_ms,
    unsynced,
    deleting_bytes,
    orphaned_bytes,
    delete_delay_ms,
    is_starting,
    disks,
    unsafe_filesystem,
    path,
    is_resting,
    absent_tails,
    disk_condition,
    witness,
    names_reserve_bytes,
    overdrawn_bytes,
    model,
    serial,
    place,
});
wire_struct!(AddressCheck {
    agent,
    endpoint,
    problem
});
wire_struct!(Agent { id, location, node });
wire_struct!(Member {
    id,
    name,
    location,
    address,
    voter,
    healthy,
    leader
});
wire_struct!(ShardReport {
    volume,
    datafile,
    shard,
    backend,
    state,
    by_scrub
});
wire_struct!(PlacementAnswer {
    backends,
    full_policy,
    missing
});
wire_struct!(OperationTotal {
    operation,
    count,
    bytes,
    time_us
});
wire_struct!(UploadReport {
    left_bytes,
    bytes_per_s,
    eta_s
});
wire_struct!(RepairLimit { location, limit });
wire_struct!(Absence {
    location,
    node,
    since_ms,
    until_ms
});
wire_struct!(RepairControls {
    heal_paused_ms,
    scrub_paused_ms,
    limits
});
super::wire_oneof!(RepairChange in repair_change;
    fields { SetAbsence = SetAbsence { location, node, for_ms } }
    values { PauseHeal, PauseScrub, SetLimit, RemoveLimit }
    units { Enable }
);
wire_struct!(LockWait {
    ino,
    holder,
    waiters,
    waited_s
});
wire_struct!(SharedReport {
    leads,
    problem,
    round_trip_ms,
    buffered_bytes,
    lock_waits
});
wire_struct!(ProcessReport {
    follower,
    shared,
    notify_id,
    notify_since_ms,
    kernel,
    lacks_bbr,
    writes_at_main_home,
    other_cluster,
    repaired_file,
    memory_error,
    remount_error,
    notify_to,
    notify_every_ms,
    notify_problem,
    absent_mounts,
    role,
    name,
    host,
    pid,
    version,
    clock_ms,
    received_ms,
    metrics_address,
    web_address,
    web_fingerprint,
    volume,
    kit,
    fenced_clients,
    warnings,
    operations
});
wire_struct!(KnownClient {
    name,
    role,
    subject,
    since_ms,
    fenced,
    kits
});
wire_struct!(TokenInfo {
    prefix,
    role,
    expires_ms,
    used,
    volume,
    read_only
});

wire_list!(Volume => VolumeList);
wire_list!(EncodingRecord => RecordList);
wire_list!(Backend => BackendList);
wire_list!(BackendFacts => BackendFactsList);
wire_list!(Agent => AgentList);
wire_list!((EncodingRecord, u32) => BackendShardList);
wire_list!(Member => MemberList);
wire_list!(ProcessReport => ProcessList);
wire_list!(crate::api::Secret => SecretList);
wire_list!(VolumeStorage => VolumeStorageList);
wire_enum!(StorageKind { Pieces, Tail });
wire_struct!(BackendClaim {
    backend,
    agent,
    address,
    capacity_bytes,
    key,
    generation,
    takes_over,
    holder
});
wire_struct!(TimeGap {
    confirmed_ms,
    from_ms,
    to_ms
});
wire_struct!(WitnessedTime {
    now_ms,
    confirmed_ms,
    gaps
});
wire_struct!(StorageClaim {
    volume,
    backend,
    kind,
    stored_bytes,
    wanted_bytes
});
wire_struct!(VolumeStorage {
    volume,
    limit_bytes,
    stored_bytes,
    piece_bytes_max,
    free_bytes,
    deleting_bytes
});

wire_list!(KnownClient => ClientList);
wire_list!(String => NameList);
wire_list!(TokenInfo => TokenList);

wire_struct!(Finding {
    name,
    subject,
    text,
    severity
});
wire_struct!(QuorumStatus {
    leader,
    voters,
    healthy,
    term,
    applied
});
wire_struct!(LossBudget {
    locations,
    nodes,
    backends
});
wire_struct!(SurvivingState {
    location,
    time_ms,
    newer_bytes,
    position
});
wire_struct!(SnapshotRange {
    count,
    oldest_ms,
    newest_ms
});
wire_struct!(OffsiteStatus {
    within_ms,
    waiting_bytes,
    age_ms,
    all_waiting_bytes,
    bytes_per_s,
    is_held_up,
    is_by_choice,
    is_counting,
    has_old_data
});
wire_struct!(VolumeLocations { names });
wire_struct!(VolumeCapacity {
    total_bytes,
    free_bytes,
    unusable_bytes,
    advice
});
wire_struct!(SetAsideStatus { state, epoch });
wire_struct!(SafeState {
    time_ms,
    newer_bytes,
    counts_absent_disks,
    after_loss,
    readable,
    held_datafiles
});
wire_struct!(VolumeStatus {
    safe_state,
    set_aside,
    tail_absent,
    unrecorded,
    undecryptable,
    capacity,
    offsite,
    slowdown,
    locations,
    depends_on,
    snapshots,
    needs_locations,
    journals_without_extra_parity,
    excess_dead_bytes,
    mirrors,
    name,
    policy,
    epoch,
    writer,
    head,
    datafiles,
    below_policy,
    unreadable,
    bytes,
    at_risk_bytes,
    at_risk_age_s,
    at_risk_unknown,
    tail,
    followers,
    shared_mounts,
    drills,
    kit_recovers_cluster,
    upload,
    loss_budget,
    may_still_fail,
    limited_by,
    survives,
    advice,
    snapshot_bytes,
    to_reencode,
    retention,
});
wire_struct!(ResilverStatus {
    pending_shards,
    running,
    bytes_per_s,
    eta_s,
    waiting_for,
    controls,
    working_at,
    rebalancing,
    absences
});

// `wire_struct!` cannot build a struct that is `non_exhaustive`.
impl Wire<pb::SharedMountStatus> for SharedMountStatus {
    fn to_wire(&self) -> pb::SharedMountStatus {
        pb::SharedMountStatus {
            holder: self.holder.clone(),
            report: Wire::to_wire(&self.report),
        }
    }

    fn from_wire(wire: pb::SharedMountStatus) -> Result<Self, WireError> {
        let holder = Wire::from_wire(wire.holder).map_err(|error| error.within("holder"))?;
        let report = Wire::from_wire(wire.report).map_err(|error| error.within("report"))?;
        Ok(Self::new(holder, report))
    }
}

impl Wire<pb::RebalanceStatus> for RebalanceStatus {
    fn to_wire(&self) -> pb::RebalanceStatus {
        pb::RebalanceStatus {
            spread_points: self.spread_points,
            running: self.running,
            bytes_per_s: self.bytes_per_s,
            waiting_for: self.waiting_for.clone(),
        }
    }

    fn from_wire(wire: pb::RebalanceStatus) -> Result<Self, WireError> {
        let mut status = Self::default();
        status.spread_points = wire.spread_points;
        status.running = wire.running;
        status.bytes_per_s = wire.bytes_per_s;
        status.waiting_for = Wire::from_wire(wire.waiting_for)?;
        Ok(status)
    }
}

wire_struct!(RotStatus {
    found_by_read,
    found_by_scrub,
    repaired
});
wire_struct!(BackendStatus {
    path,
    model,
    serial,
    place,
    id,
    location,
    node,
    state,
    used_bytes,
    capacity_bytes,
    shards,
    last_scrub,
    tails,
    free_bytes,
});
wire_struct!(Status {
    schema_version,
    verdict,
    findings,
    quorum,
    volumes,
    resilver,
    rot,
    backends,
    last_backup_ms,
    last_stored_backup_ms,
    full_in_s,
});
