//! Reports this process to metad, whose answer lists the fenced clients. Their names are saved, so that an agent also
//! refuses them when it starts while metad cannot be reached.

use crate::AgentError;
use crate::metad::retention::RetentionMemory;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::spare;
use qsfs_proto::api::{MetadError, ProcessReport};
use qsfs_proto::client::MetadClient;
use qsfs_proto::process::{self, AGENT_REPORT_INTERVAL};
use qsfs_proto::ticks::next_tick;
use qsfs_zdb::server::Revocation;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

const NAMES_FILE: &str = "fenced-clients";

/// Saves the names for a new agent, which may serve the data of its disks before it reaches metad again.
pub(crate) async fn fetch_names(data: &Path, client: &MetadClient) -> Result<(), AgentError> {
    let names = match client.report(process::report()).await {
        // An older metad refuses the report, and has no fences.
        Err(MetadError::Invalid(_)) => return Ok(()),
        names => names?.join("\n"),
    };
    Ok(save_names(&data.join(NAMES_FILE), &names)?)
}

fn save_names(path: &Path, names: &str) -> Result<(), atomic_file::ReplaceError> {
    atomic_file::replace(path, names.as_bytes(), FileMode::Private)?;
    spare::update(path);
    Ok(())
}

/// The names of the fenced clients, and the file that stores them, one per line.
pub(crate) struct FencedClients {
    path: PathBuf,
    names: watch::Sender<BTreeSet<String>>,
}

impl FencedClients {
    pub(crate) fn load(data: &Path) -> Result<Self, AgentError> {
        let path = data.join(NAMES_FILE);
        let bytes = match spare::read(&path, |bytes| !bytes.contains(&0)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(AgentError::io("read", &path))?,
        };
        let names = watch::Sender::new(
            String::from_utf8_lossy(&bytes)
                .lines()
                .map(str::to_owned)
                .collect(),
        );
        Ok(Self { path, names })
    }

    /// Returns the list of fenced clients in the form that the 0-db server checks.
    pub(crate) fn revocation(&self) -> Revocation {
        Revocation {
            name_of: qsfs_proto::identity::client_name,
            names: self.names.subscribe(),
        }
    }

    /// Reports to metad periodically, unless heartbeats do that, and saves the fenced clients that the answer lists.
    /// Runs until it is dropped.
    pub(crate) async fn follow(self, client: MetadClient, retention: &RetentionMemory) {
        loop {
            let fenced_clients = self.names.borrow().len() as u64;
            let report = ProcessReport {
                fenced_clients,
                ..process::report()
            };
            if let Some(index) = client.confirmed_index()
                && client.has_report(&report)
            {
                retention.note_reached();
                tokio::select! {
                    () = next_tick(AGENT_REPORT_INTERVAL) => {}
                    () = client.until_unconfirmed(index) => {}
                }
                continue;
            }
            // An older metad refuses the report.
            if let Ok(listed) = client.report(report).await {
                retention.note_reached();
                let names: BTreeSet<String> = listed.iter().cloned().collect();
                if *self.names.borrow() != names {
                    self.names.send_replace(names);
                    if let Err(error) = save_names(&self.path, &listed.join("\n")) {
                        tracing::warn!(%error, "cannot save the names of the fenced clients");
                    }
                    // Report again at once, so that metad learns that this agent refuses the new clients.
                    continue;
                }
            }
            next_tick(AGENT_REPORT_INTERVAL).await;
        }
    }
}
