//! A cluster that is set up by hand, so that each machine can be destroyed and replaced.

use crate::binary::{Binary, CommandOutput};
use crate::daemons::Daemons;
use crate::dev_cluster::shell;
use crate::process;
use crate::wait::{holds, wait_for};
use nix::sys::signal::Signal;
use qsfs_metad::label::{ClusterLabel, key_of};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

const LOCATIONS: [&str; 3] = ["ams", "par", "fra"];

/// Each location has a metadata node, and an agent with the backends `a` and `b`. The 4+2 volume `files` is mounted at
/// `~/mnt`, and `~/expected` has what it must have. Every machine is the directory of its name in `~`.
pub struct ThreeLocations {
    daemons: Daemons,
    /// The program on the admin's machine.
    pub admin: Binary,
    /// Names of the metadata nodes.
    pub metads: [String; 3],
    /// Names of the agents.
    pub agents: [String; 3],
    pub(super) commands: Vec<String>,
    /// A loopback address of its own, where nobody else takes the port of a lost machine.
    host: String,
    last_number: u16,
}

impl ThreeLocations {
    /// Starts all of it, and waits until the kit could recover the cluster.
    pub fn start(binary: &Path) -> Self {
        let daemons = Daemons::new(binary);
        let part = || rand::random_range(1..255);
        let mut cluster = Self {
            admin: Binary::new(binary, daemons.path("admin"))
                .with_cluster(daemons.path("admin/cluster.toml")),
            daemons,
            metads: ["m0".into(), String::new(), String::new()],
            agents: Default::default(),
            commands: Vec::new(),
            host: format!("127.{}.{}.{}", part(), part(), part()),
            last_number: 0,
        };
        cluster.shell("mkdir -p admin mnt expected");
        // The policy needs all six backends, and a suspect backend gets no shards. So a short stall must not count.
        let settings = "--heartbeat 300ms --suspect-after 5s --down-after 5s --tombstone-grace 10s";
        cluster.spawn(
            "m0",
            &format!(
                "--cluster ~/admin/cluster.toml metad bootstrap {} {settings}",
                cluster.metad_options(0)
            ),
        );
        cluster.status();
        (1..3).for_each(|at| cluster.join_metad(at));
        (0..3).for_each(|at| cluster.join_agent(at));
        cluster
            .run("volume create files --policy 4+2 --survive location=1 --kit ~/files.kit")
            .ok();
        cluster.mount();
        cluster.run("snapshot schedule ~/mnt --keep none").ok();
        cluster.wait_until_healed();
        cluster
    }

