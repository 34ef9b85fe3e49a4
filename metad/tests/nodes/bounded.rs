//! Sizes of log and snapshots under continuous commits.

use super::*;
use qsfs_metad::node::log_compaction::snapshot_due_at;

/// Even smaller sizes, so that the state exceeds them.
const SMALLER: Sizes = Sizes {
    segment_bytes: 4 << 10,
    snapshot_cost_min: 16 << 10,
    snapshot_cost_max: 64 << 10,
    ..SMALL
};

fn bytes_in(dir: &Path, wanted: &str) -> u64 {
    let found = std::fs::read_dir(dir).unwrap();
    let files = found.map(|entry| entry.unwrap().path());
    let files = files.filter(|path| path.extension().is_some_and(|e| e == wanted));
    // A file that was replaced meanwhile is gone.
    files
        .filter_map(|path| std::fs::metadata(path).ok())
        .map(|found| found.len())
        .sum()
}

/// Repeats a check, because a snapshot that is due takes a moment.
async fn stays_within(node: &Node, sizes: &Sizes) {
    let dir = node.dir.clone();
    let within = async move || {
        let snapshot = bytes_in(&dir.join("snapshot"), "snap");
        let log = bytes_in(&dir.join("log"), "log");
        // What is due, what is kept after a snapshot, and partly needed segments: at both ends, and the current one.
        log <= snapshot_due_at(sizes, snapshot) + sizes.kept.bytes + 3 * sizes.segment_bytes
    };
    until("the log is within its bound", within).await;
}

/// More than an entry of this test costs.
const ENTRY_COST_MAX: u64 = 1_536;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_and_snapshots_stay_bounded_and_are_not_rewritten_for_every_few_changes() {
    let mut nodes = Nodes::start(3, |node| node.sizes = SMALLER).await;
    let mut snapshots = vec![Vec::new(); 3];
    let mut due = [0; 3];
    for round in 0..60 {
        nodes.grow(25).await;
        for (at, node) in nodes.nodes.iter().enumerate() {
            stays_within(node, &SMALLER).await;
            if round == 40 {
                due[at] = snapshot_due_at(&SMALLER, bytes_in(&node.dir.join("snapshot"), "snap"));
            }
            let metrics = node.node().consensus().raft().data_metrics();
            let newest = metrics.borrow().snapshot.map(|id| id.index);
            if due[at] > 0 && snapshots[at].last() != Some(&newest) {
                snapshots[at].push(newest);
            }
        }
    }
    nodes.agree().await;
    for (due, seen) in due.iter().zip(&snapshots) {
        assert!(*due > SMALLER.snapshot_cost_min, "too small a state");
        assert!(seen.len() > 2, "no snapshots: {seen:?}");
        // One snapshot may be late and the next one early, so only their sum is checked.
        let entries = seen[seen.len() - 1].unwrap() - seen[0].unwrap();
        let least = due * (seen.len() as u64 - 1);
        assert!(entries * ENTRY_COST_MAX >= least, "{seen:?}, due at {due}");
    }
}
