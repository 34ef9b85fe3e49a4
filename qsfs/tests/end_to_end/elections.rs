//! Elections of the metadata nodes: a leader that one node cannot reach stays, a dead one is replaced.

use crate::harness::daemons;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::binary::Binary;
use qsfs_jepsen_tests::daemons::{place, printed_tokens};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{Daemons, free_address, process, wait_for};
use serde_json::Value;
use std::fs;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// Forwards connections to a node. While closed, it refuses new connections and cuts existing ones, like a
/// firewall that rejects.
struct SwitchableProxy {
    outside: String,
    inside: String,
    forwarding: Option<JoinHandle<()>>,
}

impl SwitchableProxy {
    async fn new() -> Self {
        let mut proxy = Self {
            outside: free_address(),
            inside: free_address(),
            forwarding: None,
        };
        proxy.open().await;
        proxy
    }

    async fn open(&mut self) {
        // A closed connection may occupy the address for a moment.
        let listener = loop {
            match TcpListener::bind(&self.outside).await {
                Ok(listener) => break listener,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        let inside = self.inside.clone();
        self.forwarding = Some(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                let inside = inside.clone();
                connections.spawn(async move {
                    let mut to = TcpStream::connect(inside).await?;
                    copy_bidirectional(&mut from, &mut to).await
                });
            }
        }));
    }

    async fn close(&mut self) {
        let forwarding = self.forwarding.take().unwrap();
        forwarding.abort();
        drop(forwarding.await);
    }
}

/// Waits until there are three metadata nodes for which `wanted` holds, and returns them sorted by name.
fn members(admin: &Binary, what: &str, wanted: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    wait_for(what, || {
        let output = admin.run(["metad", "members", "--json"]);
        let found: Value =
            serde_json::from_str(&output.stdout).map_err(|_| output.stderr.clone())?;
        let mut members = found["members"].as_array().cloned().unwrap_or_default();
        members.sort_by_key(|member| member["name"].to_string());
        holds(members.len() == 3 && wanted(&members), &output.stdout).map(|()| members)
    })
}

fn are_healthy(members: &[Value]) -> bool {
    let all = |what: &str| members.iter().all(|member| member[what] == true);
    all("voter") && all("healthy") && members.iter().any(|member| member["leader"] == true)
}

fn leader(members: &[Value]) -> usize {
    let leads = |member: &Value| member["leader"] == true;
    members.iter().position(leads).unwrap()
}

/// The saved vote of every node, which changes with each election that a node starts.
fn votes(daemons: &Daemons) -> Vec<Vec<u8>> {
    let vote = |name| fs::read(daemons.path(name) + "/log/vote").unwrap();
    ["m1", "m2", "m3"].into_iter().map(vote).collect()
}

/// A follower whose connections to the leader were refused assumed that the leader had died, and started an
/// election although the third node still reached the leader. As soon as the two could connect again, the
/// leader was deposed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_others_reach_is_not_deposed() {
    let mut daemons = daemons();
    let mut proxies = vec![
        SwitchableProxy::new().await,
        SwitchableProxy::new().await,
        SwitchableProxy::new().await,
    ];
    let file = daemons.path("admin.toml");
    let mut tokens = Vec::new();
    for (name, proxy) in ["m1", "m2", "m3"].into_iter().zip(&proxies) {
        let data = daemons.path(name);
        let mut options = place(name, "ams", &proxy.inside, &data).to_vec();
        options.extend(["--advertise", &proxy.outside]);
        if name == "m1" {
            let bootstrap = [&["--cluster", &file, "metad", "bootstrap"][..], &options].concat();
            tokens = printed_tokens(
                daemons.start_and_hear(name, &bootstrap, "cluster file: "),
                "metad",
            );
        } else {
            let token = tokens.remove(0);
            daemons.start(name, &[&["metad", "join", &token][..], &options].concat());
        }
    }
    let admin = daemons.binary().with_cluster(&file);
    let before = members(&admin, "three voters", are_healthy);
    let leading = leader(&before);
    let cut_off = (leading + 1) % 3;
    let third = (leading + 2) % 3;
    let voted = votes(&daemons);

    // The third node still reaches the leader, and reports that when asked.
    proxies[leading].close().await;
    proxies[cut_off].close().await;
    // Commands connect to the nodes directly.
    let direct = daemons.path("direct.toml");
    let mut text = fs::read_to_string(&file).unwrap();
    for proxy in &proxies {
        text = text.replace(&proxy.outside, &proxy.inside);
    }
    fs::write(&direct, text).unwrap();
    let without_proxies = daemons.binary().with_cluster(&direct);
    members(&without_proxies, "the leader to miss one", |members| {
        members[cut_off]["healthy"] == false && members[third]["healthy"] == true
    });
    proxies[leading].open().await;
    proxies[cut_off].open().await;
    let after = members(&admin, "all nodes to be healthy again", are_healthy);
    assert_eq!(leader(&after), leading, "{after:?}");
    assert_eq!(votes(&daemons), voted);

    eprintln!("-- and one that has died is replaced");
    process::signal(daemons.pid(["m1", "m2", "m3"][leading]), Signal::SIGKILL);
    let left = members(&admin, "another leader", |members| {
        members
            .iter()
            .enumerate()
            .any(|(at, member)| at != leading && member["leader"] == true)
    });
    assert_ne!(leader(&left), leading);
}
