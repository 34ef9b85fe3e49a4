//! Wire forms of requests, answers, errors and session frames.

use super::types::check_shard;
use super::{Wire, WireError, pb, required, wire_enum, wire_oneof, wire_struct};
use crate::api::{
    AgentOrder, AgentReport, Applied, JoinGrant, JoinRequest, MetadError, Mutation, RebuildJob,
};
use crate::internal::{
    BranchPage, BreakKind, Homes, JoinPreview, PreviewRequest, VolumeBreak, VolumeBreaks,
    VolumeFork, VolumeForks,
};
use crate::query::{Answer, Query};
use crate::server::RequestId;
use crate::watch::{Change, WatchRequest};

wire_struct!(RequestId {
    client,
    session,
    sequence,
    oldest_pending
});
wire_struct!(JoinRequest {
    secret,
    role,
    csr_pem,
    name,
    location,
    address
});
wire_struct!(JoinGrant {
    cluster,
    cert_pem,
    ca_pem,
    endpoints,
    metad_id,
    ca_key_pem
});
wire_struct!(PreviewRequest { secret, addresses });
wire_struct!(JoinPreview {
    time_ms,
    locations,
    problems,
    metad_names,
    webhook,
    notify_every_ms
});
wire_struct!(VolumeFork {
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
wire_struct!(VolumeForks {
    forks,
    unsearched,
    set_aside
});
wire_struct!(BranchPage {
    journal,
    head,
    epoch,
    datafiles,
    records,
    is_last,
    needs_no_tail
});
wire_struct!(VolumeBreak {
    epoch,
    kind,
    head,
    tail,
    left_state,
    left_head,
    left_tail,
    is_kept
});
wire_struct!(VolumeBreaks {
    breaks,
    retired_keys
});
wire_enum!(BreakKind {
    Takeover,
    FallBack,
    Rollback,
    Restore,
    Recovery,
    MirrorRecovery
});
wire_struct!(Homes {
    main,
    is_copy,
    changed_ms
});
wire_struct!(RebuildJob { record, shard, to } check check_job);

fn check_job(job: &RebuildJob) -> Result<(), WireError> {
    check_shard(&job.record, job.shard)
}

wire_oneof!(MetadError in metad_error;
    fields {
        Held = Held { holder, epoch },
        Fenced = Fenced { current },
        VersionConflict = VersionConflict { current },
        TooOld = TooOld { oldest },
    }
    values {
        NoSuchVolume, PolicyUnmet, NotFound, Exists, Denied, Token, Invalid, NoQuorum, Unknown,
        Unreachable, Busy,
    }
    units {}
);

wire_oneof!(Mutation in mutation;
    fields {
        CreateVolume = CreateVolume { id, name, policy, key_id, settings },
        AlterVolume = AlterVolume { volume, settings },
        DeleteVolume = DeleteVolume { volume },
        AcquireLease = AcquireLease { volume, client, holder, takeover },
        RenewLease = RenewLease { volume, epoch, report },
        ReleaseLease = ReleaseLease { volume, epoch },
        CommitDatafiles = CommitDatafiles { volume, epoch, records, head },
        ReleaseDatafiles = ReleaseDatafiles { volume, epoch, datafiles },
        AcceptLoss = AcceptLoss { volume, epoch, datafiles },
        ReportUnrecorded = ReportUnrecorded { volume, epoch, datafiles },
        RecoverVolume = RecoverVolume { id, name, policy, key_id, epoch, client },
        SwapShard = SwapShard { volume, datafile, shard, from, to, version },
        ReportShards = ReportShards { reports },
        RegisterAgent = RegisterAgent { location, node },
        RegisterBackend = RegisterBackend { agent, address, capacity_bytes },
        SetBackendIntent = SetBackendIntent { backend, intent },
        CreateToken = CreateToken { hash, role, ttl_ms },
        RevokeToken = RevokeToken { prefix },
        SetCertificateLife = SetCertificateLife { life_ms },
        RemoveVolume = RemoveVolume { volume },
        UndeleteVolume = UndeleteVolume { volume, name },
        PurgeVolume = PurgeVolume { volume },
        SetVolumeGrace = SetVolumeGrace { grace_ms },
        AbandonStripes = AbandonStripes { volume, epoch, records },
        ReplaceRecord = ReplaceRecord { epoch, record },
        SetStranded = SetStranded { volume, client, data },
        RenameVolume = RenameVolume { volume, name },
        SetPolicy = SetPolicy { volume, policy },
        RotateKey = RotateKey { volume, epoch, key_id },
        GiveUpBackend = GiveUpBackend { backend, drain },
        SetMemberAddress = SetMemberAddress { member, address },
        FenceClients = FenceClients { names },
        SetTailLog = SetTailLog { volume, log },
        SetOffsiteWithin = SetOffsiteWithin { volume, within_ms },
        SetLocations = SetLocations { volume, policy, locations },
        SetPolicyWithDisks = SetPolicyWithDisks { volume, policy, disks, locations },
        ReportContents = ReportContents { volume, datafile, salt, is_undecryptable, has_wrong_parity },
        SetFsync = SetFsync { volume, mode },
        SetHandover = SetHandover { volume, handover },
        SetLabelSecret = SetLabelSecret { volume, epoch, secret },
        SetKitRecovery = SetKitRecovery { volume, allowed },
        ScheduleDrills = ScheduleDrills { volume, every_ms },
        RecordDrill = RecordDrill { volume, result },
        RequestSnapshot = RequestSnapshot { volume, request, done },
        SetRetention = SetRetention { volume, retain_ms },
        RollBack = RollBack { volume, state, takeover },
        ReportRewrite = ReportRewrite { volume, epoch, rewrite },
        CreateVolumeToken = CreateVolumeToken { hash, ttl_ms, volume, read_only },
        SetKeyVerifier = SetKeyVerifier { volume, epoch, key_id, verifier },
        AcquireLeaseWithProof = AcquireLeaseWithProof { volume, client, holder, takeover, proof },
        RequireKeyProof = RequireKeyProof { volume, required },
        SetAccessRule = SetAccessRule { volume, name, value },
        SetStorageLimit = SetStorageLimit { volume, limit_bytes },
        SetMainLocation = SetMainLocation { location },
        ReportMirror = ReportMirror { volume, report, forget },
        RetireKeys = RetireKeys { volume, epoch, count },
        RetainBranch = RetainBranch { volume, page },
        ReportTails = ReportTails { backend, segments },
        SettleFork = SettleFork { volume, journal, discard },
        FallBack = FallBack { volume, position, missing },
        DiscardSetAside = DiscardSetAside { volume },
        MergeChoices = MergeChoices { start_s, term, index, choices },
    }
    values { SetSettings, ControlRepairs, ClaimStorage, ClaimBackend }
    units { DismissLostChanges }
);

wire_oneof!(Applied in applied;
    fields {}
    values { Volume, Epoch, Agent, Backend, Version, Claimed }
    units { Done }
);

wire_oneof!(Query in query;
    fields {
        Records = AskRecords { volume, datafiles },
        ReleasedRecord = AskReleasedRecord { volume, datafile },
        Tombstones = AskTombstones { volume, datafile, backend, shard },
        StoredStripes = AskStoredStripes { volume, datafiles },
        Offsite = AskOffsite { volume },
        Locations = AskLocations { volume },
        LostRecords = AskLostRecords { volume, first },
        OfferShard = AskOfferShard { volume, datafile, shard, backend },
        SetAsideTail = AskSetAsideTail { volume, state },
        ListRecords = AskListRecords { volume, stream, after, limit },
        BackendShards = AskBackendShards { backend, after, limit },
        Placement = AskPlacement { volume, shard_bytes },
        IssueClientCertificate = AskClientCertificate { csr_pem, volume },
        IssueReadOnlyCertificate = AskReadOnlyCertificate { csr_pem, volume },
        Scrub = AskScrub { backend },
        History = AskHistory { volume, after },
        StateRecords = AskStateRecords { volume, state, datafiles },
        ListStateRecords = AskListStateRecords { volume, state, stream, after, limit },
        Audit = AskAudit { after, since_ms },
        AccessRules = AskAccessRules { volume, names },
        StorageLimits = AskStorageLimits { volume },
    }
    values {
        Volume, VolumeById, RemoveMember, TransferLeader, RenewCertificate, Report, Tail, Retention,
        LeaseHolder, Forks, Breaks, RequiredDisks,
    }
    units {
        Volumes, Backends, BackendFacts, Agents, Status, Members, Settings, Tokens, CertificateLife,
        RemovedVolumes, Processes, Clients, WebTicket, HasRetention, Homes,
    }
);

wire_oneof!(Answer in answer;
    fields {}
    values {
        Volume, Volumes, Records, Backends, BackendFacts, Agents, BackendShards, Placement, Status,
        Members, Settings, Tokens, Certificate, CertificateLife, RemovedVolumes, FencedClients,
        Processes, Clients, WebTicket, Tail, Retention, History, Audit, LeaseHolder, HasRetention,
        Skipped, AccessRules, StorageLimits, Offsite, Homes, Forks, Locations, Breaks,
        RequiredDisks,
    }
    units { Done }
);

wire_oneof!(AgentOrder in agent_order;
    fields {
        DeleteShard = DeleteShard { backend, record, shard },
        Scrub = ScrubBackend { backend },
        Reencode = Reencode { from, to },
    }
    values { Rebuild, Settings, Backends, Position }
    units {}
);

wire_oneof!(AgentReport in agent_report;
    fields {
        Heartbeat = Heartbeat { facts, checks },
        RebuildDone = RebuildDone { volume, datafile, shard, bytes, error },
        ShardDeleted = ShardDeleted { backend, volume, datafile, salt, shard },
        Reencoded = Reencoded { salt, hashes, error },
    }
    values {}
    units {}
);

wire_struct!(WatchRequest {
    after,
    volume,
    records,
    volumes,
    backends,
    settings
});

wire_oneof!(Change in change;
    fields { RecordRemoved = RecordRemoved { volume, datafile } }
    values { Volume, VolumeRemoved, Record, Backend, Settings }
    units {}
);
