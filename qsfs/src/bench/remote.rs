//! What `qsfs bench` asks of the cluster itself, with the key and the addresses in the state directory of the mount.
//!
//! The command fetches its file with a [`Fetcher`] of its own. The mount could fetch the file only after evicting its
//! datafiles, which may also hold data of the user.

use super::results::LocationRoundTrip;
use super::workloads::TimedWork;
use anyhow::Context as _;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt as _, stream};
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::api::{Intent, Verdict};
use qsfs_volume::backends::{Backends, ZdbConnector};
use qsfs_volume::cluster::Cluster;
use qsfs_volume::control::{FileInfo, Report};
use qsfs_volume::fetch::Fetcher;
use qsfs_volume::internal::round_trip;
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::id::{ClientId, DatafileId, LocationName};
use qsfs_zstor::random::os_rng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{timeout, timeout_at};

const READ_BYTES: u32 = 1 << 20;
/// These reads cover a datafile, like the read-ahead of a mount, so that all locations send at once.
const READS_AT_ONCE: usize = 64;

/// A connection to the cluster of a mount.
pub(super) struct BenchConnection {
    pub(super) retain_ms: u64,
    fetcher: Arc<Fetcher>,
    agents: BTreeMap<LocationName, String>,
    tls: Arc<rustls::ClientConfig>,
}

impl BenchConnection {
    pub(super) async fn open(report: &Report, cluster: &ClusterChoice) -> anyhow::Result<Self> {
        let (connection, kit) =
            qsfs_admin::stranded::connect_in(cluster, &StateDir::new(&report.state_dir))?;
        let tls = qsfs_proto::tls::client_config(connection.context().identity())?;
        let metad = Arc::new(
            connection
                .context()
                .client(ClientId::random(&mut os_rng()))?,
        );
        let cluster: Arc<dyn Cluster> = metad.clone();
        let connector = Arc::new(ZdbConnector {
            tls: Arc::clone(&tls),
        });
        let backends = Arc::new(Backends::new(Arc::clone(&cluster), connector));
        let (retention, mut listed, _) = tokio::try_join!(
            metad.retention(kit.volume_id),
            metad.backends(),
            backends.refresh(Duration::ZERO)
        )?;
        listed.retain(|backend| backend.address.tls && backend.intent != Intent::Retire);
        // The map keeps the last address of each location, which should be one that answers.
        listed.sort_by_key(|backend| backend.verdict == Verdict::Up);
        if let Some(limits) = &report.limits {
            qsfs_link::scheduler()
                .download()
                .set_limit(limits.download.clone());
        }
        Ok(Self {
            retain_ms: retention.retain_ms,
            fetcher: Fetcher::new(cluster, backends, kit.volume_id, kit.key.clone()),
            agents: listed
                .into_iter()
                .map(|backend| (backend.location, backend.address.endpoint))
                .collect(),
            tls,
        })
    }

    pub(super) async fn round_trips(&self, time: Duration) -> Vec<LocationRoundTrip> {
        join_all(self.agents.iter().map(async |(location, address)| {
            let pinged = timeout(time, round_trip(address, &self.tls)).await;
            LocationRoundTrip {
                location: location.to_string(),
                round_trip_ms: pinged
                    .ok()
                    .and_then(Result::ok)
                    .map(|time| time.as_secs_f64() * 1e3),
            }
        }))
        .await
    }

    /// Loads the records and headers of a file's datafiles. That also connects to their backends.
    pub(super) async fn open_datafiles(&self, file: &FileInfo) -> anyhow::Result<()> {
        let ids = file.datafiles.iter().map(|info| DatafileId(info.datafile));
        try_join_all(ids.map(|id| self.fetcher.object(id))).await?;
        Ok(())
    }

    /// Fetches and decrypts a committed file, or as much of it as arrives in `time`.
    pub(super) async fn fetch(&self, file: &FileInfo, time: Duration) -> anyhow::Result<TimedWork> {
        let began = Instant::now();
        let deadline = (began + time).into();
        let parts = file.extents.iter().flat_map(|extent| {
            (0..extent.bytes).step_by(READ_BYTES as usize).map(|at| {
                let bytes = u32::try_from(extent.bytes - at)
                    .map_or(READ_BYTES, |left| left.min(READ_BYTES));
                self.fetcher
                    .read(DatafileId(extent.datafile), extent.offset + at, bytes)
            })
        });
        let mut reads = stream::iter(parts).buffer_unordered(READS_AT_ONCE);
        let mut bytes = 0;
        let mut fetched = None;
        while let Ok(Some(read)) = timeout_at(deadline, reads.next()).await {
            bytes += read?.len() as u64;
            fetched = Some(TimedWork::since(began, bytes));
        }
        fetched.context("too little arrived in time; allow more with --seconds")
    }
}
