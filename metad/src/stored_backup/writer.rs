//! The task of the leader that keeps the label current and stores backups.

use super::fingerprint::fingerprint;
use super::outgoing::{OutgoingBackup, has_base};
use crate::backup::INTERVAL;
use crate::label::{ClusterLabel, LabelError, StoredBackup, one_per_agent, other};
use crate::node::planning::leader_memory::LeaderMemory;
use crate::node::service::Service;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use crate::state::row::Table;
use crate::state_machine::StateMachine;
use futures::future::join_all;
use qsfs_link::Class;
use qsfs_proto::api::{Backend, Intent, Secret, Verdict};
use qsfs_proto::clock::millis;
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::internal::PUT_OFF_MAX;
use qsfs_proto::ticks::next_tick;
use qsfs_shards::{NewObject, ShardClients};
use qsfs_zstor::codec::ObjectIds;
use qsfs_zstor::id::{AgentId, DatafileId, Epoch, Salt, Stream, VolumeId};
use qsfs_zstor::internal::{SizedBackend, place};
use qsfs_zstor::placement::{narrowed_geometry, survival};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::random::os_rng;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::task::spawn_blocking;

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Delay of the next backup after a failure, or after a change of the cluster's setup. Such changes often come in
/// groups, and one backup then covers the whole group.
const BACKUP_DELAY: Duration = Duration::from_secs(60);
/// Time after which a backup is repeated although nothing has changed, and its base is verified, because backups are
/// neither scrubbed nor repaired.
const REPEAT_AFTER: Duration = Duration::from_secs(24 * 3_600);
/// Time for which a backup is kept after the next one was made.
const KEPT_MS: u64 = 24 * 3_600_000;
/// The feature level from which every leader keeps the base of a differential backup.
const DIFFERENTIAL_LEVEL: u32 = 9;
const PART_BYTES: u64 = 32 << 20;
/// Maximum number of stored backups. At most one is kept per hour.
const KEPT: usize = 24;
/// Maximum number of backup parts that wait for deletion. Beyond it the oldest parts are forgotten: they are on
/// backends that did not come back.
const GARBAGE_MAX: usize = 256;
/// How often a label is encrypted if it fails its check.
const SEAL_ATTEMPTS: usize = 3;
const CHANGED_LABEL: &str = "the label of the cluster changed before it was stored";

/// The state of the stored backups, as the status shows it.
#[derive(Debug, Clone, Default)]
pub(crate) struct StoredBackupState {
    pub(crate) newest_ms: u64,
    /// When the newest backup was stored, if this leader has stored it.
    pub(crate) stored_at: Option<Instant>,
    /// The volumes whose kits open the label.
    pub(crate) kits: BTreeSet<VolumeId>,
    /// The connected agents that did not store the newest label.
    pub(crate) refusing: BTreeSet<AgentId>,
    /// Since when no backup could be stored, and the last reason.
    pub(crate) failing: Option<(Instant, String)>,
}

impl StoredBackupState {
    /// Returns a copy in which the newest backup has its real age at `now_ms`. A backup has the date of its label,
    /// which never goes back, and so stays in the future after a clock was ahead.
    pub(crate) fn dated_by(&self, now_ms: u64) -> Self {
        let stored_ms = self
            .stored_at
            .map_or(u64::MAX, |at| now_ms.saturating_sub(millis(at.elapsed())));
        Self {
            newest_ms: self.newest_ms.min(stored_ms),
            ..self.clone()
        }
    }
}

pub(crate) struct BackupWriter {
    pub(crate) machine: StateMachine,
    pub(crate) memory: Arc<LeaderMemory>,
    pub(crate) service: Arc<Service>,
    pub(crate) identity: PeerIdentity,
    pub(crate) authority_key: Secret,
    pub(crate) data: PathBuf,
}

/// The last full backup of this leader, as it was when its pieces were last known to be intact.
#[derive(Debug, Clone, Copy)]
struct VerifiedBase {
    time_ms: u64,
    policy: Policy,
    at: Instant,
}

