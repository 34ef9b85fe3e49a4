//! A cluster of three processes with the loaded records: restored from a backup, joined over the network, then with a
//! new leader.

use crate::load::VOLUME;
use crate::memory;
use anyhow::{Context as _, Result};
use qsfs_jepsen_tests::{Daemons, free_address};
use qsfs_metad::{BootstrapOptions, JoinOptions, RestoreOptions, bootstrap, join, restore};
use qsfs_proto::api::ClusterSettings;
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_proto::status::FindingKind;
use qsfs_wait::until;
use qsfs_zstor::id::{ClientId, DatafileId};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const HOUR_MS: u64 = 3_600_000;
const LOOKS: u64 = 100;
/// Pages read while a node catches up, at most.
const LOOKS_AT_MOST: u64 = 1_000_000;

/// Creates the cluster whose state is loaded afterwards.
pub(crate) async fn born(data: &Path) -> Result<Context> {
    let born = bootstrap(BootstrapOptions {
        name: "m0".parse()?,
        location: "loc0".parse()?,
        listen: free_address(),
        advertise: None,
        data: data.to_owned(),
        settings: ClusterSettings {
            suspect_after_ms: HOUR_MS,
            down_after_ms: HOUR_MS,
            lost_after_ms: HOUR_MS,
            ..ClusterSettings::default()
        },
        certificate_life: None,
        volume_grace: None,
        agent_tokens: 0,
    })
    .await?;
    Ok(born.context)
}

/// Starts the node whose data directory has this name.
fn serve(daemons: &mut Daemons, root: &Path, name: &str) {
    daemons.start(
        name,
        &[
            "metad",
            "serve",
            "--data",
            &root.join(name).to_string_lossy(),
        ],
    );
}

/// Waits until a check is true, and returns the seconds that this has taken.
async fn timed(what: &str, check: impl AsyncFnMut() -> bool) -> f64 {
    let began = Instant::now();
    qsfs_wait::within(Duration::from_secs(600), what, check).await;
    began.elapsed().as_secs_f64()
}

async fn healthy(client: &MetadClient, count: usize) -> bool {
    let members = client.members().await.unwrap_or_default();
    members.iter().filter(|m| m.voter && m.healthy).count() == count
}

async fn counted(client: &MetadClient) -> bool {
    let Ok(status) = client.status().await else {
        return false;
    };
    let counting = status
        .findings
        .iter()
        .any(|f| f.is(FindingKind::StillCounting));
    !counting && status.quorum.voters > 0 && status.quorum.leader().is_some()
}

pub(crate) async fn run(root: &Path, backup: &Path, context: &Context) -> Result<()> {
    let first = free_address();
    let began = Instant::now();
    let restored = restore(RestoreOptions {
        backup: backup.to_owned(),
        name: "m1".parse()?,
        location: "loc1".parse()?,
        listen: first.clone(),
        advertise: None,
        data: root.join("m1"),
    })
    .await?;
    println!(
        "restoring a backup takes {:.1} s",
        began.elapsed().as_secs_f64()
    );
    let mut daemons = Daemons::new(Path::new(env!("CARGO_BIN_EXE_qsfs")));
    let memory_of = |daemons: &Daemons, name: &str| memory(daemons.pid(name).cast_unsigned());
    let mut endpoints = vec![first.clone()];
    serve(&mut daemons, root, "m1");
    let context = Context::new(vec![first], context.identity().clone(), None);
    let mut client = context.client(ClientId::from_bytes([2; 16]))?;
    let up = timed("the first metad", async || healthy(&client, 1).await).await;
    let plans = timed("plans", async || counted(&client).await).await;
    println!(
        "it answers after {up:.1} s and has looked at all records {plans:.1} s later; resident now/peak {}",
        memory_of(&daemons, "m1")
    );
    for (number, token) in (2..).zip(&restored.tokens) {
        let name = format!("m{number}");
        let address = free_address();
        let data = root.join(&name);
        join(JoinOptions {
            token: token.to_string(),
            name: name.parse()?,
            location: format!("loc{number}").parse()?,
            listen: address.clone(),
            advertise: None,
            data,
        })
        .await?;
        serve(&mut daemons, root, &name);
        endpoints.push(address);
        let done = CancellationToken::new();
        let looking = tokio::spawn(look(client.clone(), LOOKS_AT_MOST, done.clone()));
        let caught_up = timed("a voter more", async || healthy(&client, number).await).await;
        done.cancel();
        println!(
            "metad {number} joins empty and votes after {caught_up:.1} s; resident now/peak {}; a page of 1,000 \
             records meanwhile: {}",
            memory_of(&daemons, &name),
            looking.await??
        );
    }
    let context = Context::new(endpoints, context.identity().clone(), None);
    client = context.client(ClientId::from_bytes([3; 16]))?;
    println!(
        "a page of 1,000 records over the network: {}",
        look(client.clone(), LOOKS, CancellationToken::new()).await?
    );
    crate::retention::compare_commits(&client).await?;
    let leader = client.members().await?.into_iter().find(|m| m.leader);
    let leader = leader.context("no leader")?.name.to_string();
    let killed = Instant::now();
    daemons.kill(&leader);
    until("another leader", async || client.volumes().await).await;
    let reads = killed.elapsed().as_secs_f64();
    timed("its plans", async || counted(&client).await).await;
    println!(
        "after the leader was killed reads go on after {reads:.1} s; the new one has looked at all records {:.1} s \
         after the kill",
        killed.elapsed().as_secs_f64()
    );
    let began = Instant::now();
    serve(&mut daemons, root, &leader);
    timed("three voters again", async || healthy(&client, 3).await).await;
    println!(
        "the killed one votes again {:.1} s after its start",
        began.elapsed().as_secs_f64()
    );
    for name in ["m1", "m2", "m3"] {
        println!("resident now/peak {}", memory_of(&daemons, name));
    }
    Ok(())
}

/// Reads this many scattered pages over the network, or fewer if `done` is cancelled. Returns their latencies.
async fn look(client: MetadClient, looks: u64, done: CancellationToken) -> Result<String> {
    let mut times = Vec::new();
    let volume = client.volumes().await?.into_iter().find(|v| v.id == VOLUME);
    volume.context("the volume is gone")?;
    for look in 0..looks {
        let at = DatafileId(look * 0x9e37_79b9 % 1_000_000);
        let began = Instant::now();
        client.list_records(VOLUME, None, at, 1_000).await?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
        if done.is_cancelled() {
            break;
        }
    }
    times.sort_by(f64::total_cmp);
    Ok(format!(
        "p50 {:.1} ms, longest {:.1} ms of {}",
        times[times.len() / 2],
        times[times.len() - 1],
        times.len()
    ))
}
