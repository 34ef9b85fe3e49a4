//! The steps that `qsfs init` and `qsfs join` have in common.

use super::arguments::MachineArguments;
use super::file::{Machine, PlannedBackend};
use super::services::Service;
use super::supervisor::{self, Supervisor};
use super::{checks, systemd};
use crate::agent::RunningAgent;
use crate::output::{notice, print, print_plan};
use crate::quiet_disks::QuietArguments;
use crate::service_user::ServiceUser;
use crate::shutdown_signals::ShutdownSignals;
use crate::units;
use anyhow::{Context as _, bail, ensure};
use qsfs_admin::connection::{self, ClusterConnection};
use qsfs_admin::{cluster_file, saved_kit};
use qsfs_agent::control::AgentChange;
use qsfs_agent::internal::{backend_capacity, could_keep_tails_on_ssd, has_backend};
use qsfs_agent::{AgentError, AgentJoinOptions, BackendSpec};
use qsfs_proto::api::{Mutation, Role};
use qsfs_proto::context::Context;
use qsfs_volume::kit::RecoveryKit;
use std::fmt::Write as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Lifetime of the token for the next machine, which may be at another home.
const NEXT_TOKEN_TTL: Duration = Duration::from_secs(24 * 3_600);
/// Lifetime of the token that a machine makes for its own agent.
const OWN_TOKEN_TTL: Duration = Duration::from_secs(600);
/// Time for the cluster to learn that new backends are healthy.
const BACKENDS_DEADLINE: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// A machine that is being set up.
pub(super) struct Setup {
    pub(super) machine: Machine,
    /// The machine as an earlier run has saved it.
    saved: Machine,
    /// The cluster file that the user has named.
    named_cluster: Option<PathBuf>,
    /// It is `None` if systemd runs the processes.
    supervisor: Option<Supervisor>,
    /// The agent keeps these settings, so they are not part of the machine.
    quiet: QuietArguments,
    /// Whether a running mount has an outdated key or certificate.
    is_mount_outdated: bool,
    _lock: File,
}

impl Setup {
    /// Locks the data directory, and reads what an earlier run has decided.
    pub(super) async fn open(
        arguments: &MachineArguments,
        is_first: bool,
        cluster: Option<&Path>,
    ) -> anyhow::Result<Self> {
        if !arguments.is_foreground() {
            systemd::check().await?;
        }
        let data = std::path::absolute(&arguments.data)?;
        std::fs::create_dir_all(&data).with_context(|| {
            format!(
                "creating {}; --data DIR gives another directory",
                data.display()
            )
        })?;
        let lock = supervisor::lock_machine(&data)?;
        let new = Machine {
            data: data.clone(),
            is_first,
            ..Machine::default()
        };
        let machine = match Machine::load(&data)? {
            Some(saved) if saved.is_first == is_first => saved,
            Some(saved) if saved.is_node() || saved.is_complete => bail!(
                "this machine belongs to a cluster already, through `qsfs {}`; repeat that command instead",
                if saved.is_first { "init" } else { "join" }
            ),
            _ if !is_first && new.metad_exists() && !new.agent_exists() => new.around_metad()?,
            _ if new.metad_exists() && !new.agent_exists() => bail!(
                "{} has a metadata node already; `qsfs join` without a token gives this machine its disks and its \
                 mount",
                data.display()
            ),
            _ if new.is_node() => bail!(
                "{} has a metadata node or an agent that was set up by hand; `qsfs backend attach` adds disks to it",
                data.display()
            ),
            _ => new,
        };
        Ok(Self {
            saved: machine.clone(),
            machine,
            named_cluster: cluster_file::named(cluster)
                .map(std::path::absolute)
                .transpose()?,
            supervisor: arguments.is_foreground().then(Supervisor::default),
            quiet: arguments.quiet.clone(),
            is_mount_outdated: false,
            _lock: lock,
        })
    }

    pub(super) fn cluster_file(&self) -> anyhow::Result<PathBuf> {
        self.named_cluster
            .clone()
            .map_or_else(cluster_file::user_path, Ok)
    }

    /// Saves the machine and takes the `steps`, unless an earlier run has taken all of them. Without systemd, it then
    /// runs the processes until a signal comes.
    pub(super) async fn run(
        mut self,
        steps: impl AsyncFnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut signals = ShutdownSignals::listen()?;
        let ended = tokio::select! {
            ended = self.bring_up(steps) => ended.map(|()| true),
            () = signals.next() => Ok(false),
        };
        if let Some(supervisor) = self.supervisor {
            if matches!(ended, Ok(true)) {
                signals.next().await;
            }
            supervisor.stop(&mut signals).await;
        }
        ensure!(
            ended? || self.machine.is_complete,
            "interrupted; the same command continues"
        );
        Ok(())
    }

