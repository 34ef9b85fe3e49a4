//! Reading several mirrors and disks together.

use super::{KIT, SMALL, assert_extracts, mirror};
use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;

/// A mirror had to be the only source, and an old mirror below the given directory hid the disks beside it.
#[test]
fn disks_and_mirrors_give_the_newest_state_and_fill_the_gaps_of_each_other() {
    let Some(mut cluster) = patient_cluster(SMALL) else {
        return;
    };
    let base = cluster.base().to_owned();
    let run = |line: &str| shell(&base, line);
    cluster.stop_snapshot_schedule();
    run("mkdir all view; head -c 300K /dev/urandom > mnt/one; cp -r mnt first");
    mirror(&cluster, "~/all/old");
    run("seq 1000 > mnt/two; cp -r mnt second");
    cluster.sync_in_full();
    for (at, (_, dir)) in cluster.backend_dirs().iter().enumerate() {
        run(&format!(
            "mkdir all/disk{at}; tar cC {} --exclude tails . | tar xC all/disk{at}",
            dir.display()
        ));
    }
    run("seq 2000 > mnt/three; cp -r mnt third");
    mirror(&cluster, "~/new");
    cluster.interrupt();
    let gives =
        |from: &str, expected| assert_extracts(&cluster, &format!("{KIT} {from}"), expected);
    gives("--from ~/all", "second");
    gives("--from ~/all --state 1", "first");
    gives("--from ~/all/disk0 --from ~/new", "third");

    // A mirror whose newest state was lost gave its state before, although a further mirror had a newer one.
    run(
        r"cp -a all/old worn; cd worn/*/states; for name in *00000001-*; do
            echo damaged > $(echo $name | sed 's/00000001-[0-9]*T/00000002-29990101T/'); done",
    );
    cluster
        .run(&format!(
            "extract {KIT} --from ~/worn --from ~/new --to ~/next"
        ))
        .code_is(14);
    run("diff -r -x QSFS-INCOMPLETE.txt -x .qsfs-extract third next");

    // The new mirror loses both copies of its first journals, and each mirror loses another chunk of one file.
    run("for old in all/old/*/objects/*/{meta,spare}-*; do rm new/${old#all/old/}; done
         damage() { printf XXXX | dd of=$(find $1 -size +200k) bs=1 seek=$2 conv=notrunc status=none; }
         damage new 10000; damage all/old 200000");
    cluster
        .run(&format!("extract {KIT} --from ~/new --to ~/alone"))
        .code_is(14);
    gives("--from ~/all/old --from ~/new", "third");
    gives("--from ~/new --from ~/all/old", "third");
    gives("--from ~/all/old --from ~/new --state 1", "first");
    run("rm -r all/old all/disk2");
    gives("--from ~/new --from ~/all", "third");
    cluster
        .run(&format!(
            "mount dev ~/view {KIT} --from ~/new --from ~/all --require-complete"
        ))
        .ok();
    run("diff -r third view");
    cluster.run("umount ~/view").ok();
}
