//! Changes pieces on the backends without the knowledge of the metadata service.

use super::ThreeLocations;
use qsfs_proto::api::Volume;
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_shards::ShardClients;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{BackendId, ClientId, DatafileId, Stream};
use qsfs_zstor::piece::PieceKey;
use qsfs_zstor::record::EncodingRecord;
use tokio::runtime::Runtime;

/// Connections to the local sockets of the agents.
pub struct Backends {
    /// To the backends.
    pub clients: ShardClients,
    /// The volume `files`.
    pub volume: Volume,
    metad: MetadClient,
    /// Runs the connections.
    pub runtime: Runtime,
}

impl Backends {
    /// Connects.
    pub fn of(cluster: &ThreeLocations) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let context = Context::load(&cluster.path("admin/cluster.toml")).expect("a cluster file");
        let (clients, volume, metad) = runtime.block_on(async {
            let metad = context
                .client(ClientId::random(&mut rand::rng()))
                .expect("a client");
            let mut backends = metad.backends().await.expect("backends");
            // Nobody changes a piece over the network, so use the sockets on the machines of the agents.
            for backend in &mut backends {
                let socket = cluster.path(&format!("{}/data/zdb.sock", backend.node));
                backend.address.endpoint = socket.display().to_string();
                backend.address.tls = false;
            }
            let clients = ShardClients::new(&backends, context.identity());
            (
                clients.expect("clients"),
                metad.volumes().await.expect("volumes").remove(0),
                metad,
            )
        });
        Self {
            clients,
            volume,
            metad,
            runtime,
        }
    }

    /// The last datafile with contents of files.
    pub fn newest_data(&self) -> (EncodingRecord, Stripe) {
        with_stripe(self.data_records().pop().expect("data"))
    }

    /// The largest datafile with contents of files.
    pub fn largest_data(&self) -> (EncodingRecord, Stripe) {
        let records = self.data_records().into_iter();
        with_stripe(
            records
                .max_by_key(|record| record.plain_bytes)
                .expect("data"),
        )
    }

    fn data_records(&self) -> Vec<EncodingRecord> {
        self.runtime
            .block_on(self.metad.list_records(
                self.volume.id,
                Some(Stream::Data),
                DatafileId(0),
                1_000,
            ))
            .expect("records")
    }

    /// Stores a value as a piece.
    pub fn set(&self, backend: BackendId, key: PieceKey, value: Vec<u8>) {
        let set = async {
            self.clients
                .client(backend)?
                .set(&key.to_bytes(), value.into())
                .await
        };
        self.runtime.block_on(set).expect("the socket takes writes");
    }

    /// Deletes a piece of this record.
    pub fn delete(&self, record: &EncodingRecord, key: PieceKey) {
        let delete = async {
            self.clients
                .client(record.shards[key.shard as usize].backend)?
                .delete(&key.to_bytes())
                .await
        };
        self.runtime
            .block_on(delete)
            .expect("the socket takes deletions");
    }
}

fn with_stripe(record: EncodingRecord) -> (EncodingRecord, Stripe) {
    let stripe = Stripe::of(&record).expect("a valid record");
    (record, stripe)
}
