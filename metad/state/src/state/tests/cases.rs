use super::*;
use crate::state::command::{Admission, FEATURE_LEVEL, Reply};
use crate::state::members::ID_GAP;
use crate::state::tombstones::Place;
use qsfs_types::api::{Head, Intent, MetadError, Role, ShardReport, Verdict};

pub(super) fn commit(epoch: Epoch, records: Vec<EncodingRecord>, head: Option<Head>) -> Mutation {
    Mutation::CommitDatafiles {
        volume: VOLUME,
        epoch,
        records,
        head,
    }
}

fn swap(datafile: u64, shard: u32, (from, to): (u64, u64), version: u64) -> Mutation {
    Mutation::SwapShard {
        volume: VOLUME,
        datafile: DatafileId(datafile),
        shard,
        from: BackendId(from),
        to: BackendId(to),
        version,
    }
}

pub(super) fn head(datafile: u64, recover_from: u64) -> Option<Head> {
    Some(Head {
        datafile: DatafileId(datafile),
        recover_from: DatafileId(recover_from),
    })
}

#[test]
fn a_retry_gets_the_first_answer_and_is_not_applied_again() {
    let mut cluster = MemoryCluster::new();
    let entry = Entry {
        time_ms: 2_000,
        request: Some(request(1, 5)),
        command: Command::Mutation(Mutation::AcquireLease {
            volume: VOLUME,
            client: client(1),
            holder: "h:1".into(),
            takeover: false,
        }),
    };
    let first = cluster.apply(&entry);
    assert_eq!(cluster.apply(&entry), first);
    assert_eq!(
        cluster.state().volume(VOLUME).unwrap().unwrap().epoch,
        Epoch(1)
    );
}

#[test]
fn requests_may_arrive_out_of_order_unless_the_client_gave_them_up() {
    let mut cluster = MemoryCluster::new();
    let entry = |sequence| Entry {
        time_ms: 2_000,
        request: Some(request(1, sequence)),
        command: Command::Mutation(Mutation::SetSettings(ClusterSettings::default())),
    };
    assert!(cluster.apply(&entry(300)).is_ok());
    assert!(cluster.apply(&entry(299)).is_ok());
    assert!(matches!(
        cluster.apply(&entry(10)),
        Err(MetadError::Unknown(_))
    ));
}

#[test]
fn a_stale_epoch_is_refused_for_commit_release_and_renewal() {
    let mut cluster = MemoryCluster::new();
    let old = cluster.acquire(1, false).unwrap();
    assert!(cluster.acquire(2, false).is_none(), "held");
    let new = cluster.acquire(2, true).unwrap();
    assert!(new > old);
    let fenced = Err(MetadError::Fenced { current: new });
    let records = vec![record(1, Stream::Data, &[1, 2, 3, 4])];
    assert_eq!(cluster.mutate(commit(old, records, None)), fenced);
    let renewal = Mutation::RenewLease {
        volume: VOLUME,
        epoch: old,
        report: Default::default(),
    };
    assert_eq!(cluster.mutate(renewal), fenced);
    let release = Mutation::ReleaseDatafiles {
        volume: VOLUME,
        epoch: old,
        datafiles: vec![DatafileId(1)],
    };
    assert_eq!(cluster.mutate(release), fenced);
}

#[test]
fn the_same_client_gets_its_lease_back_at_once_under_a_new_epoch() {
    let mut cluster = MemoryCluster::new();
    let first = cluster.acquire(1, false).unwrap();
    assert_eq!(cluster.acquire(1, false), Some(first.next()));
    cluster.now_ms += ClusterSettings::default().lease_ttl_ms;
    assert_eq!(cluster.acquire(2, false), Some(first.next().next()));
}

