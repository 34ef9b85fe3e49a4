//! A cluster on the hosts of the lab, set up with the commands of the README. Its disks are in memory.

use super::{LabHost, LabNetwork};
use crate::binary::{Binary, CommandOutput, run_within};
use crate::daemons::Daemons;
use crate::process;
use crate::s3::GatewayProcess;
use crate::wait::{holds, wait_within};
use nix::mount::{MsFlags, mount};
use qsfs_proto::status::{BackendStatus, Status};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Default time limit of a command or a wait: several times what a test needs on a busy machine.
const PATIENCE: Duration = Duration::from_secs(240);
/// Capacity of a backend.
const CAPACITY: &str = "100GiB";
/// Number of shared mounts that start at the same time.
const MOUNTS_AT_ONCE: usize = 4;

/// Three metadata nodes, three agents with two disks each, and the clients. Dropping it kills all processes.
pub struct LabCluster {
    /// Their names are such as `ams-agent`. They are dropped before their network.
    daemons: Daemons,
    /// The hosts and their links.
    pub network: LabNetwork,
    /// Time limit of a command or a wait.
    pub patience: Duration,
}

impl LabCluster {
    /// Sets up the cluster, without a volume, and waits until all backends are up.
    ///
    /// # Panics
    /// If a step fails.
    pub fn start(program: &Path, network: LabNetwork) -> Self {
        Self::start_with(program, network, "")
    }

    /// Works like [`Self::start`], with these options of `qsfs metad bootstrap`.
    #[doc(hidden)]
    pub fn start_with(program: &Path, network: LabNetwork, options: &str) -> Self {
        let daemons = Daemons::new(program);
        let tmpfs = Some("tmpfs");
        let size = Some("size=1t");
        mount(tmpfs, daemons.base(), tmpfs, MsFlags::empty(), size).expect("root can mount");
        let cluster = Self::with_hosts(daemons, network);
        cluster.set_up(options);
        cluster
    }

    /// Hosts on which nothing runs yet. Their disks are directories of the temporary directory.
    pub(super) fn empty(program: &Path, network: LabNetwork) -> Self {
        Self::with_hosts(Daemons::new(program), network)
    }

    fn with_hosts(daemons: Daemons, network: LabNetwork) -> Self {
        let cluster = Self {
            network,
            patience: PATIENCE,
            daemons,
        };
        for &host in LabHost::SITES.iter().chain(cluster.network.clients()) {
            fs::create_dir(cluster.home(host)).expect("a directory can be made");
        }
        cluster
    }

    /// Makes a site a home with two disks and a mount. `verb` is `init` or `join` with its argument. Returns the token
    /// for the next home.
    pub(super) fn set_up_home(&self, site: LabHost, verb: &str) -> String {
        let (name, address) = (site.name(), self.network.address(site));
        let (home, mount) = (self.home(site), self.home_mount(site));
        let mut line = format!(
            "{verb} --location {name} --name {name} --advertise {address} --kit ../photos.kit"
        );
        line += &format!(
            " --data {}/data --mount {}",
            home.display(),
            mount.display()
        );
        for disk in ["a", "b"] {
            fs::create_dir(home.join(disk)).expect("a directory can be made");
            line += &format!(" --disk {disk}=8GiB");
        }
        let output = home.join("output");
        let mut command = self.command(site, &line);
        let launched = self.daemons.launch(name, |log| {
            command.stdout(File::create(&output)?).stderr(log);
            self.network.on(site, || command.spawn())
        });
        launched.expect("qsfs can be started");
        self.wait("the set-up of a home", || {
            assert_eq!(self.daemons.exit_status(name), None, "{name} has ended");
            let printed = fs::read_to_string(&output).unwrap_or_default();
            let token = printed
                .split_whitespace()
                .find(|word| word.starts_with("qsfs1-"));
            token.map(str::to_owned).ok_or(printed)
        })
    }

