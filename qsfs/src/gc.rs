//! `qsfs gc`: account for the data of a volume.

use crate::exit::CommandError;
use crate::output::{TextTable, print, print_json};
use crate::units;
use crate::volume_access::VolumeAccess;
use clap::Args;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::status_text::held;
use qsfs_proto::ErrorKind;
use qsfs_volume::control::{BackendSpace, SpaceReport};

#[derive(Debug, Args)]
pub(crate) struct GcArguments {
    #[command(flatten)]
    volume: VolumeAccess,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(arguments: &GcArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let report = arguments.volume.space(cluster).await?;
    if arguments.json {
        print_json("space", &report)?;
    } else {
        table(&report).print()?;
        if let Some(retention) = &report.retention {
            let note = match retention.held_bytes {
                0 => "",
                _ => " (before compression and parity, and not in the table)",
            };
            print(&format!("retention holds {}{note}\n", held(retention)))?;
        }
    }
    if report.miscounted.is_empty() {
        if !arguments.json {
            print("the accounting agrees with a scan of all files and snapshots\n")?;
        }
        return Ok(());
    }
    let text = format!(
        "the live bytes of {} datafiles are counted wrongly; they are kept. Please report this",
        report.miscounted.len()
    );
    Err(CommandError::new(ErrorKind::FindingsRemain, text).into())
}

fn table(report: &SpaceReport) -> TextTable {
    let mut table = TextTable::new(&[
        "BACKEND",
        "FILES",
        "SNAPSHOTS",
        "DEAD",
        "JOURNAL",
        "BEING DELETED",
        "ORPHANED",
    ]);
    let cells = |space: &BackendSpace| {
        [
            space.live_bytes,
            space.snapshot_bytes,
            space.dead_bytes,
            space.metadata_bytes,
            space.deleting_bytes,
            space.orphaned_bytes,
        ]
    };
    let mut total = [0; 6];
    for space in &report.backends {
        let numbers = cells(space);
        total
            .iter_mut()
            .zip(numbers)
            .for_each(|(sum, bytes)| *sum += bytes);
        let name = space.backend.to_string();
        table.row(
            std::iter::once(name)
                .chain(numbers.map(units::bytes))
                .collect(),
        );
    }
    let name = "total".to_owned();
    table.row(
        std::iter::once(name)
            .chain(total.map(units::bytes))
            .collect(),
    );
    table
}