#[test]
fn a_commit_is_all_or_nothing() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let before = cluster.state().volume_totals(VOLUME).unwrap();
    let records = vec![
        record(1, Stream::Data, &[1, 2, 3, 4]),
        record(2, Stream::Data, &[1, 1, 1, 4]),
    ];
    assert!(matches!(
        cluster.mutate(commit(epoch, records, None)),
        Err(MetadError::PolicyUnmet(_))
    ));
    assert_eq!(cluster.state().volume_totals(VOLUME).unwrap(), before);
    assert_eq!(cluster.state().record(VOLUME, DatafileId(1)).unwrap(), None);
}

#[test]
fn the_head_never_goes_back_and_names_committed_meta_datafiles_only() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let meta = |datafile| record(datafile, Stream::Meta, &[1, 2, 3, 4]);
    let both = vec![meta(1), meta(3)];
    assert!(cluster.mutate(commit(epoch, both, head(3, 1))).is_ok());
    assert!(
        cluster
            .mutate(commit(epoch, vec![meta(2)], head(2, 1)))
            .is_err()
    );
    assert!(cluster.mutate(commit(epoch, vec![], head(4, 1))).is_err());
    let release = |datafile| Mutation::ReleaseDatafiles {
        volume: VOLUME,
        epoch,
        datafiles: vec![DatafileId(datafile)],
    };
    assert!(cluster.mutate(release(1)).is_err(), "recovery needs it");
    assert!(cluster.mutate(commit(epoch, vec![], head(3, 3))).is_ok());
    assert!(cluster.mutate(release(1)).is_ok());
}

#[test]
fn a_swap_compares_the_version_and_deletes_the_old_copy() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let agent = cluster.register_agent("loc1", "n2");
    let spare = cluster.register_backend(agent, "a");
    let records = vec![record(1, Stream::Data, &[1, 2, 3, 4])];
    cluster.mutate(commit(epoch, records, None)).unwrap();
    let conflict = Err(MetadError::VersionConflict { current: 0 });
    assert_eq!(cluster.mutate(swap(1, 0, (1, spare.0), 1)), conflict);
    assert_eq!(cluster.mutate(swap(1, 0, (2, spare.0), 0)), conflict);
    let moved = cluster.mutate(swap(1, 0, (1, spare.0), 0));
    assert_eq!(moved, Ok(Applied::Version(1)));
    let due = cluster.state().tombstones_due(BackendId(1), 9).unwrap();
    assert_eq!(due.len(), 1);
    // The shard may move back while the deletion of the old copy was not ordered...
    assert_eq!(
        cluster.mutate(swap(1, 0, (spare.0, 1), 1)),
        Ok(Applied::Version(2))
    );
    assert!(
        cluster
            .state()
            .tombstones_due(BackendId(1), 9)
            .unwrap()
            .is_empty()
    );
    // ... but not afterwards.
    let place = cluster.state().tombstones_due(spare, 9).unwrap()[0].0;
    cluster.now_ms += ClusterSettings::default().tombstone_grace_ms;
    cluster
        .internal(Command::OrderDeletes(vec![place]))
        .unwrap();
    assert!(matches!(
        cluster.mutate(swap(1, 0, (1, spare.0), 2)),
        Err(MetadError::Invalid(_))
    ));
    cluster.internal(Command::ShardDeleted(place)).unwrap();
    assert!(cluster.mutate(swap(1, 0, (1, spare.0), 2)).is_ok());
}

