//! Every type round-trips through its wire form, and invalid messages are refused.
#![expect(clippy::unwrap_used, reason = "tests")]

use super::{Wire, error_of, pb, status_of};
use crate::api::{
    Absence, AddressCheck, Agent, AgentOrder, AgentReport, Applied, AuditAction, AuditEvent,
    Backend, BackendAddress, BackendFacts, ClientReport, ClusterSettings, DelayedChange,
    DrillResult, Drills, FollowerReport, FsyncMode, Handover, Head, Intent, JoinGrant, JoinRequest,
    KnownClient, Lease, LockWait, Member, MetadError, Mutation, OperationTotal, OverdueSnapshot,
    PlacementAnswer, ProcessReport, RebuildJob, RemovedVolume, RemovedVolumes, RepairChange,
    RepairControls, RepairLimit, RetainedState, Retention, Rewrite, Role, Secret, SegmentId,
    ShardReport, SharedReport, SnapshotRequest, StrandedData, TailLog, TailReport, TailSegment,
    TokenInfo, UploadReport, Verdict, Volume, VolumeSettings, VolumeTail,
};
use crate::internal::{
    AbsentTails, BackendClaim, BranchPage, BreakKind, DatafileSpan, DiskCheck, DiskCondition,
    DiskWitness, MirrorReport, OffsiteStatus, PositionOrder, SafeState, SetAsideStatus,
    SnapshotRange, StorageClaim, StorageKind, SurvivingState, VolumeBreak, VolumeBreaks,
    VolumeCapacity, VolumeFork, VolumeForks, VolumeLocations, VolumeSegment, VolumeStorage,
};
use crate::query::{Answer, Query};
use crate::server::{CallError, RequestId};
use crate::status::{
    BackendStatus, Finding, LossBudget, QuorumStatus, RebalanceStatus, ResilverStatus, RotStatus,
    SharedMountStatus, Status, StatusVerdict, VolumeStatus,
};
use crate::watch::{Change, WatchRequest};
use proptest::prelude::{ProptestConfig, any, proptest};
use proptest::test_runner::RngSeed;
use prost::Message;
use qsfs_zstor::id::{
    AgentId, BackendId, ClientId, ClusterId, DatafileId, Epoch, KeyId, LocationName, MetadId,
    NodeName, Salt, ShardHash, Stream, VolumeId, VolumeName,
};
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fmt::Debug;

/// A random valid value.
trait Arb {
    fn arb(rng: &mut StdRng) -> Self;
}

macro_rules! arb_numbers {
    ($($type:ty),*) => { $(impl Arb for $type {
        fn arb(rng: &mut StdRng) -> Self {
            // Varints and default values behave differently for small, large and zero values.
            match rng.random_range(0..3) { 0 => 0, 1 => rng.random_range(0..3), _ => rng.random() }
        }
    })* };
}
arb_numbers!(u8, u32, u64);

macro_rules! arb_ids {
    ($($type:ident),*) => { $(impl Arb for $type {
        fn arb(rng: &mut StdRng) -> Self { Self::from_bytes(rng.random()) }
    })* };
}
arb_ids!(ClusterId, VolumeId, KeyId, ClientId, Salt, ShardHash);

macro_rules! arb_newtypes {
    ($($type:ident),*) => { $(impl Arb for $type {
        fn arb(rng: &mut StdRng) -> Self { Self(Arb::arb(rng)) }
    })* };
}
arb_newtypes!(MetadId, AgentId, BackendId, DatafileId, Epoch, Secret);

macro_rules! arb_names {
    ($($type:ident),*) => { $(impl Arb for $type {
        fn arb(rng: &mut StdRng) -> Self { format!("n{}", rng.random::<u64>()).parse().unwrap() }
    })* };
}
arb_names!(LocationName, NodeName, VolumeName);

macro_rules! arb_struct {
    ($type:ident { $($field:ident),* $(,)? }) => {
        impl Arb for $type {
            fn arb(rng: &mut StdRng) -> Self { Self { $($field: Arb::arb(rng)),* } }
        }
    };
}

macro_rules! arb_enum {
    ($type:ident: $($make:expr),* $(,)?) => {
        impl Arb for $type {
            fn arb(rng: &mut StdRng) -> Self {
                let makers: &[fn(&mut StdRng) -> $type] = &[$($make),*];
                makers[rng.random_range(0..makers.len())](rng)
            }
        }
    };
}

