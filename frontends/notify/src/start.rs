//! Starts the notifications of a node, or sends a test message.

use crate::destination::{CommandOutput, Destination};
use crate::message::Notice;
use crate::settings::{NotifyArguments, NotifySettings};
use crate::watcher::Watcher;
use crate::{node_environment, refusal, sandbox};
use anyhow::Context as _;
use qsfs_metad_storage::internal::datadir::DataDir;
use qsfs_proto::clock::now_ms;
use std::path::Path;

/// While this file exists, the node has yet to queue a test message.
const TEST_FILE: &str = "notify.untested";

/// Lets the node repeat a test message until it arrives. Meanwhile `qsfs doctor` and the web page show the failure.
pub fn request_test(data: &Path) -> std::io::Result<()> {
    match std::fs::File::create_new(data.join(TEST_FILE)) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether [`request_test`] was called since the last call.
pub(crate) async fn take_test_request(data: &Path) -> bool {
    tokio::fs::remove_file(data.join(TEST_FILE)).await.is_ok()
}

/// Sends notifications for as long as the process runs, if the node has a destination.
pub fn start(data: &Path) {
    // If the directory cannot be read, the node itself reports why.
    let Ok((node, _, authority)) = DataDir::read(data) else {
        return;
    };
    node_environment::note(data);
    match NotifySettings::load(data)
        .and_then(|settings| Ok(settings.destination()?.map(|to| (to, settings))))
    {
        Ok(None) => {}
        Ok(Some((destination, settings))) => {
            tracing::info!(%destination, "this metad sends notifications, until it is started with QSFS_NOTIFY=off");
            tokio::spawn(Watcher::new(data, (node, authority), destination, &settings).run());
        }
        // The cluster needs this node more than its notifications.
        Err(error) => refusal::report(&error),
    }
}

/// Sends a test message, and tells the user through `print`. The options are tried, and not saved.
pub async fn send_test(
    data: &Path,
    options: &NotifyArguments,
    print: impl Fn(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let given = options.check()?.destination_only();
    // Only the user of the service may run the command that its file names.
    let is_webhook = given
        .as_ref()
        .is_some_and(|given| !matches!(given.destination(), Ok(Some(Destination::Command(_)))));
    let user = match is_webhook {
        true => None,
        false => sandbox::enter(data)?,
    };
    let settings = match given {
        Some(given) => given,
        None => {
            refusal::ensure_none(data)?;
            NotifySettings::load(data)?
        }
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
    let body = Notice::test(now_ms()).to_json(&sender.0, &sender.1);
    if matches!(destination, Destination::Command(_))
        && let Some(user) = user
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

/// Sends a test message to the destination that a node has saved.
pub async fn send_test_to_saved(data: &Path) -> anyhow::Result<()> {
    send_test(data, &NotifyArguments::default(), |_| Ok(())).await
}