/// Hashes the parts of the state whose change calls for a new label. Heads and leases are left out, because they change
/// all the time.
fn setup<K: Kv>(state: &State<K>) -> Result<blake3::Hash, KvError> {
    let mut volumes = Vec::new();
    for mut volume in state.kept_volumes()? {
        (volume.lease, volume.head) = Default::default();
        let recovery = state.volume_recovery(volume.id)?;
        // Agents learn from a new label that they must ask for retention and storage limits.
        let retention = state.retention(volume.id)?;
        volumes.push((
            (retention.retain_ms, retention.shortening),
            state.requires_key_proof(volume.id)?,
            state.key_verifier(&volume)?,
            state.storage_limit_bytes(volume.id)?,
            recovery.drills.every_ms,
            recovery.label_secret(),
            state.tail(volume.id)?.fsync,
            volume,
        ));
    }
    let all = (
        volumes,
        state.removed_volumes()?,
        state.backends()?,
        state.members()?,
        state.settings()?,
        state.fenced_clients()?,
        state
            .range(
                &[Table::Custody as u8],
                &[Table::Custody as u8 + 1],
                usize::MAX,
            )?
            .into_iter()
            .map(|(_, custody)| custody)
            .collect::<Vec<_>>(),
        state.rows::<Secret>(&[Table::AccessRule as u8])?,
    );
    Ok(blake3::hash(&crate::state::row::encode(&all)))
}

/// Writes the label to one backend of each agent. Fails unless a majority of the agents stores it. Returns the agents
/// that did not.
async fn publish(
    label: &mut ClusterLabel,
    backends: &[Backend],
    clients: &ShardClients,
) -> Result<BTreeSet<AgentId>, LabelError> {
    for _ in 0..SEAL_ATTEMPTS {
        label.time_ms += 1;
        let sealed = label.seal()?;
        if label.is_sealed_in(&sealed) {
            let refusing = send(&sealed, backends, clients).await;
            if label.is_sealed_in(&sealed) {
                return refusing;
            }
        }
        qsfs_disk::memory_errors::note(&CHANGED_LABEL);
    }
    // The next attempt takes the rows from the replicated state again.
    Err(other(CHANGED_LABEL))
}

async fn send(
    sealed: &[u8],
    backends: &[Backend],
    clients: &ShardClients,
) -> Result<BTreeSet<AgentId>, LabelError> {
    let write = async |id| clients.client(id)?.set_label(sealed).await;
    let targets = one_per_agent(backends);
    let mut outcomes = join_all(targets.clone().into_iter().map(write)).await;
    let failed = targets
        .iter()
        .zip(&outcomes)
        .filter(|(_, outcome)| outcome.is_err());
    let refusing = failed.filter_map(|(id, _)| backends.iter().find(|backend| backend.id == *id));
    let refusing = refusing.map(|backend| backend.agent).collect();
    // One agent that is full or not upgraded yet must not stop the backups.
    outcomes.sort_by_key(Result::is_err);
    outcomes.swap_remove(outcomes.len() / 2).map_err(other)?;
    Ok(refusing)
}

/// Whether a backup is made now. While it may wait for the disks' time of maintenance, it is due a day later.
fn is_due(due: Instant, may_wait: bool, now: Instant) -> bool {
    now >= if may_wait { due + PUT_OFF_MAX } else { due }
}