#[test]
fn only_an_early_order_deletes_shards_before_they_are_due() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let records = vec![record(1, Stream::Data, &[1, 2, 3, 4])];
    cluster.mutate(commit(epoch, records, None)).unwrap();
    let release = Mutation::ReleaseDatafiles {
        volume: VOLUME,
        epoch,
        datafiles: vec![DatafileId(1)],
    };
    cluster.mutate(release).unwrap();
    let (place, _) = cluster.state().tombstones_due(BackendId(1), 9).unwrap()[0];
    let ordered = |cluster: &mut MemoryCluster, command: Command| {
        assert!(command.feature_level() <= FEATURE_LEVEL);
        cluster.internal(command).unwrap();
        let tombstone = cluster.state().tombstone(&place).unwrap().unwrap();
        tombstone.places[&(place.backend, place.shard)].ordered
    };
    assert!(!ordered(&mut cluster, Command::OrderDeletes(vec![place])));
    let early = Command::OrderEarlyDeletes(vec![place]);
    assert_eq!(early.feature_level(), 3, "older programs do not know it");
    assert!(ordered(&mut cluster, early));
    cluster.internal(Command::ShardDeleted(place)).unwrap();
    let left = cluster.state().tombstones_due(BackendId(1), 9).unwrap();
    assert_eq!(left, []);
    assert_eq!(cluster.replayed(usize::MAX), cluster.kv);
}

#[test]
fn a_report_counts_once_and_a_rebuild_in_place_repairs() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let records = vec![record(1, Stream::Data, &[1, 2, 3, 4])];
    cluster.mutate(commit(epoch, records, None)).unwrap();
    let report = |backend| ShardReport {
        volume: VOLUME,
        datafile: DatafileId(1),
        shard: 2,
        backend: BackendId(backend),
        state: ShardState::Corrupt,
        by_scrub: false,
    };
    let reports = vec![report(3), report(3), report(1)];
    cluster.mutate(Mutation::ReportShards { reports }).unwrap();
    assert_eq!(cluster.state().rot().unwrap().found_by_read, 1);
    cluster.mutate(swap(1, 2, (3, 3), 1)).unwrap();
    assert_eq!(cluster.state().rot().unwrap().repaired, 1);
    assert!(
        cluster
            .state()
            .tombstones_due(BackendId(3), 9)
            .unwrap()
            .is_empty()
    );
}

#[test]
fn a_token_joins_one_process_which_may_ask_again() {
    let mut cluster = MemoryCluster::new();
    let create = Mutation::CreateToken {
        hash: [5; 32],
        role: Role::Agent,
        ttl_ms: 1_000,
    };
    cluster.mutate(create).unwrap();
    let consume = |role, csr| Command::ConsumeToken {
        hash: [5; 32],
        role,
        csr: [csr; 32],
    };
    let refused = |outcome: Outcome| matches!(outcome, Err(MetadError::Token(_)));
    assert!(refused(cluster.internal(consume(Role::Client, 1))));
    assert!(cluster.internal(consume(Role::Agent, 1)).is_ok());
    assert!(cluster.internal(consume(Role::Agent, 1)).is_ok());
    assert!(refused(cluster.internal(consume(Role::Agent, 2))));
    let create = Mutation::CreateToken {
        hash: [6; 32],
        role: Role::Metad,
        ttl_ms: 1_000,
    };
    cluster.mutate(create).unwrap();
    cluster.now_ms += 1_000;
    let admission = Admission {
        hash: [6; 32],
        csr: [0; 32],
        name: "m2".parse().unwrap(),
        location: "loc2".parse().unwrap(),
        address: "b:1".into(),
    };
    assert!(refused(cluster.internal(Command::AdmitMetad(admission))));
}

/// A metad that had been removed rejoined with the token of its first join, as often as it wanted.
#[test]
fn the_token_of_a_removed_metad_is_known_as_used() {
    let mut cluster = MemoryCluster::new();
    let create = Mutation::CreateToken {
        hash: [6; 32],
        role: Role::Metad,
        ttl_ms: 1_000,
    };
    cluster.mutate(create).unwrap();
    let admission = Admission {
        hash: [6; 32],
        csr: [1; 32],
        name: "m2".parse().unwrap(),
        location: "loc2".parse().unwrap(),
        address: "b:1".into(),
    };
    let gone = |cluster: &MemoryCluster| {
        cluster
            .state()
            .was_admitted_and_removed(&admission)
            .unwrap()
    };
    assert!(!gone(&cluster));
    let admit = Command::AdmitMetad(admission.clone());
    assert_eq!(cluster.internal(admit), Ok(Reply::Admitted(MetadId(2))));
    assert!(!gone(&cluster), "its answer may have been lost");
    cluster.internal(Command::RemoveMetad(MetadId(2))).unwrap();
    assert!(gone(&cluster));
}

