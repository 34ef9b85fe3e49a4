//! The harness of every cluster of real processes: a directory, named daemons with their logs, and the clean-up.
//!
//! A test can start daemons one by one. [`crate::DevCluster`], [`crate::losses::ThreeLocations`], the
//! [lab](crate::lab) and the [testbed](crate::metad::testbed) are layouts of such daemons.

use crate::binary::Binary;
use crate::process;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for the first output of a daemon.
const FIRST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(60);

/// The length of the end of each log that a failed test shows.
const LOG_END_BYTES: usize = 3_000;

/// Ports for daemons. Linux assigns ports from 32768 upwards by itself, so no connection takes one of these meanwhile.
/// The default ports of `qsfs` are outside this range too.
const TEST_PORTS: Range<u16> = 11_000..17_000;

/// A temporary directory with running daemons.
pub struct Daemons {
    binary: Binary,
    base: PathBuf,
    /// `None` if the directory belongs to the caller.
    temporary: Option<TempDir>,
    running: Mutex<Vec<(String, Child)>>,
}

impl Daemons {
    /// Creates a temporary directory without daemons.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn new(binary: &Path) -> Self {
        let temporary = tempfile::Builder::new().prefix("qsfs-test-").tempdir();
        let temporary = temporary.expect("a temporary directory can be made");
        let mut daemons = Self::at(binary, temporary.path());
        daemons.temporary = Some(temporary);
        daemons
    }

    /// Uses a directory that stays.
    pub(crate) fn at(binary: &Path, base: &Path) -> Self {
        Self {
            binary: Binary::new(binary, base.join("home")),
            base: base.to_owned(),
            temporary: None,
            running: Mutex::default(),
        }
    }

    /// The temporary directory.
    pub fn base(&self) -> &Path {
        &self.base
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
        let output = self.spawn(name, arguments, Stdio::piped());
        read_up_to(output.expect("it is piped"), last)
            .unwrap_or_else(|| panic!("{name} did not print the expected line: {}", self.log(name)))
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

    /// Starts `qsfs ARGUMENTS` with an empty log.
    fn spawn(&self, name: &str, arguments: &[&str], output: Stdio) -> Option<ChildStdout> {
        let _ = fs::remove_file(self.log_file(name));
        let mut command = self.binary.command();
        let launched = self.launch(name, |log| {
            command.args(arguments).stdout(output).stderr(log).spawn()
        });
        launched.expect("qsfs can be started")
    }

    /// Adopts the process that `start` starts with the log of this name. Returns its standard output, if that is piped.
    pub(crate) fn launch(
        &self,
        name: &str,
        start: impl FnOnce(File) -> io::Result<Child>,
    ) -> io::Result<Option<ChildStdout>> {
        let mut child = start(
            File::options()
                .create(true)
                .append(true)
                .open(self.log_file(name))?,
        )?;
        let output = child.stdout.take();
        self.running.lock().push((name.to_owned(), child));
        Ok(output)
    }

    fn with_child<T>(&self, name: &str, look: impl FnOnce(&mut Child) -> T) -> Option<T> {
        let mut running = self.running.lock();
        let (_, child) = running.iter_mut().find(|(known, _)| known == name)?;
        Some(look(child))
    }

    /// Returns `None` unless the daemon has exited.
    pub(crate) fn exit_status(&self, name: &str) -> Option<ExitStatus> {
        self.with_child(name, |child| child.try_wait().ok()?)?
    }

    /// Sends a signal to a daemon, and returns whether there is one.
    pub(crate) fn signal(&self, name: &str, signal: Signal) -> bool {
        let sent = self.with_child(name, |child| {
            // The id of a process that has exited may belong to another process by now.
            if matches!(child.try_wait(), Ok(None)) {
                process::signal(child.id().cast_signed(), signal);
            }
        });
        sent.is_some()
    }

    /// Kills and forgets the daemons whose names begin with `prefix`. They may have exited already.
    pub(crate) fn kill_all(&self, prefix: &str) {
        let mut running = self.running.lock();
        for (_, mut child) in running.extract_if(.., |(name, _)| name.starts_with(prefix)) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub(crate) fn log_file(&self, name: &str) -> PathBuf {
        self.base().join(format!("{name}.log"))
    }

    /// The logs of all daemons that were ever started, by their names.
    pub(crate) fn logs(&self) -> BTreeMap<String, String> {
        let entries = fs::read_dir(self.base()).into_iter().flatten();
        let logs = entries.flatten().filter_map(|entry| {
            let name = entry.file_name().to_str()?.strip_suffix(".log")?.to_owned();
            Some((name, fs::read_to_string(entry.path()).ok()?))
        });
        logs.collect()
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
        let pid = self.with_child(name, |child| child.id().cast_signed());
        pid.expect("it was started")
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
        let pid = self.pid(name);
        let status = crate::wait_for(&format!("{name} to end"), || {
            self.exit_status(name).ok_or("still running")
        });
        self.running
            .lock()
            .retain(|(_, child)| child.id().cast_signed() != pid);
        status.code()
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        self.kill_all("");
        let Some(temporary) = self.temporary.take() else {
            return;
        };
        if std::thread::panicking() {
            for (name, log) in self.logs() {
                eprintln!("--- {name}\n{}", end_of(&log));
            }
        }
        // The directory is unique to this test, so these are its processes.
        for (pid, _) in process::all_naming(self.base()) {
            process::signal(pid, Signal::SIGKILL);
        }
        for entry in fs::read_dir(self.base()).into_iter().flatten().flatten() {
            process::unmount_lazily(&entry.path());
            // The mount of a home makes its directory immutable, which would keep it from being removed.
            if entry.file_type().is_ok_and(|kind| kind.is_dir())
                && let Ok(dir) = File::open(entry.path())
                && let Ok(flags) = rustix::fs::ioctl_getflags(&dir)
            {
                let _ = rustix::fs::ioctl_setflags(&dir, flags - rustix::fs::IFlags::IMMUTABLE);
            }
        }
        // The directory may be a filesystem in memory, of which only the logs are kept.
        let logs = process::is_mounted(self.base()).then(|| self.logs());
        process::unmount_lazily(self.base());
        if std::env::var_os("QSFS_TEST_KEEP").is_some() {
            for (name, log) in logs.unwrap_or_default() {
                let _ = fs::write(self.log_file(&name), log);
            }
            eprintln!("kept: {}", temporary.keep().display());
        }
    }
}

/// Returns the part of a log that a failed test shows.
pub(crate) fn end_of(log: &str) -> &str {
    &log[log.floor_char_boundary(log.len().saturating_sub(LOG_END_BYTES))..]
}

/// Returns the output of a daemon up to the first line that starts with `last`, or `None` if that is overdue.
pub(crate) fn read_up_to(output: ChildStdout, last: &str) -> Option<Vec<String>> {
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
    receiver.recv_timeout(FIRST_OUTPUT_TIMEOUT).ok()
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