impl BackupWriter {
    /// Rewrites the label when the setup changes, and stores a backup when one is due. Runs until it is dropped.
    pub(crate) async fn run(self) {
        let mut written = None;
        // The fingerprint and the time of the last backup, unless the label has changed since.
        let mut stored: Option<(blake3::Hash, Instant)> = None;
        let mut due = Instant::now() + BACKUP_DELAY;
        let mut base = None;
        loop {
            next_tick(LOOK_EVERY).await;
            let backends = self.connected_backends();
            if one_per_agent(&backends).is_empty() {
                (written, due) = (None, Instant::now() + BACKUP_DELAY);
                continue;
            }
            let term = self.memory.with_term(|term| term.facts.leader_since_ms);
            let present = Some((
                term,
                self.machine.read(|state| setup(state).ok()),
                one_per_agent(&backends),
            ));
            // Only a backup that follows no failure and no change of the setup is routine.
            let is_routine = stored.is_some() && present == written;
            let with_backup = is_due(
                due,
                is_routine && self.does_any_rest(&backends),
                Instant::now(),
            );
            if present == written && !with_backup {
                continue;
            }
            let content = match with_backup {
                true => self.fingerprint().await,
                false => None,
            };
            // After a backup that was put off, the next chance is a day away. It must not miss its turn by seconds.
            let slack = if due.elapsed() > BACKUP_DELAY {
                INTERVAL
            } else {
                Duration::ZERO
            };
            let is_stored = stored.is_some_and(|(hash, at)| {
                Some(hash) == content && at.elapsed() + slack < REPEAT_AFTER
            });
            if is_stored && present == written {
                due = Instant::now() + INTERVAL;
                continue;
            }
            let outcome = self.update(&backends, with_backup, &mut base).await;
            stored = content
                .filter(|_| outcome.is_ok())
                .map(|hash| (hash, Instant::now()));
            let soon = Instant::now() + BACKUP_DELAY;
            due = match (with_backup, &outcome) {
                (false, _) => due.min(soon),
                (true, Ok(())) => Instant::now() + INTERVAL,
                (true, Err(_)) => soon,
            };
            written = present;
            self.memory.with_term(|term| match (outcome, &mut term.stored_backup.failing) {
                (Ok(()), failing) => drop(failing.take_if(|_| with_backup)),
                (Err(error), failing) => {
                    tracing::info!(%error, "the label or a backup cannot be stored on the backends; it is tried again");
                    failing.get_or_insert((Instant::now(), String::new())).1 = error.to_string();
                }
            });
        }
    }

    fn does_any_rest(&self, backends: &[Backend]) -> bool {
        let does_any_rest = self.memory.with_term(|term| {
            let mut facts = backends
                .iter()
                .filter_map(|backend| term.facts.backends.get(&backend.id));
            facts.any(|facts| facts.is_resting)
        });
        does_any_rest == Some(true)
    }

    /// Returns `None` if the state cannot be read. The backup is then tried, and reports the reason.
    async fn fingerprint(&self) -> Option<blake3::Hash> {
        let machine = self.machine.clone();
        spawn_blocking(move || fingerprint(&machine))
            .await
            .ok()?
            .ok()
    }

    /// Returns the healthy backends of the agents that are connected to this leader. A cluster that was restored as a
    /// test has no connected agents, so it never overwrites the labels of the real cluster.
    fn connected_backends(&self) -> Vec<Backend> {
        // The first heartbeat of an agent may show that this node has gone back, and that its disks have a newer label.
        let heard = self.memory.with_term(|term| {
            let has_reported = |agent: &AgentId| {
                let session = term.facts.agents.get(agent);
                session.is_some_and(|session| session.heard_ms > 0)
            };
            BTreeSet::from_iter(term.sessions.keys().copied().filter(has_reported))
        });
        let Some(agents) = heard else {
            return Vec::new();
        };
        let mut backends = self
            .machine
            .read(|state| state.backends())
            .unwrap_or_default();
        backends.retain(|backend| {
            agents.contains(&backend.agent)
                && backend.verdict == Verdict::Up
                && backend.intent != Intent::Retire
        });
        backends
    }

