//! Which agent has the disk of a hosted backend.
//!
//! The disk holds a secret key, and the state holds its hash. With the key, a reinstalled machine or another machine
//! takes the backend over under its former id. Every takeover begins a new *generation*, and agents of earlier
//! generations are refused. So however many copies of a disk exist, only one of them is the backend.

use super::kv::{Kv, KvError, RowKey, prefix_end};
use super::row::{Key, Table};
use super::{ApplyCommandError, State, clients};
use qsfs_types::api::{Agent, Applied, Backend, Intent, MetadError, Role, Secret};
use qsfs_types::internal::BackendClaim;
use qsfs_zstor::id::BackendId;
use serde::{Deserialize, Serialize};

/// The last accepted claim of a backend.
#[derive(Debug, Serialize, Deserialize)]
struct Custody {
    /// The hash of the key on the disk.
    verifier: Secret,
    /// The name of the certificate that has made the claim.
    holder: String,
    /// At least the log time of the last takeover, so that a cluster that was restored from a backup repeats no
    /// generation. It is 0 before the first takeover.
    generation: u64,
}

fn key(id: BackendId) -> RowKey {
    Key::of(Table::Custody).number(id.0).done()
}

pub(super) fn claim<K: Kv>(
    state: &mut State<K>,
    claim: &BackendClaim,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let id = claim.backend;
    let is_claimable = |backend: &Backend| {
        backend.intent != Intent::Retire
            && backend.address.tls
            && claim.address.tls
            && backend.address.namespace == claim.address.namespace
    };
    let Some(backend) = state.backend(id)?.filter(is_claimable) else {
        return Err(MetadError::NotFound(format!("hosted backend {id}")).into());
    };
    let Some(host) = state.agent(claim.agent)? else {
        return Err(MetadError::NotFound(format!("agent {}", claim.agent)).into());
    };
    let known: Option<Custody> = state.row(&key(id))?;
    let current = known.as_ref().map_or(0, |known| known.generation);
    let is_own = backend.agent == claim.agent;
    let is_holder = is_own
        && known
            .as_ref()
            .is_some_and(|known| known.holder == claim.holder);
    let is_outdated = claim.generation < current || (!is_own && claim.generation == current);
    if is_outdated && !claim.takes_over && !is_holder {
        return Err(MetadError::VersionConflict { current }.into());
    }
    let is_proven = is_holder
        || known
            .as_ref()
            .is_some_and(|known| known.verifier == claim.key);
    let has_retention = state.longest_retention_ms()? > 0;
    let is_allowed = match (&known, is_own) {
        // This is how the key of a backend becomes known.
        (None, true) => true,
        (Some(_), false) => is_proven,
        (None, false) | (Some(_), true) => is_proven || !has_retention,
    };
    if !is_allowed {
        return Err(unproven(&backend, known.is_some()).into());
    }
    let mut generation = current.max(claim.generation);
    if claim.takes_over {
        generation = generation.saturating_add(1).max(now_ms);
        if is_own {
            // Under retention, the key of one disk must not shut out the holders of other disks.
            let former = known.map(|known| known.holder);
            let may_fence = |name: &str| !has_retention || former.as_deref() == Some(name);
            fence_predecessors(state, &host, &claim.holder, may_fence)?;
        }
    }
    let custody = Custody {
        verifier: claim.key.clone(),
        holder: claim.holder.clone(),
        generation,
    };
    state.put_row(key(id), &custody);
    let claimed = Backend {
        agent: host.id,
        location: host.location,
        node: host.node,
        address: claim.address.clone(),
        capacity_bytes: claim.capacity_bytes,
        ..backend.clone()
    };
    if claimed != backend {
        state.put_backend(&claimed);
    }
    Ok(Applied::Version(generation))
}

fn unproven(backend: &Backend, has_key: bool) -> MetadError {
    let Backend {
        id, location, node, ..
    } = backend;
    let former_name = format!("join with its former `--location {location} --name {node}`");
    MetadError::Denied(match has_key {
        true => format!(
            "the directory does not have the key of backend {id}; use the original disk, or a newer copy of it. If the \
             key is lost and no volume has retention, {former_name}"
        ),
        false => format!(
            "backend {id} was last served by a version before 0.9.0, so its disk has no key, which a move needs while \
             a volume has retention; {former_name}"
        ),
    })
}

/// Fences the earlier installations of a machine. If one of them returned, it would take the session from the new one.
fn fence_predecessors<K: Kv>(
    state: &mut State<K>,
    host: &Agent,
    holder: &str,
    may_fence: impl Fn(&str) -> bool,
) -> Result<(), ApplyCommandError> {
    let place = format!("{}/{}", host.location, host.node);
    let joined_ms = state.client(holder)?.map_or(u64::MAX, |own| own.since_ms);
    let mut earlier = state.clients()?;
    earlier.retain(|known| {
        known.role == Role::Agent
            && known.subject == place
            && known.since_ms < joined_ms
            && may_fence(&known.name)
    });
    let names: Vec<_> = earlier.into_iter().map(|known| known.name).collect();
    clients::fence(state, &names).map(drop)
}

impl<K: Kv> State<K> {
    /// The name of the certificate that has last proven to have the disk of a backend.
    #[doc(hidden)]
    pub fn backend_holder(&self, id: BackendId) -> Result<Option<String>, KvError> {
        Ok(self.row::<Custody>(&key(id))?.map(|known| known.holder))
    }

