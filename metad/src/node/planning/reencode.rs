//! Brings the datafiles of a volume to the geometry of its policy, one at a time. Datafiles have another geometry after
//! a change of the policy, or if they were pushed while too few backends were up. Journals and checkpoints are also
//! re-encoded if that gives them a greater margin beyond the policy, and so is a stripe with wrong parity.
//!
//! ```text
//! place a new stripe -> each of its agents reads the object and stores its own shards
//!     -> all report the same hashes -> ReplaceStripe
//! ```
//!
//! No key is needed, and no agent writes to the backends of another. The old stripe is in use until the new one is
//! complete. If a leader stops in between, the next one begins this datafile again, and scrubs delete the unused
//! shards.

use super::agents;
use super::leader_memory::{LeaderMemory, LeaderTerm};
use crate::node::consensus::Consensus;
use crate::node::service::candidates;
use crate::plan::index::PAGE;
use crate::state::command::Command;
use qsfs_metad_state::internal::{has_outdated_geometry, names_without_margin, wider_stripe};
use qsfs_proto::api::{AgentOrder, AgentReport, Backend, Volume};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::ticks::next_idle_tick;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, Salt, ShardHash, VolumeId};
use qsfs_zstor::internal::{SizedBackend, place};
use qsfs_zstor::policy::Geometry;
use qsfs_zstor::random::os_rng;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

/// How often the task polls for work, and checks for agents that have lost their session.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time without progress after which a datafile is given up. The time is long because older agents report no progress.
const STALL_MAX: Duration = Duration::from_secs(3_600);
/// Maximum number of attempts for one datafile before the next datafile has its turn. The attempts follow each other
/// because agents keep the fetched data of the last datafile only.
const ATTEMPTS_MAX: u32 = 3;
/// Longest rest after a datafile. The rest lasts as long as the datafile took, which a pause or a limit can make very
/// long.
const REST_MAX: Duration = Duration::from_secs(60);
/// Pauses after a datafile could not be re-encoded.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(20));
/// Pauses between passes over the journals and checkpoints that lack their margin.
const NAMES_PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// A pass leaves a volume after this many of its records in a row could not be widened.
const NAMES_MISSES_MAX: usize = 256;
/// Capacity of the queue of answers. No stripe has that many agents.
const ANSWERS_MAX: usize = 256;

/// Why a datafile is left for the next round.
type ReencodeFailure = Box<dyn std::error::Error + Send + Sync>;

/// The task that re-encodes datafiles. It works only while this node leads.
pub(crate) struct Reencoder {
    pub(crate) consensus: Consensus,
    pub(crate) memory: Arc<LeaderMemory>,
}

impl Reencoder {
    /// Re-encodes one datafile after another while this node leads. Runs until it is dropped.
    pub(crate) async fn run(self) {
        let mut names_pauses = NAMES_PAUSES;
        let mut names_due = Instant::now();
        loop {
            next_idle_tick().await;
            let volumes = self.memory.with_term(|term| {
                let ids = term.index.volumes().map(|volume| volume.id);
                ids.filter(|id| term.index.health(*id).to_reencode > 0)
                    .collect::<Vec<_>>()
            });
            for volume in volumes.unwrap_or_default() {
                self.reencode_volume(volume).await;
            }
            if Instant::now() >= names_due {
                match self.widen_names().await {
                    true => names_pauses.reset(),
                    false => names_due = Instant::now() + names_pauses.next_pause(),
                }
            }
        }
    }

    /// Gives journals and checkpoints their margin. Returns false if that was not possible for all of them.
    async fn widen_names(&self) -> bool {
        let lacking = self
            .memory
            .with_term(|term| names_without_margin(&term.index))
            .unwrap_or_default();
        let mut misses = BTreeMap::<VolumeId, usize>::new();
        let mut is_complete = true;
        // The newest come first, because the present needs them.
        for (volume, datafile) in Vec::from_iter(lacking.iter()).into_iter().rev() {
            let misses = misses.entry(volume).or_default();
            if *misses >= NAMES_MISSES_MAX {
                continue;
            }
            if !self.wait_for_repairs().await {
                break;
            }
            let begun = Instant::now();
            let is_done = self.widen(volume, datafile).await.unwrap_or_else(|error| {
                tracing::warn!(
                    %volume, %datafile, %error,
                    "a journal or checkpoint did not get its extra parity; it is tried again later"
                );
                false
            });
            *misses = if is_done { 0 } else { *misses + 1 };
            is_complete &= is_done;
            sleep(begun.elapsed().min(REST_MAX)).await;
        }
        is_complete
    }

    /// Returns false if no better stripe fits, or if the volume is removed.
    async fn widen(&self, id: VolumeId, datafile: DatafileId) -> Result<bool, ReencodeFailure> {
        let machine = self.consensus.machine();
        let Some(volume) = machine.read(|state| state.volume(id))? else {
            return Ok(false);
        };
        let Some(record) = machine.read(|state| state.record(id, datafile))? else {
            return Ok(true);
        };
        self.widen_record(&volume, &record).await
    }