impl Arb for bool {
    fn arb(rng: &mut StdRng) -> Self {
        rng.random()
    }
}
impl Arb for String {
    fn arb(rng: &mut StdRng) -> Self {
        (0..rng.random_range(0..20))
            .map(|_| rng.random::<char>())
            .collect()
    }
}
impl<const N: usize> Arb for [u8; N] {
    fn arb(rng: &mut StdRng) -> Self {
        rng.random()
    }
}
impl<T: Arb> Arb for Option<T> {
    fn arb(rng: &mut StdRng) -> Self {
        rng.random::<bool>().then(|| T::arb(rng))
    }
}
impl<T: Arb> Arb for Vec<T> {
    fn arb(rng: &mut StdRng) -> Self {
        (0..rng.random_range(0..4)).map(|_| T::arb(rng)).collect()
    }
}
impl<T: Arb> Arb for Box<T> {
    fn arb(rng: &mut StdRng) -> Self {
        Self::new(T::arb(rng))
    }
}
impl<A: Arb, B: Arb> Arb for (A, B) {
    fn arb(rng: &mut StdRng) -> Self {
        (A::arb(rng), B::arb(rng))
    }
}
impl Arb for Geometry {
    fn arb(rng: &mut StdRng) -> Self {
        Self::new(rng.random_range(1..17), rng.random_range(1..17)).unwrap()
    }
}
impl Arb for EncodingRecord {
    fn arb(rng: &mut StdRng) -> Self {
        let geometry = Geometry::arb(rng);
        Self {
            volume: Arb::arb(rng),
            datafile: Arb::arb(rng),
            stream: Arb::arb(rng),
            epoch: Arb::arb(rng),
            salt: Arb::arb(rng),
            geometry,
            chunk_bytes: rng.random_range(1..u32::MAX),
            plain_bytes: Arb::arb(rng),
            object_bytes: Arb::arb(rng),
            shard_bytes: Arb::arb(rng),
            piece_bytes: rng.random_range(1..u32::MAX),
            shards: (0..geometry.total()).map(|_| Arb::arb(rng)).collect(),
            version: Arb::arb(rng),
        }
    }
}
/// A record and one of its shards.
fn record_and_shard(rng: &mut StdRng) -> (EncodingRecord, u32) {
    let record = EncodingRecord::arb(rng);
    let total = u32::try_from(record.geometry.total()).unwrap();
    (record, rng.random_range(0..total))
}
impl Arb for RebuildJob {
    fn arb(rng: &mut StdRng) -> Self {
        let (record, shard) = record_and_shard(rng);
        Self {
            record,
            shard,
            to: Arb::arb(rng),
        }
    }
}

