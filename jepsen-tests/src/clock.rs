//! The clock of some machines, which libfaketime moves.

use crate::DevCluster;
use crate::binary::{COMMAND_DEADLINE, run_within};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

/// The seconds of an hour.
pub const HOUR_SECONDS: i64 = 3_600;

/// Moves the time of day of the processes to which it is applied.
#[derive(Debug)]
pub struct FakeClock {
    /// `None` if the clock never moves.
    library: Option<PathBuf>,
    file: PathBuf,
    /// How far the clock is ahead when it is not wrong. It grows, so that hours pass quickly.
    ahead_seconds: i64,
}

/// The path of libfaketime, if it is installed.
pub fn find_library() -> Option<PathBuf> {
    let platforms = fs::read_dir("/usr/lib").ok()?.flatten();
    let mut paths = platforms.map(|entry| entry.path().join("faketime/libfaketimeMT.so.1"));
    paths.find(|path| path.exists())
}

impl FakeClock {
    /// Creates a clock that is right, and keeps its error in `file`.
    pub fn new(library: Option<PathBuf>, file: PathBuf) -> Self {
        let clock = Self {
            library,
            file,
            ahead_seconds: 0,
        };
        clock.set_wrong_by(0);
        clock
    }

    /// Makes a command use this clock.
    pub fn apply_to(&self, command: &mut Command) {
        if let Some(library) = &self.library {
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME_TIMESTAMP_FILE", &self.file)
                .env("FAKETIME_CACHE_DURATION", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
                .env("NO_FAKE_STAT", "1");
        }
    }

    /// Starts a process of a dev cluster again, with this clock.
    pub fn apply_to_daemon(&self, cluster: &DevCluster, name: &str) {
        cluster.kill(&[name]);
        let mut command = cluster.binary().command();
        self.apply_to(
            command
                .args(["dev", "start", name, "--data-dir"])
                .arg(cluster.data()),
        );
        run_within(&mut command, COMMAND_DEADLINE).ok();
    }

    /// Sets the error of the clock. Processes notice it within a second.
    pub fn set_wrong_by(&self, seconds: i64) {
        let new = self.file.with_extension("new");
        fs::write(&new, format!("{:+}\n", self.ahead_seconds + seconds))
            .and_then(|()| fs::rename(&new, &self.file))
            .expect("the clock can be set");
    }

    /// Corrects the clock and moves it to the beginning of the next hour, which is returned in Unix time.
    pub fn begin_next_hour(&mut self) -> i64 {
        let real = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let real = real.as_secs().cast_signed();
        let hour = ((real + self.ahead_seconds) / HOUR_SECONDS + 1) * HOUR_SECONDS;
        self.ahead_seconds = hour - real;
        self.set_wrong_by(0);
        hour
    }
}