    async fn update(
        &self,
        backends: &[Backend],
        with_backup: bool,
        base: &mut Option<VerifiedBase>,
    ) -> Result<(), LabelError> {
        let mut label = self
            .machine
            .read(|state| ClusterLabel::new(state, self.authority_key.clone()))?;
        let labels = label.read_labels(backends).await?;
        // A label that is about to be replaced may be the only trace of the fences of a home that lost a takeover.
        let merging = self
            .service
            .merge_labels(&self.identity, labels.iter().flatten().flatten().collect());
        merging.await.map_err(|error| {
            other(format!(
                "the changes of a losing home cannot be merged: {error}"
            ))
        })?;
        let former = label.newest_of(labels)?;
        let clients = label.clients(backends)?.in_class(Class::Background);
        let cluster = self.machine.read(|state| state.cluster())?;
        let clock = cluster.map(|own| qsfs_proto::internal::ClusterClock::of(own.id));
        let now_ms = clock.unwrap_or_default().now_ms();
        label.time_ms = former.time_ms.max(now_ms);
        (label.backups, label.garbage) = (former.backups, former.garbage);
        // Backups use the strictest policy of any volume. Without volumes no backup is needed, because the label then
        // holds the whole state.
        let policies = label
            .state()
            .kept_volumes()?
            .into_iter()
            .map(|volume| volume.policy);
        let policy = policies.max_by_key(|policy| {
            (
                policy.survive_locations,
                policy.survive_nodes,
                policy.geometry.parity(),
            )
        });
        let refusing = publish(&mut label, backends, &clients).await?;
        self.show(&label, refusing)?;
        if let Some(policy) = policy.filter(|_| with_backup) {
            delete_garbage(&mut label, &clients).await?;
            *base = self
                .usable_base(&label, *base, policy, backends, &clients)
                .await;
            let base_ms = base.map(|base| base.time_ms);
            let backup = self
                .store_backup(&mut label, base_ms, policy, backends, &clients)
                .await?;
            if backup.base_ms().is_none() {
                *base = Some(VerifiedBase {
                    time_ms: backup.time_ms,
                    policy,
                    at: Instant::now(),
                });
            }
            label.backups.push(backup);
            label.garbage.extend(
                surplus(&mut label.backups, now_ms)
                    .into_iter()
                    .flat_map(|backup| backup.parts),
            );
            let refusing = publish(&mut label, backends, &clients).await?;
            self.show(&label, refusing)?;
            self.memory
                .with_term(|term| term.stored_backup.stored_at = Some(Instant::now()));
        }
        Ok(())
    }

    fn show(&self, label: &ClusterLabel, refusing: BTreeSet<AgentId>) -> Result<(), LabelError> {
        let kits = label.kit_secrets()?.into_keys().collect();
        let newest_ms = label.backups.last().map_or(0, |backup| backup.time_ms);
        self.memory.with_term(|term| {
            if let Some(witnesses) = &mut term.witnesses {
                witnesses.note_label(|agent| !refusing.contains(&agent));
            }
            term.stored_backup.kits = kits;
            term.stored_backup.newest_ms = newest_ms;
            term.stored_backup.refusing = refusing;
        });
        Ok(())
    }

    /// Returns the newest full backup if a differential backup may depend on it: it is as safe as a new backup would
    /// be, and its pieces were intact at most [`REPEAT_AFTER`] ago.
    async fn usable_base(
        &self,
        label: &ClusterLabel,
        verified: Option<VerifiedBase>,
        policy: Policy,
        backends: &[Backend],
        clients: &ShardClients,
    ) -> Option<VerifiedBase> {
        let base = label
            .backups
            .iter()
            .rfind(|backup| backup.base_ms().is_none())?;
        let level = self.memory.with_term(|term| term.facts.feature_level)?;
        let candidates = self.candidates(backends);
        let geometry = narrowed_geometry(policy.geometry, candidates.len());
        let is_placed_well = |part: &EncodingRecord| {
            let site = |id| {
                Some(
                    candidates
                        .iter()
                        .find(|candidate| candidate.backend == id)?
                        .site(),
                )
            };
            let sites = Vec::from_iter(part.shards.iter().map(|shard| site(shard.backend)));
            let survives_disk =
                survival(part.geometry, &sites).is_some_and(|left| left.backends > 0);
            part.geometry == geometry && survives_disk && sites.iter().all(Option::is_some)
        };
        let verified = verified.filter(|verified| verified.time_ms == base.time_ms);
        if level < DIFFERENTIAL_LEVEL
            || !has_base(&self.data, base.time_ms)
            || !base.parts.iter().all(is_placed_well)
            || verified.is_some_and(|verified| verified.policy != policy)
        {
            return None;
        }
        if verified.is_some_and(|verified| verified.at.elapsed() < REPEAT_AFTER) {
            return verified;
        }
        for part in &base.parts {
            clients
                .is_intact(part)
                .await
                .ok()
                .filter(|is_intact| *is_intact)?;
        }
        Some(VerifiedBase {
            time_ms: base.time_ms,
            policy,
            at: Instant::now(),
        })
    }

