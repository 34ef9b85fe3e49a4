//! Notifications: a metadata node sends findings and grave events to a webhook or a command.
//!
//! ```text
//! status, audit log -> watcher -> outbox (what is news) -> sender (who sends, and when) -> webhook or command
//! ```
//!
//! The destination is a setting of the node, in its data directory. So the admin's cluster file can neither redirect
//! nor silence notifications, and cannot make a node run a program.

mod destination;
mod message;
mod outbox;
mod sandbox;
mod sender;
mod settings;
mod trust;
mod watcher;
mod webhook;

pub(crate) use settings::{NotifyArguments, NotifyChange};

use crate::output::print;
use anyhow::Context as _;
use clap::Args;
use destination::{CommandOutput, Destination};
use message::Notice;
use qsfs_metad::node::datadir::DataDir;
use settings::NotifySettings;
use std::path::{Path, PathBuf};
use watcher::Watcher;

#[derive(Debug, Args)]
pub(crate) struct NotifyTestArguments {
    /// Data directory of the node
    #[arg(long, default_value = super::DATA_DIR)]
    data: PathBuf,
    #[command(flatten)]
    notify: NotifyArguments,
}

/// Sends notifications for as long as the process runs, if the node has a destination.
pub(super) fn start(data: &Path) {
    // If the directory cannot be read, the node itself reports why.
    let Ok((node, _, authority)) = DataDir::read(data) else {
        return;
    };
    match NotifySettings::load(data)
        .and_then(|settings| Ok(settings.destination()?.map(|to| (to, settings.after()))))
    {
        Ok(None) => {}
        Ok(Some((destination, after))) => {
            tracing::info!(%destination, "this metad sends notifications");
            tokio::spawn(Watcher::new(data, (node, authority), destination, after).run());
        }
        // The cluster needs this node more than its notifications.
        Err(error) => {
            let warning = sender::failure_warning(&error);
            tracing::warn!("{warning}");
            qsfs_proto::process::describe(|own| own.warnings.push(warning));
        }
    }
}

/// Runs `qsfs metad notify-test`. Options are tried, and not saved.
pub(super) async fn test(arguments: &NotifyTestArguments) -> anyhow::Result<()> {
    let data = &arguments.data;
    let settings = match arguments.notify.check()?.destination_only() {
        Some(given) => given,
        None => NotifySettings::load(data)?,
    };
    let destination = settings.destination()?.with_context(|| {
        format!(
            "the node in {} sends no notifications; give --notify URL or --notify-command PROGRAM",
            data.display()
        )
    })?;
    let sender = match DataDir::read(data) {
        Ok((node, ..)) => (node.cluster.to_string(), node.name.to_string()),
        Err(_) => (String::new(), qsfs_admin::address::host_name()),
    };
    let body = Notice::test(crate::units::now_ms()).to_json(&sender.0, &sender.1);
    if matches!(destination, Destination::Command(_))
        && let Some(user) = sandbox::enter(data)?
    {
        print(&format!(
            "the command runs as the user {user} and cannot gain privileges, as in the service\n"
        ))?;
    }
    // Ctrl-C does not reach a command, which has a process group of its own. Dropping the delivery ends that group.
    let sent = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("it was interrupted")),
        sent = destination.send(body, CommandOutput::Shown) => sent,
    };
    sent.with_context(|| format!("sending a test message to {destination}"))?;
    print(&format!("sent a test message to {destination}\n"))
}
