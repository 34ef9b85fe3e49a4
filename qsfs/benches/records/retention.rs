//! Compares the commits of the loaded volume, if it has retention, with those of a new volume without.

use crate::load::VOLUME;
use anyhow::{Context as _, Result, bail};
use qsfs_proto::api::{Applied, Mutation};
use qsfs_proto::client::MetadClient;
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The volumes take turns this often, so that both meet the same state of the machine.
const ROUNDS: usize = 15;
const ROUND: Duration = Duration::from_secs(1);

/// A volume with its lease, and the record that is committed under ever new ids.
struct Committer {
    epoch: Epoch,
    sample: EncodingRecord,
    next_id: AtomicU64,
}

impl Committer {
    async fn new(client: &MetadClient, volume: VolumeId, sample: &EncodingRecord) -> Result<Self> {
        let acquire = Mutation::AcquireLease {
            volume,
            client: ClientId::from_bytes([4; 16]),
            holder: "scale:2".into(),
            takeover: true,
        };
        let Applied::Epoch(epoch) = client.mutate(acquire).await? else {
            bail!("a lease was not answered with its epoch");
        };
        Ok(Self {
            epoch,
            sample: EncodingRecord {
                volume,
                epoch,
                version: 0,
                ..sample.clone()
            },
            next_id: AtomicU64::new(1 << 40),
        })
    }

    /// Returns the commits per second of one round.
    async fn round(&self, client: &MetadClient, callers: usize) -> Result<f64> {
        let first = self.next_id.load(Ordering::Relaxed);
        let began = Instant::now();
        let caller = async |_| {
            while began.elapsed() < ROUND {
                let datafile = DatafileId(self.next_id.fetch_add(1, Ordering::Relaxed));
                let commit = Mutation::CommitDatafiles {
                    volume: self.sample.volume,
                    epoch: self.epoch,
                    records: vec![EncodingRecord {
                        datafile,
                        ..self.sample.clone()
                    }],
                    head: None,
                };
                client.mutate(commit).await?;
            }
            anyhow::Ok(())
        };
        futures::future::try_join_all((0..callers).map(caller)).await?;
        Ok((self.next_id.load(Ordering::Relaxed) - first) as f64 / began.elapsed().as_secs_f64())
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

pub(crate) async fn compare_commits(client: &MetadClient) -> Result<()> {
    let retention = client.retention(VOLUME).await?;
    if !retention.is_on() {
        return Ok(());
    }
    println!(
        "{} retained states hold {} released records",
        retention.states, retention.held_datafiles
    );
    let loaded = client.volume_by_id(VOLUME).await?;
    let id = VolumeId::from_bytes([8; 16]);
    let create = Mutation::CreateVolume {
        id,
        name: "plain".parse()?,
        policy: loaded.policy,
        key_id: loaded.key_id,
        settings: loaded.settings,
    };
    client.mutate(create).await?;
    let sample = client
        .list_records(VOLUME, None, DatafileId(0), 1)
        .await?
        .pop();
    let sample = sample.context("the volume has no record")?;
    let plain = Committer::new(client, id, &sample).await?;
    let retained = Committer::new(client, VOLUME, &sample).await?;
    for callers in [1, 8, 64] {
        let mut without = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..ROUNDS {
            let rate = plain.round(client, callers).await?;
            ratios.push(retained.round(client, callers).await? / rate);
            without.push(rate);
        }
        println!(
            "{callers} callers: {:.0} commits a second without retention, and {:.2} of that with it",
            median(without),
            median(ratios)
        );
    }
    Ok(())
}
