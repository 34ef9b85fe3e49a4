//! The option `--metrics` of the daemons.

use clap::Args;
pub(crate) use qsfs_web::DaemonRole;
use qsfs_web::HttpAddress;

/// The option of all daemons for their metrics.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct MetricsArgument {
    /// Address for Prometheus, or off; auto is 127.0.0.1 with the first free port from 17400 (metad), 17600 (agent),
    /// 17800 (mount), 18000 (zdb) or 18200 (s3)
    #[arg(
        long,
        env = "QSFS_METRICS",
        value_name = "ADDRESS:PORT",
        default_value = "auto"
    )]
    pub(crate) metrics: HttpAddress,
}

impl MetricsArgument {
    /// Serves the metrics for as long as the process runs.
    pub(crate) async fn serve(self, role: DaemonRole) -> anyhow::Result<()> {
        qsfs_web::serve_metrics(self.metrics, role).await
    }
}
