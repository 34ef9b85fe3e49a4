//! metad is restored under a running writer, from a backup that was made before a key rotation and a new policy.

use crate::filled_cluster::FilledCluster;
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_volume::push::saved_records::SavedRecords;
use qsfs_volume::store::layout::StateDir;
use std::sync::Arc;

/// Destroys all metadata nodes, and starts the first one again from `~/backup`.
fn restore(test: &FilledCluster) {
    let processes = test.cluster.dev(&["ps"]).stdout;
    let first = processes.lines().find(|line| line.starts_with("metad-1"));
    let address = first.unwrap().split_whitespace().nth(2).unwrap();
    test.cluster.kill(&["metad-1", "metad-2", "metad-3"]);
    test.shell("rm -r dev/metad-?/data");
    test.output(&format!(
        "metad restore ~/backup --name metad-1 --location loc1 --listen {address} --data ~/dev/metad-1/data --apply"
    ));
    test.cluster.start_again(&["metad-1"]);
}

/// The writer evicted the only copies of data whose restored records named deleted shards. And metad accepted the
/// former kit, which could not open what the writer committed.
#[test]
fn the_writer_gives_a_restored_metad_its_key_and_records_that_have_shards() {
    let Some(test) = FilledCluster::start() else {
        return;
    };
    test.cluster.evict();
    test.shell("head -c 200000 /dev/urandom > cached && cp cached mnt/cached");
    test.cluster.sync();
    test.output("metad backup --data ~/dev/metad-1/data --to ~/backup");
    test.output("key rotate ~/mnt --new-kit ~/new.kit --apply");
    test.output("volume set dev --policy 1+1 --apply");
    super::wait_for_geometry(&test, 1, 1);
    // The former shards are deleted after a second here, and the writer may take longer to learn of the new ones.
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let state = StateDir::new(test.cluster.data().join("mount/data"));
    wait_for("the writer to save the new records", || {
        let saved = SavedRecords::load(&media, &state);
        let are_new = saved.values().all(|record| record.geometry.data() == 1);
        holds(are_new && !saved.is_empty(), format!("{saved:?}"))
    });
    restore(&test);

    test.shell("echo later > mnt/later");
    // The backup has the former policy, which the evicted datafiles meet only when they are re-encoded once more.
    test.cluster.sync_degraded();
    test.run("key verify-kit --kit ~/dev/volume.kit")
        .code_is(12);
    wait_for_success("the whole volume to be on the backends", || {
        test.run("fsck dev --kit ~/new.kit --read-data")
    });
    test.check_file();
    test.shell("cmp cached mnt/cached");
}
