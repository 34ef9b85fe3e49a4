//! Damaged files of a stopped node that has no peers. Each of them once ended the only home.

use super::repair::{add_token, added, flip, lose_parity, segment};
use super::*;
use qsfs_metad::{RecoverOptions, Recovery, recover};
use qsfs_proto::status::FindingKind;
use std::fs;

/// Enough entries for several pages of the log.
const TOKENS: u8 = 100;

/// A killed node, whose changes are only in its log.
async fn killed_node() -> Cluster {
    let cluster = start_nodes(settings(), 1).await;
    for number in 0..TOKENS {
        add_token(&cluster, number).await;
    }
    let reached = cluster.nodes[0].data.join("log/reached");
    until("the end of the log is noted", async || reached.exists()).await;
    killed(cluster)
}

fn killed(mut cluster: Cluster) -> Cluster {
    cluster.nodes[0].kill();
    cluster
}

/// Runs the node until it has applied its log, or ends by itself. The shutdown writes the state to the disk.
async fn run_once(cluster: &Cluster) -> Result<(), NodeError> {
    let stop = CancellationToken::new();
    let options = ServeOptions {
        data: cluster.nodes[0].data.clone(),
    };
    let serving = serve(options, stop.clone());
    let mut ended = tokio::task::spawn_blocking(|| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(serving)
    });
    tokio::select! {
        ended = &mut ended => return ended.unwrap(),
        _ = added(cluster) => stop.cancel(),
    }
    ended.await.unwrap()
}

/// Starts the node, which must have all changes, take a further one, and report the repair.
async fn comes_back(mut cluster: Cluster, number: u8) -> Cluster {
    cluster.nodes[0].restart();
    assert_eq!(added(&cluster).await, usize::from(number));
    add_token(&cluster, number).await;
    let is_reported = |client: MetadClient| async move {
        let findings = client.status().await.ok()?.findings;
        let mut kinds = findings.iter().map(|found| found.name.as_str());
        kinds
            .any(|kind| kind == FindingKind::SystemDiskDamaged.name())
            .then_some(())
    };
    cluster.until("the finding", is_reported).await;
    killed(cluster)
}

fn zero_page(path: &Path, page: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes.chunks_mut(4_096).nth(page).unwrap().fill(0);
    fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_voter_returns_after_the_damage_of_any_one_file() {
    let mut cluster = killed_node().await;
    let data = cluster.nodes[0].data.clone();
    flip(&segment(&cluster.nodes[0]), |used| used / 2);
    // Another digit in the id of the cluster leaves the file valid.
    let text = fs::read_to_string(data.join("node.toml")).unwrap();
    // That id is the only list of numbers in the file.
    let digit = text.find(',').unwrap() - 1;
    let mut bytes = text.into_bytes();
    bytes[digit] ^= 1;
    fs::write(data.join("node.toml"), bytes).unwrap();
    cluster = comes_back(cluster, TOKENS).await;
    let files = [
        "log/0000000000000001.log",
        "log/vote",
        "log/reached",
        "node.toml",
        "ca-key.pem",
        "identity/ca.pem",
    ];
    for (file, number) in files.into_iter().zip(TOKENS + 1..) {
        zero_page(&data.join(file), 0);
        cluster = comes_back(cluster, number).await;
    }
}

/// A log of an older version has no parity.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_replaces_damaged_entries_that_the_state_has_and_is_replaced_in_turn() {
    let mut cluster = killed_node().await;
    let data = cluster.nodes[0].data.clone();
    run_once(&cluster).await.unwrap();
    lose_parity(&cluster.nodes[0]);
    zero_page(&segment(&cluster.nodes[0]), 1);
    cluster = comes_back(cluster, TOKENS).await;
    let snapshot = fs::read_dir(data.join("snapshot")).unwrap().next();
    let files = [snapshot.unwrap().unwrap().path(), data.join("log/purged")];
    for (file, number) in files.into_iter().zip(TOKENS + 1..) {
        zero_page(&file, 0);
        cluster = comes_back(cluster, number).await;
    }
}

/// Lets the node refuse to start, and runs the command of its message.
async fn recover_as_advised(cluster: &mut Cluster) {
    let data = cluster.nodes[0].data.clone();
    let refusal = run_once(cluster).await.unwrap_err().to_string();
    let command = format!("`qsfs metad recover --data {} --apply`", data.display());
    assert!(refusal.contains(&command), "{refusal}");
    let options = |apply| RecoverOptions {
        data: data.clone(),
        apply,
    };
    let plan = recover(options(false)).await.unwrap();
    assert!(
        matches!(plan, Recovery::Plan { short: Some(_), .. }),
        "the loss is named"
    );
    recover(options(true)).await.unwrap();
    cluster.nodes[0].restart();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_entries_that_the_state_lacks_take_one_command() {
    let mut cluster = killed_node().await;
    lose_parity(&cluster.nodes[0]);
    zero_page(&segment(&cluster.nodes[0]), 1);
    recover_as_advised(&mut cluster).await;
    assert!((1..usize::from(TOKENS)).contains(&added(&cluster).await));
    add_token(&cluster, TOKENS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_takes_a_backup_if_the_log_gives_nothing() {
    let mut cluster = killed_node().await;
    let data = cluster.nodes[0].data.clone();
    cluster.nodes[0].restart();
    added(&cluster).await;
    qsfs_metad::backup::take(&data, &data.with_extension("backup"))
        .await
        .unwrap();
    cluster = killed(cluster);
    lose_parity(&cluster.nodes[0]);
    zero_page(&segment(&cluster.nodes[0]), 0);
    recover_as_advised(&mut cluster).await;
    assert_eq!(added(&cluster).await, usize::from(TOKENS));
}