    pub(super) fn has_custodies(&self) -> Result<bool, KvError> {
        let prefix = Key::of(Table::Custody).done();
        Ok(!self.range(&prefix, &prefix_end(&prefix), 1)?.is_empty())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::state::command::Command;
    use crate::testing::{MemoryCluster, VOLUME};
    use qsfs_types::api::{BackendAddress, KnownClient, Mutation};
    use qsfs_zstor::id::AgentId;

    const BACKEND: BackendId = BackendId(1);
    const OWN: AgentId = AgentId(1);
    const OTHER: AgentId = AgentId(2);

    /// The claim of a starting agent.
    fn renewal(agent: AgentId, holder: &str, key: &str, generation: u64) -> BackendClaim {
        BackendClaim {
            backend: BACKEND,
            agent,
            address: BackendAddress {
                endpoint: format!("{holder}:1"),
                namespace: "a".into(),
                password: None,
                tls: true,
            },
            capacity_bytes: 1 << 40,
            key: Secret(key.into()),
            generation,
            takes_over: false,
            holder: holder.into(),
        }
    }

    fn takeover(agent: AgentId, holder: &str, key: &str) -> BackendClaim {
        BackendClaim {
            takes_over: true,
            ..renewal(agent, holder, key, 0)
        }
    }

    fn send(cluster: &mut MemoryCluster, claim: BackendClaim) -> Result<u64, MetadError> {
        match cluster.mutate(Mutation::ClaimBackend(claim))? {
            Applied::Version(generation) => Ok(generation),
            other => panic!("{other:?}"),
        }
    }

    fn cluster(has_key: bool, retain_ms: u64) -> MemoryCluster {
        let mut cluster = MemoryCluster::new();
        if has_key {
            send(&mut cluster, renewal(OWN, "first", "key", 0)).unwrap();
        }
        let retention = Mutation::SetRetention {
            volume: VOLUME,
            retain_ms,
        };
        cluster.mutate(retention).unwrap();
        cluster
    }

    #[test]
    fn a_moved_disk_keeps_its_id_and_the_former_agent_is_refused() {
        let mut cluster = cluster(true, 0);
        assert_eq!(cluster.state().level_in_use().unwrap(), 12);
        let generation = send(&mut cluster, takeover(OTHER, "second", "key")).unwrap();
        let outdated = send(&mut cluster, renewal(OWN, "first", "key", 0));
        assert!(matches!(outdated, Err(MetadError::VersionConflict { .. })));
        let backends = cluster.state().backends().unwrap();
        assert_eq!(backends.len(), 4);
        assert_eq!(backends[0].agent, OTHER);
        assert_eq!(backends[0].location.as_str(), "loc2");
        assert_eq!(backends[0].address.endpoint, "second:1");
        // A new certificate continues the generation.
        let renewed = renewal(OTHER, "third", "key", generation);
        assert_eq!(send(&mut cluster, renewed), Ok(generation));
        assert!(send(&mut cluster, takeover(OWN, "first", "key")).unwrap() > generation);
    }

    #[test]
    fn a_cluster_from_an_older_backup_follows_the_newest_generation() {
        let generation = send(&mut cluster(true, 0), takeover(OTHER, "second", "key")).unwrap();
        let mut restored = cluster(true, 60_000);
        send(&mut restored, renewal(OTHER, "second", "key", generation)).unwrap();
        assert!(send(&mut restored, renewal(OWN, "first", "key", 0)).is_err());
    }

    #[test]
    fn under_retention_only_the_key_takes_a_backend_over() {
        for (has_key, retain_ms, agent, key, is_allowed) in [
            (true, 60_000, OWN, "key", true),
            (true, 60_000, OTHER, "key", true),
            (true, 60_000, OWN, "guess", false),
            (true, 60_000, OTHER, "guess", false),
            (true, 0, OWN, "guess", true),
            (true, 0, OTHER, "guess", false),
            (false, 60_000, OWN, "new", true),
            (false, 60_000, OTHER, "new", false),
            (false, 0, OTHER, "new", true),
        ] {
            for claim in [
                takeover(agent, "second", key),
                renewal(agent, "second", key, 7),
            ] {
                let outcome = send(&mut cluster(has_key, retain_ms), claim);
                assert_eq!(
                    outcome.is_ok(),
                    is_allowed,
                    "{has_key} {retain_ms} {agent} {key}"
                );
            }
        }
    }

    #[test]
    fn a_takeover_fences_only_earlier_installations_of_the_same_machine() {
        for (retain_ms, fenced) in [(0, &["early", "first"][..]), (60_000, &["first"])] {
            let mut cluster = cluster(true, retain_ms);
            for (name, subject, since_ms) in [
                ("early", "loc1/n1", 0),
                ("first", "loc1/n1", 1),
                ("neighbour", "loc2/n1", 1),
                ("second", "loc1/n1", 2),
                ("later", "loc1/n1", 3),
            ] {
                let known = KnownClient {
                    name: name.into(),
                    role: Role::Agent,
                    subject: subject.into(),
                    since_ms,
                    fenced: false,
                    kits: Vec::new(),
                };
                cluster.internal(Command::RecordClient(known)).unwrap();
            }
            send(&mut cluster, takeover(OWN, "second", "key")).unwrap();
            assert_eq!(cluster.state().fenced_clients().unwrap(), fenced);
        }
    }
}