    async fn bring_up(
        &mut self,
        steps: impl AsyncFnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let has_work = !self.machine.is_complete || self.machine != self.saved;
        if has_work {
            checks::mount_point(&self.machine)?;
            self.machine.is_complete = false;
            self.machine.save()?;
            steps(self).await?;
            self.machine.is_complete = true;
            self.machine.save()?;
        } else {
            for service in self.machine.services() {
                self.start(service, false).await?;
            }
        }
        match self.set_quiet().await {
            Err(error) if !has_work && self.supervisor.is_some() => notice(&format!("{error:#}")),
            set => set?,
        }
        // A container that restarts must not leave a token in its log every time.
        if has_work || self.supervisor.is_none() {
            self.print_summary().await?;
        }
        match ServiceUser::for_machine(&self.machine.data) {
            Some(user) if self.supervisor.is_some() && self.machine.mount.is_none() => {
                user.become_user()
            }
            _ => Ok(()),
        }
    }

    /// Tells the agent where to keep tails, and when to wake its disks.
    async fn set_quiet(&self) -> anyhow::Result<()> {
        let quiet = self
            .quiet
            .clone()
            .without_known_tails(&self.machine.agent_dir());
        if !quiet.is_given() {
            return Ok(());
        }
        let deadline = Instant::now() + BACKENDS_DEADLINE;
        while self.machine.check(Service::Agent).await.is_err() && Instant::now() < deadline {
            sleep(LOOK_EVERY).await;
        }
        let plan = quiet.ask_agent(&self.machine.agent_dir(), true).await?;
        print_plan(&plan, true)
    }

