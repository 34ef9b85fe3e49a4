//! Common parts of long-running processes: logging to standard error, and reporting to the parent process that
//! the start succeeded.

pub(crate) mod log_file;
mod log_filter;

use crate::cli::{Cli, QsfsCommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use qsfs_proto::ErrorKind;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{BufRead, BufReader, IsTerminal, Read, Write};
use std::path::Path;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// Raises the limit of open files to the maximum, because every datafile needs a descriptor and the number of datafiles
/// is not limited. Warns if the limit stays low.
pub(crate) fn raise_open_file_limit(connections: u64) {
    // The additional descriptors are for datafiles and the runtime.
    let wanted = connections + 4096;
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return;
    };
    let raised = soft >= hard || setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok();
    let limit = if raised { hard } else { soft };
    if limit < wanted {
        tracing::warn!(
            limit,
            wanted,
            "the limit of open files is low: connections may be refused and datafiles may fail to open; raise it \
             with `ulimit -n`"
        );
    }
}

/// Says how to run a node that was just set up. `role` is `metad` or `agent`.
pub(crate) fn print_how_to_start(role: &str, data: &Path) -> anyhow::Result<()> {
    let by_hand = format!("qsfs {role} serve --data {}", data.display());
    crate::output::print(&if data == Path::new("/var/lib/qsfs").join(role) {
        format!(
            "this node is set up; start it: systemctl enable --now qsfs-{role}\nor without systemd: {by_hand}\n"
        )
    } else {
        format!("this node is set up; start it: {by_hand}\n")
    })
}

/// Result of starting a process in the background. The child writes it as one line of JSON to its standard
/// output.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StartReport {
    /// The process is running.
    Ready,
    /// The process failed to start.
    Failed {
        /// Exit code.
        code: u8,
        /// Error text.
        error: String,
    },
}

impl StartReport {
    /// Error text if the child exited without sending a report.
    pub(crate) const NO_REPORT: &str = "it exited without reporting why";

    /// Sends the report to the parent process. Must be called once.
    pub(crate) fn send(&self) {
        let mut line = serde_json::to_string(self).expect("plain data");
        line.push('\n');
        // The parent may have exited; the daemon continues.
        let mut out = std::io::stdout().lock();
        let _ = out.write_all(line.as_bytes()).and_then(|()| out.flush());
    }

    /// Waits for the report of the child. If its output ends without one, the start has failed.
    pub(crate) fn receive(output: impl Read) -> Self {
        let mut line = String::new();
        let read = BufReader::new(output).read_line(&mut line);
        match read.map(|_| serde_json::from_str(&line)) {
            Ok(Ok(report)) => report,
            _ => Self::Failed {
                code: ErrorKind::Other.exit_code(),
                error: Self::NO_REPORT.to_owned(),
            },
        }
    }
}

/// Logs to standard error. The filter is `RUST_LOG`, else `--log-level`, else `info` for daemons and `warn` for
/// commands.
pub(crate) fn log_to_stderr(arguments: &Cli) {
    let default = match arguments.command {
        // The libraries report a full target as a failure of the hardware. The command says what has happened.
        QsfsCommand::Extract(_) => "warn,fjall=off,lsm_tree=off,qsfs_fs=off",
        _ => log_filter::default(arguments.command.is_daemon()),
    };
    let given = arguments.log_level.as_deref();
    // It is not refused, because a service that has it must still start.
    let misspelled = given.filter(|given| log_filter::is_misspelled(given));
    let with_module = misspelled.map(|module| format!("{default},{module}"));
    let default = with_module.as_deref().or(given).unwrap_or(default);
    let variable = std::env::var(EnvFilter::DEFAULT_ENV).ok();
    let filter = variable
        .and_then(|filter| {
            EnvFilter::builder()
                .parse(log_filter::with_libraries(&filter))
                .ok()
        })
        .unwrap_or_else(|| EnvFilter::new(log_filter::with_libraries(default)));
    // s3s logs every refused request as an error, and at lower levels the signatures with which requests can be made.
    let filter = filter.add_directive("s3s=off".parse().expect("the directive is valid"));
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    log_file::find();
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(|| log_file::LogWriter)
        .with_ansi(colours);
    tracing_subscriber::registry()
        .with(filter)
        .with(ReadTimeoutFilter)
        .with(lines)
        .init();
    if let Some(word) = misspelled {
        tracing::warn!(
            "--log-level {word} is taken for the name of a module; the levels are error, warn, info, debug and trace"
        );
    }
}

/// Hides one message of openraft, which is logged for every read and every voter that did not confirm the leader in
/// time. metad logs refused reads itself, with the reason and at a limited rate.
#[derive(Debug, Clone, Copy)]
struct ReadTimeoutFilter;

impl ReadTimeoutFilter {
    const TARGET: &str = "openraft::core::raft_core";
    const TEXT: &str = "timeout while confirming leadership for read request";

    fn may_match(metadata: &Metadata<'_>) -> bool {
        metadata.target() == Self::TARGET && *metadata.level() == Level::ERROR
    }
}

impl<S: Subscriber> Layer<S> for ReadTimeoutFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if !Self::may_match(event.metadata()) {
            return true;
        }
        let mut text = EventMessage::default();
        event.record(&mut text);
        text.0 != Self::TEXT
    }
}

/// Message text of an event.
#[derive(Default)]
struct EventMessage(String);

impl Visit for EventMessage {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }
}

/// Closes all descriptors but the standard three in the programs that this process starts. A daemon would otherwise
/// keep the files that the user's shell has open, and with them their filesystems busy.
pub(crate) fn keep_descriptors_from_children() {
    let entries = std::fs::read_dir("/proc/self/fd")
        .into_iter()
        .flatten()
        .flatten();
    let descriptors = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    for descriptor in descriptors.filter(|descriptor| *descriptor > 2) {
        #[expect(
            unsafe_code,
            reason = "no value of this program owns an inherited descriptor"
        )]
        // SAFETY: the call only sets a flag, and fails if the descriptor is not open.
        unsafe {
            nix::libc::fcntl(descriptor, nix::libc::F_SETFD, nix::libc::FD_CLOEXEC);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("no writer panics").write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn only_read_timeouts_of_openraft_are_hidden() {
        let written = Buffer::default();
        let to = written.clone();
        let lines = tracing_subscriber::fmt::layer()
            .with_writer(move || to.clone())
            .with_ansi(false);
        let subscriber = tracing_subscriber::registry()
            .with(EnvFilter::new("info"))
            .with(ReadTimeoutFilter)
            .with(lines);
        tracing::subscriber::with_default(subscriber, || {
            const TARGET: &str = "openraft::core::raft_core";
            const TEXT: &str = "timeout while confirming leadership for read request";
            for (target, error) in [(1, "the first"), (2, "the second")] {
                tracing::error!(target: TARGET, target, error, "{TEXT}");
            }
            tracing::error!(target: TARGET, target = 3, error = "third", "while requesting vote");
            tracing::error!(target: TARGET, error = TEXT, "fourth");
            tracing::warn!(target: TARGET, "{TEXT}, fifth");
            tracing::error!(target: "openraft::replication", "sixth: {TEXT}");
            tracing::error!("{TEXT}: ours");
            tracing::debug!(target: TARGET, "nobody asked for it");
        });
        let text = String::from_utf8(written.0.lock().expect("it ended").clone()).expect("text");
        let expected = ["third", "fourth", "fifth", "sixth", "ours"];
        assert_eq!(text.lines().count(), expected.len(), "{text}");
        for (line, word) in text.lines().zip(expected) {
            assert!(line.contains(word), "{line} is not of {word}");
        }
    }
}
