//! Daemons that a test starts one by one. They are killed at the end of the test.

use crate::binary::Binary;
use crate::process;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for the first output of a daemon.
const FIRST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(60);

/// Ports for daemons. Linux assigns ports from 32768 upwards by itself, so no connection takes one of these meanwhile.
/// The default ports of `qsfs` are outside this range too.
const TEST_PORTS: Range<u16> = 11_000..17_000;

/// A temporary directory with running daemons.
pub struct Daemons {
    binary: Binary,
    base: TempDir,
    running: Vec<(String, Child)>,
}

impl Daemons {
    /// Creates a temporary directory without daemons.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn new(binary: &Path) -> Self {
        let base = tempfile::Builder::new()
            .prefix("qsfs-hand-")
            .tempdir()
            .expect("a temporary directory can be made");
        Self {
            binary: Binary::new(binary, base.path().join("home")),
            base,
            running: Vec::new(),
        }
    }

    /// The temporary directory.
    pub fn base(&self) -> &Path {
        self.base.path()
    }

    /// A path in the directory, as text.
    ///
    /// # Panics
    /// If the path of the temporary directory is not valid UTF-8.
    pub fn path(&self, name: &str) -> String {
        let path = self.base().join(name);
        path.to_str().expect("temporary paths are text").to_owned()
    }

    /// The binary, without a cluster file.
    pub fn binary(&self) -> &Binary {
        &self.binary
    }

    /// Starts `qsfs ARGUMENTS`. Standard error is written to `NAME.log`.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(&mut self, name: &str, arguments: &[&str]) {
        self.spawn(name, arguments, Stdio::null());
    }

    /// Starts `qsfs ARGUMENTS`, and returns its standard output up to the first line that starts with `last`.
    ///
    /// # Panics
    /// If that line does not appear in time.
    pub fn start_and_hear(&mut self, name: &str, arguments: &[&str], last: &str) -> Vec<String> {
        let child = self.spawn(name, arguments, Stdio::piped());
        let output = child.stdout.take().expect("it is piped");
        let (sender, receiver) = mpsc::channel();
        let last = last.to_owned();
        std::thread::spawn(move || {
            let mut read = Vec::new();
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let done = line.starts_with(&last);
                read.push(line);
                if done {
                    let _ = sender.send(read);
                    return;
                }
            }
        });
        receiver
            .recv_timeout(FIRST_OUTPUT_TIMEOUT)
            .unwrap_or_else(|_| {
                panic!("{name} did not print the expected line: {}", self.log(name))
            })
    }

    /// Bootstraps a cluster with a metad of this name at location `ams`. Returns its address, its output, and a
    /// binary with the admin's cluster file.
    ///
    /// # Panics
    /// If the bootstrap does not complete in time.
    pub fn bootstrap(&mut self, name: &str, more: &[&str]) -> (String, Vec<String>, Binary) {
        let address = free_address();
        let file = self.path(&format!("{name}.toml"));
        let command = ["--cluster", &file, "metad", "bootstrap"];
        let data = self.path(name);
        let place = place(name, "ams", &address, &data);
        let printed = self.start_and_hear(
            name,
            &[&command[..], &place, more].concat(),
            "cluster file: ",
        );
        (address, printed, self.binary.with_cluster(file))
    }

    /// Starts a metad that joins the cluster of the token, and returns its address.
    pub fn join_metad(&mut self, name: &str, location: &str, token: &str) -> String {
        self.join("metad", name, location, token, &[])
    }

    /// Starts an agent that joins the cluster of the token, and returns its address. Each of its [disks](Self::disk)
    /// is a backend of 1 GiB.
    pub fn join_agent(
        &mut self,
        name: &str,
        location: &str,
        token: &str,
        disks: u32,
        more: &[&str],
    ) -> String {
        let backend = |number| format!("{}=1GiB", self.disk(name, number).display());
        let backends: Vec<_> = (1..=disks).map(backend).collect();
        let mut options = more.to_vec();
        options.extend(backends.iter().flat_map(|backend| ["--backend", backend]));
        self.join("agent", name, location, token, &options)
    }

    fn join(
        &mut self,
        role: &str,
        name: &str,
        location: &str,
        token: &str,
        more: &[&str],
    ) -> String {
        let address = free_address();
        let data = self.path(name);
        let place = place(name, location, &address, &data);
        self.start(name, &[&[role, "join", token][..], &place, more].concat());
        address
    }

    /// The directory of a backend that [`Self::join_agent`] creates. Numbers begin with 1.
    pub fn disk(&self, agent: &str, number: u32) -> PathBuf {
        self.base().join(format!("{agent}-disk{number}"))
    }

    /// Starts a `metad` or an `agent` again, on the data directory of this name.
    pub fn serve(&mut self, role: &str, name: &str, more: &[&str]) {
        let data = self.path(name);
        self.start(name, &[&[role, "serve", "--data", &data], more].concat());
    }

    /// Starts a standalone 0-db on the directory `data`, and returns its address.
    ///
    /// # Panics
    /// If it is not ready in time.
    pub fn serve_zdb(&mut self, name: &str, data: &str, more: &[&str]) -> String {
        const READY: &str = "ready on ";
        let data = self.path(data);
        let serve = ["zdb", "serve", "--data", &data, "--listen", "127.0.0.1:0"];
        let printed = self.start_and_hear(name, &[&serve, more].concat(), READY);
        printed.last().expect("the last line was awaited")[READY.len()..].to_owned()
    }

    fn spawn(&mut self, name: &str, arguments: &[&str], output: Stdio) -> &mut Child {
        let log = File::create(self.log_file(name)).expect("a log can be made");
        let child = self
            .binary
            .command()
            .args(arguments)
            .stdout(output)
            .stderr(log)
            .spawn()
            .expect("qsfs can be started");
        self.running.push((name.to_owned(), child));
        &mut self.running.last_mut().expect("just pushed").1
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.base().join(format!("{name}.log"))
    }

    /// The log of a daemon.
    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.log_file(name)).unwrap_or_default()
    }

    /// The pid of a daemon.
    ///
    /// # Panics
    /// If no such daemon was started.
    pub fn pid(&self, name: &str) -> i32 {
        let found = self.running.iter().find(|(known, _)| known == name);
        found.expect("it was started").1.id().cast_signed()
    }

    /// Stops a daemon with SIGTERM, and returns its exit code.
    ///
    /// # Panics
    /// If no such daemon was started, or if it does not exit in time.
    pub fn stop(&mut self, name: &str) -> Option<i32> {
        process::signal(self.pid(name), Signal::SIGTERM);
        self.wait_end(name)
    }

    /// Kills a daemon with SIGKILL.
    ///
    /// # Panics
    /// If no such daemon was started, or if it had exited before.
    #[track_caller]
    pub fn kill(&mut self, name: &str) {
        process::signal(self.pid(name), Signal::SIGKILL);
        assert_eq!(
            self.wait_end(name),
            None,
            "{name} had exited: {}",
            self.log(name)
        );
    }

    /// Waits until a daemon exits, and returns its exit code; `None` if a signal ended it.
    ///
    /// # Panics
    /// If no such daemon was started, or if it does not exit in time.
    pub fn wait_end(&mut self, name: &str) -> Option<i32> {
        let at = self.running.iter().position(|(known, _)| known == name);
        let (_, mut child) = self.running.remove(at.expect("it was started"));
        let status = crate::wait_for(&format!("{name} to end"), || {
            let status = child.try_wait().map_err(|error| error.to_string())?;
            status.ok_or_else(|| "still running".to_owned())
        });
        status.code()
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        for (name, child) in &mut self.running {
            let _ = child.kill();
            let _ = child.wait();
            if std::thread::panicking() {
                let log = fs::read_to_string(self.base.path().join(format!("{name}.log")));
                let log = log.unwrap_or_default();
                let from = log.floor_char_boundary(log.len().saturating_sub(2_000));
                eprintln!("--- {name}\n{}", &log[from..]);
            }
        }
        for (pid, _) in process::all_naming(self.base.path()) {
            process::signal(pid, Signal::SIGKILL);
        }
        for entry in fs::read_dir(self.base.path())
            .into_iter()
            .flatten()
            .flatten()
        {
            process::unmount_lazily(&entry.path());
        }
    }
}

