//! WAIT: lets a client wait for a command of another client.
//!
//! Invariant: a waiting client gets the first matching command, however many others are executed.

use super::command::ZdbCommand;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// A command that was executed.
#[derive(Debug, Clone)]
pub(super) struct ExecutedCommand {
    pub(super) namespace: String,
    pub(super) client: u64,
    pub(super) command: ZdbCommand,
}

/// The command a client waits for. It must come from another client, in the same namespace.
#[derive(Debug)]
pub(super) struct WatchFilter<'a> {
    pub(super) namespace: &'a str,
    pub(super) client: u64,
    /// [`ZdbCommand::Asterisk`] matches every command.
    pub(super) command: ZdbCommand,
}

#[derive(Debug)]
struct CommandWatcher {
    namespace: String,
    client: u64,
    command: ZdbCommand,
    /// Taken when the client is notified.
    sender: Option<oneshot::Sender<ZdbCommand>>,
}

impl CommandWatcher {
    fn matches(&self, ran: &ExecutedCommand) -> bool {
        (self.command == ZdbCommand::Asterisk || self.command == ran.command)
            && self.client != ran.client
            && self.namespace == ran.namespace
    }
}

/// All clients that wait for a command.
#[derive(Debug, Default)]
pub(super) struct CommandWatchers {
    watchers: Mutex<Vec<CommandWatcher>>,
    /// Number of watchers, readable without the lock because every command checks it.
    count: AtomicUsize,
}

/// Removes the watcher of a client on drop. A client waits for one command at a time.
struct WatchGuard<'a>(&'a CommandWatchers, u64);

impl Drop for WatchGuard<'_> {
    fn drop(&mut self) {
        self.0
            .change(|watchers| watchers.retain(|watcher| watcher.client != self.1));
    }
}

impl CommandWatchers {
    fn change(&self, change: impl FnOnce(&mut Vec<CommandWatcher>)) {
        let mut watchers = self.watchers.lock();
        change(&mut watchers);
        self.count.store(watchers.len(), Ordering::Release);
    }

    /// True if any client is waiting.
    pub(super) fn is_watched(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }

    pub(super) fn notify(&self, ran: &ExecutedCommand) {
        self.change(|watchers| {
            watchers.retain_mut(|watcher| {
                if !watcher.matches(ran) {
                    return true;
                }
                if let Some(sender) = watcher.sender.take() {
                    // The client may have stopped waiting.
                    let _ = sender.send(ran.command);
                }
                false
            });
        });
    }

    /// Wait for the next matching command; `None` after the timeout.
    pub(super) async fn next(
        &self,
        wanted: WatchFilter<'_>,
        time_limit: Duration,
    ) -> Option<ZdbCommand> {
        let (sender, receiver) = oneshot::channel();
        self.change(|watchers| {
            watchers.push(CommandWatcher {
                namespace: wanted.namespace.to_owned(),
                client: wanted.client,
                command: wanted.command,
                sender: Some(sender),
            });
        });
        let _watching = WatchGuard(self, wanted.client);
        tokio::time::timeout(time_limit, receiver).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::{CommandWatchers, ExecutedCommand, WatchFilter, ZdbCommand};
    use futures::FutureExt;
    use std::time::Duration;

    /// A busy namespace used to displace the events of others: half of all WAITs missed their
    /// command.
    #[tokio::test]
    async fn a_command_is_not_missed_among_many_others() {
        let watch = CommandWatchers::default();
        let ran = |namespace: &str, client, command| ExecutedCommand {
            namespace: namespace.to_owned(),
            client,
            command,
        };
        for watched in [ZdbCommand::Set, ZdbCommand::Asterisk] {
            let wanted = WatchFilter {
                namespace: "own",
                client: 1,
                command: watched,
            };
            let mut waiting = Box::pin(watch.next(wanted, Duration::from_secs(600)));
            assert_eq!((&mut waiting).now_or_never(), None);
            for _ in 0..10_000 {
                watch.notify(&ran("busy", 2, ZdbCommand::Set));
                watch.notify(&ran("own", 1, ZdbCommand::Set));
            }
            assert_eq!((&mut waiting).now_or_never(), None);
            watch.notify(&ran("own", 2, ZdbCommand::Set));
            watch.notify(&ran("own", 2, ZdbCommand::Del));
            assert_eq!((&mut waiting).now_or_never(), Some(Some(ZdbCommand::Set)));
            assert!(!watch.is_watched());
        }
        // A client that stops waiting is removed.
        let wanted = WatchFilter {
            namespace: "own",
            client: 1,
            command: ZdbCommand::Set,
        };
        let mut waiting = Box::pin(watch.next(wanted, Duration::from_secs(600)));
        assert_eq!((&mut waiting).now_or_never(), None);
        assert!(watch.is_watched());
        drop(waiting);
        assert!(!watch.is_watched());
    }
}
