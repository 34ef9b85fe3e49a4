//! The steps that `qsfs init` and `qsfs join` have in common.

mod change;
mod choice;
mod policy;
mod summary;
mod volume;
mod webhook;
mod withdrawal;

use super::disks::{self, DiskArgument};
use super::file::{Machine, PlannedBackend};
use super::request::MachineRequest;
use super::services::Service;
use super::supervisor::{self, Supervisor};
use super::{checks, systemd};
use crate::agent::{change_agent, join_agent};
use crate::frontend::Frontend;
use crate::mount_list::MountList;
use crate::quiet_disks::QuietArguments;
use crate::service_user::ServiceUser;
use anyhow::{Context as _, anyhow, bail, ensure};
use qsfs_admin::cluster_file;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_agent::control::AgentChange;
use qsfs_agent::internal::{configured_backends, has_backend};
use qsfs_agent::{AgentError, AgentJoinOptions, BackendSpec};
use qsfs_disk::internal::DirectoryDevice;
use qsfs_proto::api::{Mutation, Role};
use qsfs_proto::internal::JoinSettings;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use webhook::WebhookStep;

/// Lifetime of the token that a machine makes for its own agent.
const OWN_TOKEN_TTL: Duration = Duration::from_secs(600);
/// Time for the cluster to learn that new backends are healthy.
const BACKENDS_DEADLINE: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// A machine that is being set up.
pub(super) struct Setup {
    pub(super) machine: Machine,
    /// The machine as it was before this command.
    pub(super) saved: Machine,
    /// Its file is the one that the user has named, as an absolute path.
    pub(super) cluster: ClusterChoice,
    pub(super) frontend: &'static dyn Frontend,
    /// It is `None` if systemd runs the processes.
    supervisor: Option<Supervisor>,
    /// The agent keeps these settings, so they are not part of the machine.
    quiet: QuietArguments,
    given_disks: Vec<DiskArgument>,
    /// The metadata node keeps this setting.
    webhook: WebhookStep,
    /// Whether the certificate of the given kit has replaced that of the cluster file.
    pub(super) has_new_certificate: bool,
    /// Whether the command was refused, so that only the saved processes start.
    is_refused: bool,
    _lock: File,
}

fn other_command(machine: &Machine) -> anyhow::Error {
    anyhow!(
        "this machine belongs to a cluster already, through `qsfs {}`; repeat that command instead. If that cluster is \
         lost, move {} and the cluster file away",
        if machine.is_first { "init" } else { "join" },
        machine.data.display()
    )
}

impl Setup {
    /// Refuses `qsfs init` on a machine of `qsfs join`, and the reverse.
    pub(super) fn check_command(&self, is_first: bool) -> anyhow::Result<()> {
        match self.machine.is_first == is_first {
            true => Ok(()),
            false => Err(other_command(&self.machine)),
        }
    }