    /// A path in `~`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.daemons.base().join(name)
    }

    /// The words of a command line, with `~` replaced.
    pub fn words(&self, line: &str) -> Vec<String> {
        crate::binary::words(line, self.daemons.base())
    }

    /// Runs a command line of `qsfs` as the admin.
    pub fn run(&mut self, line: &str) -> CommandOutput {
        self.commands.push(line.to_owned());
        self.admin.run(self.words(line))
    }

    /// Runs a shell in `~`.
    pub fn shell(&self, line: &str) -> String {
        shell(self.daemons.base(), line)
    }

    /// Starts a command line of `qsfs` as the process of a machine.
    pub fn spawn(&mut self, name: &str, line: &str) {
        self.commands.push(line.to_owned());
        let words = self.words(line);
        self.daemons
            .start(name, &words.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// The process of a machine.
    pub fn pid(&self, name: &str) -> i32 {
        self.daemons.pid(name)
    }

    /// Sends a signal to the process of a machine.
    pub fn signal(&self, name: &str, signal: Signal) {
        process::signal(self.daemons.pid(name), signal);
    }

    /// Kills the process of a machine.
    pub fn kill(&mut self, name: &str) {
        self.signal(name, Signal::SIGKILL);
        self.daemons.wait_end(name);
    }

    /// Kills it and deletes its disks.
    pub fn destroy(&mut self, name: &str) {
        self.kill(name);
        self.shell(&format!("rm -r {name}"));
    }

    /// Waits for a status that meets the condition.
    pub fn wait_status(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        crate::wait::wait_within(std::time::Duration::from_secs(180), what, || {
            let output = self.admin.run(["status", "--json"]);
            let status = serde_json::from_str(&output.stdout).unwrap_or_default();
            holds(
                output.code == 0 && condition(&status),
                output.stdout + &output.stderr,
            )
            .map(|()| status)
        })
    }

    /// The status, once there is a quorum.
    pub fn status(&self) -> Value {
        self.wait_status("a quorum", |_| true)
    }

    /// Waits until everything has its full redundancy.
    pub fn wait_until_healed(&self) {
        self.wait_status("full redundancy", |status| {
            let volume = &status["volumes"][0];
            status["quorum"]["healthy"] == 3
                && status["resilver"]["pending_shards"] == 0
                && volume["below_policy"] == 0
                && volume["kit_recovers_cluster"] == true
        });
    }

    /// The label on the first agent, opened with the key of the first metadata node.
    #[doc(hidden)]
    pub fn label(&self) -> ClusterLabel {
        let sealed =
            fs::read(self.path(&format!("{}/a/qsfs-label", self.agents[0]))).expect("a label");
        let key = fs::read_to_string(self.path(&format!("{}/ca-key.pem", self.metads[0])))
            .expect("a key");
        ClusterLabel::open(&sealed, &key_of(&key)).expect("the key opens the label")
    }

    /// Name, location, address and directory of a metadata node.
    pub fn metad_options(&self, at: usize) -> String {
        format!(
            "--name {0} --location {1} --listen {2}:1740{at} --data ~/{0}",
            self.metads[at], LOCATIONS[at], self.host
        )
    }

    /// The address of an agent.
    pub fn agent_address(&self, at: usize) -> String {
        format!("{}:2{}", self.host, &self.agents[at][1..])
    }

    fn new_name(&mut self, letter: char) -> String {
        self.last_number += 1;
        format!("{letter}{:04}", self.last_number)
    }

    fn token(&self, role: &str) -> String {
        self.admin
            .run(["token", "create", "--role", role])
            .ok()
            .stdout
    }

    /// Starts the node that a recovery has created.
    pub fn serve_first_metad(&mut self) {
        let name = self.metads[0].clone();
        self.spawn(&name, &format!("metad serve --data ~/{name}"));
        self.status();
    }

    /// Joins a new metadata node.
    pub fn join_metad(&mut self, at: usize) {
        let voters = self.status()["quorum"]["voters"].as_u64();
        self.metads[at] = self.new_name('m');
        self.spawn(
            &self.metads[at].clone(),
            &format!(
                "metad join {} {}",
                self.token("metad"),
                self.metad_options(at)
            ),
        );
        self.wait_status("the node to vote", |status| {
            status["quorum"]["voters"].as_u64() > voters
        });
    }

    pub(super) fn join_agent(&mut self, at: usize) {
        let name = self.new_name('a');
        self.agents[at].clone_from(&name);
        let disks = format!("--data ~/{name}/data --backend ~/{name}/a=4G --backend ~/{name}/b=4G");
        self.spawn(
            &name,
            &format!(
                "agent join {} --name {name} --location {} --listen {} {disks}",
                self.token("agent"),
                LOCATIONS[at],
                self.agent_address(at)
            ),
        );
        wait_for("the agent to get the label", || {
            holds(
                self.path(&name).join("b/qsfs-label").exists(),
                "it has none",
            )
        });
    }

    /// Mounts the volume on a new client machine, from the kit alone.
    pub fn mount(&mut self) {
        process::unmount_lazily(&self.path("mnt"));
        self.spawn(
            "client",
            "mount files ~/mnt --kit ~/files.kit --takeover -f --state-dir ~/client",
        );
        wait_for("the mount", || {
            let is_ready =
                self.path("client/control.sock").exists() && process::is_mounted(&self.path("mnt"));
            holds(is_ready, self.daemons.log("client"))
        });
    }

    /// Creates, changes and deletes files, and pushes.
    pub fn change_files(&mut self) {
        let name = self.new_name('f');
        self.shell(&format!(
            "head -c 1500000 /dev/urandom > new && for d in expected mnt; do cp new $d/{name} \
            && echo {name} >> $d/log && ls $d/f* | head -n -8 | xargs rm -f || exit; done"
        ));
        self.run("sync ~/mnt").ok();
    }

    /// Reads all files from the backends.
    pub fn check_files(&mut self) {
        self.run("cache evict --all ~/mnt").ok();
        self.shell("diff -r expected mnt");
    }
}
