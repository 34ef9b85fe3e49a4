//! Signals that stop a daemon: SIGTERM, SIGINT, and SIGHUP when its terminal is closed. Without a terminal,
//! SIGHUP reopens the log file.

use crate::daemon::log_file;
use anyhow::Context as _;
use std::io::IsTerminal as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Receives the signals that stop a process.
pub(crate) struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
    /// Whether standard error is a terminal, so that SIGHUP means that it was closed. Checked at startup,
    /// because a closed terminal is no longer recognised as one.
    on_terminal: bool,
}

impl ShutdownSignals {
    /// Starts listening. These signals no longer kill the process.
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("listening for signals");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hang_up: listen(SignalKind::hangup())?,
            on_terminal: std::io::stderr().is_terminal(),
        })
    }

    /// Waits for the next signal to stop. A SIGHUP without a terminal reopens the log file instead.
    pub(crate) async fn next(&mut self) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = self.hang_up.recv() => {
                    if self.on_terminal {
                        return;
                    }
                    log_file::reopen();
                }
            }
        }
    }
}

/// Returns a token that is cancelled at the first signal to stop.
pub(crate) fn token() -> anyhow::Result<CancellationToken> {
    let token = CancellationToken::new();
    let mut signals = ShutdownSignals::listen()?;
    let cancelled = token.clone();
    tokio::spawn(async move {
        signals.next().await;
        tracing::info!("received a signal to stop");
        cancelled.cancel();
    });
    Ok(token)
}

/// Cancels the returned token at the first signal, and `end_at_once`, which stops the last push, at the second.
pub(crate) fn stop_on_signals(end_at_once: CancellationToken) -> anyhow::Result<CancellationToken> {
    let shutdown = CancellationToken::new();
    let mut signals = ShutdownSignals::listen()?;
    let first = shutdown.clone();
    tokio::spawn(async move {
        for token in [first, end_at_once] {
            signals.next().await;
            tracing::info!("received a signal to stop");
            token.cancel();
        }
    });
    Ok(shutdown)
}
