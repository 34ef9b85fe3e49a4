//! Measures the peak memory of the processes while a large file is written, pushed and fetched.

use crate::cluster::Cluster;
use crate::files;
use crate::report::{Report, Row};
use anyhow::Result;

pub(crate) fn run(bytes: u64, report: &mut Report) -> Result<()> {
    let cluster = Cluster::start(&[]);
    let file = cluster.mount().join("large");
    files::write_sequential(&file, bytes)?;
    cluster.sync()?;
    cluster.evict()?;
    files::read_sequential(&file)?;
    for (process, limit) in [("mount", 512), ("agent", 256), ("metad", 256)] {
        let what = format!("peak resident memory of {process} (limit {limit} MiB)");
        report.row(Row::new(&what, "MiB", cluster.peak_mib(process)?));
    }
    Ok(())
}
