//! A writer stores again what the cluster has lost.

use crate::harness::patient_three_locations;
use qsfs_jepsen_tests::losses::{Backends, ThreeLocations};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_zstor::codec::{Stripe, StripeEncoder};
use qsfs_zstor::id::{ClientId, DatafileId, Stream};
use qsfs_zstor::record::{EncodingRecord, ShardState};

/// A cluster whose volume has retention and some files.
struct RetainedFiles {
    metad: MetadClient,
    backends: Backends,
    cluster: ThreeLocations,
}

impl RetainedFiles {
    fn start(prepare: impl FnOnce(&mut ThreeLocations)) -> Option<Self> {
        let mut cluster = patient_three_locations()?;
        cluster.change_files();
        prepare(&mut cluster);
        cluster.run("volume set files --retain 1d").ok();
        let backends = Backends::of(&cluster);
        let context = Context::load(&cluster.path("admin/cluster.toml")).unwrap();
        let metad = backends
            .runtime
            .block_on(async { context.client(ClientId::random(&mut rand::rng())).unwrap() });
        Some(Self {
            metad,
            backends,
            cluster,
        })
    }

    fn records(&self) -> Vec<EncodingRecord> {
        let listing = self
            .metad
            .list_records(self.backends.volume.id, None, DatafileId(0), 1_000);
        self.backends.runtime.block_on(listing).unwrap()
    }

    /// Deletes all shards from the number `first` on.
    fn lose(&self, record: &EncodingRecord, first: u32) {
        let stripe = Stripe::of(record).unwrap();
        let shards = first..u32::try_from(record.shards.len()).unwrap();
        for key in shards.flat_map(|shard| stripe.shard_keys(shard)) {
            self.backends.delete(record, key);
        }
    }

    fn wait_for_record(&self, old: &EncodingRecord, state: ShardState) {
        wait_for("the state of all shards", || {
            let now = self
                .records()
                .into_iter()
                .find(|now| now.salt == old.salt)
                .unwrap();
            let is_reached =
                now.version > old.version && now.shards.iter().all(|shard| shard.state == state);
            holds(is_reached, format!("{now:?}"))
        });
    }

    fn check_on_new_machine(&mut self) {
        self.cluster.destroy("client");
        self.cluster.mount();
        self.cluster.check_files();
    }
}

/// No other machine could mount the volume, although the running writer had the lost journal.
#[test]
fn lost_journals_and_data_are_stored_again_under_retention() {
    let Some(mut test) = RetainedFiles::start(|_| {}) else {
        return;
    };
    let journal = test
        .records()
        .into_iter()
        .rfind(|record| record.stream == Stream::Meta)
        .unwrap();
    let lost = [journal, test.backends.largest_data().0];
    for record in &lost {
        test.lose(record, 0);
    }
    test.cluster.run("scrub start").ok();
    for record in &lost {
        test.wait_for_record(record, ShardState::Stored);
    }
    test.check_on_new_machine();
}

#[test]
fn reencoded_data_is_stored_again_and_a_checkpoint_replaces_a_journal_that_cannot_be() {
    let change_policy = |cluster: &mut ThreeLocations| {
        cluster.run("volume set files --policy 2+1 --apply").ok();
    };
    let Some(mut test) = RetainedFiles::start(change_policy) else {
        return;
    };
    wait_for("the re-encoding", || {
        holds(
            test.records().iter().all(|record| record.shards.len() == 3),
            "it runs",
        )
    });
    let journal = test
        .records()
        .into_iter()
        .find(|record| record.stream == Stream::Meta)
        .unwrap();
    let (data, _) = test.backends.largest_data();
    test.lose(&journal, 0);
    test.lose(&data, 1);
    test.cluster.run("scrub start").ok();
    test.wait_for_record(&data, ShardState::Stored);
    wait_for("a checkpoint", || {
        let head = test
            .backends
            .runtime
            .block_on(test.metad.volumes())
            .unwrap()[0]
            .head;
        holds(head.recover_from > journal.datafile, format!("{head:?}"))
    });
    test.check_on_new_machine();
}

#[test]
fn an_offered_shard_with_other_contents_is_not_recorded() {
    let Some(mut test) = RetainedFiles::start(|_| {}) else {
        return;
    };
    test.cluster.run("umount ~/mnt").ok();
    let (record, stripe) = test.backends.largest_data();
    test.lose(&record, 0);
    test.cluster.run("scrub start").ok();
    test.wait_for_record(&record, ShardState::Missing);
    let backend = record.shards[0].backend;
    let encoder = StripeEncoder::new(stripe);
    for row in 0..encoder.rows() {
        let other_contents = |_, buf: &mut [u8]| {
            buf.fill(7);
            Ok::<_, ()>(())
        };
        let piece = encoder.encode_row(row, other_contents).unwrap().remove(0);
        test.backends
            .set(backend, piece.header.key(), piece.value.to_vec());
    }
    // The second offer is accepted only after the agent has judged the first, and only if the shard is still lost.
    for _ in 0..2 {
        wait_for("the offer", || {
            test.backends
                .runtime
                .block_on(test.metad.offer_shard(&record, 0, backend))
        });
    }
    test.wait_for_record(&record, ShardState::Missing);
}
