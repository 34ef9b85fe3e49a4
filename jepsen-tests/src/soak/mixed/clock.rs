//! The clock of the client machines, which libfaketime moves.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

pub(super) const HOUR_SECONDS: i64 = 3_600;

/// Moves the clock of the client machines. The daemons keep the real time.
pub(super) struct ClientClock {
    /// `None` if the clock never moves.
    library: Option<PathBuf>,
    file: PathBuf,
    /// How far the clock is ahead when it is not wrong. It grows, so that hours pass quickly.
    ahead_seconds: i64,
}

/// The path of libfaketime, if it is installed.
pub(super) fn find_library() -> Option<PathBuf> {
    let platforms = fs::read_dir("/usr/lib").ok()?.flatten();
    let mut paths = platforms.map(|entry| entry.path().join("faketime/libfaketimeMT.so.1"));
    paths.find(|path| path.exists())
}

impl ClientClock {
    pub(super) fn new(library: Option<PathBuf>, file: PathBuf) -> Self {
        let clock = Self {
            library,
            file,
            ahead_seconds: 0,
        };
        clock.set_wrong_by(0);
        clock
    }

    /// Makes a command use this clock.
    pub(super) fn apply_to(&self, command: &mut Command) {
        if let Some(library) = &self.library {
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME_TIMESTAMP_FILE", &self.file)
                .env("FAKETIME_CACHE_DURATION", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
                .env("NO_FAKE_STAT", "1");
        }
    }

    pub(super) fn set_wrong_by(&self, seconds: i64) {
        let new = self.file.with_extension("new");
        fs::write(&new, format!("{:+}\n", self.ahead_seconds + seconds))
            .and_then(|()| fs::rename(&new, &self.file))
            .expect("the clock can be set");
    }

    /// Corrects the clock and moves it to the beginning of the next hour, which is returned in Unix time.
    pub(super) fn begin_next_hour(&mut self) -> i64 {
        let real = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let real = real.as_secs().cast_signed();
        let hour = ((real + self.ahead_seconds) / HOUR_SECONDS + 1) * HOUR_SECONDS;
        self.ahead_seconds = hour - real;
        self.set_wrong_by(0);
        hour
    }
}
