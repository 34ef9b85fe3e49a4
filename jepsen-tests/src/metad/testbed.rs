//! Real metad processes in their own network namespaces, and the faults that can be applied to them.
//!
//! ```text
//!  a namespace of all kinds for the whole run (unshare): network, mounts, processes
//!    bridge 10.77.0.254, here runs the harness
//!      ├── veth ── namespace m1 10.77.0.11 ── `qsfs metad serve`, its disk: a small file system of its own
//!      ├── veth ── namespace m2 …
//!      └── veth ── namespace c1 10.77.0.101 ── a client thread
//! ```
//!
//! Nothing is visible outside, and nothing outlives the first process of the run, no matter how it ends: all
//! processes end with it, and all namespaces, mounts and addresses with them. Only the work directory remains,
//! which the caller deletes.

use super::plan::Fault;
use crate::daemons::{Daemons, end_of, read_up_to};
use crate::wait::poll;
use anyhow::{Context as _, bail};
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::metad_testbed::*;

/// Maximum number of nodes.
pub const NODES_MAX: usize = 5;
/// Size of the disk of a node in MiB: more than a node uses plus the 256 MiB below which it reports a nearly
/// full disk.
const DISK_MIB: u32 = 768;
/// Time limit for the exit of a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);
const PORT: u16 = 7400;

/// Type of the disks of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disk {
    /// Memory, where a sync costs nothing.
    Tmpfs,
    /// ext4 in a file of the work directory, where a sync reaches the real disk.
    Loop,
}

/// A node of the testbed.
pub struct TestbedNode {
    /// Name of the node and of its namespace.
    pub name: String,
    number: usize,
    /// Whether the node was started and should be running.
    expected: bool,
}

/// A network with nodes and clients.
pub struct Testbed {
    daemons: Daemons,
    disk: Disk,
    nodes: Vec<TestbedNode>,
    clients: usize,
}

