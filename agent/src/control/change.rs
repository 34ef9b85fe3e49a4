//! Checks a change of a running agent, and carries it out on the disks and in metad.
//!
//! The caller saves the new configuration afterwards, and opens a new backend only then. So a backend that a crash
//! leaves behind is empty, and the same command completes it.

use super::AgentChange;
use crate::backends::{disks, hosted};
use crate::config::{AgentConfig, HostedConfig};
use crate::join::{absolute, check_bind, new_backend, register_backends};
use crate::{AgentError, BackendSpec};
use qsfs_proto::api::{Intent, Mutation};
use qsfs_proto::client::MetadClient;
use qsfs_proto::units;
use qsfs_zdb::engine::{Engine, EngineError};
use qsfs_zstor::id::{AgentId, BackendId};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

/// A change of the agent that was checked but is not saved yet.
pub(crate) struct PlannedChange {
    /// The configuration after the change.
    pub(crate) config: AgentConfig,
    /// A description of the change for the operator.
    pub(crate) text: String,
    engine: Arc<Engine>,
    apply: bool,
}

fn refuse<T>(text: String) -> Result<T, AgentError> {
    Err(AgentError::Change(text))
}

fn disk_error(dir: &Path) -> impl FnOnce(EngineError) -> AgentError {
    move |error| AgentError::Backend {
        path: dir.to_owned(),
        reason: error.to_string(),
    }
}

/// Plans a change. With `apply` it also carries the change out, but does not save the configuration.
pub(crate) async fn prepare(
    (change, apply): (&AgentChange, bool),
    (agent, config): (AgentId, &AgentConfig),
    engine: &Arc<Engine>,
    client: &MetadClient,
) -> Result<PlannedChange, AgentError> {
    // The delay protects against metad, so it is changed without metad.
    let needs_metad = !matches!(change, AgentChange::SetDeleteDelay { .. });
    let known = match needs_metad {
        // This also shows that metad answers, before anything is changed.
        true => client.backends().await?,
        false => Vec::new(),
    };
    let mut config = config.clone();
    config.backend.retain(|own| {
        !known
            .iter()
            .any(|backend| Some(backend.id) == own.id && backend.intent == Intent::Retire)
    });
    let planned = PlannedChange {
        config,
        text: String::new(),
        engine: Arc::clone(engine),
        apply,
    };
    let wanted = change.clone();
    let planned = tokio::task::spawn_blocking(move || planned.on_this_machine(&wanted)).await;
    let mut planned = planned.map_err(|error| AgentError::Change(error.to_string()))??;
    if apply && needs_metad {
        register_backends(&mut planned.config, client, agent).await?;
        if let AgentChange::Attach {
            replaces: Some(backend),
            ..
        } = *change
        {
            client
                .mutate(Mutation::GiveUpBackend {
                    backend,
                    drain: true,
                })
                .await?;
        }
    }
    Ok(planned)
}

impl PlannedChange {
    /// Plans the part of the change that concerns this machine. Blocks on I/O.
    fn on_this_machine(mut self, change: &AgentChange) -> Result<Self, AgentError> {
        self.text = match change {
            AgentChange::Attach {
                dir,
                capacity_bytes,
                replaces,
            } => self.attach(
                &BackendSpec {
                    dir: absolute(dir)?,
                    capacity_bytes: *capacity_bytes,
                },
                *replaces,
            )?,
            AgentChange::Resize {
                backend,
                capacity_bytes,
            } => self.resize(*backend, *capacity_bytes)?,
            AgentChange::SetAddress { advertise, listen } => {
                self.set_address(advertise, *listen)?
            }
            AgentChange::SetDeleteDelay { delay_s } => self.set_delete_delay(*delay_s),
        };
        for warning in disks::warnings(&self.config.backend) {
            let _ = write!(self.text, "\nwarning: {warning}");
        }
        Ok(self)
    }

    fn hosted(&mut self, id: BackendId) -> Result<&mut HostedConfig, AgentError> {
        match self
            .config
            .backend
            .iter_mut()
            .find(|own| own.id == Some(id))
        {
            Some(own) => Ok(own),
            None => refuse(format!(
                "backend {id} is not a disk of this agent; `qsfs backend list` shows its node"
            )),
        }
    }

