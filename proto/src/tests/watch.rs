//! Watches across several nodes: events are ordered, complete and not repeated, and a final error names the reason.

use super::scripted_node::{TIMING, TestCluster, TestNode, admin, client_as, volume};
use crate::api::{MetadError, Role};
use crate::client::{MetadClient, WatchStream};
use crate::server::ConnectionSlots;
use crate::watch::{Change, WatchEvent, WatchRequest};
use futures::FutureExt as _;
use qsfs_zstor::id::{ClientId, DatafileId, VolumeId};
use std::time::Duration;
use tokio::net::TcpSocket;

fn removed(volume: VolumeId, datafile: u64) -> Change {
    Change::RecordRemoved {
        volume,
        datafile: DatafileId(datafile),
    }
}

fn at(index: u64, count: u64) -> WatchEvent {
    let changes = (0..count).map(|number| removed(volume(1).id, number));
    WatchEvent::Changes {
        index,
        changes: changes.collect(),
    }
}

fn tell(cluster: &TestCluster, event: WatchEvent) {
    cluster
        .history
        .send_modify(|(_, events)| events.push(event));
}

async fn next(watch: &mut WatchStream) -> WatchEvent {
    let event = tokio::time::timeout(Duration::from_secs(30), watch.next()).await;
    event.expect("an event in time").expect("no end").unwrap()
}

async fn end(watch: &mut WatchStream) -> MetadError {
    loop {
        match watch.next().await {
            Some(Ok(_)) => {}
            Some(Err(error)) => return error,
            None => panic!("it ended without a word"),
        }
    }
}

#[tokio::test]
async fn a_watch_continues_at_another_node() {
    let cluster = TestCluster::new();
    let first = TestNode::start(&cluster, 1).await;
    let second = TestNode::start(&cluster, 2).await;
    let mut watch = admin(&cluster, &[&first, &second]).watch(WatchRequest::everything(Some(0)));
    assert_eq!(next(&mut watch).await, WatchEvent::Began(0));
    tell(&cluster, at(3, 1));
    assert_eq!(next(&mut watch).await, at(3, 1));
    tell(&cluster, WatchEvent::Progress(7));
    assert_eq!(next(&mut watch).await, WatchEvent::Progress(7));
    let served = first.address.clone();
    first.stop().await;
    tell(&cluster, at(8, 2));
    assert_eq!(next(&mut watch).await, at(8, 2), "and no second Began");
    tell(&cluster, at(9, 1));
    assert_eq!(next(&mut watch).await, at(9, 1));
    let asked = cluster.watches.lock().unwrap().clone();
    assert_eq!(asked[0], (served, Some(0)));
    assert_eq!(asked.last(), Some(&(second.address.clone(), Some(7))));
    second.stop().await;
}

#[tokio::test]
async fn an_index_that_needs_several_messages_arrives_complete() {
    let cluster = TestCluster::new();
    let node = TestNode::start(&cluster, 1).await;
    let mut watch = admin(&cluster, &[&node]).watch(WatchRequest::everything(Some(0)));
    let large = at(5, 5_000);
    tell(&cluster, large.clone());
    assert_eq!(next(&mut watch).await, WatchEvent::Began(0));
    assert_eq!(next(&mut watch).await, large);
    node.stop().await;
}

#[tokio::test]
async fn a_watch_is_too_old_when_no_node_has_the_changes() {
    let cluster = TestCluster::new();
    let nodes = [
        TestNode::start(&cluster, 1).await,
        TestNode::start(&cluster, 2).await,
    ];
    cluster.history.send_replace((100, Vec::new()));
    let client = admin(&cluster, &[&nodes[0], &nodes[1]]);
    let mut watch = client.watch(WatchRequest::everything(Some(99)));
    assert_eq!(end(&mut watch).await, MetadError::TooOld { oldest: 100 });
    assert_eq!(watch.next().await, None);
    assert_eq!(cluster.watches.lock().unwrap().len(), 2, "both were asked");
    let mut watch = client.watch(WatchRequest::everything(Some(100)));
    assert_eq!(next(&mut watch).await, WatchEvent::Began(100));
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn changes_of_a_volume_are_hidden_without_access_to_it() {
    let cluster = TestCluster::new();
    let node = TestNode::start(&cluster, 1).await;
    let own = volume(1).id;
    let foreign = volume(2).id;
    let bound = cluster.ca.issue(Role::Client, &own.to_string()).unwrap();
    let bound = client_as(&bound, &[&node]);
    let mut watch = bound.watch(WatchRequest::volume_only(foreign, None));
    let refused = end(&mut watch).await;
    assert!(matches!(refused, MetadError::Denied(_)), "{refused:?}");
    let metad = cluster.ca.issue(Role::Metad, "7").unwrap();
    let mut watch = client_as(&metad, &[&node]).watch(WatchRequest::everything(None));
    let refused = end(&mut watch).await;
    assert!(matches!(refused, MetadError::Denied(_)), "{refused:?}");

    let mut watch = bound.watch(WatchRequest::everything(Some(0)));
    assert_eq!(next(&mut watch).await, WatchEvent::Began(0));
    // The fake service sends all changes. The server removes those that the client may not see.
    let mixed = vec![removed(foreign, 1), removed(own, 2)];
    tell(
        &cluster,
        WatchEvent::Changes {
            index: 1,
            changes: vec![removed(foreign, 0)],
        },
    );
    tell(
        &cluster,
        WatchEvent::Changes {
            index: 2,
            changes: mixed,
        },
    );
    let seen = next(&mut watch).await;
    let only = vec![removed(own, 2)];
    assert_eq!(
        seen,
        WatchEvent::Changes {
            index: 2,
            changes: only
        }
    );
    node.stop().await;
}

#[tokio::test]
async fn a_watch_waits_until_a_node_is_available() {
    let cluster = TestCluster::new();
    // A socket that is bound but does not listen refuses connections, and keeps other tests from taking its port.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let endpoints = vec![socket.local_addr().unwrap().to_string()];
    let root = cluster.ca.issue(Role::Admin, "root").unwrap();
    let client =
        MetadClient::with_timing(endpoints, &root, ClientId::from_bytes([1; 16]), TIMING).unwrap();
    let mut watch = client.watch(WatchRequest::everything(Some(4)));
    let mut troubles = watch.troubles();
    // This is more than the rounds after which a watch that is refused gives up.
    for _ in 0..5 {
        let failed = tokio::time::timeout(Duration::from_secs(30), troubles.changed()).await;
        failed
            .expect("a failed round in time")
            .expect("the watch goes on");
    }
    assert!(watch.trouble().is_some());
    let early = watch.next().now_or_never();
    assert!(early.is_none(), "{early:?}");
    let identity = cluster.ca.issue(Role::Metad, "1").unwrap();
    let listener = socket.listen(16).unwrap();
    let node = TestNode::start_on(&cluster, &identity, listener, ConnectionSlots::default());
    assert_eq!(next(&mut watch).await, WatchEvent::Began(4));
    node.stop().await;
}