/// Runs a tool and returns its output.
fn tool(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        bail!(
            "{program} {} failed: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn ip(line: &str) -> anyhow::Result<()> {
    tool("ip", &line.split(' ').collect::<Vec<_>>()).map(drop)
}

impl Testbed {
    /// Creates namespaces, links and disks, but starts no process. Must run in a sandbox (see the module).
    pub fn new(work: &Path, binary: &Path, clients: usize, disk: Disk) -> anyhow::Result<Self> {
        fs::create_dir_all("/run/netns")?;
        tool("mount", &["-t", "tmpfs", "netns", "/run/netns"])?;
        ip("link set lo up")?;
        ip("link add name hub type bridge")?;
        ip("addr add 10.77.0.254/24 dev hub")?;
        ip("link set hub up")?;
        let mut testbed = Self {
            daemons: Daemons::at(binary, work),
            disk,
            nodes: Vec::new(),
            clients,
        };
        for number in 0..NODES_MAX {
            let name = format!("m{}", number + 1);
            add_namespace(&name, &host(number))?;
            testbed.nodes.push(TestbedNode {
                name,
                number,
                expected: false,
            });
            testbed.make_disk(number)?;
        }
        for number in 0..clients {
            add_namespace(&format!("c{number}"), &client_host(number))?;
        }
        Ok(testbed)
    }

    fn make_disk(&self, number: usize) -> anyhow::Result<()> {
        let at = self.disk_of(number);
        fs::create_dir_all(&at)?;
        let at = at.to_string_lossy().into_owned();
        match self.disk {
            Disk::Tmpfs => {
                let size = format!("size={DISK_MIB}m");
                tool("mount", &["-t", "tmpfs", "-o", &size, "disk", &at])?;
            }
            Disk::Loop => {
                let image = format!("{at}.img");
                File::create(&image)?.set_len(u64::from(DISK_MIB) << 20)?;
                tool("mkfs.ext4", &["-q", "-m", "0", &image])?;
                tool("mount", &["-o", "loop", &image, &at])?;
            }
        }
        Ok(())
    }

    fn disk_of(&self, number: usize) -> PathBuf {
        self.daemons.base().join(format!("disk{}", number + 1))
    }

    /// Data directory of a node.
    pub fn data(&self, number: usize) -> PathBuf {
        self.disk_of(number).join("data")
    }

    /// Address on which a node listens.
    pub fn address(&self, number: usize) -> String {
        format!("{}:{PORT}", host(number))
    }

    /// Cluster file written by the bootstrap.
    pub fn cluster_file(&self) -> PathBuf {
        self.daemons.base().join("cluster.toml")
    }

    /// Number of the node at an address.
    pub fn at(&self, address: &str) -> Option<usize> {
        (0..NODES_MAX).find(|number| self.address(*number) == address)
    }

    /// Nodes that were started and not stopped on purpose.
    pub fn expected(&self) -> Vec<usize> {
        let expected = self.nodes.iter().filter(|node| node.expected);
        expected.map(|node| node.number).collect()
    }

    /// Name of a node.
    pub fn name(&self, number: usize) -> &str {
        &self.nodes[number].name
    }

    /// Bootstraps the cluster with node 0, and returns its join tokens for metadata nodes.
    pub fn bootstrap(&mut self, lease_ttl: Duration) -> anyhow::Result<Vec<String>> {
        let lease = format!("{}ms", lease_ttl.as_millis());
        let file = self.cluster_file().to_string_lossy().into_owned();
        // No agent sends heartbeats for the backends of the workload, so they must not count as down.
        let settings = [
            "--lease-ttl",
            &lease,
            "--down-after",
            "30d",
            "--lost-after",
            "60d",
        ];
        let mut arguments = vec!["--cluster", &file, "metad", "bootstrap"];
        arguments.extend(settings);
        let printed = self.spawn(0, &arguments, true, Some("cluster file: "))?;
        let tokens = printed
            .iter()
            .filter_map(|line| line.strip_prefix("metad "));
        Ok(tokens.map(str::to_owned).collect())
    }

    /// Starts a node that joins with a token.
    pub fn join(&mut self, number: usize, token: &str) -> anyhow::Result<()> {
        self.spawn(number, &["metad", "join", token], true, None)
            .map(drop)
    }

    /// Starts a node that has joined before.
    pub fn serve(&mut self, number: usize) -> anyhow::Result<()> {
        self.spawn(number, &["metad", "serve"], false, None)
            .map(drop)
    }

    fn spawn(
        &mut self,
        number: usize,
        arguments: &[&str],
        named: bool,
        until: Option<&str>,
    ) -> anyhow::Result<Vec<String>> {
        let mut command = self.command(&["ip", "netns", "exec", self.name(number)]);
        command.arg(self.daemons.binary().path()).args(arguments);
        command.arg("--data").arg(self.data(number));
        if named {
            command.args(["--name", self.name(number)]);
            command.args(["--location", &format!("loc{}", number + 1)]);
            command.args(["--listen", &self.address(number)]);
        }
        command.stdout(match until {
            Some(_) => Stdio::piped(),
            None => Stdio::null(),
        });
        let name = &self.nodes[number].name;
        self.daemons.kill_all(name);
        let output = self.daemons.launch(name, |log| command.stderr(log).spawn());
        let output = output.context("cannot start a metad")?;
        self.nodes[number].expected = true;
        let (Some(until), Some(output)) = (until, output) else {
            return Ok(Vec::new());
        };
        read_up_to(output, until)
            .with_context(|| format!("the first metad did not start: {}", self.log_end(number)))
    }

    fn command(&self, line: &[&str]) -> Command {
        let mut command = Command::new(line[0]);
        command
            .args(&line[1..])
            .env("HOME", self.daemons.base())
            .env("NO_COLOR", "1")
            .env_remove("QSFS_CLUSTER")
            .env_remove("XDG_CONFIG_HOME")
            .stdin(Stdio::null());
        command
    }

    /// Runs `qsfs ARGUMENTS` with the admin's cluster file, and returns its exit code and output.
    pub fn qsfs(&self, arguments: &[&str]) -> anyhow::Result<(i32, String)> {
        let mut command = self.command(&["timeout", "45"]);
        let output = command
            .arg(self.daemons.binary().path())
            .arg("--cluster")
            .arg(self.cluster_file())
            .args(arguments)
            .output()
            .context("cannot run qsfs")?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned()
            + &String::from_utf8_lossy(&output.stderr);
        Ok((output.status.code().unwrap_or(-1), text))
    }

    fn log_file(&self, number: usize) -> PathBuf {
        self.daemons.log_file(self.name(number))
    }

    /// Last part of the log of a node.
    pub fn log_end(&self, number: usize) -> String {
        end_of(&self.daemons.log(self.name(number))).to_owned()
    }

    /// Size of the log of a node.
    pub fn log_bytes(&self, number: usize) -> usize {
        fs::read(self.log_file(number)).map_or(0, |log| log.len())
    }

    /// Log of a node after the first `bytes` bytes.
    pub fn log_from(&self, number: usize, bytes: usize) -> String {
        let log = fs::read(self.log_file(number)).unwrap_or_default();
        String::from_utf8_lossy(log.get(bytes..).unwrap_or_default()).into_owned()
    }

    /// Copies the logs of all nodes.
    pub fn save_logs(&self, to: &Path) -> anyhow::Result<()> {
        for number in 0..NODES_MAX {
            let from = self.log_file(number);
            if from.exists() {
                fs::copy(&from, to.join(format!("m{}.log", number + 1)))?;
            }
        }
        Ok(())
    }

    fn signal(&self, number: usize, signal: Signal) {
        self.daemons.signal(self.name(number), signal);
    }

    /// SIGSTOP.
    pub fn pause(&self, number: usize) {
        self.signal(number, Signal::SIGSTOP);
    }

    /// SIGCONT.
    pub fn resume(&self, number: usize) {
        self.signal(number, Signal::SIGCONT);
    }

    /// Kills a node with SIGKILL, and waits until it has exited.
    pub fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        self.nodes[number].expected = false;
        self.daemons.kill_all(self.name(number));
        Ok(())
    }

    /// Stops several nodes at the same time with SIGTERM, and waits until they have exited.
    pub fn stop(&mut self, numbers: &[usize]) -> anyhow::Result<()> {
        // Pause all nodes first, so that none of them notices that another has stopped.
        for number in numbers {
            self.pause(*number);
        }
        for number in numbers {
            self.signal(*number, Signal::SIGTERM);
        }
        for number in numbers {
            self.resume(*number);
        }
        for number in numbers {
            let name = self.name(*number);
            let has_exited = || self.daemons.exit_status(name).ok_or(());
            let is_overdue = self.nodes[*number].expected
                && poll(NODE_TIMEOUT, Duration::from_millis(10), has_exited).is_err();
            self.kill(*number)?;
            if is_overdue {
                bail!(
                    "{} did not exit: {}",
                    self.name(*number),
                    self.log_end(*number)
                );
            }
        }
        Ok(())
    }

    /// Nodes that should be running but have exited, with their exit status.
    pub fn dead(&mut self) -> anyhow::Result<Vec<(usize, String)>> {
        let exited = |node: &TestbedNode| {
            Some((
                node.number,
                self.daemons.exit_status(&node.name)?.to_string(),
            ))
        };
        Ok(self.nodes.iter().filter_map(exited).collect())
    }

    /// Fills the disk of a node completely. Can be repeated if space was freed meanwhile.
    pub fn fill(&self, number: usize) -> anyhow::Result<()> {
        let mut ballast = File::options()
            .create(true)
            .append(true)
            .open(self.disk_of(number).join("ballast"))?;
        // Allocate most of it without writing, which would take a while on a real disk.
        const PART: i64 = 1 << 20;
        let mut end = i64::try_from(ballast.metadata()?.len())?;
        while fallocate(&ballast, FallocateFlags::empty(), end, PART).is_ok() {
            end += PART;
        }
        for size in [1 << 20, 4096, 1] {
            let block = vec![0u8; size];
            while ballast.write_all(&block).is_ok() {}
        }
        Ok(())
    }

    /// Frees the space again.
    pub fn free(&self, number: usize) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.disk_of(number).join("ballast"))?)
    }

    /// Deletes all data of a node, as if its disk was lost. The node must not be running.
    pub fn wipe(&self, number: usize) -> anyhow::Result<()> {
        Ok(fs::remove_dir_all(self.data(number))?)
    }

    /// Drops the packets that a network fault drops. Replaces the rules of an earlier fault.
    pub fn cut(&self, fault: Fault, of: usize, others: &[usize]) -> anyhow::Result<()> {
        let hosts = |numbers: &[usize]| numbers.iter().map(|n| host(*n)).collect::<Vec<_>>();
        match fault {
            Fault::Alone(_) => {
                self.drop_packets(of, &hosts(others))?;
                self.drop_packets_at_each(others, of)
            }
            Fault::Deaf(_) => self.drop_packets(of, &hosts(others)),
            Fault::Mute(_) => self.drop_packets_at_each(others, of),
            Fault::Bridge => match others {
                [other, ..] => {
                    self.drop_packets(of, &hosts(&[*other]))?;
                    self.drop_packets_at_each(&[*other], of)
                }
                [] => Ok(()),
            },
            Fault::Unreached(_) => {
                let half: Vec<_> = (0..self.clients).step_by(2).map(client_host).collect();
                self.drop_packets(of, &half)
            }
            _ => Ok(()),
        }
    }

    fn drop_packets_at_each(&self, numbers: &[usize], of: usize) -> anyhow::Result<()> {
        for number in numbers {
            self.drop_packets(*number, &[host(of)])?;
        }
        Ok(())
    }

    /// Drops all packets from these hosts to a node.
    fn drop_packets(&self, number: usize, from: &[String]) -> anyhow::Result<()> {
        let rules = format!(
            "flush ruleset\ntable inet faults {{\n chain arriving {{\n  type filter hook input priority 0\n  \
             ip saddr {{ {} }} drop\n }}\n}}\n",
            from.join(", ")
        );
        self.nft(number, &rules)
    }

    /// Stops dropping packets.
    pub fn reconnect(&self) -> anyhow::Result<()> {
        (0..NODES_MAX).try_for_each(|number| self.nft(number, "flush ruleset\n"))
    }

    fn nft(&self, number: usize, rules: &str) -> anyhow::Result<()> {
        let mut child = Command::new("ip")
            .args(["netns", "exec", self.name(number), "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .context("cannot run nft")?;
        let mut input = child.stdin.take().context("it is piped")?;
        input.write_all(rules.as_bytes())?;
        drop(input);
        if !child.wait()?.success() {
            bail!("nft refused:\n{rules}");
        }
        Ok(())
    }
}

fn host(number: usize) -> String {
    format!("10.77.0.{}", 11 + number)
}

fn client_host(number: usize) -> String {
    format!("10.77.0.{}", 101 + number)
}

/// Creates a network namespace with a link to the bridge.
fn add_namespace(name: &str, address: &str) -> anyhow::Result<()> {
    ip(&format!("netns add {name}"))?;
    ip(&format!(
        "link add {name} type veth peer name eth0 netns {name}"
    ))?;
    ip(&format!("link set {name} master hub up"))?;
    ip(&format!("-n {name} addr add {address}/24 dev eth0"))?;
    ip(&format!("-n {name} link set eth0 up"))?;
    ip(&format!("-n {name} link set lo up"))
}

/// Moves the calling thread into the network namespace of a client. New sockets of the thread belong to it.
pub fn enter_client(number: usize) -> anyhow::Result<()> {
    let path = format!("/run/netns/c{number}");
    let file = File::open(&path).with_context(|| format!("cannot open {path}"))?;
    setns(file, CloneFlags::CLONE_NEWNET).with_context(|| format!("cannot enter {path}"))
}