    async fn store_backup(
        &self,
        label: &mut ClusterLabel,
        base_ms: Option<u64>,
        policy: Policy,
        backends: &[Backend],
        clients: &ShardClients,
    ) -> Result<StoredBackup, LabelError> {
        let machine = self.machine.clone();
        let data = self.data.clone();
        let time_ms = label.time_ms;
        let outgoing =
            spawn_blocking(move || OutgoingBackup::prepare(&machine, &data, base_ms, time_ms));
        let outgoing = outgoing.await.map_err(other)??;
        let (prefix, file) = outgoing.open()?;
        let mut file = prefix.chain(tokio::fs::File::from(file));
        let cluster = label
            .state()
            .cluster()?
            .ok_or_else(|| other("there is no cluster"))?
            .id;
        let first_part = label.garbage.len();
        loop {
            let mut plain = Vec::new();
            if (&mut file)
                .take(PART_BYTES)
                .read_to_end(&mut plain)
                .await
                .map_err(other)?
                == 0
            {
                break;
            }
            let ids = ObjectIds {
                volume: VolumeId::from_bytes(*cluster.as_bytes()),
                stream: outgoing.base_ms.map_or(Stream::Data, |_| Stream::Meta),
                datafile: DatafileId(time_ms),
                epoch: Epoch(outgoing.base_ms.unwrap_or(0)),
                salt: Salt::random(&mut os_rng()),
            };
            let key = label.key();
            let candidates = self.candidates(backends);
            let geometry = narrowed_geometry(policy.geometry, candidates.len());
            let object = spawn_blocking(move || NewObject::encode(&key, ids, geometry, &plain))
                .await
                .map_err(other)??;
            let shard_bytes = object.stripe.layout().shard_bytes();
            let placement = place(&policy, geometry, shard_bytes, &candidates, &[]);
            let record = object.record(
                &placement
                    .map_err(|unplaceable| other(unplaceable.missing))?
                    .backends,
            )?;
            // List the part as garbage before storing it, so that its pieces are deleted if this backup is never
            // finished.
            label.garbage.push(record.clone());
            publish(label, backends, clients).await?;
            object.store(clients, &record).await?;
        }
        spawn_blocking(move || outgoing.finish(time_ms))
            .await
            .map_err(other)?;
        Ok(StoredBackup {
            time_ms,
            parts: label.garbage.split_off(first_part),
        })
    }

    fn candidates(&self, backends: &[Backend]) -> Vec<SizedBackend> {
        let candidate = |backend: &Backend| {
            let sized = self.memory.with_term(|term| {
                Some(
                    term.index
                        .sites()
                        .sized(backend, term.facts.backends.get(&backend.id)?.free_bytes),
                )
            })?;
            sized.filter(|_| backend.intent == Intent::Serve)
        };
        let all = Vec::from_iter(backends.iter().filter_map(candidate));
        // The backup must not need a location that no volume needs.
        let used = self.memory.with_term(|term| term.index.locations_in_use());
        let own = used.unwrap_or_default().select(&all);
        match own.iter().any(|one| one.disk != own[0].disk) {
            true => own,
            false => all,
        }
    }
}

async fn delete_garbage(
    label: &mut ClusterLabel,
    clients: &ShardClients,
) -> Result<(), LabelError> {
    for record in std::mem::take(&mut label.garbage) {
        if !clients.delete(&record).await? {
            label.garbage.push(record);
        }
    }
    label
        .garbage
        .drain(..label.garbage.len().saturating_sub(GARBAGE_MAX));
    Ok(())
}