    /// Starts a process. During the set-up, it waits until the process answers.
    async fn start(&mut self, service: Service, anew: bool) -> anyhow::Result<()> {
        let machine = &self.machine;
        let Some(supervisor) = &mut self.supervisor else {
            return systemd::start(machine, service, anew).await;
        };
        let own_dir = match service {
            Service::Metad => Some(machine.metad_dir()),
            Service::Agent => Some(machine.agent_dir()),
            Service::Gateway => Some(machine.gateway_dir()),
            Service::Mount => None,
        };
        if let Some((user, dir)) = ServiceUser::for_machine(&machine.data).zip(own_dir) {
            user.give(&dir)?;
        }
        let mut failures = supervisor.start(machine, service, self.named_cluster.as_deref())?;
        let answers = async {
            while !machine.is_complete && machine.check(service).await.is_err() {
                sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = answers => Ok(()),
            _ = failures.changed() => bail!("the {service} did not start; its message is above. Solve that, and \
                repeat this command"),
        }
    }

    /// A connection as the admin on the metadata node of this machine.
    pub(super) fn admin(&self) -> anyhow::Result<ClusterConnection> {
        cluster_file::replace_with(cluster_file::local_admin(&self.machine.metad_dir())?);
        ClusterConnection::open(None)
    }

    /// Starts the metadata node that has been created, and writes the admin's cluster file.
    pub(super) async fn start_metad(&mut self) -> anyhow::Result<()> {
        self.start(Service::Metad, false).await?;
        let file = self.cluster_file()?;
        if !file.exists() {
            cluster_file::create(&file, &self.machine.metad_dir(), cluster_file::ADMIN).await?;
        }
        let admin = self.admin()?;
        // A cluster that was set up by hand has no main home either. Its oldest node is the one that has voted so far.
        if admin.client().homes().await?.main.is_none()
            && let Some(oldest) = admin.members().await?.into_iter().next()
        {
            let location = oldest.location;
            admin
                .apply(Mutation::SetMainLocation { location })
                .await
                .context("choosing the main home")?;
        }
        Ok(())
    }

    /// Joins and starts the agent, and gives it new disks. Only a machine without a metadata node needs `token`.
    pub(super) async fn start_agent(&mut self, token: Option<String>) -> anyhow::Result<()> {
        if self.machine.backends.is_empty() {
            return Ok(());
        }
        let user = ServiceUser::for_machine(&self.machine.data);
        if !self.machine.backends.iter().any(|backend| backend.is_added) {
            self.join_agent(token).await?;
            for backend in &mut self.machine.backends {
                user.iter().try_for_each(|user| user.give(&backend.dir))?;
                backend.is_added = true;
            }
            self.machine.save()?;
        }
        self.start(Service::Agent, false).await?;
        while let Some(index) = self
            .machine
            .backends
            .iter()
            .position(|backend| !backend.is_added)
        {
            // A disk that the agent refuses must not stay in the file.
            let backend = self.machine.backends.remove(index);
            self.machine.save()?;
            user.iter()
                .try_for_each(|user| user.give_if_empty(&backend.dir))?;
            let attach = AgentChange::Attach {
                dir: backend.dir.clone(),
                capacity_bytes: backend.capacity_bytes,
                replaces: None,
            };
            if !has_backend(&self.machine.agent_dir(), &backend.dir) {
                RunningAgent::applying(self.machine.agent_dir())
                    .change(attach)
                    .await?;
            }
            self.machine.backends.push(PlannedBackend {
                is_added: true,
                ..backend
            });
            self.machine.save()?;
        }
        Ok(())
    }

    async fn join_agent(&self, token: Option<String>) -> anyhow::Result<()> {
        let machine = &self.machine;
        let token = match machine.has_metad {
            true => crate::token::create(&self.admin()?, Role::Agent, OWN_TOKEN_TTL).await?,
            false => token.context(
                "a machine with disks needs a token; give the one that the previous machine has printed",
            )?,
        };
        let identity = machine.agent_dir().join(qsfs_admin::internal::IDENTITY_DIR);
        let has_joined = identity.join(qsfs_proto::identity::CERT_FILE).try_exists();
        if !has_joined.with_context(|| format!("reading {}", identity.display()))? {
            // An attempt that got no certificate has left only its options, which may have been the mistake.
            drop(std::fs::remove_dir_all(identity));
            drop(std::fs::remove_file(machine.agent_dir().join("agent.toml")));
        }
        let addresses = machine.agent_addresses();
        let backends = machine.backends.iter().map(|backend| BackendSpec {
            dir: backend.dir.clone(),
            capacity_bytes: backend.capacity_bytes,
        });
        let options = AgentJoinOptions {
            token,
            name: machine.name.parse()?,
            location: machine.location()?.clone(),
            listen: addresses.listen,
            advertise: addresses.advertise,
            data: machine.agent_dir(),
            backends: backends.collect(),
            attach: Vec::new(),
        };
        match self
            .using_token(crate::agent::join(
                options,
                None,
                &QuietArguments::default(),
            ))
            .await
        {
            Err(error)
                if matches!(error.downcast_ref(), Some(AgentError::AlreadyJoined { .. })) =>
            {
                Ok(())
            }
            joined => joined,
        }
    }

    /// Runs a step that uses up a token, in such a way that it can be repeated with the same token.
    pub(super) async fn using_token(
        &self,
        step: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let keys = self.machine.join_keys();
        let ended = qsfs_proto::internal::with_saved_keys(&keys, Box::pin(step)).await;
        // Without an answer, the cluster may have bound the token to these keys.
        let is_open =
            |error| matches!(crate::exit::kind_of(error), qsfs_proto::ErrorKind::NoQuorum);
        if !ended.as_ref().is_err_and(is_open) {
            drop(std::fs::remove_file(keys));
        }
        ended
    }

    /// Waits until the cluster has heard that all backends of this machine are healthy.
    pub(super) async fn wait_for_backends(&self, admin: &ClusterConnection) -> anyhow::Result<()> {
        let deadline = Instant::now() + BACKENDS_DEADLINE;
        loop {
            let mut own = admin.client().backends().await?;
            own.retain(|backend| {
                Some(&backend.location) == self.machine.location.as_ref()
                    && backend.node.as_str() == self.machine.name
            });
            let facts = admin.client().backend_facts().await?;
            let healthy = own.iter().filter(|backend| {
                facts
                    .iter()
                    .any(|facts| facts.backend == backend.id && facts.healthy)
            });
            if healthy.count() >= self.machine.backends.len() {
                return Ok(());
            }
            if Instant::now() > deadline {
                notice("not all disks of this machine work yet; `qsfs status` says why");
                return Ok(());
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Where mounts and commands of this user look for the kit of the volume.
    pub(super) fn saved_kit(&self, context: &Context) -> anyhow::Result<PathBuf> {
        let volume = self.machine.volume.as_ref().context("there is no volume")?;
        Ok(connection::kit_path(
            &connection::state_dir(context)?,
            volume,
        ))
    }

    /// Makes a finished machine take its steps again, and restart its mount and its gateway.
    pub(super) const fn restart_mount(&mut self) {
        self.is_mount_outdated |= self.machine.is_complete;
        self.machine.is_complete = false;
    }

    /// Whether the saved kit has the key of this one.
    pub(super) fn has_saved(&self, kit: &RecoveryKit) -> bool {
        let load = || {
            let path = self.saved_kit(&Context::load(&self.cluster_file()?)?)?;
            anyhow::Ok(RecoveryKit::load(&path)?)
        };
        load().is_ok_and(|saved| saved.volume_id == kit.volume_id && saved.has_key_of(kit))
    }

    /// Saves the kit for this user, and starts the mount and the gateway.
    pub(super) async fn start_volume(&mut self, kit: &RecoveryKit) -> anyhow::Result<()> {
        let copy = self.saved_kit(&Context::load(&self.cluster_file()?)?)?;
        if !self.has_saved(kit) {
            std::fs::create_dir_all(copy.parent().context("a kit has a directory")?)?;
            saved_kit::set_aside(&copy)?;
            kit.save(&copy)?;
        }
        if self.supervisor.is_none() && self.saved.mount.is_some() && self.machine.mount.is_none() {
            systemd::disable(&self.machine, Service::Mount).await?;
        }
        for service in self.machine.services() {
            let anew = match (service, &self.supervisor) {
                (Service::Metad | Service::Agent, _) => continue,
                (_, None) => {
                    systemd::configure(&self.machine, service, self.named_cluster.as_deref(), kit)?
                }
                (Service::Mount, Some(_)) => false,
                (Service::Gateway, Some(_)) => {
                    std::fs::create_dir_all(self.machine.gateway_dir())?;
                    kit.save(&self.machine.gateway_dir().join("gateway.kit"))
                        .map(|()| false)?
                }
            };
            self.start(service, anew || self.is_mount_outdated).await?;
        }
        Ok(())
    }

    async fn print_summary(&self) -> anyhow::Result<()> {
        let machine = &self.machine;
        let mut text = match &machine.location {
            Some(location) => format!("{} at {location} is set up:\n", machine.name),
            None => format!("{} is set up:\n", machine.name),
        };
        if machine.has_metad {
            writeln!(
                text,
                "  metadata node  {}",
                machine.metad_addresses().advertise.unwrap_or_default()
            )?;
        }
        for backend in &machine.backends {
            // The disk may have been resized or replaced since.
            let capacity_bytes = backend_capacity(&machine.agent_dir(), &backend.dir);
            writeln!(
                text,
                "  disk           {}, up to {}",
                backend.dir.display(),
                units::bytes(capacity_bytes.unwrap_or(backend.capacity_bytes))
            )?;
        }
        if let Some(dir) = &machine.mount {
            let mounted = qsfs_fuse_client::fuse::MountedVolume::find(dir);
            let is_read_only =
                mounted.is_some_and(|mounted| mounted.options().contains(&"ro".to_owned()));
            let how = if is_read_only { ", read-only" } else { "" };
            writeln!(
                text,
                "  volume         {} at {}{how}",
                machine.volume_name(),
                dir.display()
            )?;
        }
        if let Some(address) = machine.s3 {
            writeln!(text, "  S3 gateway     http://{address}")?;
        }
        if could_keep_tails_on_ssd(&machine.agent_dir()) {
            writeln!(
                text,
                "\nThe disks spin, and this machine has an SSD. To let them sleep, see docs/guide/quiet-disks.md, and \
                 run:\n  qsfs agent set --data {} --tails {} --maintenance-at 03:00 --apply",
                machine.agent_dir().display(),
                machine.data.display()
            )?;
        }
        if let Some(kit) = &machine.kit {
            writeln!(
                text,
                "\nThe recovery kit is {}.\nCopy it to a place outside this home, such as a password manager or \
                 a USB stick.\n\
                 Without the kit, nobody can read the volume. With it, anybody can.",
                kit.display()
            )?;
        }
        print(&text)?;
        if machine.has_metad
            && let Err(error) = self.print_next_steps().await
        {
            notice(&format!(
                "the cluster does not answer now ({error:#}); `qsfs status` says why"
            ));
        }
        Ok(())
    }

    async fn print_next_steps(&self) -> anyhow::Result<()> {
        let admin = self.admin()?;
        let mut text = String::new();
        for volume in admin.client().status().await?.volumes {
            writeln!(text, "\n{}: {}", volume.name, volume.survives)?;
            if !volume.advice.is_empty() {
                writeln!(text, "{}", volume.advice)?;
            }
        }
        let token = crate::token::create(&admin, Role::Metad, NEXT_TOKEN_TTL).await?;
        writeln!(
            text,
            "\nTo add the next machine, run this there within a day. Keep the token secret:\n  qsfs join {token}"
        )?;
        print(&text)
    }
}
