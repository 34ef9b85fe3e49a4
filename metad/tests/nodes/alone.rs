//! A single node that runs again after all were killed.

use super::*;
use qsfs_disk::media::DiskMedia;
use qsfs_metad::log::durable_end;

/// The state on disk is from the last clean shutdown. After a power failure, the first node that ran again knew no
/// volume and no other node, and showed an empty cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_alone_knows_what_was_agreed_on_before_all_were_killed() {
    let mut nodes = Nodes::start(3, |node| node.sizes = Sizes::default()).await;
    nodes.grow(4).await;
    nodes.agree().await;
    let of = &nodes.nodes[0];
    let applied = of.applied();
    let log = of.dir.join("log");
    until("what is agreed on is not noted", async || {
        let noted = durable_end::load(&DiskMedia, &log).ok();
        let agreed = noted.and_then(|note| note.committed);
        agreed.is_some_and(|agreed| agreed.index >= applied)
    })
    .await;
    nodes.nodes.iter_mut().for_each(Node::kill);
    nodes.nodes[0].start().await.unwrap();
    let alone = &nodes.nodes[0];
    assert!(alone.applied() >= applied);
    let members = alone.node().machine().read(|state| state.members());
    assert_eq!(members.unwrap().len(), 3);
    // It continues with the others.
    for node in &mut nodes.nodes[1..] {
        node.start().await.unwrap();
    }
    nodes.grow(4).await;
    nodes.agree().await;
}