/// Keeps the last backup of each hour, up to [`KEPT`] backups and for [`KEPT_MS`], and the bases of these backups.
/// Removes the other backups from the list and returns them.
///
/// The time of labels never goes back, so it almost stands still after a clock was ahead. A backup with such a date
/// counts as an hour of its own.
fn surplus(backups: &mut Vec<StoredBackup>, now_ms: u64) -> Vec<StoredBackup> {
    let mut hours = BTreeSet::new();
    let mut bases = BTreeSet::new();
    let newest_ms = backups.last().map_or(0, |backup| backup.time_ms);
    let mut next_ms = newest_ms;
    let is_kept = |backup: &StoredBackup| {
        let replaced_ms = std::mem::replace(&mut next_ms, backup.time_ms);
        let hour = u128::from(backup.time_ms) / INTERVAL.as_millis();
        let is_ahead = Duration::from_millis(backup.time_ms.saturating_sub(now_ms)) > INTERVAL;
        let is_recent = newest_ms.saturating_sub(replaced_ms) < KEPT_MS
            && hours.insert((hour, is_ahead.then_some(backup.time_ms)))
            && hours.len() <= KEPT;
        bases.extend(backup.base_ms().filter(|_| is_recent));
        is_recent || bases.contains(&backup.time_ms)
    };
    let (kept, surplus): (Vec<_>, _) = backups.drain(..).rev().partition(is_kept);
    backups.extend(kept.into_iter().rev());
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a clock was 600 days ahead, every backup was "0 s" old for 600 days.
    #[test]
    fn a_backup_with_a_future_date_has_its_real_age() {
        let shown_ms = |newest_ms| {
            let state = StoredBackupState {
                newest_ms,
                stored_at: Instant::now().checked_sub(Duration::from_secs(5)),
                ..StoredBackupState::default()
            };
            state.dated_by(2 * KEPT_MS).newest_ms
        };
        assert!((KEPT_MS..=2 * KEPT_MS - 5_000).contains(&shown_ms(600 * KEPT_MS)));
        assert_eq!(shown_ms(KEPT_MS), KEPT_MS);
    }

    #[test]
    fn an_idle_cluster_keeps_two_daily_backups() {
        let daily = |day| StoredBackup {
            time_ms: day * KEPT_MS,
            parts: Vec::new(),
        };
        let mut backups: Vec<_> = (0..5).map(daily).collect();
        assert_eq!(surplus(&mut backups, 4 * KEPT_MS).len(), 3);
        assert_eq!(backups[0].time_ms, 3 * KEPT_MS);
    }

    /// After one start with a clock 60 days ahead, each backup replaced the one before it, for 60 days.
    #[test]
    fn backups_with_a_future_date_are_kept_by_their_number() {
        let mut backups = Vec::from_iter((0..30).map(|number| StoredBackup {
            time_ms: 60 * KEPT_MS + number,
            parts: Vec::new(),
        }));
        assert_eq!(surplus(&mut backups, KEPT_MS).len(), 30 - KEPT);
    }

    #[test]
    fn a_routine_backup_waits_for_resting_disks_but_not_for_ever() {
        let due = Instant::now();
        assert!(is_due(due, false, due));
        assert!(!is_due(due, true, due + REPEAT_AFTER));
        assert!(is_due(due, true, due + PUT_OFF_MAX));
    }

    #[test]
    fn many_changes_within_an_hour_do_not_push_out_older_backups() {
        let minutes = (0..30).map(|hour| hour * 60).chain(1_741..1_790);
        let mut backups: Vec<_> = minutes
            .map(|minute| StoredBackup {
                time_ms: minute * 60_000,
                parts: Vec::new(),
            })
            .collect();
        assert_eq!(surplus(&mut backups, 1_789 * 60_000).len(), 79 - KEPT);
        assert_eq!(
            [0, KEPT - 1].map(|at| backups[at].time_ms / 60_000),
            [6 * 60, 1_789]
        );
    }
}