    fn attach(
        &mut self,
        spec: &BackendSpec,
        replaces: Option<BackendId>,
    ) -> Result<String, AgentError> {
        let dir = spec.dir.display();
        let mut text = format!(
            "add {dir} with {} to {}/{}",
            units::bytes(spec.capacity_bytes),
            self.config.location,
            self.config.node
        );
        if let Some(id) = replaces {
            let old = self.hosted(id)?.dir.display();
            let _ = write!(
                text,
                "\nmove or rebuild all shards of backend {id} ({old}); when it is empty, remove it with `qsfs backend \
                 retire {id}`"
            );
        }
        let mut new = new_backend(spec, spec.dir.clone());
        // Reuse the namespace if an interrupted attach has left its marker.
        new.namespace = hosted::marked_namespace(&spec.dir).unwrap_or(new.namespace);
        let own = &self.config.backend;
        let in_use = own.iter().find(|own| own.namespace == new.namespace);
        let former = own
            .iter()
            .rfind(|own| own.dir == new.dir)
            .filter(|own| own.id != replaces);
        if let Some(id) = in_use.or(former).and_then(|own| own.id) {
            return refuse(format!(
                "{dir} is the directory of backend {id}; once a new disk is mounted there, use `qsfs backend replace \
                 {id}`"
            ));
        }
        hosted::check_dir(&self.config, &new)?;
        if self.apply {
            hosted::create(&self.engine, &self.config, &new)?;
            self.engine
                .close_namespace(&new.namespace)
                .map_err(disk_error(&new.dir))?;
        }
        self.config.backend.push(new);
        Ok(text)
    }

    fn resize(&mut self, id: BackendId, capacity_bytes: u64) -> Result<String, AgentError> {
        let old = self.hosted(id)?.clone();
        let Some(namespace) = self.engine.namespace(&old.namespace) else {
            return refuse(format!(
                "the disk of backend {id} does not work; see `qsfs status`"
            ));
        };
        let used_bytes = namespace.usage().map_err(disk_error(&old.dir))?.used_bytes;
        if capacity_bytes < used_bytes {
            return refuse(format!(
                "backend {id} already stores {}; give at least that size, or drain it",
                units::bytes(used_bytes)
            ));
        }
        if self.apply {
            namespace
                .change_settings(|settings| settings.maxsize_bytes = capacity_bytes)
                .map_err(disk_error(&old.dir))?;
        }
        self.hosted(id)?.capacity_bytes = capacity_bytes;
        Ok(format!(
            "change the size of backend {id} ({}) from {} to {}",
            old.dir.display(),
            units::bytes(old.capacity_bytes),
            units::bytes(capacity_bytes)
        ))
    }

    fn set_delete_delay(&mut self, delay_s: u32) -> String {
        let former = self.config.delete_delay_text();
        let effect = match delay_s < self.config.delete_delay_s {
            true => "; what has waited longer than that is deleted now",
            false => "",
        };
        self.config.delete_delay_s = delay_s;
        let new = self.config.delete_delay_text();
        format!("change the delay of deletions on this agent from {former} to {new}{effect}")
    }

    fn set_address(
        &mut self,
        advertise: &str,
        listen: Option<SocketAddr>,
    ) -> Result<String, AgentError> {
        let old = self.config.listen;
        // Without address translation, the agent listens on the port at which others reach it.
        let port = |address: &str| address.rsplit_once(':')?.1.parse::<u16>().ok();
        let follows = match advertise.parse() {
            Ok(address) if self.config.endpoint == old.to_string() => address,
            _ if port(&self.config.endpoint) == Some(old.port()) => {
                SocketAddr::new(old.ip(), port(advertise).unwrap_or(old.port()))
            }
            _ => old,
        };
        let listen = listen.unwrap_or(follows);
        // The present port cannot be tested, because this agent is listening on it.
        check_bind(if listen.port() == old.port() {
            SocketAddr::new(listen.ip(), 0)
        } else {
            listen
        })?;
        self.config.listen = listen;
        let former = std::mem::replace(&mut self.config.endpoint, advertise.to_owned());
        Ok(format!(
            "change the address of this agent from {former} to {advertise}, listening on {listen}"
        ))
    }
}
