//! A recovery must lead to the history that the lost cluster had.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::state::command::Command;
use crate::state::retention::RecordView;
use crate::testing::{MemoryCluster, VOLUME, record};
use qsfs_types::api::{Head, Mutation, Verdict};
use qsfs_zstor::id::BackendId;

const RETAIN_MS: u64 = 600_000;

/// Commits a datafile with contents and a checkpoint after it, releases `released`, and retains the result.
fn push(cluster: &mut MemoryCluster, data: u64, released: &[u64]) {
    let epoch = cluster.acquire(1, true).unwrap();
    let checkpoint = DatafileId(data + 1);
    let records = [(data, Stream::Data), (checkpoint.0, Stream::Meta)];
    let commit = Mutation::CommitDatafiles {
        volume: VOLUME,
        epoch,
        records: records
            .map(|(id, stream)| record(id, stream, &[1, 2, 3, 4]))
            .into(),
        head: Some(Head {
            datafile: checkpoint,
            recover_from: checkpoint,
        }),
    };
    cluster.mutate(commit).unwrap();
    let datafiles = released.iter().copied().map(DatafileId).collect();
    cluster
        .mutate(Mutation::ReleaseDatafiles {
            volume: VOLUME,
            epoch,
            datafiles,
        })
        .unwrap();
    cluster.now_ms += 2_000;
    cluster
        .internal(Command::AdvanceRetention(VOLUME, cluster.now_ms))
        .unwrap();
}

fn records(kv: &MemoryKv) -> Vec<EncodingRecord> {
    State::new(kv)
        .records_after(VOLUME, DatafileId(0), 100)
        .unwrap()
}

fn datafiles(kv: &MemoryKv, number: u64) -> BTreeSet<DatafileId> {
    let state = State::new(kv);
    let mut records = records(kv);
    records.retain(|record| state.is_in_view(RecordView::State(number), record).unwrap());
    records.iter().map(|record| record.datafile).collect()
}

/// The rows that a label has, as far as the import needs them.
fn label(kv: &MemoryKv) -> MemoryKv {
    let tables = [Table::Single, Table::Volume, Table::VolumeName].map(|table| table as u8);
    let rows = kv.rows().iter().filter(|(key, _)| tables.contains(&key[0]));
    let mut label = MemoryKv::default();
    label.commit(rows.map(|(key, value)| (key.clone(), Some(value.clone()))));
    let (key, value) = State::new(kv).history_outline_row().unwrap().unwrap();
    label.commit([(RowKey::from_slice(&key), Some(value))]);
    label
}

/// Recovers from a backup and the label of `lost`, with a search that finds the records of every state.
fn recover(backup: &MemoryKv, lost: &MemoryKv) -> MemoryKv {
    let mut kv = label(lost);
    let backed_up = records(backup);
    let known = KnownHistory::read(&State::new(kv.clone()), backup, VOLUME, &backed_up)
        .unwrap()
        .unwrap();
    assert!(!known.has_gap);
    let mut present = known
        .backup
        .map(|backup| backup.present)
        .unwrap_or_default();
    let states = known.newer.into_iter().map(|state| {
        let before = std::mem::replace(&mut present, datafiles(lost, state.number));
        FoundState {
            state,
            added: present.difference(&before).copied().collect(),
            removed: before.difference(&present).copied().collect(),
        }
    });
    let volume = RecoveredVolume {
        volume: State::new(lost).volume(VOLUME).unwrap().unwrap(),
        records: records(lost)
            .into_iter()
            .map(|record| (record.datafile, record))
            .collect(),
        backed_up: backed_up.iter().map(|record| record.datafile).collect(),
        states: states.collect(),
    };
    import(&mut kv, backup, &[volume]).unwrap();
    kv
}

