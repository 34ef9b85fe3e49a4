//! Proves to metad that this agent has the disks of its backends.
//!
//! The file `claims.toml` in the data directory has the last accepted claim of each namespace. Its generation
//! tells this installation from an earlier one that has a copy of the disk. Its key lets the agent replace or readdress
//! a backend whose disk has died.

use crate::config::{AgentConfig, HostedConfig};
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::api::{Applied, MetadError, Mutation, Secret};
use qsfs_proto::client::MetadClient;
use qsfs_proto::internal::BackendClaim;
use qsfs_zstor::id::{AgentId, BackendId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

const CLAIMS_FILE: &str = "claims.toml";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SavedClaim {
    key: Secret,
    generation: u64,
}

fn load(data: &Path) -> BTreeMap<String, SavedClaim> {
    let text = std::fs::read_to_string(data.join(CLAIMS_FILE));
    toml::from_str(&text.unwrap_or_default()).unwrap_or_default()
}

/// Whether a configuration has a claimed namespace with one wrong character. The names are random, so that is damage.
pub(crate) fn is_misspelled_in(data: &Path, config: &AgentConfig) -> bool {
    let claims = load(data);
    let mut names = config.backend.iter().map(|backend| &backend.namespace);
    names.any(|name| {
        let is_near = |claimed: &String| {
            let differing = name
                .bytes()
                .zip(claimed.bytes())
                .filter(|(one, other)| one != other);
            name.len() == claimed.len() && differing.count() == 1
        };
        !claims.contains_key(name) && claims.keys().any(is_near)
    })
}

/// The agent that makes claims.
#[derive(Clone, Copy)]
pub(crate) struct Claimant<'a> {
    pub(crate) client: &'a MetadClient,
    pub(crate) agent: AgentId,
    pub(crate) config: &'a AgentConfig,
    /// Its data directory.
    pub(crate) data: &'a Path,
}

impl Claimant<'_> {
    /// Claims a disk that the operator has just given to this agent.
    pub(crate) async fn take_over(
        self,
        backend: &HostedConfig,
        id: BackendId,
        key: Secret,
    ) -> Result<(), MetadError> {
        self.claim(backend, id, key, true).await
    }

    /// Repeats the claim of a backend, with the present address and certificate. `key` is the key on the disk, if that
    /// could be read. Returns `None` if the agent knows no key.
    pub(crate) async fn renew(
        self,
        backend: &HostedConfig,
        key: Option<Secret>,
    ) -> Option<Result<(), MetadError>> {
        let key = key.or_else(|| Some(self.load().remove(&backend.namespace)?.key))?;
        Some(self.claim(backend, backend.id?, key, false).await)
    }

    async fn claim(
        self,
        backend: &HostedConfig,
        id: BackendId,
        key: Secret,
        takes_over: bool,
    ) -> Result<(), MetadError> {
        let saved = self.load().remove(&backend.namespace);
        let claim = BackendClaim {
            backend: id,
            agent: self.agent,
            address: backend.address(&self.config.endpoint),
            capacity_bytes: backend.capacity_bytes,
            key: key.clone(),
            generation: saved.map_or(0, |saved| saved.generation),
            takes_over,
            holder: String::new(),
        };
        match self.client.mutate(Mutation::ClaimBackend(claim)).await? {
            Applied::Version(generation) => {
                self.save(&backend.namespace, &SavedClaim { key, generation });
                Ok(())
            }
            other => Err(MetadError::Unknown(format!(
                "a claim was answered with {other:?}"
            ))),
        }
    }

    /// A lost or damaged file is written again after the next claim, which metad accepts from the same certificate.
    fn load(self) -> BTreeMap<String, SavedClaim> {
        load(self.data)
    }

    fn save(self, namespace: &str, claim: &SavedClaim) {
        let mut all = self.load();
        if all.insert(namespace.to_owned(), claim.clone()).as_ref() == Some(claim) {
            return;
        }
        let path = self.data.join(CLAIMS_FILE);
        let saved = toml::to_string(&all)
            .map_err(std::io::Error::other)
            .and_then(|text| {
                Ok(atomic_file::replace(
                    &path,
                    text.as_bytes(),
                    FileMode::Private,
                )?)
            });
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot save the claim of a backend; the next start of the agent tries again");
        }
    }
}
