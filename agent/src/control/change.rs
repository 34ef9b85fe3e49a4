//! Checks a change of a running agent, and carries it out on the disks and in metad.
//!
//! The caller saves the new configuration afterwards, and opens a new backend only then. So the same command
//! completes a change that a crash has interrupted.

use super::{AgentChange, quiet};
use crate::backends::growth::{self, Growth};
use crate::backends::returning::ReturningDisk;
use crate::backends::{disks, hosted};
use crate::config::{AgentConfig, HostedConfig};
use crate::join::{absolute, check_bind, new_backend, register_backends};
use crate::metad::claims::Claimant;
use crate::{AgentError, BackendSpec};
use qsfs_proto::api::{Backend, Intent, Mutation};
use qsfs_proto::units;
use qsfs_zdb::engine::{Engine, EngineError};
use qsfs_zstor::id::BackendId;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV4};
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
    /// The backends of the cluster.
    known: Vec<Backend>,
    /// The disk that is attached if it has been a backend, and that backend if this agent takes it over.
    returning: Option<(ReturningDisk, Option<Backend>)>,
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
    own: Claimant<'_>,
    engine: &Arc<Engine>,
) -> Result<PlannedChange, AgentError> {
    let Claimant { client, agent, .. } = own;
    // The delay protects against metad, so it is changed without metad. The others concern only this machine.
    let needs_metad = !matches!(
        change,
        AgentChange::SetDeleteDelay { .. }
            | AgentChange::SetTails { .. }
            | AgentChange::SetMaintenance { .. }
            | AgentChange::SetGrowth { .. }
    );
    let known = match needs_metad {
        // This also shows that metad answers, before anything is changed.
        true => client.backends().await?,
        false => Vec::new(),
    };
    let mut config = own.config.clone();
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
        known,
        returning: None,
    };
    let wanted = change.clone();
    let planned = tokio::task::spawn_blocking(move || planned.on_this_machine(&wanted)).await;
    let mut planned = planned.map_err(|error| AgentError::Change(error.to_string()))??;
    if let Some((disk, former)) = &planned.returning {
        planned.text += &disk.warn_of_unused_data(client, former.as_ref()).await?;
    } else if needs_metad {
        for volume in client.volumes().await? {
            let locations = client.locations(volume.id).await?;
            let policy = client.policy_of(&volume).await?;
            let warning = super::survival::warning(
                change,
                &planned.config,
                &planned.known,
                (&volume.name, policy, &locations),
            );
            planned.text += &warning.unwrap_or_default();
        }
    }
    if apply && needs_metad {
        for backend in &own.config.backend {
            // The agent may have got another certificate since its last claims. If a claim is needed and fails, metad
            // refuses the change below.
            drop(own.renew(backend, None).await);
        }
        if let Some(((disk, Some(former)), new)) = planned
            .returning
            .as_ref()
            .zip(planned.config.backend.last())
        {
            disk.take_over(former, own, new).await?;
        }
        register_backends(&mut planned.config, client, agent, &BTreeSet::new()).await?;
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
            AgentChange::SetGrowth {
                dir,
                share_permille,
            } => self.set_growth(dir, *share_permille)?,
            AgentChange::SetTails { dir } => {
                self.text = quiet::set_tails(&mut self.config, dir.as_deref(), self.apply)?;
                return Ok(self);
            }
            AgentChange::SetMaintenance { at } => {
                self.text = quiet::set_maintenance(&mut self.config, *at);
                return Ok(self);
            }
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
            let old = self.hosted(id)?;
            old.is_replaced = true;
            let _ = write!(
                text,
                "\nmove or rebuild all shards of backend {id} ({}), and retire it when it is empty",
                old.dir.display()
            );
        }
        let mut new = new_backend(spec, spec.dir.clone());
        let disk = ReturningDisk::inspect(self.config.cluster, &spec.dir)?;
        self.check_not_own(&spec.dir, disk.as_ref(), replaces)?;
        if let Some(disk) = disk {
            // With a delay of deletions, this agent keeps a backend open that was retired or taken over.
            match self.engine.namespace(disk.namespace()) {
                Some(_) if self.apply => self
                    .engine
                    .close_namespace(disk.namespace())
                    .map_err(disk_error(&new.dir))?,
                Some(_) => {}
                None => disk.check_unused()?,
            }
            let (former, fate) = disk.plan(&self.known, &mut self.config, &mut new)?;
            let _ = write!(text, "\n{fate}");
            self.returning = Some((disk, former));
        }
        if self.apply && !matches!(self.returning, Some((_, Some(_)))) {
            hosted::create(&self.engine, &self.config, &new)?;
            self.engine
                .close_namespace(&new.namespace)
                .map_err(disk_error(&new.dir))?;
        }
        self.config.backend.push(new);
        Ok(text)
    }

    /// Refuses the directory of a backend that this agent has already, and a copy of it.
    fn check_not_own(
        &self,
        dir: &Path,
        disk: Option<&ReturningDisk>,
        replaces: Option<BackendId>,
    ) -> Result<(), AgentError> {
        let own = &self.config.backend;
        let in_use = own
            .iter()
            .find(|own| disk.is_some_and(|disk| own.namespace == disk.namespace()));
        let former = own
            .iter()
            .rfind(|own| own.dir == dir)
            .filter(|own| own.id != replaces);
        let Some((Some(id), own_dir)) = in_use.or(former).map(|own| (own.id, &own.dir)) else {
            return Ok(());
        };
        let shown = dir.display();
        refuse(match own_dir == dir {
            true => format!(
                "{shown} is the directory of backend {id}; once a new disk is mounted there, use `qsfs backend replace \
                 {id}`"
            ),
            false => format!(
                "{shown} is backend {id} of this agent or a copy of it, which is not a second backend. A copy may lack \
                 the newest shards, so use it only if the original is lost, and then mount it at {}",
                own_dir.display()
            ),
        })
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
        let hosted = self.hosted(id)?;
        hosted.capacity_bytes = capacity_bytes;
        hosted.growth = None;
        Ok(format!(
            "change the size of backend {id} ({}) from {} to {}",
            old.dir.display(),
            units::bytes(old.capacity_bytes),
            units::bytes(capacity_bytes)
        ))
    }

    fn set_growth(&mut self, dir: &Path, share_permille: u16) -> Result<String, AgentError> {
        let filesystem_bytes = growth::filesystem_bytes(dir)
            .map_err(|errno| AgentError::io("measure", dir)(errno.into()))?;
        let Some(own) = self.config.backend.iter_mut().rfind(|own| own.dir == dir) else {
            return refuse(format!("{} is not a backend of this agent", dir.display()));
        };
        own.growth = Some(Growth {
            share_permille,
            filesystem_bytes,
        });
        Ok(format!("let {} grow with its filesystem", dir.display()))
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
        let needs_ipv6 = advertise.parse::<SocketAddrV4>().is_err()
            && follows.ip().is_unspecified()
            && check_bind((Ipv6Addr::UNSPECIFIED, 0).into()).is_ok();
        let listen = listen.unwrap_or_else(|| match needs_ipv6 {
            true => (Ipv6Addr::UNSPECIFIED, follows.port()).into(),
            false => follows,
        });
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