    /// The mount of [`Self::set_up_home`].
    pub(super) fn home_mount(&self, site: LabHost) -> PathBuf {
        self.daemons.base().join(format!("{}-mount", site.name()))
    }

    /// The options that create the data directory of a daemon. With an overlay, each site gets its address in another
    /// of the ways that the manual names.
    fn node_options(&self, host: LabHost, daemon: &str) -> String {
        let address = self.network.address(host);
        let addresses = match (host, daemon) {
            _ if self.network.overlay().is_none() => String::new(),
            (LabHost::Ams, "metad") => format!("--advertise {address}:7400"),
            (LabHost::Par, "metad") => format!("--listen {address}:7400"),
            (LabHost::Par, _) => format!("--listen {address}:7410"),
            _ => String::new(),
        };
        let location = host.name();
        format!("--location {location} --data {daemon} --no-serve {addresses}")
    }

    fn set_up(&self, options: &str) {
        let first = LabHost::Ams;
        let bootstrap = format!(
            "metad bootstrap {options} {}",
            self.node_options(first, "metad")
        );
        self.qsfs(first, &bootstrap).ok();
        self.serve(first, "metad");
        self.join_metad(LabHost::Par);
        self.join_metad(LabHost::Syd);
        for site in LabHost::SITES {
            let disks = format!("--backend a={CAPACITY} --backend b={CAPACITY}");
            self.join(
                site,
                "agent",
                &format!("{} {disks}", self.node_options(site, "agent")),
            );
            self.serve(site, "agent");
        }
        std::thread::scope(|scope| {
            for &client in self.network.clients() {
                scope.spawn(move || self.join(client, "client", ""));
            }
        });
        self.wait("three voters and six backends", || {
            let status = self.status(first)?;
            let up = status.backends.iter().filter(|disk| disk.state == "up");
            let is_ready = up.count() == 6 && status.quorum.healthy == 3;
            holds(is_ready, format!("{status:?}"))
        });
    }

    fn join(&self, host: LabHost, role: &str, options: &str) {
        let token = self.wait("a join token", || {
            let created = self.qsfs(LabHost::Ams, &format!("token create --role {role}"));
            holds(created.code == 0, created.stderr).map(|()| created.stdout)
        });
        self.qsfs(host, &format!("{role} join {token} {options}"))
            .ok();
    }

    fn join_metad(&self, site: LabHost) {
        self.join(site, "metad", &self.node_options(site, "metad"));
        self.serve(site, "metad");
    }

    fn destroy_metad(&self, site: LabHost) {
        self.kill_daemon(site, "metad");
        fs::remove_dir_all(self.home(site).join("metad")).expect("a directory can be removed");
    }

    /// The metadata node of a site other than the first one is lost, and a new one joins until it votes.
    pub fn replace_metad(&self, site: LabHost) {
        self.destroy_metad(site);
        self.wait("the removal of the node", || {
            let removed = self.qsfs(
                LabHost::Ams,
                &format!("metad remove {} --apply", site.name()),
            );
            holds(removed.code == 0, removed.stderr)
        });
        self.join_metad(site);
        self.wait("three voters", || {
            let quorum = self.status(LabHost::Ams)?.quorum;
            holds(
                quorum.voters == 3 && quorum.healthy == 3,
                format!("{quorum:?}"),
            )
        });
    }

    /// All metadata nodes are lost, and the first site makes a new one from the backends and the kits of these volumes.
    pub fn recover(&self, volumes: &[&str]) {
        LabHost::SITES
            .into_iter()
            .for_each(|site| self.destroy_metad(site));
        let kits: Vec<_> = volumes
            .iter()
            .map(|name| format!("../{name}.kit"))
            .collect();
        let line = format!("recover --from-backends a --kit {}", kits.join(" "));
        self.qsfs(
            LabHost::Ams,
            &format!("{line} --location ams --data metad --apply"),
        )
        .ok();
        self.serve(LabHost::Ams, "metad");
    }

