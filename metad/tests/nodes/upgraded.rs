//! Programs of two versions in one cluster. Features of the newer one are not used before all nodes have it, and a node
//! that stopped at an unknown entry continues after its upgrade.

use super::*;
use qsfs_metad::node::is_damage;
use qsfs_proto::api::MetadError;

/// Lifetime of a token that only the newer program creates: this is its new command.
const NEW_TTL_MS: u64 = 77_777;

fn level_of(command: &Command) -> u32 {
    match command {
        Command::Mutation(Mutation::CreateToken { ttl_ms, .. }) if *ttl_ms == NEW_TTL_MS => 2,
        known => known.feature_level(),
    }
}

const OLD: CommandSet = CommandSet { level: 1, level_of };
const NEW: CommandSet = CommandSet { level: 2, level_of };

fn new_command(number: u8) -> Command {
    Command::Mutation(Mutation::CreateToken {
        hash: [number; 32],
        role: Role::Agent,
        ttl_ms: NEW_TTL_MS,
    })
}

/// Tokens created by the new command, as a node has them.
fn made(node: &Node) -> usize {
    let machine = node.node().machine();
    let tokens = machine.read(|state| state.tokens()).unwrap();
    tokens
        .iter()
        .filter(|token| token.role == Role::Agent)
        .count()
}

async fn upgrade(node: &mut Node) {
    node.kill();
    node.program = NEW;
    node.start().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_command_waits_for_all_and_who_does_not_know_it_goes_on_after_its_upgrade() {
    let mut nodes = Nodes::start(3, |node| {
        node.program = if node.id.0 < 3 { NEW } else { OLD };
    })
    .await;
    // Newer nodes lead and follow. With an older member none of them proposes the command.
    let refused = nodes.propose(new_command(101)).await;
    let Err(CallError::Refused(MetadError::Invalid(text))) = &refused else {
        panic!("{refused:?}")
    };
    assert!(text.contains("upgrade all of them first"), "{text}");
    nodes.grow(5).await;
    nodes.agree().await;

    upgrade(&mut nodes.nodes[2]).await;
    nodes.insist(new_command(102)).await;
    nodes.agree().await;
    assert!(nodes.nodes.iter().all(|node| made(node) == 1));

    // The older program was started by mistake on a node that was down.
    let third = 2;
    let had = nodes.nodes[third].applied();
    nodes.nodes[third].kill();
    nodes.nodes[third].program = OLD;
    let opened = nodes.nodes[third].start().await.unwrap_err();
    assert!(
        opened.to_string().contains("start the newer version"),
        "{opened}"
    );
    assert!(!is_damage(&opened), "{opened}");
    assert!(nodes.nodes[third].dir.join("log").exists());

    upgrade(&mut nodes.nodes[third]).await;
    nodes.grow(5).await;
    nodes.insist(new_command(103)).await;
    nodes.agree().await;
    assert!(nodes.nodes[third].applied() > had);
    assert!(nodes.nodes.iter().all(|node| made(node) == 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_takes_no_entry_that_it_does_not_know_and_all_of_them_after_its_upgrade() {
    let mut nodes = Nodes::start(3, |node| node.program = NEW).await;
    nodes.insist(new_command(101)).await;
    nodes.agree().await;
    let leader = nodes.leader().await;
    let late = (leader + 1) % 3;
    nodes.nodes[late].kill();
    // The last report of its version is still valid for a while.
    nodes.insist(new_command(102)).await;
    nodes.grow(3).await;

    // It knows the entries in its own log, but not the next one.
    fn half_new(command: &Command) -> u32 {
        match command {
            Command::Mutation(Mutation::CreateToken { hash, .. }) if hash[0] == 102 => 2,
            known => known.feature_level(),
        }
    }
    nodes.nodes[late].program = CommandSet {
        level: 1,
        level_of: half_new,
    };
    nodes.nodes[late].start().await.unwrap();
    let network = nodes.leader().await;
    let others: Vec<_> = (0..3).filter(|at| *at != late).collect();
    // It applies the known entries in its log once the leader tells it the commit index, and the others continue.
    until("it does not apply what it knows", async || {
        let metrics = nodes.nodes[late].node().consensus().raft().metrics();
        let running = metrics.borrow().running_state.is_ok();
        running && made(&nodes.nodes[late]) > 0
    })
    .await;
    nodes.grow(5).await;
    assert!(others.contains(&network));
    assert_eq!(made(&nodes.nodes[late]), 1, "it guessed");
    let stood = nodes.nodes[late].applied();
    assert!(stood < nodes.nodes[network].applied());

    upgrade(&mut nodes.nodes[late]).await;
    nodes.agree().await;
    assert_eq!(made(&nodes.nodes[late]), 2);
}
