//! Commits, fences and prolongs retention at every node that leads, and notes what was acknowledged.

use super::{HomesWorld, name};
use crate::metad::history::Datafile;
use crate::sim::host::address;
use crate::sim::workload::{client_of, record, volume_id};
use crate::sim::world::NodeHandles;
use qsfs_metad::state::command::Command;
use qsfs_proto::api::{Applied, KnownClient, Mutation, Role};
use qsfs_proto::client::MetadClient;
use qsfs_zstor::id::ClientId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The volume that gets the commits.
pub(super) const WRITTEN: u8 = 1;
const PAUSE: Duration = Duration::from_millis(300);
const HOUR_MS: u64 = 3_600_000;

#[derive(Debug, Clone)]
pub(super) enum AcknowledgedChange {
    Commit { datafile: u64 },
    Fence { client: String },
    Retention { volume: u8, retain_ms: u64 },
}

pub(super) async fn run(homes: Arc<HomesWorld>, home: usize, node: NodeHandles) {
    let own = u8::try_from(home).expect("there are few homes");
    let client = client_of(vec![address(&name(home))], own);
    let world = &homes.world;
    loop {
        tokio::time::sleep(PAUSE).await;
        if !world.ready.load(Ordering::Relaxed) || !node.consensus.leads() {
            continue;
        }
        let number = homes.next_number.fetch_add(1, Ordering::Relaxed);
        if let Some(change) = change(&client, &node, own, number).await {
            world.note(&name(home), format_args!("{change:?}"));
            homes
                .acknowledged
                .lock()
                .push((client.began_anew(), change));
        }
    }
}

async fn change(
    client: &MetadClient,
    node: &NodeHandles,
    own: u8,
    number: u64,
) -> Option<AcknowledgedChange> {
    let (mutation, change) = match number % 5 {
        0 => {
            let name = format!("laptop-{number}");
            let known = KnownClient {
                name: name.clone(),
                role: Role::Client,
                subject: "*".into(),
                since_ms: 0,
                fenced: false,
                kits: Vec::new(),
            };
            node.consensus
                .propose_internal(Command::RecordClient(known))
                .await
                .ok()?;
            (
                Mutation::FenceClients {
                    names: vec![name.clone()],
                },
                AcknowledgedChange::Fence { client: name },
            )
        }
        1 => {
            // Neighbours prolong different volumes. Otherwise the winner would hide a lost retention by its own.
            let volume = own % 2 + 1;
            let retain_ms = number * HOUR_MS;
            let set = Mutation::SetRetention {
                volume: volume_id(volume),
                retain_ms,
            };
            (set, AcknowledgedChange::Retention { volume, retain_ms })
        }
        _ => {
            let volume = volume_id(WRITTEN);
            let acquire = Mutation::AcquireLease {
                volume,
                client: ClientId::from_bytes([own; 16]),
                holder: format!("writer:{own}"),
                takeover: true,
            };
            let Applied::Epoch(epoch) = client.mutate(acquire).await.ok()? else {
                return None;
            };
            let datafile = Datafile {
                id: number,
                attempt: number,
                meta: false,
            };
            let records = vec![record(WRITTEN, &datafile, epoch.0, false)];
            let commit = Mutation::CommitDatafiles {
                volume,
                epoch,
                records,
                head: None,
            };
            (commit, AcknowledgedChange::Commit { datafile: number })
        }
    };
    client.mutate(mutation).await.ok().map(|_| change)
}