    /// Waits for a condition within [`Self::patience`].
    pub fn wait<T>(&self, what: &str, look: impl FnMut() -> Result<T, String>) -> T {
        wait_within(self.patience, what, look)
    }

    /// Home and working directory of the commands of a host.
    pub fn home(&self, host: LabHost) -> PathBuf {
        self.daemons.base().join(host.name())
    }

    fn command(&self, host: LabHost, line: &str) -> Command {
        let mut command = Binary::new(self.daemons.binary().path(), self.home(host)).command();
        command
            .args(line.split_whitespace())
            .env_remove("XDG_STATE_HOME")
            .current_dir(self.home(host));
        command
    }

    /// Runs `qsfs` on a host, with the words of `line` as arguments.
    pub fn qsfs(&self, host: LabHost, line: &str) -> CommandOutput {
        let mut command = self.command(host, line);
        self.network
            .on(host, || run_within(&mut command, self.patience))
    }

    /// `qsfs status --json` on a host, parsed.
    pub fn status(&self, host: LabHost) -> Result<Status, String> {
        let output = self.qsfs(host, "status --json");
        serde_json::from_str(&output.stdout).map_err(|error| format!("{error}: {output:?}"))
    }

    fn spawn(&self, host: LabHost, daemon: &str, line: &str) {
        let name = format!("{}-{daemon}", host.name());
        let mut command = self.command(host, line);
        let launched = self.daemons.launch(&name, |log| {
            command.stdout(Stdio::null()).stderr(log);
            self.network.on(host, || command.spawn())
        });
        launched.expect("qsfs can be started");
    }

    fn serve(&self, host: LabHost, daemon: &str) {
        self.spawn(host, daemon, &format!("{daemon} serve --data {daemon}"));
    }

    /// Kills the `metad` or the `agent` of a site.
    #[doc(hidden)]
    pub fn kill_daemon(&self, site: LabHost, daemon: &str) {
        self.daemons.kill_all(&format!("{}-{daemon}", site.name()));
    }

    /// Kills both daemons of a site, and starts them again.
    #[doc(hidden)]
    pub fn restart(&self, site: LabHost) {
        for daemon in ["metad", "agent"] {
            self.kill_daemon(site, daemon);
            self.serve(site, daemon);
        }
    }

    /// A host is lost for good, without a word to the others.
    pub fn lose(&self, host: LabHost) {
        self.network.unplug(host);
        self.daemons.kill_all(&format!("{}-", host.name()));
    }

    /// Creates a volume that survives the loss of a location: 4 data and 2 parity shards.
    pub fn create_volume(&self, name: &str, options: &str) {
        let line = format!("volume create {name} --survive location=1 --kit ../{name}.kit");
        self.qsfs(LabHost::Ams, &format!("{line} {options}")).ok();
    }

    /// The recovery kit that [`Self::create_volume`] has written.
    pub fn kit(&self, volume: &str) -> PathBuf {
        self.daemons.base().join(format!("{volume}.kit"))
    }

