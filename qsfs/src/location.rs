//! `qsfs location`: list locations with their nodes and backends.

use crate::output::{TextTable, print_json};
use crate::units;
use clap::Subcommand;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::status::{BackendState, Status};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Debug, Subcommand)]
pub(crate) enum LocationCommand {
    /// List all locations
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct LocationRow {
    pub(crate) name: String,
    pub(crate) nodes: usize,
    pub(crate) backends: usize,
    pub(crate) backends_up: usize,
    pub(crate) used_bytes: u64,
    pub(crate) capacity_bytes: u64,
    pub(crate) shards: u64,
    pub(crate) free_bytes: u64,
}

pub(crate) async fn run(command: &LocationCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let LocationCommand::List { json } = command;
    let connection = cluster.connect()?;
    let rows = sum(&connection.client().status().await?);
    if *json {
        return print_json("locations", &rows);
    }
    let mut table = TextTable::new(&[
        "LOCATION",
        "NODES",
        "BACKENDS UP",
        "USED",
        "CAPACITY",
        "SHARDS",
    ]);
    for row in rows {
        table.row(vec![
            row.name,
            row.nodes.to_string(),
            format!("{} of {}", row.backends_up, row.backends),
            units::bytes(row.used_bytes),
            units::bytes(row.capacity_bytes),
            row.shards.to_string(),
        ]);
    }
    table.print()
}

/// Sums the backends of each location, without retired ones.
pub(crate) fn sum(status: &Status) -> Vec<LocationRow> {
    let mut locations = BTreeMap::<&str, (LocationRow, Vec<&str>)>::new();
    for backend in status
        .backends
        .iter()
        .filter(|backend| !backend.is(BackendState::Retired))
    {
        let (row, nodes) = locations.entry(&backend.location).or_default();
        row.backends += 1;
        row.backends_up += usize::from(backend.is(BackendState::Up));
        row.used_bytes += backend.used_bytes;
        row.capacity_bytes += backend.capacity_bytes;
        row.shards += backend.shards;
        row.free_bytes += backend.free_bytes;
        nodes.push(&backend.node);
    }
    locations
        .into_iter()
        .map(|(name, (mut row, mut nodes))| {
            nodes.sort_unstable();
            nodes.dedup();
            row.name = name.to_owned();
            row.nodes = nodes.len();
            row
        })
        .collect()
}