/// The options that tell a new daemon its name, its location, its address and its data directory.
pub fn place<'a>(
    name: &'a str,
    location: &'a str,
    address: &'a str,
    data: &'a str,
) -> [&'a str; 8] {
    [
        "--name",
        name,
        "--location",
        location,
        "--listen",
        address,
        "--data",
        data,
    ]
}

/// The join tokens for this role among the lines that a command has printed.
pub fn printed_tokens(lines: impl IntoIterator<Item = impl AsRef<str>>, role: &str) -> Vec<String> {
    let prefix = format!("{role} ");
    let token = |line: &str| line.strip_prefix(&prefix).map(str::to_owned);
    lines
        .into_iter()
        .filter_map(|line| token(line.as_ref()))
        .collect()
}

/// Returns a free loopback address that no other running test has received, in this process or in another one.
///
/// # Panics
/// If there is none.
pub fn free_address() -> String {
    // A daemon binds its address some time after it was chosen, and again after each restart. The UDP port with the
    // same number marks the address as taken until this process ends.
    static CLAIMS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    for port in TEST_PORTS {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if let Ok(claim) = UdpSocket::bind(address)
            && TcpListener::bind(address).is_ok()
        {
            CLAIMS.lock().push(claim);
            return address.to_string();
        }
    }
    panic!("all ports in {TEST_PORTS:?} are taken");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_stays_claimed_and_can_be_bound() {
        let address = free_address();
        assert_ne!(free_address(), address);
        // This is how another process would find out.
        assert!(UdpSocket::bind(&address).is_err());
        assert!(TcpListener::bind(&address).is_ok());
    }
}