    /// Mounts a volume on a host.
    ///
    /// # Panics
    /// If the mount does not appear.
    pub fn mount(&self, host: LabHost, volume: &str, options: &str) -> LabMount<'_> {
        let dir = self.home(host).join(volume);
        fs::create_dir_all(&dir).expect("a mount point can be made");
        let line = format!("mount {volume} {volume} --kit ../{volume}.kit -f {options}");
        self.spawn(host, &format!("mount-{volume}"), &line);
        let name = format!("{}-mount-{volume}", host.name());
        self.wait("the mount", || {
            assert_eq!(self.daemons.exit_status(&name), None, "{name} has ended");
            holds(process::is_mounted(&dir), "not mounted")
        });
        LabMount {
            cluster: self,
            host,
            volume: volume.to_owned(),
        }
    }

    /// Mounts a volume with `--shared` on every client, and waits until all mounts work. The first one leads.
    pub fn mount_shared(&self, volume: &str, options: &str) -> Vec<LabMount<'_>> {
        let options = format!("--shared {options}");
        let mut mounts = Vec::new();
        // The leader starts alone, and then a few at a time, because all share the processor.
        let (first, others) = self.network.clients().split_at(1);
        for hosts in [first].into_iter().chain(others.chunks(MOUNTS_AT_ONCE)) {
            std::thread::scope(|scope| {
                let start = |&host| {
                    let options = &options;
                    scope.spawn(move || self.mount(host, volume, options).when_shared())
                };
                for started in hosts.iter().map(start).collect::<Vec<_>>() {
                    mounts.push(started.join().expect("a shared mount starts"));
                }
            });
        }
        mounts
    }

    /// Starts an S3 gateway on a host. Its clients must run on the same host.
    pub fn serve_s3(&self, host: LabHost, volume: &str) -> GatewayProcess {
        let command = self.command(host, &format!("s3 serve {volume} --kit ../{volume}.kit"));
        let home = self.home(host).join(format!("s3-{volume}"));
        let log = self
            .daemons
            .log_file(&format!("{}-s3-{volume}", host.name()));
        // The link exists already if the gateway has run before.
        let _ = std::os::unix::fs::symlink(home.join("log"), log);
        self.network
            .on(host, || GatewayProcess::spawn(command, &home))
    }

    /// Creates a file outside the cluster that does not compress.
    ///
    /// # Panics
    /// If memory is short.
    pub fn noise(&self, name: &str, bytes: u64) -> PathBuf {
        let path = self.daemons.base().join(format!("{name}.noise"));
        let write = || {
            let mut random = File::open("/dev/urandom")?.take(bytes);
            io::copy(&mut random, &mut File::create(&path)?)
        };
        write().expect("a file can be written");
        path
    }

    /// Waits until the backends report at least the shards of so many bytes of files, and returns the backends.
    pub fn backends_holding(&self, file_bytes: u64) -> Vec<BackendStatus> {
        self.wait("the backends to report their use", || {
            let backends = self.status(LabHost::Ams)?.backends;
            let used_bytes: u64 = backends.iter().map(|backend| backend.used_bytes).sum();
            holds(used_bytes >= file_bytes * 3 / 2, used_bytes).map(|()| backends)
        })
    }

    /// The first disk of a site dies and is replaced, which starts the rebuild of its shards. `backends` is the state
    /// before that. Returns the backend that was lost.
    ///
    /// # Panics
    /// If a step fails.
    pub fn replace_disk(&self, site: LabHost, backends: &[BackendStatus]) -> BackendStatus {
        let lost = backends.iter().find(|disk| disk.location == site.name());
        let lost = lost.expect("a site has backends");
        self.kill_daemon(site, "agent");
        fs::remove_dir_all(self.home(site).join("a")).expect("a disk can be removed");
        self.serve(site, "agent");
        let line = format!("backend replace {} c={CAPACITY}", lost.id);
        self.wait("the agent to replace its disk", || {
            let replaced = self.qsfs(site, &format!("{line} --data agent --apply"));
            holds(replaced.code == 0, replaced.stderr)
        });
        lost.clone()
    }

    /// Whether the disk of [`Self::replace_disk`] has all shards of the lost one. It asks at the leader's site, so that
    /// asking adds nothing to the bytes between sites.
    pub fn is_rebuilt(&self, lost: &BackendStatus) -> Result<(), String> {
        let status = self.status(LabHost::Ams)?;
        let newest = status.backends.iter().max_by_key(|backend| backend.id);
        // The other disk of the site may get some of the shards.
        let is_emptied = |backend: &BackendStatus| backend.id != lost.id || backend.shards == 0;
        let is_filled = newest.is_some_and(|new| new.id > 6 && new.shards > 0)
            && status.backends.iter().all(is_emptied)
            && status.resilver.pending_shards == 0;
        let is_whole = status.volumes.iter().all(|volume| volume.below_policy == 0);
        let seen = format!("{:?} {newest:?}", status.resilver);
        holds(is_filled && is_whole, seen)
    }

    /// The logs of all processes, by name.
    pub fn logs(&self) -> BTreeMap<String, String> {
        self.daemons
            .logs()
            .into_iter()
            .chain(self.overlay_logs())
            .collect()
    }

    fn overlay_logs(&self) -> impl Iterator<Item = (String, String)> {
        self.network.hosts().iter().filter_map(|&host| {
            let log = self.network.overlay()?.log(host);
            Some((format!("{}-overlay", host.name()), log))
        })
    }
}

