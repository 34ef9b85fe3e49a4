//! Flipped bits in the files of a stopped node. The node is restored from its peers, unless a majority is damaged.

use super::*;
use qsfs_proto::api::Member;
use qsfs_proto::client::Timing;
use qsfs_wait::until;

/// A small change that is easy to count.
pub(super) async fn add_token(cluster: &Cluster, number: u8) {
    let create = Mutation::CreateToken {
        hash: [number; 32],
        role: Role::Client,
        ttl_ms: 3_600_000,
    };
    cluster.client.mutate(create).await.unwrap();
}

/// Number of tokens created by [`change`], as the leader sees it.
pub(super) async fn added(cluster: &Cluster) -> usize {
    let tokens = cluster
        .until("the tokens", |c| async move { c.tokens().await.ok() })
        .await;
    let client = |token: &&qsfs_proto::api::TokenInfo| token.role == Role::Client;
    tokens.iter().filter(client).count()
}

async fn member(cluster: &Cluster, address: &str) -> Option<Member> {
    let members = cluster.client.members().await.ok()?;
    members.into_iter().find(|member| member.address == address)
}

pub(super) fn flip(path: &Path, at: impl Fn(usize) -> usize) {
    let mut bytes = std::fs::read(path).unwrap();
    // The space after the last frame of a segment is preallocated zeros.
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[at(used)] ^= 0x10;
    std::fs::write(path, bytes).unwrap();
}

/// Without its parity, a flipped bit is as bad as the damage of several pages.
pub(super) fn lose_parity(node: &Node) {
    std::fs::remove_file(segment(node).with_extension("parity")).unwrap();
}

pub(super) fn segment(node: &Node) -> PathBuf {
    let mut found: Vec<_> = std::fs::read_dir(node.data.join("log"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        .collect();
    found.sort();
    found.pop().unwrap()
}

/// Adds 20 tokens, and waits until every log has them in several writes. A follower that lags gets its entries in one
/// write, and damage in the newest write counts as a torn write.
async fn fill_logs(cluster: &Cluster) {
    for number in 0..20 {
        add_token(cluster, number).await;
        let has_token = |node: &Node| {
            let log = std::fs::read(segment(node)).unwrap();
            log.windows(32).any(|bytes| bytes == [number; 32])
        };
        if number >= 18 {
            let copied = |_| std::future::ready(cluster.nodes.iter().all(has_token).then_some(()));
            cluster.until("the token in all logs", copied).await;
        }
    }
}

/// How the node recovered from the damage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comes {
    /// It repaired itself from its own files.
    Back,
    /// It rejoined the cluster under a new id.
    AsAnother,
}

/// Damages a follower, starts it, and waits until three nodes vote again. Then the majority must work with it.
async fn heals_after(damage: impl Fn(&Node), comes: Comes) {
    let mut cluster = start().await;
    fill_logs(&cluster).await;
    let leader = cluster.leader().await;
    let hurt = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let address = cluster.nodes[hurt].address.clone();
    let old = member(&cluster, &address).await.unwrap().id;
    cluster.nodes[hurt].kill();
    damage(&cluster.nodes[hurt]);
    add_token(&cluster, 20).await;
    cluster.nodes[hurt].restart();
    until("it has come back", async || {
        let expected = |m: &Member| (m.id != old) == (comes == Comes::AsAnother);
        let found = member(&cluster, &address).await;
        found.is_some_and(|m| expected(&m) && m.voter && m.healthy)
    })
    .await;
    assert_eq!(
        cluster.client.members().await.unwrap().len(),
        3,
        "the old id is gone"
    );
    // A node is listed as a voter before that is committed, and until then both of the other nodes are needed.
    add_token(&cluster, 21).await;
    cluster.nodes[other].kill();
    add_token(&cluster, 22).await;
    cluster.nodes[leader].kill();
    cluster.nodes[other].restart();
    add_token(&cluster, 23).await;
    assert_eq!(added(&cluster).await, 24);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rot_in_the_middle_of_the_log_is_healed_by_the_peers() {
    let rot = |node: &Node| {
        lose_parity(node);
        flip(&segment(node), |used| used / 2);
    };
    heals_after(rot, Comes::AsAnother).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rot_in_one_page_of_the_log_is_healed_by_its_parity() {
    heals_after(|node| flip(&segment(node), |used| used / 2), Comes::Back).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotten_vote_is_healed_by_the_peers() {
    heals_after(
        |node| flip(&node.data.join("log/vote"), |used| used),
        Comes::AsAnother,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_log_is_healed_by_the_peers() {
    heals_after(
        |node| std::fs::remove_dir_all(node.data.join("log")).unwrap(),
        Comes::AsAnother,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_state_is_made_again_from_the_nodes_own_log() {
    let lose = |node: &Node| std::fs::remove_dir_all(node.data.join("state")).unwrap();
    heals_after(lose, Comes::Back).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotten_state_is_made_again_from_the_nodes_own_log() {
    let rot = |node: &Node| {
        let db = node.data.join("state/00000000/db");
        for part in [0, 3, 5, 7] {
            flip(&db, |used| used * part / 8);
        }
    };
    heals_after(rot, Comes::Back).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_majority_answers_nothing() {
    let mut cluster = start().await;
    fill_logs(&cluster).await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &cluster.nodes[1..] {
        lose_parity(node);
        flip(&segment(node), |used| used / 2);
    }
    for node in &mut cluster.nodes {
        node.restart();
    }
    let timing = Timing {
        read: Duration::from_secs(4),
        mutation: Duration::from_secs(4),
        ..Timing::default()
    };
    let client = MetadClient::with_timing(
        cluster.context.endpoints().to_vec(),
        cluster.context.identity(),
        ClientId::from_bytes([9; 16]),
        timing,
    )
    .unwrap();
    // The undamaged node runs (it answers stale reads), but nothing can be committed.
    cluster
        .until("the whole node", |c| async move {
            c.stale().tokens().await.ok()
        })
        .await;
    assert!(client.tokens().await.is_err());
    let create = Mutation::CreateToken {
        hash: [99; 32],
        role: Role::Client,
        ttl_ms: 1_000,
    };
    assert!(client.mutate(create).await.is_err());
    for node in &cluster.nodes[1..] {
        assert!(
            node.data.join("renewing").exists(),
            "it knows that it is damaged"
        );
    }
}

/// After a disk was replaced, only the small files were restored. Such a node voted as if it had never stored anything,
/// and together with a node that had been offline the cluster lost acknowledged changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_which_only_the_small_files_are_left_does_not_take_part() {
    let mut cluster = start().await;
    let hurt = &mut cluster.nodes[2];
    hurt.kill();
    for lost in ["log", "state", "snapshot"] {
        std::fs::remove_dir_all(hurt.data.join(lost)).unwrap();
    }
    // The file may not exist yet.
    drop(std::fs::remove_file(hurt.data.join("peers")));
    let options = ServeOptions {
        data: hurt.data.clone(),
    };
    let served = serve(options, CancellationToken::new());
    let ended = tokio::time::timeout(Duration::from_secs(20), served).await;
    let refused = ended.expect("it takes part").unwrap_err();
    assert!(matches!(refused, NodeError::Alone { .. }), "{refused}");
}