#[test]
fn metad_names_are_unique_and_ids_are_never_reused() {
    let mut cluster = MemoryCluster::new();
    let admit = |cluster: &mut MemoryCluster, number: u8, name: &str| {
        let create = Mutation::CreateToken {
            hash: [number; 32],
            role: Role::Metad,
            ttl_ms: 1_000,
        };
        let _ = cluster.mutate(create);
        cluster.internal(Command::AdmitMetad(Admission {
            hash: [number; 32],
            csr: [number; 32],
            name: name.parse().unwrap(),
            location: "loc2".parse().unwrap(),
            address: format!("host:{number}"),
        }))
    };
    assert_eq!(
        admit(&mut cluster, 1, "m2"),
        Ok(Reply::Admitted(MetadId(2)))
    );
    assert_eq!(
        admit(&mut cluster, 1, "m2"),
        Ok(Reply::Admitted(MetadId(2)))
    );
    assert!(matches!(
        admit(&mut cluster, 2, "m2"),
        Err(MetadError::Exists(_))
    ));
    cluster.internal(Command::RemoveMetad(MetadId(2))).unwrap();
    assert_eq!(
        admit(&mut cluster, 3, "m2"),
        Ok(Reply::Admitted(MetadId(3)))
    );
}

#[test]
fn a_deleted_volume_is_gone_at_once_and_its_records_become_tombstones() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let records = (1..=3).map(|d| record(d, Stream::Data, &[1, 2, 3, 4]));
    cluster
        .mutate(commit(epoch, records.collect(), None))
        .unwrap();
    let delete = Mutation::DeleteVolume { volume: VOLUME };
    assert!(matches!(
        cluster.mutate(delete.clone()),
        Err(MetadError::Held { .. })
    ));
    cluster
        .mutate(Mutation::ReleaseLease {
            volume: VOLUME,
            epoch,
        })
        .unwrap();
    cluster.mutate(delete).unwrap();
    assert_eq!(cluster.state().deleting_volumes().unwrap(), [VOLUME]);
    let reaped = cluster.internal(Command::ReapVolume(VOLUME));
    assert_eq!(reaped, Ok(Reply::Remaining(false)));
    assert_eq!(
        cluster.state().backend_load(BackendId(1)).unwrap().shards,
        0
    );
    assert_eq!(cluster.replayed(usize::MAX), cluster.kv);
    assert_eq!(
        cluster
            .state()
            .tombstones_due(BackendId(1), 9)
            .unwrap()
            .len(),
        3
    );
}