impl Drop for LabCluster {
    fn drop(&mut self) {
        // The harness shows and keeps these like the logs of its own daemons.
        for (name, log) in self.overlay_logs() {
            let _ = fs::write(self.daemons.log_file(&name), log);
        }
    }
}

/// A mounted volume. Each method panics if its command fails.
pub struct LabMount<'a> {
    cluster: &'a LabCluster,
    host: LabHost,
    volume: String,
}

impl LabMount<'_> {
    /// The machine of this mount.
    pub fn host(&self) -> LabHost {
        self.host
    }

    /// What a shared mount reports about itself, or null if it does not answer.
    fn shared_report(&self) -> Value {
        let line = format!("cache status {} --json", self.volume);
        let output = self.cluster.qsfs(self.host, &line);
        let report: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        report["cache"]["shared"].clone()
    }

    fn when_shared(self) -> Self {
        self.cluster.wait("the shared mount to work", || {
            let report = self.shared_report();
            holds(report["problem"] == "", report)
        });
        self
    }

    /// Whether this is the leading one of the shared mounts.
    pub fn leads(&self) -> bool {
        self.shared_report()["leads"] == true
    }

    /// The mount point.
    pub(crate) fn root(&self) -> PathBuf {
        self.cluster.home(self.host).join(&self.volume)
    }

    /// The place on the volume of the file that has the same name as `source`.
    pub fn path_of(&self, source: impl AsRef<Path>) -> PathBuf {
        let dir = self.root();
        dir.join(source.as_ref().file_name().unwrap_or_default())
    }

    fn run_on_both(&self, tool: &str, options: &[&str], source: &Path) {
        let mut command = Command::new(tool);
        command.args(options).arg(source).arg(self.path_of(source));
        run_within(&mut command, self.cluster.patience).ok();
    }

    /// Copies a file or a tree to the volume with `cp`.
    pub fn copy(&self, source: &Path) {
        self.run_on_both("cp", &["-r"], source);
    }

    /// Reads the copy of a file from start to end, and checks every byte.
    pub fn compare(&self, source: &Path) {
        self.run_on_both("cmp", &[], source);
    }

    /// Reads the copy of a tree, one file after the other in the order of their names, and checks every byte.
    pub fn compare_tree(&self, source: &Path) {
        self.run_on_both("diff", &["-rq"], source);
    }

    fn qsfs(&self, verb: &str) {
        let line = format!("{verb} {}", self.volume);
        self.cluster.qsfs(self.host, &line).ok();
    }

    /// `qsfs sync`.
    pub fn sync(&self) {
        self.qsfs("sync");
    }

    /// `qsfs cache evict --all`.
    pub fn evict(&self) {
        self.qsfs("cache evict --all");
    }

    /// `qsfs umount`.
    pub fn unmount(self) {
        self.qsfs("umount");
        self.kill();
    }

    /// Kills the process of the mount.
    pub fn kill(self) {
        let name = format!("{}-mount-{}", self.host.name(), self.volume);
        self.cluster.daemons.kill_all(&name);
    }
}