arb_enum!(Role: |_| Role::Metad, |_| Role::Agent, |_| Role::Client, |_| Role::Admin);
arb_enum!(Stream: |_| Stream::Data, |_| Stream::Meta);
arb_enum!(ShardState: |_| ShardState::Stored, |_| ShardState::Missing, |_| ShardState::Corrupt);
arb_enum!(Verdict: |_| Verdict::Up, |_| Verdict::Suspect, |_| Verdict::Down, |_| Verdict::Lost);
arb_enum!(Intent: |_| Intent::Serve, |_| Intent::Drain, |_| Intent::Retire);
arb_enum!(StatusVerdict: |_| StatusVerdict::Ok, |_| StatusVerdict::Warning, |_| StatusVerdict::Critical);
arb_struct!(Policy {
    geometry,
    survive_locations,
    survive_nodes
});
arb_struct!(Shard {
    backend,
    hash,
    state
});
arb_struct!(ClusterSettings {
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
arb_struct!(VolumeSettings {
    push_interval_ms,
    datafile_bytes,
    quota_bytes
});
arb_struct!(Head {
    datafile,
    recover_from
});
arb_struct!(Lease {
    client,
    holder,
    expires_ms
});
arb_struct!(Volume {
    id,
    name,
    policy,
    key_id,
    epoch,
    lease,
    head,
    settings,
    created_ms
});
arb_struct!(RemovedVolume {
    volume,
    bytes,
    removed_ms,
    delete_ms
});
arb_struct!(OperationTotal {
    operation,
    count,
    bytes,
    time_us
});
arb_struct!(UploadReport {
    left_bytes,
    bytes_per_s,
    eta_s
});
arb_struct!(RepairLimit { location, limit });
arb_struct!(Absence {
    location,
    node,
    since_ms,
    until_ms
});
arb_struct!(RepairControls {
    heal_paused_ms,
    scrub_paused_ms,
    limits
});
arb_enum!(RepairChange:
    |r| Self::PauseHeal(Arb::arb(r)),
    |r| Self::PauseScrub(Arb::arb(r)),
    |r| Self::SetLimit(Arb::arb(r)),
    |r| Self::RemoveLimit(Arb::arb(r)),
    |_| Self::Enable,
    |r| Self::SetAbsence { location: Arb::arb(r), node: Arb::arb(r), for_ms: Arb::arb(r) },
);
arb_struct!(LockWait {
    ino,
    holder,
    waiters,
    waited_s
});
arb_struct!(SharedReport {
    leads,
    problem,
    round_trip_ms,
    buffered_bytes,
    lock_waits
});
arb_struct!(ProcessReport {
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
arb_struct!(KnownClient {
    name,
    role,
    subject,
    since_ms,
    fenced,
    kits
});
arb_struct!(RemovedVolumes { volumes, grace_ms });
arb_struct!(ClientReport {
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
arb_struct!(OverdueSnapshot { late_s, problem });
arb_enum!(FsyncMode: |_| Self::Local, |_| Self::Remote, |r| Self::Degrade(Arb::arb(r)));
arb_struct!(DrillResult {
    ended_ms,
    first_byte_ms,
    total_ms,
    entries,
    compared,
    problem
});
arb_struct!(Drills {
    every_ms,
    scheduled_ms,
    last
});
arb_struct!(SegmentId { epoch, number });
arb_struct!(TailSegment {
    id,
    members,
    required,
    acknowledged,
    last_sequence
});
arb_struct!(TailLog {
    epoch,
    version,
    writer,
    segments
});
arb_struct!(MirrorReport {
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
arb_struct!(StrandedData {
    host,
    state_dir,
    epoch,
    kept_aside
});
arb_struct!(Handover { epoch, to });
arb_struct!(SnapshotRequest { name, remove });
arb_struct!(VolumeTail {
    fsync,
    handover,
    snapshot_request,
    log
});
arb_struct!(TailReport {
    window_ms,
    stored_bytes,
    backends,
    fsync,
    degraded,
    problem
});
arb_struct!(FollowerReport {
    volume_id,
    client,
    holder,
    standby,
    age_ms,
    problem,
    accepts_handover
});

arb_struct!(BackendAddress {
    endpoint,
    namespace,
    password,
    tls
});
arb_struct!(Backend {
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
arb_struct!(AbsentTails { dir, readable });
arb_struct!(DiskCondition {
    failures,
    last_error,
    request_ms,
    is_sustained
});
arb_enum!(DiskCheck: |_| DiskCheck::Due, |_| DiskCheck::Running, |_| DiskCheck::Done);
arb_struct!(DiskWitness { position, check });
arb_struct!(PositionOrder {
    backend,
    former,
    position,
    check_first,
    check_only
});
arb_struct!(DatafileSpan {
    volume,
    first,
    last
});
arb_struct!(VolumeSegment { volume, id });
arb_struct!(BackendFacts {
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
arb_struct!(AddressCheck {
    agent,
    endpoint,
    problem
});
arb_struct!(Agent { id, location, node });
arb_struct!(Member {
    id,
    name,
    location,
    address,
    voter,
    healthy,
    leader
});
arb_struct!(ShardReport {
    volume,
    datafile,
    shard,
    backend,
    state,
    by_scrub
});
arb_struct!(PlacementAnswer {
    backends,
    full_policy,
    missing
});
arb_struct!(RetainedState {
    number,
    time_ms,
    head,
    key_id,
    epoch,
    bytes,
    added_bytes,
    removed_bytes,
    frees_bytes,
    rolled_back_to_ms
});
arb_struct!(DelayedChange {
    value_ms,
    effective_ms
});
arb_struct!(Retention {
    retain_ms,
    shortening,
    states,
    oldest_ms,
    newest_ms,
    held_datafiles,
    held_bytes,
    first_freed_ms,
    all_freed_ms,
    rollback_epoch,
    rolling_back
});
arb_enum!(StorageKind: |_| Self::Pieces, |_| Self::Tail);
arb_struct!(BackendClaim {
    backend,
    agent,
    address,
    capacity_bytes,
    key,
    generation,
    takes_over,
    holder
});
arb_struct!(StorageClaim {
    volume,
    backend,
    kind,
    stored_bytes,
    wanted_bytes
});
arb_struct!(VolumeStorage {
    volume,
    limit_bytes,
    stored_bytes,
    piece_bytes_max,
    free_bytes,
    deleting_bytes
});
arb_struct!(Rewrite {
    bytes,
    of_bytes,
    age_ms
});
arb_struct!(AuditEvent {
    number,
    time_ms,
    actor,
    action,
    subject,
    text,
    omitted
});
arb_enum!(AuditAction:
    |_| Self::Join, |_| Self::Credential, |_| Self::Lease, |_| Self::Takeover, |_| Self::Fence, |_| Self::Creation,
    |_| Self::Removal, |_| Self::Setting, |_| Self::Retention, |_| Self::Rotation, |_| Self::Rollback,
);
arb_struct!(TokenInfo {
    prefix,
    role,
    expires_ms,
    used,
    volume,
    read_only
});
arb_struct!(RequestId {
    client,
    session,
    sequence,
    oldest_pending
});
arb_struct!(JoinRequest {
    secret,
    role,
    csr_pem,
    name,
    location,
    address
});
arb_struct!(JoinGrant {
    cluster,
    cert_pem,
    ca_pem,
    endpoints,
    metad_id,
    ca_key_pem
});
arb_struct!(Finding {
    name,
    subject,
    text,
    severity
});
arb_struct!(QuorumStatus {
    leader,
    voters,
    healthy,
    term,
    applied
});
arb_struct!(LossBudget {
    locations,
    nodes,
    backends
});
arb_struct!(SurvivingState {
    location,
    time_ms,
    newer_bytes,
    position
});
arb_struct!(SnapshotRange {
    count,
    oldest_ms,
    newest_ms
});
arb_struct!(OffsiteStatus {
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
arb_struct!(VolumeLocations { names });
arb_struct!(VolumeCapacity {
    total_bytes,
    free_bytes,
    unusable_bytes,
    advice
});
arb_struct!(SetAsideStatus { state, epoch });
arb_struct!(VolumeFork {
    epoch,
    former_epoch,
    head,
    common,
    stranded,
    successors,
    is_continued,
    tail,
    state
});
arb_struct!(VolumeForks {
    forks,
    unsearched,
    set_aside
});
arb_struct!(BranchPage {
    journal,
    head,
    epoch,
    datafiles,
    records,
    is_last,
    needs_no_tail
});
arb_struct!(VolumeBreak {
    epoch,
    kind,
    head,
    tail,
    left_state,
    left_head,
    left_tail,
    is_kept
});
arb_struct!(VolumeBreaks {
    breaks,
    retired_keys
});
arb_enum!(BreakKind:
    |_| Self::Takeover, |_| Self::FallBack, |_| Self::Rollback,
    |_| Self::Restore, |_| Self::Recovery, |_| Self::MirrorRecovery
);
arb_struct!(SafeState {
    time_ms,
    newer_bytes,
    counts_absent_disks,
    after_loss,
    readable,
    held_datafiles
});
arb_struct!(VolumeStatus {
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
    to_reencode,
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
    retention,
    loss_budget,
    may_still_fail,
    limited_by,
    survives,
    advice,
    snapshot_bytes,
});
arb_struct!(ResilverStatus {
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

impl Arb for SharedMountStatus {
    fn arb(rng: &mut StdRng) -> Self {
        Self::new(Arb::arb(rng), Arb::arb(rng))
    }
}

impl Arb for RebalanceStatus {
    fn arb(rng: &mut StdRng) -> Self {
        let mut status = Self::default();
        status.spread_points = Arb::arb(rng);
        status.running = Arb::arb(rng);
        status.bytes_per_s = Arb::arb(rng);
        status.waiting_for = Arb::arb(rng);
        status
    }
}

arb_struct!(RotStatus {
    found_by_read,
    found_by_scrub,
    repaired
});
arb_struct!(BackendStatus {
    path,
    model,
    serial,
    place,
    free_bytes,
    id,
    location,
    node,
    state,
    used_bytes,
    capacity_bytes,
    shards,
    last_scrub,
    tails,
});
arb_struct!(Status {
    last_backup_ms,
    last_stored_backup_ms,
    full_in_s,
    schema_version,
    verdict,
    findings,
    quorum,
    volumes,
    resilver,
    rot,
    backends,
});
arb_enum!(MetadError:
    |r| Self::NoSuchVolume(Arb::arb(r)),
    |r| Self::Held { holder: Arb::arb(r), epoch: Arb::arb(r) },
    |r| Self::Fenced { current: Arb::arb(r) },
    |r| Self::PolicyUnmet(Arb::arb(r)),
    |r| Self::VersionConflict { current: Arb::arb(r) },
    |r| Self::NotFound(Arb::arb(r)),
    |r| Self::Exists(Arb::arb(r)),
    |r| Self::Denied(Arb::arb(r)),
    |r| Self::Token(Arb::arb(r)),
    |r| Self::Invalid(Arb::arb(r)),
    |r| Self::NoQuorum(Arb::arb(r)),
    |r| Self::Unknown(Arb::arb(r)),
    |r| Self::Unreachable(Arb::arb(r)),
    |r| Self::TooOld { oldest: Arb::arb(r) },
    |r| Self::Busy(Arb::arb(r)),
);
arb_struct!(WatchRequest {
    after,
    volume,
    records,
    volumes,
    backends,
    settings
});
arb_enum!(Change:
    |r| Self::Volume(Arb::arb(r)),
    |r| Self::VolumeRemoved(Arb::arb(r)),
    |r| Self::Record(Arb::arb(r)),
    |r| Self::RecordRemoved { volume: Arb::arb(r), datafile: Arb::arb(r) },
    |r| Self::Backend(Arb::arb(r)),
    |r| Self::Settings(Arb::arb(r)),
);
arb_enum!(Mutation:
    |r| Self::CreateVolume {
        id: Arb::arb(r), name: Arb::arb(r), policy: Arb::arb(r), key_id: Arb::arb(r), settings: Arb::arb(r),
    },
    |r| Self::AlterVolume { volume: Arb::arb(r), settings: Arb::arb(r) },
    |r| Self::DeleteVolume { volume: Arb::arb(r) },
    |r| Self::AcquireLease {
        volume: Arb::arb(r), client: Arb::arb(r), holder: Arb::arb(r), takeover: Arb::arb(r),
    },
    |r| Self::RenewLease { volume: Arb::arb(r), epoch: Arb::arb(r), report: Arb::arb(r) },
    |r| Self::ReleaseLease { volume: Arb::arb(r), epoch: Arb::arb(r) },
    |r| Self::CommitDatafiles {
        volume: Arb::arb(r), epoch: Arb::arb(r), records: Arb::arb(r), head: Arb::arb(r),
    },
    |r| Self::ReleaseDatafiles { volume: Arb::arb(r), epoch: Arb::arb(r), datafiles: Arb::arb(r) },
    |r| Self::SwapShard {
        volume: Arb::arb(r), datafile: Arb::arb(r), shard: Arb::arb(r), from: Arb::arb(r),
        to: Arb::arb(r), version: Arb::arb(r),
    },
    |r| Self::ReportShards { reports: Arb::arb(r) },
    |r| Self::RegisterAgent { location: Arb::arb(r), node: Arb::arb(r) },
    |r| Self::RegisterBackend { agent: Arb::arb(r), address: Arb::arb(r), capacity_bytes: Arb::arb(r) },
    |r| Self::SetBackendIntent { backend: Arb::arb(r), intent: Arb::arb(r) },
    |r| Self::SetSettings(Arb::arb(r)),
    |r| Self::ControlRepairs(Arb::arb(r)),
    |r| Self::ReplaceRecord { epoch: Arb::arb(r), record: Arb::arb(r) },
    |r| Self::CreateToken { hash: Arb::arb(r), role: Arb::arb(r), ttl_ms: Arb::arb(r) },
    |r| Self::RevokeToken { prefix: Arb::arb(r) },
    |r| Self::SetCertificateLife { life_ms: Arb::arb(r) },
    |r| Self::RemoveVolume { volume: Arb::arb(r) },
    |r| Self::UndeleteVolume { volume: Arb::arb(r), name: Arb::arb(r) },
    |r| Self::PurgeVolume { volume: Arb::arb(r) },
    |r| Self::SetVolumeGrace { grace_ms: Arb::arb(r) },
    |r| Self::RenameVolume { volume: Arb::arb(r), name: Arb::arb(r) },
    |r| Self::SetPolicy { volume: Arb::arb(r), policy: Arb::arb(r) },
    |r| Self::SetTailLog { volume: Arb::arb(r), log: Arb::arb(r) },
    |r| Self::SetOffsiteWithin { volume: Arb::arb(r), within_ms: Arb::arb(r) },
    |r| Self::SetLocations { volume: Arb::arb(r), policy: Arb::arb(r), locations: Arb::arb(r) },
    |r| Self::SetPolicyWithDisks {
        volume: Arb::arb(r), policy: Arb::arb(r), disks: Arb::arb(r), locations: Arb::arb(r)
    },
    |r| Self::SetFsync { volume: Arb::arb(r), mode: Arb::arb(r) },
    |r| Self::SetStranded { volume: Arb::arb(r), client: Arb::arb(r), data: Arb::arb(r) },
    |r| Self::SetHandover { volume: Arb::arb(r), handover: Arb::arb(r) },
    |r| Self::SetLabelSecret { volume: Arb::arb(r), epoch: Arb::arb(r), secret: Arb::arb(r) },
    |r| Self::SetKitRecovery { volume: Arb::arb(r), allowed: Arb::arb(r) },
    |r| Self::ScheduleDrills { volume: Arb::arb(r), every_ms: Arb::arb(r) },
    |r| Self::RequestSnapshot { volume: Arb::arb(r), request: Arb::arb(r), done: Arb::arb(r) },
    |r| Self::RecordDrill { volume: Arb::arb(r), result: Arb::arb(r) },
    |r| Self::RotateKey { volume: Arb::arb(r), epoch: Arb::arb(r), key_id: Arb::arb(r) },
    |r| Self::GiveUpBackend { backend: Arb::arb(r), drain: Arb::arb(r) },
    |r| Self::SetMemberAddress { member: Arb::arb(r), address: Arb::arb(r) },
    |r| Self::SetRetention { volume: Arb::arb(r), retain_ms: Arb::arb(r) },
    |r| Self::RollBack { volume: Arb::arb(r), state: Arb::arb(r), takeover: Arb::arb(r) },
    |r| Self::ReportRewrite { volume: Arb::arb(r), epoch: Arb::arb(r), rewrite: Arb::arb(r) },
    |r| Self::CreateVolumeToken {
        hash: Arb::arb(r), ttl_ms: Arb::arb(r), volume: Arb::arb(r), read_only: Arb::arb(r),
    },
    |r| Self::SetKeyVerifier { volume: Arb::arb(r), epoch: Arb::arb(r), key_id: Arb::arb(r), verifier: Arb::arb(r) },
    |r| Self::AcquireLeaseWithProof {
        volume: Arb::arb(r), client: Arb::arb(r), holder: Arb::arb(r), takeover: Arb::arb(r),
        proof: Arb::arb(r),
    },
    |r| Self::RequireKeyProof { volume: Arb::arb(r), required: Arb::arb(r) },
    |r| Self::SetAccessRule { volume: Arb::arb(r), name: Arb::arb(r), value: Arb::arb(r) },
    |r| Self::RetireKeys { volume: Arb::arb(r), epoch: Arb::arb(r), count: Arb::arb(r) },
    |r| Self::RetainBranch { volume: Arb::arb(r), page: Arb::arb(r) },
    |r| Self::ReportTails { backend: Arb::arb(r), segments: Arb::arb(r) },
    |r| Self::SettleFork { volume: Arb::arb(r), journal: Arb::arb(r), discard: Arb::arb(r) },
    |r| Self::FallBack { volume: Arb::arb(r), position: Arb::arb(r), missing: Arb::arb(r) },
    |r| Self::DiscardSetAside { volume: Arb::arb(r) },
    |r| Self::MergeChoices { start_s: Arb::arb(r), term: Arb::arb(r), index: Arb::arb(r), choices: Arb::arb(r) },
    |_| Self::DismissLostChanges,
    |r| Self::AcceptLoss { volume: Arb::arb(r), epoch: Arb::arb(r), datafiles: Arb::arb(r) },
    |r| Self::ReportContents {
        volume: Arb::arb(r), datafile: Arb::arb(r), salt: Arb::arb(r),
        is_undecryptable: Arb::arb(r), has_wrong_parity: Arb::arb(r),
    },
    |r| Self::ReportUnrecorded { volume: Arb::arb(r), epoch: Arb::arb(r), datafiles: Arb::arb(r) },
    |r| Self::RecoverVolume {
        id: Arb::arb(r), name: Arb::arb(r), policy: Arb::arb(r), key_id: Arb::arb(r), epoch: Arb::arb(r),
        client: Arb::arb(r),
    },
    |r| Self::SetMainLocation { location: Arb::arb(r) },
    |r| Self::ReportMirror { volume: Arb::arb(r), report: Arb::arb(r), forget: Arb::arb(r) },
    |r| Self::SetStorageLimit { volume: Arb::arb(r), limit_bytes: Arb::arb(r) },
    |r| Self::ClaimStorage(Arb::arb(r)),
    |r| Self::ClaimBackend(Arb::arb(r)),
    |r| Self::FenceClients { names: Arb::arb(r) },
    |r| Self::AbandonStripes { volume: Arb::arb(r), epoch: Arb::arb(r), records: Arb::arb(r) },
);
arb_enum!(Applied:
    |_| Self::Done,
    |r| Self::Volume(Arb::arb(r)),
    |r| Self::Epoch(Arb::arb(r)),
    |r| Self::Agent(Arb::arb(r)),
    |r| Self::Backend(Arb::arb(r)),
    |r| Self::Version(Arb::arb(r)),
    |r| Self::Claimed(Arb::arb(r)),
);
arb_enum!(Query:
    |r| Self::Volume(Arb::arb(r)),
    |r| Self::VolumeById(Arb::arb(r)),
    |_| Self::Volumes,
    |r| Self::Records { volume: Arb::arb(r), datafiles: Arb::arb(r) },
    |r| Self::ListRecords {
        volume: Arb::arb(r), stream: Arb::arb(r), after: Arb::arb(r), limit: Arb::arb(r),
    },
    |_| Self::Backends,
    |_| Self::BackendFacts,
    |_| Self::Agents,
    |r| Self::BackendShards { backend: Arb::arb(r), after: Arb::arb(r), limit: Arb::arb(r) },
    |r| Self::Placement { volume: Arb::arb(r), shard_bytes: Arb::arb(r) },
    |_| Self::Status,
    |_| Self::Members,
    |_| Self::Settings,
    |_| Self::Tokens,
    |r| Self::IssueClientCertificate { csr_pem: Arb::arb(r), volume: Arb::arb(r) },
    |r| Self::IssueReadOnlyCertificate { csr_pem: Arb::arb(r), volume: Arb::arb(r) },
    |r| Self::Scrub { backend: Arb::arb(r) },
    |r| Self::RemoveMember(Arb::arb(r)),
    |r| Self::TransferLeader(Arb::arb(r)),
    |r| Self::RenewCertificate(Arb::arb(r)),
    |_| Self::CertificateLife,
    |_| Self::RemovedVolumes,
    |r| Self::Tail(Arb::arb(r)),
    |r| Self::Report(Arb::arb(r)),
    |_| Self::Processes,
    |_| Self::Clients,
    |_| Self::WebTicket,
    |r| Self::Retention(Arb::arb(r)),
    |r| Self::History { volume: Arb::arb(r), after: Arb::arb(r) },
    |r| Self::StateRecords { volume: Arb::arb(r), state: Arb::arb(r), datafiles: Arb::arb(r) },
    |r| Self::ListStateRecords {
        volume: Arb::arb(r), state: Arb::arb(r), stream: Arb::arb(r), after: Arb::arb(r),
        limit: Arb::arb(r),
    },
    |r| Self::Audit { after: Arb::arb(r), since_ms: Arb::arb(r) },
    |r| Self::LeaseHolder(Arb::arb(r)),
    |_| Self::HasRetention,
    |_| Self::Homes,
    |r| Self::AccessRules { volume: Arb::arb(r), names: Arb::arb(r) },
    |r| Self::StorageLimits { volume: Arb::arb(r) },
    |r| Self::Forks(Arb::arb(r)),
    |r| Self::Breaks(Arb::arb(r)),
    |r| Self::StoredStripes { volume: Arb::arb(r), datafiles: Arb::arb(r) },
    |r| Self::Offsite { volume: Arb::arb(r) },
    |r| Self::Locations { volume: Arb::arb(r) },
    |r| Self::RequiredDisks(Arb::arb(r)),
    |r| Self::LostRecords { volume: Arb::arb(r), first: Arb::arb(r) },
    |r| Self::OfferShard { volume: Arb::arb(r), datafile: Arb::arb(r), shard: Arb::arb(r), backend: Arb::arb(r) },
    |r| Self::SetAsideTail { volume: Arb::arb(r), state: Arb::arb(r) },
    |r| Self::Tombstones { volume: Arb::arb(r), datafile: Arb::arb(r), backend: Arb::arb(r), shard: Arb::arb(r) },
    |r| Self::ReleasedRecord { volume: Arb::arb(r), datafile: Arb::arb(r) },
);
arb_enum!(Answer:
    |r| Self::Volume(Arb::arb(r)),
    |r| Self::Volumes(Arb::arb(r)),
    |r| Self::Records(Arb::arb(r)),
    |r| Self::Backends(Arb::arb(r)),
    |r| Self::BackendFacts(Arb::arb(r)),
    |r| Self::Agents(Arb::arb(r)),
    |r| Self::BackendShards(vec![record_and_shard(r), record_and_shard(r)]),
    |r| Self::Placement(Arb::arb(r)),
    |r| Self::Status(Arb::arb(r)),
    |r| Self::Members(Arb::arb(r)),
    |r| Self::Settings(Arb::arb(r)),
    |r| Self::Tokens(Arb::arb(r)),
    |r| Self::Certificate(Arb::arb(r)),
    |r| Self::CertificateLife(Arb::arb(r)),
    |r| Self::RemovedVolumes(Arb::arb(r)),
    |r| Self::Tail(Arb::arb(r)),
    |r| Self::FencedClients(Arb::arb(r)),
    |r| Self::Processes(Arb::arb(r)),
    |r| Self::Clients(Arb::arb(r)),
    |r| Self::WebTicket(Arb::arb(r)),
    |r| Self::Retention(Arb::arb(r)),
    |r| Self::History(Arb::arb(r)),
    |r| Self::Audit(Arb::arb(r)),
    |r| Self::LeaseHolder(Arb::arb(r)),
    |r| Self::HasRetention(Arb::arb(r)),
    |r| Self::Forks(Arb::arb(r)),
    |r| Self::Breaks(Arb::arb(r)),
    |r| Self::Homes(crate::internal::Homes { main: Arb::arb(r), is_copy: Arb::arb(r), changed_ms: Arb::arb(r) }),
    |r| Self::AccessRules(Arb::arb(r)),
    |r| Self::Offsite(Arb::arb(r)),
    |r| Self::Locations(Arb::arb(r)),
    |r| Self::RequiredDisks(Arb::arb(r)),
    |r| Self::StorageLimits(Arb::arb(r)),
    |r| Self::Skipped(Arb::arb(r)),
    |_| Self::Done,
);
arb_enum!(AgentOrder:
    |r| Self::Rebuild(Arb::arb(r)),
    |r| {
        let (record, shard) = record_and_shard(r);
        Self::DeleteShard { backend: Arb::arb(r), record, shard }
    },
    |r| Self::Reencode { from: Arb::arb(r), to: Arb::arb(r) },
    |r| Self::Scrub { backend: Arb::arb(r) },
    |r| Self::Settings(Arb::arb(r)),
    |r| Self::Backends(Arb::arb(r)),
    |r| Self::Position(Arb::arb(r)),
);
arb_enum!(AgentReport:
    |r| Self::Heartbeat { facts: Arb::arb(r), checks: Arb::arb(r) },
    |r| Self::RebuildDone {
        volume: Arb::arb(r), datafile: Arb::arb(r), shard: Arb::arb(r), bytes: Arb::arb(r), error: Arb::arb(r),
    },
    |r| Self::Reencoded { salt: Arb::arb(r), hashes: Arb::arb(r), error: Arb::arb(r) },
    |r| Self::ShardDeleted {
        backend: Arb::arb(r), volume: Arb::arb(r), datafile: Arb::arb(r), salt: Arb::arb(r), shard: Arb::arb(r),
    },
);

fn there_and_back<P: Message + Default, D: Wire<P> + Arb + PartialEq + Debug>(rng: &mut StdRng) {
    let value = D::arb(rng);
    let bytes = value.to_wire().encode_to_vec();
    let back = D::from_wire(P::decode(bytes.as_slice()).unwrap());
    assert_eq!(back.as_ref(), Ok(&value));
    // A damaged message gives another value or an error, but never a panic.
    let mut damaged = bytes;
    for _ in 0..4 {
        if !damaged.is_empty() {
            let at = rng.random_range(0..damaged.len());
            damaged[at] = rng.random();
        }
    }
    hostile::<P, D>(&damaged);
}

fn hostile<P: Message + Default, D: Wire<P>>(bytes: &[u8]) {
    if let Ok(message) = P::decode(bytes)
        && let Err(error) = D::from_wire(message)
    {
        assert!(!error.to_string().is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

    #[test]
    fn every_message_says_what_was_meant(seed: u64) {
        let rng = &mut StdRng::seed_from_u64(seed);
        there_and_back::<pb::Mutation, Mutation>(rng);
        there_and_back::<pb::Applied, Applied>(rng);
        there_and_back::<pb::Query, Query>(rng);
        there_and_back::<pb::Answer, Answer>(rng);
        there_and_back::<pb::AgentOrder, AgentOrder>(rng);
        there_and_back::<pb::AgentReport, AgentReport>(rng);
        there_and_back::<pb::MetadError, MetadError>(rng);
        there_and_back::<pb::JoinRequest, JoinRequest>(rng);
        there_and_back::<pb::JoinGrant, JoinGrant>(rng);
        there_and_back::<pb::RequestId, RequestId>(rng);
        there_and_back::<pb::WatchRequest, WatchRequest>(rng);
        there_and_back::<pb::Change, Change>(rng);
    }

    #[test]
    fn errors_are_carried_whole(seed: u64) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let refused = CallError::Refused(Arb::arb(rng));
        assert_eq!(error_of(&status_of(&refused)), Some(refused));
        let decided = CallError::Decided(Arb::arb(rng));
        assert_eq!(error_of(&status_of(&decided)), Some(decided));
        let other = CallError::NotLeader { leader: Arb::arb(rng) };
        assert_eq!(error_of(&status_of(&other)), Some(other));
    }

    #[test]
    fn no_bytes_make_a_conversion_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        hostile::<pb::Mutation, Mutation>(&bytes);
        hostile::<pb::Answer, Answer>(&bytes);
        hostile::<pb::AgentOrder, AgentOrder>(&bytes);
        hostile::<pb::AgentReport, AgentReport>(&bytes);
        hostile::<pb::JoinRequest, JoinRequest>(&bytes);
        hostile::<pb::WatchRequest, WatchRequest>(&bytes);
        hostile::<pb::Change, Change>(&bytes);
    }
}

#[test]
fn records_that_contradict_themselves_are_refused() {
    let rng = &mut StdRng::seed_from_u64(1);
    let good = EncodingRecord::arb(rng);
    let refuse = |change: fn(&mut pb::EncodingRecord)| {
        let mut wire: pb::EncodingRecord = good.to_wire();
        change(&mut wire);
        EncodingRecord::from_wire(wire).unwrap_err().to_string()
    };
    assert!(refuse(|wire| drop(wire.shards.pop())).contains("shards in a record"));
    assert!(refuse(|wire| wire.geometry = None).starts_with("geometry: missing"));
    assert!(refuse(|wire| wire.chunk_bytes = 0).contains("chunk_bytes"));
    assert!(refuse(|wire| wire.volume.push(0)).starts_with("volume: 17 bytes"));
    assert!(refuse(|wire| wire.stream = 99).starts_with("stream: missing"));
    let hash = refuse(|wire| wire.shards[0].hash.clear());
    assert!(
        hash.starts_with("shards.hash") || hash.contains("bytes"),
        "{hash}"
    );
}

#[test]
fn lists_and_texts_beyond_their_limits_are_refused() {
    let facts = vec![pb::BackendFacts::default(); super::LIST_MAX + 1];
    let report = pb::AgentReport {
        kind: Some(pb::agent_report::Kind::Heartbeat(pb::Heartbeat {
            facts,
            ..Default::default()
        })),
    };
    assert!(AgentReport::from_wire(report).is_err());
    let request = pb::JoinRequest {
        csr_pem: "x".repeat(super::TEXT_BYTES_MAX + 1),
        role: 1,
        ..Default::default()
    };
    assert!(JoinRequest::from_wire(request).is_err());
    let long = MetadError::Invalid("é".repeat(super::TEXT_BYTES_MAX));
    let Some(CallError::Refused(MetadError::Invalid(text))) = error_of(&status_of(&long.into()))
    else {
        panic!("another error");
    };
    assert!(text.len() <= super::ERROR_TEXT_BYTES_MAX && !text.is_empty());
}