#[test]
fn a_backend_is_retired_only_when_empty_and_its_deletions_are_dropped() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let records = vec![record(1, Stream::Data, &[1, 2, 3, 4])];
    cluster.mutate(commit(epoch, records, None)).unwrap();
    let retire = Mutation::SetBackendIntent {
        backend: BackendId(1),
        intent: Intent::Retire,
    };
    assert!(cluster.mutate(retire.clone()).is_err());
    let release = Mutation::ReleaseDatafiles {
        volume: VOLUME,
        epoch,
        datafiles: vec![DatafileId(1), DatafileId(77)],
    };
    cluster.mutate(release).unwrap();
    cluster.mutate(retire).unwrap();
    assert!(
        cluster
            .state()
            .tombstones_due(BackendId(1), 9)
            .unwrap()
            .is_empty()
    );
    assert_eq!(
        cluster
            .state()
            .tombstones_due(BackendId(2), 9)
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn log_time_never_goes_back() {
    let mut cluster = MemoryCluster::new();
    cluster.now_ms = 50_000;
    cluster.acquire(1, false).unwrap();
    cluster.now_ms = 10;
    assert!(
        cluster.acquire(2, false).is_none(),
        "the lease did not become older"
    );
    assert_eq!(cluster.state().log_time_ms().unwrap(), 50_000);
}

#[test]
fn verdicts_keep_the_time_they_were_first_set() {
    let mut cluster = MemoryCluster::new();
    let down = || Command::SetVerdicts(vec![(BackendId(1), Verdict::Down)]);
    cluster.now_ms = 5_000;
    cluster.internal(down()).unwrap();
    cluster.now_ms = 9_000;
    cluster.internal(down()).unwrap();
    let backend = cluster.state().backend(BackendId(1)).unwrap().unwrap();
    assert_eq!(backend.verdict_since_ms, 5_000);
}

#[test]
fn a_hosted_backend_that_moved_to_another_port_is_the_same_backend() {
    let mut cluster = MemoryCluster::new();
    let agents = cluster.state().agents().unwrap();
    let mutation = Mutation::RegisterBackend {
        agent: agents[0].id,
        address: BackendAddress {
            endpoint: "elsewhere:1".into(),
            namespace: "a".into(),
            password: None,
            tls: true,
        },
        capacity_bytes: 1,
    };
    assert_eq!(cluster.mutate(mutation), Ok(Applied::Backend(BackendId(1))));
}

#[test]
fn a_report_of_a_deletion_that_was_not_ordered_is_ignored() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let records = vec![record(1, Stream::Data, &[1, 2, 3, 4])];
    cluster.mutate(commit(epoch, records, None)).unwrap();
    let release = Mutation::ReleaseDatafiles {
        volume: VOLUME,
        epoch,
        datafiles: vec![DatafileId(1)],
    };
    cluster.mutate(release).unwrap();
    let place = Place {
        backend: BackendId(1),
        volume: VOLUME,
        datafile: DatafileId(1),
        salt: record(1, Stream::Data, &[]).salt,
        shard: 0,
    };
    cluster.internal(Command::ShardDeleted(place)).unwrap();
    assert_eq!(
        cluster
            .state()
            .tombstones_due(BackendId(1), 9)
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn a_group_has_the_same_effect_as_its_proposals_one_by_one() {
    let proposal = |sequence: u64, namespace: &str, agent: u64| Entry {
        time_ms: 1_000 + sequence,
        request: Some(request(5, sequence)),
        command: Command::Mutation(Mutation::RegisterBackend {
            agent: AgentId(agent),
            address: BackendAddress {
                endpoint: "host:9900".into(),
                namespace: namespace.into(),
                password: None,
                tls: true,
            },
            capacity_bytes: 1,
        }),
    };
    let proposals = vec![
        proposal(1, "x", 1),
        // Refused, because there is no such agent. The others are applied.
        proposal(2, "y", 77),
        proposal(3, "z", 1),
        // A retry of the first, in the same group.
        proposal(1, "x", 1),
    ];
    let mut single = MemoryCluster::new();
    let mut grouped = MemoryCluster::new();
    let one_by_one: Vec<_> = proposals.iter().map(|entry| single.apply(entry)).collect();
    let group = Entry::internal(1_003, Command::Group(proposals.clone()));
    assert_eq!(grouped.apply(&group), Ok(Reply::Group(one_by_one.clone())));
    assert_eq!(grouped.kv.rows(), single.kv.rows());
    assert!(one_by_one[1].is_err());
    assert_eq!(one_by_one[3], one_by_one[0]);

    let nested = Entry::internal(1_004, Command::Group(vec![group]));
    let Ok(Reply::Group(outcomes)) = grouped.apply(&nested) else {
        panic!("a group is answered as one")
    };
    assert!(matches!(outcomes[..], [Err(MetadError::Invalid(_))]));
}

/// A retry within the lifetime of its session gets the first answer. The lifetime is measured in log time only.
#[test]
fn sessions_expire_by_log_time() {
    use crate::state::sessions::{SESSION_TTL_MS, SWEEP_INTERVAL_MS};
    let mut cluster = MemoryCluster::new();
    let acquire = |time_ms| Entry {
        time_ms,
        request: Some(request(1, 1)),
        command: Command::Mutation(Mutation::AcquireLease {
            volume: VOLUME,
            client: client(1),
            holder: "h:1".into(),
            takeover: false,
        }),
    };
    let sessions = |cluster: &MemoryCluster| {
        let table = [crate::state::row::Table::Session as u8];
        let rows = cluster.kv.rows().keys();
        rows.filter(|key| key.starts_with(&table)).count()
    };
    let begun_ms = 2_000;
    let first = cluster.apply(&acquire(begun_ms));
    // The session has nearly expired when the request is retried. It stays alive, and the answer is the first one.
    let late_ms = begun_ms + SESSION_TTL_MS;
    assert_eq!(cluster.apply(&acquire(late_ms)), first);
    assert_eq!(sessions(&cluster), 1);
    // Log time advances only with entries, and then everything that is due expires.
    cluster.now_ms = late_ms + SESSION_TTL_MS + SWEEP_INTERVAL_MS + 1;
    cluster.internal(Command::SetVerdicts(vec![])).unwrap();
    assert_eq!(sessions(&cluster), 0);
    assert_eq!(cluster.replayed(usize::MAX), cluster.kv);
    assert_eq!(cluster.replayed(2), cluster.kv);
}

#[test]
fn unknown_revoked_and_expired_tokens_are_refused() {
    let mut cluster = MemoryCluster::new();
    let refused = |outcome: Outcome, says: &str| match outcome {
        Err(MetadError::Token(text)) => assert!(text.contains(says), "{text}"),
        other => panic!("{other:?}"),
    };
    let consume = |hash| Command::ConsumeToken {
        hash: [hash; 32],
        role: Role::Agent,
        csr: [1; 32],
    };
    refused(cluster.internal(consume(9)), "unknown token");
    let create = |hash, role| Mutation::CreateToken {
        hash: [hash; 32],
        role,
        ttl_ms: 1_000,
    };
    cluster.mutate(create(7, Role::Agent)).unwrap();
    let revoke = Mutation::RevokeToken {
        prefix: "07070707".into(),
    };
    cluster.mutate(revoke).unwrap();
    refused(cluster.internal(consume(7)), "revoked");
    cluster.mutate(create(8, Role::Agent)).unwrap();
    cluster.now_ms += 1_000;
    refused(cluster.internal(consume(8)), "expired");
    assert!(
        cluster.mutate(create(6, Role::Admin)).is_err(),
        "none for admins"
    );
}

/// A node that the old cluster had admitted after the copy had the same id as a new node, and could take over the new
/// cluster.
#[test]
fn a_restarted_cluster_uses_ids_that_the_old_one_cannot_have_assigned() {
    // This must also work if the clock is at 1970.
    for (now_s, least) in [(1_797_000_000, 1_797_000_000), (5, ID_GAP)] {
        let mut cluster = MemoryCluster::new();
        let old = cluster.state().members().unwrap();
        let mut state = State::new(&cluster.kv);
        let again = |id| MemberRow {
            id,
            ..old[0].clone()
        };
        state.restart_cluster(now_s, 3, again).unwrap();
        let (batch, _) = state.into_changes();
        cluster.kv.commit(batch);
        let members = cluster.state().members().unwrap();
        assert!(
            members.len() == 1 && members[0].id.0 >= least,
            "{members:?}"
        );
        assert!(cluster.state().was_removed(old[0].id).unwrap());
        // The epoch is also higher than all earlier ones.
        assert_eq!(cluster.state().restarted_at_s().unwrap(), now_s.max(1_000));
        // Nodes that join later get higher ids.
        let create = Mutation::CreateToken {
            hash: [7; 32],
            role: Role::Metad,
            ttl_ms: 1_000,
        };
        cluster.mutate(create).unwrap();
        let admission = Admission {
            hash: [7; 32],
            csr: [1; 32],
            name: "m2".parse().unwrap(),
            location: "loc2".parse().unwrap(),
            address: "b:1".into(),
        };
        let joined = cluster.internal(Command::AdmitMetad(admission)).unwrap();
        assert_eq!(joined, Reply::Admitted(MetadId(members[0].id.0 + 1)));
    }
}

/// A cluster that had been restarted before was restored twice from one backup. The second copy assigned the same ids
/// as the first, whose nodes were still running and took it over.
#[test]
fn clusters_restarted_from_one_backup_have_different_ids() {
    let begin = |from: &MemoryKv, drawn: u32| {
        let mut state = State::new(from);
        let again = |id| MemberRow {
            id,
            name: "m1".parse().unwrap(),
            location: "loc1".parse().unwrap(),
            address: "a:1".into(),
            removed: false,
        };
        state.restart_cluster(1_797_000_000, drawn, again).unwrap();
        let mut copy = from.clone();
        copy.commit(state.into_changes().0);
        let id = State::new(&copy).members().unwrap()[0].id;
        let began = [from, &copy].map(|of| State::new(of).restarted_at_s().unwrap());
        assert!(began[0] < began[1], "{began:?}, in one second");
        (copy, id)
    };
    let (backup, before) = begin(&MemoryCluster::new().kv, 7);
    let first = begin(&backup, 1_000).1;
    let second = begin(&backup, 2_000).1;
    assert!(first > before && second > before && first != second);
}

/// After a restore, a writer continued without comparing its commits with the records. Its next journal became the
/// head, the journals before it had no record, and the volume could never be mounted again.
#[test]
fn nobody_commits_to_a_restored_cluster_before_acquiring_the_lease_again() {
    let mut cluster = MemoryCluster::new();
    let held = cluster.acquire(1, false).unwrap();
    let mut state = State::new(&cluster.kv);
    let now_s = 1_797_000_000;
    let again = |id| MemberRow {
        id,
        name: "m1".parse().unwrap(),
        location: "loc1".parse().unwrap(),
        address: "a:1".into(),
        removed: false,
    };
    state.restart_cluster(now_s, 3, again).unwrap();
    let (batch, _) = state.into_changes();
    cluster.kv.commit(batch);
    let volume = cluster.state().volume(VOLUME).unwrap().unwrap();
    // That both are equal shows that nobody has written since the restart.
    assert_eq!(
        volume.epoch,
        Epoch(cluster.state().restarted_at_s().unwrap())
    );
    let meta = |datafile| vec![record(datafile, Stream::Meta, &[1, 2, 3, 4])];
    // Also refuses an epoch that was granted after the backup.
    for old in [held, held.next()] {
        let refused = cluster.mutate(commit(old, meta(7), head(7, 7)));
        let current = volume.epoch;
        assert_eq!(refused, Err(MetadError::Fenced { current }));
    }
    let new = cluster.acquire(1, false).unwrap();
    assert!(new > volume.epoch && cluster.mutate(commit(new, meta(5), head(5, 5))).is_ok());
}

#[test]
fn only_a_replicated_volume_may_push_to_its_last_backend() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    let alone = EncodingRecord {
        geometry: "1+1".parse().unwrap(),
        shard_bytes: 200,
        ..record(1, Stream::Data, &[1, 1])
    };
    let push = commit(epoch, vec![alone.clone()], None);
    assert_eq!(Command::Mutation(push.clone()).feature_level(), 7);
    let refusal = cluster.mutate(push.clone());
    assert!(
        matches!(refusal, Err(MetadError::PolicyUnmet(_))),
        "{refusal:?}"
    );
    let mut policy = crate::testing::policy();
    policy.geometry = alone.geometry;
    let volume = VOLUME;
    cluster
        .mutate(Mutation::SetPolicy { volume, policy })
        .unwrap();
    cluster.mutate(push).unwrap();
}
