//! `qsfs scrub`: start, pause and monitor scrubs, which read and verify every piece.

use crate::heal::control;
use crate::output::{TextTable, print, print_json};
use clap::Subcommand;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::status_text::bad_shards_line;
use qsfs_proto::api::RepairChange;
use qsfs_proto::status::Status;
use qsfs_zstor::id::BackendId;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Show running scrubs, when the last ones ended, and what they found
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Start a scrub now
    Start {
        /// Scrub only this backend [default: all]
        #[arg(long, value_name = "ID")]
        backend: Option<u64>,
    },
    /// Pause all scrubs, including running ones, until `qsfs scrub resume`
    Pause,
    /// Continue scrubs where they were paused
    Resume,
}

pub(crate) async fn run(command: &ScrubCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    match command {
        ScrubCommand::Start { backend } => {
            connection.client().scrub(backend.map(BackendId)).await?;
            print(match paused_ms(&connection.client().status().await?) {
                Some(_) => "scrubs are paused: this one starts after `qsfs scrub resume`\n",
                None => "scrub started; `qsfs scrub status` shows its progress\n",
            })
        }
        ScrubCommand::Pause => {
            control(&connection, RepairChange::PauseScrub(true)).await?;
            print("scrubs are paused: only reads find damage until `qsfs scrub resume`\n")
        }
        ScrubCommand::Resume => {
            control(&connection, RepairChange::PauseScrub(false)).await?;
            print("scrubs continue; `qsfs scrub status` shows their progress\n")
        }
        ScrubCommand::Status { json } => status(&connection, *json).await,
    }
}

async fn status(connection: &ClusterConnection, as_json: bool) -> anyhow::Result<()> {
    let facts = connection.client().backend_facts().await?;
    let status = connection.client().status().await?;
    if as_json {
        return print_json(
            "scrub",
            &json!({ "backends": facts, "rot": status.rot, "paused_ms": paused_ms(&status) }),
        );
    }
    let mut table = TextTable::new(&["BACKEND", "PROGRESS", "LAST SCRUB", "BAD SHARDS"]);
    for fact in &facts {
        table.row(vec![
            fact.backend.to_string(),
            fact.scrub_percent
                .map_or_else(|| "none".to_owned(), |percent| format!("{percent} %")),
            last_scrub_of(&status, fact.backend),
            fact.scrub_found.to_string(),
        ]);
    }
    table.print()?;
    if let Some(since_ms) = paused_ms(&status) {
        let since = crate::units::since(since_ms);
        print(&format!("paused {since}; `qsfs scrub resume` continues\n"))?;
    }
    print(&(bad_shards_line(&status) + "\n"))
}

fn paused_ms(status: &Status) -> Option<u64> {
    status.resilver.controls.as_ref()?.scrub_paused_ms
}

fn last_scrub_of(status: &Status, id: BackendId) -> String {
    let backend = status.backends.iter().find(|backend| backend.id == id.0);
    backend
        .and_then(|backend| backend.last_scrub.clone())
        .unwrap_or_else(|| "never".to_owned())
}
