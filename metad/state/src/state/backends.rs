//! Backends, and the agents that host them.

use super::command::Reply;
use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State, tombstones};
use crate::placement::SiteMap;
use qsfs_types::api::{Agent, Applied, Backend, BackendAddress, Intent, MetadError, Verdict};
use qsfs_zstor::id::{AgentId, BackendId, LocationName, NodeName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What records store on a backend. Updated by commit, swap and release, so that it never has to be counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendLoad {
    /// Number of shards.
    pub shards: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

pub(super) fn backend_key(id: BackendId) -> RowKey {
    Key::of(Table::Backend).number(id.0).done()
}

fn load_key(id: BackendId) -> RowKey {
    Key::of(Table::BackendLoad).number(id.0).done()
}

fn agent_key(id: AgentId) -> RowKey {
    Key::of(Table::Agent).number(id.0).done()
}

fn agent_name_key(location: &LocationName, node: &NodeName) -> RowKey {
    Key::of(Table::AgentName)
        .bytes(location.as_str().as_bytes())
        .bytes(&[0])
        .bytes(node.as_str().as_bytes())
        .done()
}

pub(super) fn register_agent<K: Kv>(
    state: &mut State<K>,
    location: &LocationName,
    node: &NodeName,
) -> Result<Applied, ApplyCommandError> {
    let name = agent_name_key(location, node);
    if let Some(id) = state.row(&name)? {
        return Ok(Applied::Agent(id));
    }
    let mut counters = state.counters()?;
    let id = AgentId(counters.agent);
    counters.agent += 1;
    state.put_counters(&counters);
    state.put_row(name, &id);
    let agent = Agent {
        id,
        location: location.clone(),
        node: node.clone(),
    };
    state.put_row(agent_key(id), &agent);
    Ok(Applied::Agent(id))
}

/// Registers a backend. An agent that registers the same endpoint and namespace again gets the same backend.
///
/// A hosted backend (TLS) remains the same backend when its agent changes its port, because its namespace is unique
/// within the agent.
pub(super) fn register<K: Kv>(
    state: &mut State<K>,
    agent: AgentId,
    address: &BackendAddress,
    capacity_bytes: u64,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let Some(host) = state.row::<Agent>(&agent_key(agent))? else {
        return Err(MetadError::NotFound(format!("agent {agent}")).into());
    };
    let all = state.backends()?;
    let own = || all.iter().filter(|backend| backend.agent == agent);
    let same_namespace = |b: &&Backend| b.address.namespace == address.namespace;
    let known = own()
        .filter(same_namespace)
        .find(|b| b.address.endpoint == address.endpoint)
        .or_else(|| {
            own()
                .filter(same_namespace)
                .find(|b| b.address.tls && address.tls)
        });
    if let Some(known) = known {
        let changed = Backend {
            address: address.clone(),
            capacity_bytes,
            ..known.clone()
        };
        if changed != *known {
            state.put_backend(&changed);
        }
        return Ok(Applied::Backend(known.id));
    }
    let mut counters = state.counters()?;
    let id = BackendId(counters.backend);
    counters.backend += 1;
    state.put_counters(&counters);
    state.put_backend(&Backend {
        id,
        agent,
        location: host.location,
        node: host.node,
        address: address.clone(),
        capacity_bytes,
        verdict: Verdict::Up,
        verdict_since_ms: now_ms,
        intent: Intent::Serve,
    });
    Ok(Applied::Backend(id))
}

pub(super) fn set_intent<K: Kv>(
    state: &mut State<K>,
    id: BackendId,
    intent: Intent,
) -> Result<Applied, ApplyCommandError> {
    let Some(mut backend) = state.backend(id)? else {
        return Err(MetadError::NotFound(format!("backend {id}")).into());
    };
    if backend.intent == Intent::Retire && intent != Intent::Retire {
        return Err(MetadError::Invalid(format!("backend {id} was retired for good")).into());
    }
    let load = state.backend_load(id)?;
    if intent == Intent::Retire && load.shards > 0 {
        return Err(MetadError::Invalid(format!(
            "backend {id} still holds {} shards; drain it first: qsfs backend drain {id}",
            load.shards
        ))
        .into());
    }
    if intent == Intent::Retire {
        tombstones::forget_backend(state, id)?;
    }
    backend.intent = intent;
    state.put_backend(&backend);
    Ok(Applied::Done)
}

/// Makes a backend that is down count as lost. If it returns, it is up again like any other.
pub(super) fn give_up<K: Kv>(
    state: &mut State<K>,
    id: BackendId,
    drain: bool,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let Some(backend) = state.backend(id)? else {
        return Err(MetadError::NotFound(format!("backend {id}")).into());
    };
    if drain && backend.intent == Intent::Serve {
        set_intent(state, id, Intent::Drain)?;
    }
    if backend.verdict >= Verdict::Down && state.has_push_logs()? {
        let mut failed = state.failed_backends()?;
        failed.insert(id);
        set_failed(state, &failed)?;
    }
    if backend.verdict == Verdict::Down {
        set_verdicts(state, &[(id, Verdict::Lost)], now_ms)?;
    }
    Ok(Applied::Done)
}

fn failed_key() -> RowKey {
    super::settings::single("failed-backends")
}

pub(super) fn set_failed<K: Kv>(
    state: &mut State<K>,
    failed: &BTreeSet<BackendId>,
) -> Result<(), KvError> {
    let before = state.failed_backends()?;
    state
        .changed_keys()
        .backends
        .extend(before.symmetric_difference(failed));
    state.put_row(failed_key(), failed);
    Ok(())
}

fn shared_disks_key() -> RowKey {
    super::settings::single("shared-disks")
}

pub(super) fn set_shared_disks<K: Kv>(
    state: &mut State<K>,
    disks: &BTreeMap<BackendId, BackendId>,
) -> Result<Reply, ApplyCommandError> {
    let before = state.shared_disks()?.unwrap_or_default();
    let changed = before
        .keys()
        .chain(disks.keys())
        .filter(|id| before.get(id) != disks.get(id));
    state.changed_keys().backends.extend(changed);
    state.put_row(shared_disks_key(), disks);
    Ok(Reply::Applied(Applied::Done))
}

pub(super) fn set_verdicts<K: Kv>(
    state: &mut State<K>,
    verdicts: &[(BackendId, Verdict)],
    now_ms: u64,
) -> Result<Reply, ApplyCommandError> {
    for (id, verdict) in verdicts {
        if let Some(mut backend) = state.backend(*id)?
            && backend.verdict != *verdict
        {
            backend.verdict = *verdict;
            backend.verdict_since_ms = now_ms;
            state.put_backend(&backend);
        }
    }
    Ok(Reply::Applied(Applied::Done))
}

impl<K: Kv> State<K> {
    /// All backends, by id.
    pub fn backends(&self) -> Result<Vec<Backend>, KvError> {
        self.rows(&Key::of(Table::Backend).done())
    }

    /// The backend with this id.
    pub fn backend(&self, id: BackendId) -> Result<Option<Backend>, KvError> {
        self.row(&backend_key(id))
    }

    /// The backends that were reported as failed or were given up, and have not worked since.
    pub(crate) fn failed_backends(&self) -> Result<BTreeSet<BackendId>, KvError> {
        Ok(self.row(&failed_key())?.unwrap_or_default())
    }

    /// What `Command::SetSharedDisks` has stored last.
    #[doc(hidden)]
    pub fn shared_disks(&self) -> Result<Option<BTreeMap<BackendId, BackendId>>, KvError> {
        self.row(&shared_disks_key())
    }

    /// All backends, with the knowledge of which share a disk.
    #[doc(hidden)]
    pub fn sites(&self) -> Result<SiteMap, KvError> {
        Ok(SiteMap::new(self.backends()?).with_disks(self.shared_disks()?.unwrap_or_default()))
    }

    /// All agents, by id.
    pub fn agents(&self) -> Result<Vec<Agent>, KvError> {
        self.rows(&Key::of(Table::Agent).done())
    }

    /// The agent with this id.
    pub fn agent(&self, id: AgentId) -> Result<Option<Agent>, KvError> {
        self.row(&agent_key(id))
    }

    /// Whether this state has not given out the id of an agent yet. A takeover or a restore skips unknown ids.
    #[doc(hidden)]
    pub fn is_later_agent(&self, id: AgentId) -> Result<bool, KvError> {
        Ok(id.0 >= self.counters()?.agent)
    }

    /// What records store on a backend.
    pub fn backend_load(&self, id: BackendId) -> Result<BackendLoad, KvError> {
        Ok(self.row(&load_key(id))?.unwrap_or_default())
    }

    pub(super) fn put_backend_load(&mut self, id: BackendId, load: BackendLoad) {
        self.put_row(load_key(id), &load);
    }

    pub(super) fn put_backend(&mut self, backend: &Backend) {
        self.put_row(backend_key(backend.id), backend);
        self.changed_keys().backends.insert(backend.id);
    }
}