    async fn widen_record(
        &self,
        volume: &Volume,
        old: &EncodingRecord,
    ) -> Result<bool, ReencodeFailure> {
        let candidates = self.candidates(volume)?;
        let wider = self
            .consensus
            .machine()
            .read(|state| wider_stripe(state, volume, old, candidates))?;
        let Some((geometry, placed)) = wider.filter(|_| !self.is_unreadable(old)) else {
            return Ok(false);
        };
        self.replace(old, new_stripe(old, geometry)?, placed)
            .await?;
        Ok(true)
    }

    /// Waits while repairs run or are paused. Returns false if this node does not lead.
    async fn wait_for_repairs(&self) -> bool {
        // Rebalancing goes on while re-encoding is stuck, and must not keep it from continuing.
        let count_repairs =
            |term: &mut LeaderTerm| term.facts.running.len() - term.rebalancer.running(&term.facts);
        while let Some(repairs) = self.memory.with_term(count_repairs) {
            if repairs == 0 && !self.is_paused() {
                return true;
            }
            sleep(LOOK_EVERY).await;
        }
        false
    }

    async fn reencode_volume(&self, id: VolumeId) {
        let mut after = DatafileId(0);
        let mut attempts = 0;
        let mut pauses = RETRY_PAUSES;
        while self.wait_for_repairs().await {
            let machine = self.consensus.machine();
            let Ok(Some(volume)) = machine.read(|state| state.volume(id)) else {
                return;
            };
            // Skip the volume silently: backends may be missing for days, and other findings report them.
            if self.place(&volume, 0).is_err() {
                return;
            }
            let page = machine
                .read(|state| state.records_after(id, after, PAGE))
                .unwrap_or_default();
            let outdated = page.iter().find(|record| {
                let has_wrong_parity = machine.read(|state| state.has_wrong_parity(record));
                (has_outdated_geometry(record, &volume.policy) || has_wrong_parity.unwrap_or(false))
                    && !self.is_unreadable(record)
            });
            let Some(reached) = outdated.or(page.last()) else {
                return;
            };
            let begun = Instant::now();
            if let Some(record) = outdated
                && let Err(error) = self.reencode(&volume, record).await
            {
                tracing::warn!(
                    volume = %volume.name, datafile = %record.datafile, %error,
                    "a datafile was not re-encoded; it is tried again later"
                );
                sleep(pauses.next_pause()).await;
                attempts += 1;
                if attempts < ATTEMPTS_MAX {
                    continue;
                }
            } else {
                // Rest, so that clients have the disks and the network to themselves half of the time.
                sleep(begun.elapsed().min(REST_MAX)).await;
            }
            after = reached.datafile;
            attempts = 0;
            pauses.reset();
        }
    }

    /// Attempts on such a datafile would only delay the others. `DATA_UNREADABLE` reports it.
    fn is_unreadable(&self, record: &EncodingRecord) -> bool {
        let assessed = self.memory.with_term(|term| {
            let policy = term.index.volume(record.volume)?.policy;
            Some(qsfs_metad_state::plan::assess::assess(
                record,
                &policy,
                term.index.sites(),
            ))
        });
        // The parity of an object that does not decrypt may have its right bytes.
        let machine = self.consensus.machine();
        assessed.flatten().is_some_and(|one| one.unreadable)
            || machine.read(|state| state.is_undecryptable(record).unwrap_or(true))
    }

    fn is_paused(&self) -> bool {
        let controls = self
            .consensus
            .machine()
            .read(|state| state.repair_controls());
        controls.is_ok_and(|controls| controls.heal_paused_ms.is_some())
    }

    /// The backends at the locations of the volume that can take a re-encoded shard.
    fn candidates(&self, volume: &Volume) -> Result<Vec<SizedBackend>, ReencodeFailure> {
        let machine = self.consensus.machine();
        let sites = machine.read(|state| state.sites())?;
        let locations = machine.read(|state| state.locations_of(volume, &sites))?;
        let mut all = locations.select(&candidates(&self.consensus, &self.memory)?);
        self.memory.with_term(|term| {
            all.retain(|one| {
                sites
                    .backend(one.backend)
                    .is_some_and(|one| can_reencode(term, one))
            })
        });
        Ok(all)
    }

    /// Chooses the backends of a stripe that meets the policy, in the order of its shards.
    fn place(&self, volume: &Volume, shard_bytes: u64) -> Result<Vec<BackendId>, ReencodeFailure> {
        let candidates = self.candidates(volume)?;
        let policy = self
            .consensus
            .machine()
            .read(|state| state.policy_of(volume))?;
        let placed = place(policy, policy.geometry, shard_bytes, &candidates, &[])?;
        match placed.full_policy {
            true => Ok(placed.backends),
            false => Err(placed.missing.into()),
        }
    }

