//! `qsfs audit`: who changed what in the cluster, and when.

use crate::output::{TextTable, print_json};
use crate::units;
use anyhow::Context as _;
use clap::Args;
use qsfs_admin::history::parse_time;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::ParseError;

#[derive(Debug, Args)]
pub(crate) struct AuditArguments {
    /// Leave out earlier events: a time such as 2026-12-20T14:00 (UTC), or an age such as 7d
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn parse_since(text: &str) -> Result<u64, ParseError> {
    match units::parse_duration(text) {
        Ok(age) => Ok(units::now_ms().saturating_sub(units::millis(age))),
        Err(_) => parse_time(text)
            .map_err(|error| ParseError::new(format!("{error}; or write an age such as 7d"))),
    }
}

pub(crate) async fn run(arguments: &AuditArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    let mut events = Vec::new();
    let mut after = 0;
    loop {
        let page = connection
            .client()
            .audit(after, arguments.since.unwrap_or(0));
        let page = page.await.context("reading the audit log")?;
        let Some(last) = page.last() else { break };
        after = last.number;
        events.extend(page);
    }
    if arguments.json {
        return print_json("events", &events);
    }
    let mut table = TextTable::new(&["TIME", "WHO", "ACTION", "SUBJECT", "WHAT"]);
    for event in events {
        let text = match event.omitted {
            0 => event.text,
            more => format!(
                "{}; {more} more of this kind in that hour were only counted",
                event.text
            ),
        };
        table.row(vec![
            units::date(event.time_ms),
            event.actor,
            event.action.to_string(),
            event.subject,
            text,
        ]);
    }
    table.print()
}