#[test]
fn a_backup_of_any_age_leads_to_the_same_states_and_sums() {
    let mut cluster = MemoryCluster::new();
    let mut backups = vec![MemoryKv::default()];
    cluster
        .mutate(Mutation::SetRetention {
            volume: VOLUME,
            retain_ms: RETAIN_MS,
        })
        .unwrap();
    push(&mut cluster, 10, &[]);
    backups.push(cluster.kv.clone());
    push(&mut cluster, 100, &[10, 11]);
    backups.push(cluster.kv.clone());
    cluster
        .mutate(Mutation::RollBack {
            volume: VOLUME,
            state: 1,
            takeover: true,
        })
        .unwrap();
    backups.push(cluster.kv.clone());
    cluster.now_ms += 2_000;
    push(&mut cluster, 50, &[11]);
    backups.push(cluster.kv.clone());

    let lost = cluster.state();
    assert_eq!(lost.retention(VOLUME).unwrap().states, 4);
    for (age, backup) in backups.iter().enumerate() {
        let kv = recover(backup, &cluster.kv);
        let state = State::new(&kv);
        assert_eq!(
            state.retained_states(VOLUME, 0, 9).unwrap(),
            lost.retained_states(VOLUME, 0, 9).unwrap(),
            "{age}"
        );
        assert_eq!(
            state.retention(VOLUME).unwrap(),
            lost.retention(VOLUME).unwrap(),
            "{age}"
        );
        assert_eq!(
            state.volume_totals(VOLUME).unwrap(),
            lost.volume_totals(VOLUME).unwrap(),
            "{age}"
        );
        // Number 5 stands for the present.
        for number in 1..=5 {
            assert_eq!(
                datafiles(&kv, number),
                datafiles(&cluster.kv, number),
                "{age}: state {number}"
            );
        }
        assert!(!state.has(&outlines_key()).unwrap());
    }
}

/// The status asked again for losses that the owner had accepted, and their backends could not be retired.
#[test]
fn an_accepted_loss_is_kept_unless_the_present_has_the_datafile_again() {
    let mut cluster = MemoryCluster::new();
    let retain = Mutation::SetRetention {
        volume: VOLUME,
        retain_ms: RETAIN_MS,
    };
    cluster.mutate(retain).unwrap();
    push(&mut cluster, 10, &[]);
    push(&mut cluster, 100, &[10, 11]);
    let lost = [1, 2, 3].map(|id| (BackendId(id), Verdict::Lost));
    cluster.internal(Command::SetVerdicts(lost.into())).unwrap();
    let accept = Mutation::AcceptLoss {
        volume: VOLUME,
        epoch: cluster.state().volume(VOLUME).unwrap().unwrap().epoch,
        datafiles: vec![DatafileId(10)],
    };
    cluster.mutate(accept).unwrap();
    let mut backup = MemoryKv::default();
    let rows = cluster.kv.rows().iter();
    let rows = rows.filter(|(key, _)| needs_row(key) || key[0] == Table::Record as u8);
    backup.commit(rows.map(|(key, value)| (key.clone(), Some(value.clone()))));
    let summary = |kv: &MemoryKv| {
        let state = State::new(kv);
        let record = state.record(VOLUME, DatafileId(10)).unwrap().unwrap();
        (
            state.accepted_loss(&record).unwrap().is_some(),
            [1, 4].map(|id| state.backend_load(BackendId(id)).unwrap().shards),
        )
    };
    assert_eq!(summary(&cluster.kv), (true, [3, 4]));
    assert_eq!(summary(&recover(&backup, &cluster.kv)), (true, [3, 4]));

    let roll_back = Mutation::RollBack {
        volume: VOLUME,
        state: 1,
        takeover: true,
    };
    cluster.mutate(roll_back).unwrap();
    cluster.now_ms += 2_000;
    push(&mut cluster, 50, &[11]);
    assert_eq!(summary(&cluster.kv), (false, [6, 6]));
    assert_eq!(summary(&recover(&backup, &cluster.kv)), (false, [6, 6]));
}