    async fn reencode(&self, volume: &Volume, old: &EncodingRecord) -> Result<(), ReencodeFailure> {
        if self.widen_record(volume, old).await? {
            return Ok(());
        }
        let stripe = new_stripe(old, volume.policy.geometry)?;
        let mut placed = self.place(volume, stripe.layout().stored_shard_bytes())?;
        let machine = self.consensus.machine();
        let sites = machine.read(|state| state.sites())?;
        let main = machine.read(|state| state.main_location())?;
        sites.keep_data_at_home(old, main.as_ref(), volume.policy.geometry, &mut placed);
        self.replace(old, stripe, placed).await
    }

    async fn replace(
        &self,
        old: &EncodingRecord,
        stripe: Stripe,
        placed: Vec<BackendId>,
    ) -> Result<(), ReencodeFailure> {
        let mut backends = self.consensus.machine().read(|state| state.backends())?;
        let unknown = vec![ShardHash::from_bytes([0; 32]); placed.len()];
        let planned = stripe.record(&unknown, &placed)?;
        backends.retain(|backend| placed.contains(&backend.id));
        let replacing = async {
            let hashes = self.store(old, &planned, &backends).await?;
            let new = EncodingRecord {
                version: old.version,
                ..stripe.record(&hashes, &placed)?
            };
            self.consensus
                .propose_internal(Command::ReplaceStripe(Box::new(new)))
                .await?;
            Ok(())
        };
        let replaced = replacing.await;
        self.memory
            .with_term(|term| term.repairs.reencoding.clear());
        if replaced.is_err() {
            self.consensus
                .propose_internal(Command::DiscardStripe(Box::new(planned)))
                .await?;
        }
        replaced
    }

    /// Lets the agents of these backends store the new shards, and returns the hashes on which all of them agree.
    async fn store(
        &self,
        from: &EncodingRecord,
        to: &EncodingRecord,
        backends: &[Backend],
    ) -> Result<Vec<ShardHash>, ReencodeFailure> {
        let (sender, mut answers) = mpsc::channel(ANSWERS_MAX);
        let mut from = from.clone();
        let machine = self.consensus.machine();
        if machine.read(|state| state.has_wrong_parity(&from))? {
            // Agents read such shards last.
            for shard in &mut from.shards[from.geometry.data()..] {
                shard.state = ShardState::Corrupt;
            }
        }
        let order = AgentOrder::Reencode {
            from: Box::new(from),
            to: Box::new(to.clone()),
        };
        let session = |term: &LeaderTerm, agent: AgentId| Some(term.sessions.get(&agent)?.serial);
        let ordered = self.memory.with_term(|term| {
            term.reencoding = Some(sender);
            let sessions = backends
                .iter()
                .map(|backend| (backend.agent, session(term, backend.agent)));
            let sessions: BTreeMap<_, _> = sessions.collect();
            let sent = sessions
                .keys()
                .all(|agent| agents::send(term, *agent, order.clone()));
            sent.then_some(sessions)
        });
        let mut waiting = ordered
            .flatten()
            .ok_or("an agent is not connected or is busy")?;
        let mut agreed = None;
        let mut fetched_before = None;
        let mut progressed = Instant::now();
        while !waiting.is_empty() {
            let fetched = self.memory.with_term(|term| {
                term.repairs.reencoding = waiting.keys().copied().collect();
                let counters = waiting
                    .keys()
                    .map(|agent| term.repairs.fetched_bytes(*agent));
                counters.collect::<Vec<_>>()
            });
            if fetched != fetched_before || self.is_paused() {
                fetched_before = fetched;
                progressed = Instant::now();
            } else if progressed.elapsed() > STALL_MAX {
                return Err("the agents make no progress".into());
            }
            let answer = timeout(LOOK_EVERY, answers.recv()).await;
            if let Ok(Some((
                agent,
                AgentReport::Reencoded {
                    salt,
                    hashes,
                    error,
                },
            ))) = answer
                && salt == to.salt
                && waiting.remove(&agent).is_some()
            {
                if let Some(error) = error {
                    return Err(format!("agent {agent}: {error}").into());
                }
                if *agreed.get_or_insert_with(|| hashes.clone()) != hashes {
                    return Err("the agents computed different shards".into());
                }
            }
            let connected = self.memory.with_term(|term| {
                term.reencoding.is_some()
                    && waiting
                        .iter()
                        .all(|(agent, serial)| session(term, *agent) == *serial)
            });
            if connected != Some(true) {
                return Err("an agent lost its session".into());
            }
        }
        Ok(agreed.unwrap_or_default())
    }
}

fn new_stripe(old: &EncodingRecord, geometry: Geometry) -> Result<Stripe, ReencodeFailure> {
    Ok(Stripe::of(old)?.reencoded(geometry, Salt::random(&mut os_rng()))?)
}

/// Whether the agent of a backend is connected and understands the order to re-encode. Older agents do not, and are
/// recognized because they send no process reports.
fn can_reencode(term: &LeaderTerm, backend: &Backend) -> bool {
    term.sessions.contains_key(&backend.agent)
        && term
            .processes
            .contains_key(&format!("{}/{}", backend.location, backend.node))
}
