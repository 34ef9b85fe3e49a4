//! Runs the `qsfs` binary like a user or a script, always with a deadline.

use crate::wait::{wait_for, wait_for_success};
use qsfs_proto::status::Status;
use std::ffi::OsStr;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// Maximum run time of a command in a test. A command that exceeds it hangs, which is a bug.
pub const COMMAND_DEADLINE: Duration = Duration::from_secs(120);

#[doc(hidden)]
pub use crate::compat::binary::*;

/// Returns the program that a benchmark measures: `$QSFS_BENCH_PROGRAM`, or else the one that was built with it.
#[doc(hidden)]
pub fn measured_program(built: &str) -> PathBuf {
    std::env::var_os("QSFS_BENCH_PROGRAM").map_or(built.into(), PathBuf::from)
}

/// Result of a finished command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// Command line, for error messages.
    pub command: String,
    /// Exit code; -1 if a signal ended the process.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Returns itself if the command succeeded.
    ///
    /// # Panics
    /// With the output of the command if it failed.
    #[track_caller]
    pub fn ok(self) -> Self {
        self.code_is(0)
    }

    /// Returns itself if the exit code is `code`.
    ///
    /// # Panics
    /// With the output of the command if it is not.
    #[track_caller]
    pub fn code_is(self, code: i32) -> Self {
        assert!(
            self.code == code,
            "`{}` ended with {} instead of {code}\nstdout: {}\nstderr: {}",
            self.command,
            self.code,
            self.stdout,
            self.stderr
        );
        self
    }

    /// Returns itself if the command failed and its standard error contains all `words`, ignoring case.
    ///
    /// # Panics
    /// With the output of the command otherwise.
    #[track_caller]
    pub fn fails_naming(self, words: &[&str]) -> Self {
        assert!(
            self.code > 0,
            "`{}` should have failed, it ended with {}: {}{}",
            self.command,
            self.code,
            self.stdout,
            self.stderr
        );
        let stderr = self.stderr.to_lowercase();
        for word in words {
            assert!(
                stderr.contains(&word.to_lowercase()),
                "`{}` failed without naming {word:?}: {}",
                self.command,
                self.stderr
            );
        }
        self
    }
}

/// The binary under test, and the cluster file for its commands.
#[derive(Debug, Clone)]
pub struct Binary {
    path: PathBuf,
    cluster: Option<PathBuf>,
    home: PathBuf,
}

impl Binary {
    /// The binary at `path`. `home` becomes `$HOME`, so that tests neither read nor change a user's
    /// configuration.
    pub fn new(path: impl Into<PathBuf>, home: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            cluster: None,
            home: home.into(),
        }
    }

    /// The same binary with `QSFS_CLUSTER` set to `file`.
    #[must_use]
    pub fn with_cluster(&self, file: impl Into<PathBuf>) -> Self {
        Self {
            cluster: Some(file.into()),
            ..self.clone()
        }
    }

    /// The path of the program.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A command to which arguments can be added.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command
            .env("HOME", &self.home)
            .env("NO_COLOR", "1")
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("QSFS_CLUSTER")
            .stdin(Stdio::null());
        if let Some(file) = &self.cluster {
            command.env("QSFS_CLUSTER", file);
        }
        command
    }

    /// Runs the binary with these arguments, within [`COMMAND_DEADLINE`].
    pub fn run<I, S>(&self, arguments: I) -> CommandOutput
    where
        I: IntoIterator<Item = S>,
        S: AsRef<OsStr>,
    {
        let mut command = self.command();
        command.args(arguments);
        run_within(&mut command, COMMAND_DEADLINE)
    }

    /// Runs `qsfs status --json`, and parses its output.
    pub fn status(&self) -> Result<Status, String> {
        let output = self.run(["status", "--json"]);
        serde_json::from_str(&output.stdout)
            .map_err(|error| format!("no status ({error}): {output:?}"))
    }

    /// Waits for a status that meets the condition, and returns it.
    #[track_caller]
    pub fn wait_status(&self, what: &str, condition: impl Fn(&Status) -> bool) -> Status {
        wait_for(what, || match self.status()? {
            status if condition(&status) => Ok(status),
            status => Err(format!("{status:?}")),
        })
    }

    /// Waits until the metadata nodes have a leader that answers.
    #[track_caller]
    pub fn wait_for_leader(&self) {
        wait_for_success("a leader", || self.run(["token", "list"]));
    }

    /// Creates a join token for this role, as soon as there is a leader.
    #[track_caller]
    pub fn create_token(&self, role: &str) -> String {
        let output = wait_for_success("a token", || self.run(["token", "create", "--role", role]));
        output.stdout.trim().to_owned()
    }
}

/// Runs a command and captures its output. Kills it at the deadline.
///
/// # Panics
/// If it cannot be started or does not end in time.
pub fn run_within(command: &mut Command, deadline: Duration) -> CommandOutput {
    let line = describe(command);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .unwrap_or_else(|error| panic!("cannot start `{line}`: {error}"));
    let stdout = drain(child.stdout.take());
    let stderr = drain(child.stderr.take());
    let end = Instant::now() + deadline;
    let status = loop {
        match child.try_wait().expect("own child can be waited for") {
            Some(status) => break status,
            None if Instant::now() >= end => {
                let _ = child.kill();
                let _ = child.wait();
                panic!(
                    "`{line}` did not end within {deadline:?}\nstdout: {}\nstderr: {}",
                    stdout.join().unwrap_or_default(),
                    stderr.join().unwrap_or_default()
                );
            }
            None => sleep(Duration::from_millis(10)),
        }
    };
    CommandOutput {
        command: line,
        code: code(status),
        stdout: stdout.join().unwrap_or_default(),
        stderr: stderr.join().unwrap_or_default(),
    }
}

/// Runs a tool of the system (`cp`, `git`, `sqlite3`) in `dir`, within [`COMMAND_DEADLINE`].
pub fn tool(dir: &Path, program: &str, arguments: &[&str]) -> CommandOutput {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .current_dir(dir)
        .stdin(Stdio::null());
    run_within(&mut command, COMMAND_DEADLINE)
}

/// Splits a command line at white space, and replaces `~` with `base`.
pub(crate) fn words(line: &str, base: &Path) -> Vec<String> {
    let base = base.to_string_lossy();
    line.split_whitespace()
        .map(|word| word.replace('~', &base))
        .collect()
}

fn code(status: ExitStatus) -> i32 {
    status.code().unwrap_or(-1)
}

fn drain(pipe: Option<impl Read + Send + 'static>) -> thread::JoinHandle<String> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            let _ = pipe.read_to_end(&mut bytes);
        }
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

fn describe(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for argument in command.get_args() {
        line.push(' ');
        line.push_str(&argument.to_string_lossy());
    }
    line
}