    /// Locks the data directory, and reads what an earlier run has decided.
    pub(super) async fn open(
        request: &MachineRequest,
        is_first: bool,
        cluster: &ClusterChoice,
        frontend: &'static dyn Frontend,
    ) -> anyhow::Result<Self> {
        if !request.is_foreground {
            systemd::check().await?;
        }
        let data = std::path::absolute(&request.data)?;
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
        let mut machine = match Machine::read(&data)? {
            // `check_command` decides about the other command on a machine that is set up.
            Some(saved) if saved.is_first == is_first || saved.is_set_up() => saved,
            Some(saved) if saved.is_node() => return Err(other_command(&saved)),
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
        machine.has_units = !request.is_foreground;
        let mut setup = Self {
            saved: Machine::default(),
            machine,
            cluster: cluster.with_file(cluster.named_file().map(std::path::absolute).transpose()?),
            frontend,
            supervisor: request.is_foreground.then(Supervisor::default),
            quiet: request.quiet.clone(),
            given_disks: request.disks.clone(),
            webhook: WebhookStep::Nothing,
            has_new_certificate: false,
            is_refused: false,
            _lock: lock,
        };
        setup.catch_up().await?;
        setup.saved = setup.machine.clone();
        Ok(setup)
    }

    /// The cluster file with which the chosen volume is used.
    pub(super) fn cluster_file(&self) -> anyhow::Result<PathBuf> {
        (self.machine.volume().cluster_file.as_deref())
            .or(self.cluster.file())
            .map(Path::to_owned)
            .map_or_else(cluster_file::user_path, Ok)
    }

    /// Saves the machine and takes the `steps`, unless an earlier run has taken all of them. Without systemd, it then
    /// runs the processes until a signal comes.
    pub(super) async fn run(
        mut self,
        steps: impl AsyncFnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut signals = self.frontend.stop_signals()?;
        let ended = tokio::select! {
            ended = self.bring_up(steps) => ended.map(|()| true),
            Some(()) = signals.recv() => Ok(false),
        };
        let is_container = self.supervisor.is_some();
        if let Some(supervisor) = self.supervisor {
            if matches!(ended, Ok(true)) {
                signals.recv().await;
            }
            supervisor.stop(&mut signals).await;
        }
        ensure!(
            ended? || self.machine.is_complete || (is_container && self.machine.was_complete),
            "interrupted; the same command continues"
        );
        Ok(())
    }

    async fn bring_up(
        &mut self,
        steps: impl AsyncFnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let is_changed = !self.machine.is_complete || self.machine != self.saved;
        if is_changed && !self.is_refused {
            self.warn_of_volatile_directories();
            let changed = async {
                self.machine.check_places_differ()?;
                checks::mount_point(&self.machine)?;
                self.prepare_services().await?;
                self.machine.begin_change();
                self.machine.save()
            };
            if let Err(error) = changed.await {
                self.refuse_change(error)?;
            }
        }
        let has_work = is_changed && !self.is_refused;
        if has_work {
            steps(self).await?;
            self.follow_other_names().await;
            self.release_former_mount_point();
            self.machine.volume_mut().outdated.clear();
            self.machine.is_complete = true;
            self.machine.was_complete = false;
            self.machine.save()?;
        } else {
            if self.supervisor.is_none() {
                for service in self.machine.volume_services() {
                    systemd::write_settings(
                        &self.machine,
                        service,
                        self.cluster.file(),
                        self.frontend,
                    )?;
                }
            }
            for service in self.machine.services() {
                self.start(service, false).await?;
            }
            self.start_other_volumes().await?;
        }
        match &self.supervisor {
            Some(supervisor) => supervisor.list_mounts(&self.machine),
            None => MountList::default().set(&self.machine),
        }
        self.set_growth().await;
        // A container must start again even without the cluster, without its SSD, or on a full disk.
        for outcome in [
            self.set_quiet().await,
            self.add_successors().await,
            self.save_if_changed(),
        ] {
            match outcome {
                Err(error) if self.must_keep_running() => {
                    self.frontend.notice(&format!("{error:#}"))
                }
                outcome => outcome?,
            }
        }
        self.test_webhook().await;
        // A container that restarts must not leave a token in its log every time.
        if has_work || self.supervisor.is_none() {
            self.print_summary().await?;
        }
        match ServiceUser::for_machine(&self.machine.data) {
            Some(user) if self.supervisor.is_some() && self.machine.volume().mount.is_none() => {
                user.become_user()
            }
            _ => Ok(()),
        }
    }

    /// Lets the owner use or remove the directory that the mount has left.
    fn release_former_mount_point(&mut self) {
        let machine = &self.machine;
        let is_used = |dir: &Path| machine.volumes().any(|one| one.mount_point() == Some(dir));
        let former = machine.volume().former_mount.as_deref();
        if let Some(dir) = former.filter(|dir| !is_used(dir))
            && let Err(error) = crate::mount_point::unseal(dir)
        {
            self.frontend.notice(&format!(
                "the former mount point {} stays immutable ({error}); `chattr -i` changes that",
                dir.display()
            ));
        }
        let volume = self.machine.volume_mut();
        if volume.mount.is_some() {
            volume.former_mount = None;
        }
    }

    fn save_if_changed(&self) -> anyhow::Result<()> {
        match Machine::read(&self.machine.data)? == Some(self.machine.choosing(0)) {
            true => Ok(()),
            false => self.machine.save(),
        }
    }

    /// Stops the services that are no longer wanted, and notes those whose settings change.
    async fn prepare_services(&mut self) -> anyhow::Result<()> {
        let Self {
            machine,
            saved,
            frontend,
            ..
        } = self;
        if machine.volume().mount != saved.volume().mount
            || machine.mount_options() != saved.mount_options()
        {
            machine.volume_mut().outdated.insert(Service::Mount);
        }
        if machine.gateway_words() != saved.gateway_words() {
            machine.volume_mut().outdated.insert(Service::Gateway);
        }
        for service in saved.volume_services() {
            if machine.has_units && !machine.services().contains(&service) {
                systemd::disable(saved, service, *frontend).await?;
            }
        }
        Ok(())
    }

    async fn wait_for_agent(&self) {
        let deadline = Instant::now() + BACKENDS_DEADLINE;
        while self.machine.check(Service::Agent).await.is_err() && Instant::now() < deadline {
            sleep(LOOK_EVERY).await;
        }
    }

    /// Tells the agent where to keep tails, and when to wake its disks.
    async fn set_quiet(&mut self) -> anyhow::Result<()> {
        let mut applied = self.machine.applied.clone();
        let mut quiet = self.quiet.clone();
        if self.supervisor.is_some() {
            quiet = quiet.without_repeated(&mut applied);
        }
        let quiet = quiet.without_known_tails(&self.machine.agent_dir());
        if quiet.is_given() {
            self.wait_for_agent().await;
            let plan = quiet.ask_agent(&self.machine.agent_dir(), true).await?;
            self.frontend.print_applied(&plan)?;
        }
        self.machine.applied = applied;
        Ok(())
    }

    /// Gives the agent the new disks that are mounted in the place of retired ones.
    async fn add_successors(&self) -> anyhow::Result<()> {
        for disk in &self.given_disks {
            let planned =
                disks::plan_successor(&self.machine, disk, &self.cluster, self.frontend).await;
            for backend in planned.context("looking for new disks at former paths")? {
                self.wait_for_agent().await;
                let attach = AgentChange::Attach {
                    dir: backend.dir.clone(),
                    capacity_bytes: backend.capacity_bytes,
                    replaces: None,
                };
                self.change_agent(attach).await?;
                self.let_grow(&backend).await;
            }
        }
        Ok(())
    }

    /// Tells the agent once which backends have no size from the owner.
    async fn set_growth(&mut self) {
        let mut backends = self.machine.backends.clone();
        for backend in backends.iter_mut().filter(|backend| backend.is_added) {
            self.let_grow(backend).await;
            backend.growth_permille = None;
        }
        self.machine.backends = backends;
    }

    async fn let_grow(&self, backend: &PlannedBackend) {
        let Some(share_permille) = backend.growth_permille else {
            return;
        };
        self.wait_for_agent().await;
        let dir = backend.dir.clone();
        let change = AgentChange::SetGrowth {
            dir,
            share_permille,
        };
        // After an upgrade of the package, the agent may still be an older one.
        if let Err(error) = change_agent(&self.machine.agent_dir(), change, true).await {
            self.frontend.notice(&format!(
                "{} will not grow with its filesystem, but `qsfs backend resize` changes its size: {error:#}",
                backend.dir.display()
            ));
        }
    }

    /// Names the directories with metadata, keys and unpushed changes that a reboot or a crash would lose.
    fn warn_of_volatile_directories(&self) {
        let of_data = DirectoryDevice::warning_of_loss(
            &self.machine.data,
            "the metadata and the keys of this machine",
        );
        let of_home = || {
            let file = self.cluster_file().ok()?;
            let state = self
                .machine
                .mount_options()
                .value("state-dir")
                .map(PathBuf::from)
                .or_else(|| qsfs_admin::connection::state_home().ok())
                .filter(|_| self.machine.volume().name.is_some());
            let of_state = state.and_then(|dir| {
                DirectoryDevice::warning_of_loss(&dir, "the saved kits and all unpushed changes")
            });
            of_state
                .or_else(|| DirectoryDevice::warning_of_loss(&file, "the certificate of this user"))
        };
        if let Some(warning) = of_data.or_else(of_home) {
            self.frontend.notice(&format!("warning: {warning}"));
        }
    }

    async fn change_agent(&self, change: AgentChange) -> anyhow::Result<()> {
        let plan = change_agent(&self.machine.agent_dir(), change, true).await?;
        self.frontend.print_applied(&plan)
    }

    /// Starts a process, unless it runs. With `anew`, a running one is restarted. During the first set-up, it waits
    /// until the process answers.
    async fn start(&mut self, service: Service, anew: bool) -> anyhow::Result<()> {
        let saved = match service {
            Service::Metad if self.machine.metad_exists() => self.save_webhook(),
            _ => Ok(false),
        };
        let has_new_webhook = match saved {
            Err(error) if self.must_keep_running() => {
                self.frontend
                    .notice(&format!("warning: --notify is not applied: {error:#}"));
                false
            }
            saved => saved?,
        };
        self.start_for(&self.machine.clone(), service, anew || has_new_webhook)
            .await
    }

    /// Like [`Self::start`], for the volume that `machine` has chosen.
    async fn start_for(
        &mut self,
        machine: &Machine,
        service: Service,
        anew: bool,
    ) -> anyhow::Result<()> {
        let Some(supervisor) = &mut self.supervisor else {
            return systemd::start(machine, service, anew).await;
        };
        if anew {
            supervisor.end(machine, service).await;
        } else if supervisor.has(machine, service) {
            return Ok(());
        }
        let own_dir = match service {
            Service::Metad => Some(machine.metad_dir()),
            Service::Agent => Some(machine.agent_dir()),
            Service::Gateway => Some(machine.gateway_dir()),
            Service::Mount => None,
        };
        // A missing directory is for the process to report, and must not keep the others from starting.
        let own_dir = own_dir.filter(|dir| dir.exists());
        if let Some((user, dir)) = ServiceUser::for_machine(&machine.data).zip(own_dir) {
            user.give(&dir)?;
        }
        supervisor.start(machine, service, &self.cluster, self.frontend)?;
        match machine.is_set_up() {
            true => Ok(()),
            false => self.wait_for_answer(service).await,
        }
    }

    /// Waits until a process of the supervisor answers, and fails if it ends instead. systemd does that by itself.
    async fn wait_for_answer(&self, service: Service) -> anyhow::Result<()> {
        let Some(supervisor) = &self.supervisor else {
            return Ok(());
        };
        let answers = async {
            while self.machine.check(service).await.is_err() {
                sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = answers => Ok(()),
            () = supervisor.next_failure(&self.machine, service) => bail!(
                "the {service} did not start; its message is above. Solve that, and repeat this command"
            ),
        }
    }

    /// A connection as the admin on the metadata node of this machine.
    pub(super) fn admin(&self) -> anyhow::Result<ClusterConnection> {
        let admin = cluster_file::local_admin(&self.machine.metad_dir())?;
        self.cluster.as_admin(admin).connect()
    }

    /// Starts the metadata node that has been created, and writes the admin's cluster file.
    pub(super) async fn start_metad(&mut self) -> anyhow::Result<()> {
        self.start(Service::Metad, false).await?;
        let file = self.cluster_file()?;
        if !file.exists() {
            cluster_file::create(&file, &self.machine.metad_dir(), cluster_file::ADMIN).await?;
        }
        if self.machine.is_set_up() {
            return Ok(());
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
            self.wait_for_agent().await;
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
                self.change_agent(attach).await?;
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
            true => qsfs_admin::tokens::create(&self.admin()?, Role::Agent, OWN_TOKEN_TTL).await?,
            false => token.context(
                "a machine with disks needs a token; give the one that the previous machine has printed",
            )?,
        };
        let identity = machine.agent_dir().join(qsfs_admin::internal::IDENTITY_DIR);
        let has_joined = identity.join(qsfs_proto::identity::CERT_FILE).try_exists();
        if !has_joined.with_context(|| format!("reading {}", identity.display()))? {
            // An attempt that got no certificate has left only its options, which may have been the mistake.
            drop(std::fs::remove_dir_all(identity));
            let config = machine.agent_dir().join("agent.toml");
            drop(std::fs::remove_file(&config));
            qsfs_disk::spare::update(&config);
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
            .using_token(async |settings| {
                join_agent(
                    options,
                    None,
                    &QuietArguments::default(),
                    settings,
                    self.frontend,
                )
                .await
            })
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
        step: impl AsyncFnOnce(&JoinSettings) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let keys = self.machine.join_keys();
        let settings = JoinSettings {
            keys_file: Some(keys.clone()),
            ..self.cluster.join_settings()
        };
        let ended = Box::pin(step(&settings)).await;
        // Without an answer, the cluster may have bound the token to these keys.
        let is_open = |error| matches!(qsfs_admin::kind_of(error), qsfs_proto::ErrorKind::NoQuorum);
        if !ended.as_ref().is_err_and(is_open) {
            drop(std::fs::remove_file(keys));
        }
        ended
    }

    /// Waits until the cluster has heard that the backends which this command has added are healthy.
    pub(super) async fn wait_for_backends(&self, admin: &ClusterConnection) -> anyhow::Result<()> {
        let (mut new, _) = configured_backends(&self.machine.agent_dir()).unwrap_or_default();
        new.retain(|own| {
            let has = |machine: &Machine| {
                machine
                    .backends
                    .iter()
                    .any(|backend| backend.dir == own.dir)
            };
            // An interrupted `qsfs init` needs all its disks for the volume.
            let is_old =
                has(&self.saved) && (self.saved.is_set_up() || self.saved.volume().id.is_some());
            has(&self.machine) && !is_old
        });
        if new.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + BACKENDS_DEADLINE;
        loop {
            let facts = admin.client().backend_facts().await?;
            if new.iter().all(|own| {
                facts
                    .iter()
                    .any(|facts| Some(facts.backend) == own.id && facts.healthy)
            }) {
                return Ok(());
            }
            if Instant::now() > deadline {
                self.frontend
                    .notice("not all disks of this machine work yet; `qsfs status` says why");
                return Ok(());
            }
            sleep(LOOK_EVERY).await;
        }
    }
}
