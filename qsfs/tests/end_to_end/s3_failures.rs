//! S3 gateways that are killed, that race each other, that get photos, or that lie behind the worst supported link.

use crate::filled_cluster::assert_has;
use crate::harness::{PROGRAM, patient_cluster};
use crate::s3_access::confirm;
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::lab::LabHost::{C1, C2};
use qsfs_jepsen_tests::lab::{self, AddressPlan, LabCluster, LabNetwork};
use qsfs_jepsen_tests::s3::{
    GatewayProcess, PutLoad, PutPlan, S3Client, S3Credentials, UnfinishedRequest, object_bytes,
};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_volume::control::{Client, requests};
use qsfs_volume::store::layout::StateDir;
use std::path::Path;
use std::sync::Barrier;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
/// The least size of a part that is not the last one.
const PART_BYTES: usize = 5 * MIB;
/// More PUTs than a load of these tests can send.
const MANY: u64 = 1 << 20;

/// A cluster without a mount, its leading gateway, and a key for all buckets. The bucket `bucket` exists.
fn start(options: &[&str]) -> Option<(DevCluster, GatewayProcess, S3Credentials)> {
    let cluster = patient_cluster("--locations 3 --backends 1 --policy 2+1")?;
    cluster.on_mount(&["umount"], &[]).ok();
    let gateway = GatewayProcess::start(&cluster, "first", options);
    gateway.wait_until_leading(&cluster);
    let key = gateway.create_key(&cluster, &["--all-buckets"]);
    gateway.client(&key).put("bucket", &[]).ok();
    Some((cluster, gateway, key))
}

/// Starts three loads in a new bucket: large and small objects that are overwritten, and small new objects.
fn start_loads(client: &S3Client, bucket: &str, first_seed: u64) -> [PutLoad; 3] {
    client.put(bucket, &[]).ok();
    [(0..2, 9 * MIB), (2..3, 4_096), (3..MANY, 4_096)].map(|(keys, bytes)| {
        let plan = PutPlan {
            bucket: bucket.to_owned(),
            first_seed: first_seed + keys.start * MANY,
            keys,
            bytes,
        };
        PutLoad::start(client, plan)
    })
}

fn wait_for_answers(loads: &mut [PutLoad]) {
    for load in loads {
        load.wait_for_answers(2).unwrap();
    }
}

/// The bucket must have the objects of these loads, and nothing else.
fn check_loads(loads: [PutLoad; 3], client: &S3Client, bucket: &str) {
    let stored = loads
        .into_iter()
        .flat_map(|load| load.check(client).unwrap());
    let mut keys: Vec<_> = stored.map(|(key, _)| format!("{key:02}")).collect();
    keys.sort();
    assert_eq!(client.list(bucket), keys);
}

fn put_all_but_one_byte<'a>(
    client: &S3Client,
    target: &str,
    headers: &[(&str, &str)],
    body: &'a [u8],
) -> UnfinishedRequest<'a> {
    let mut request = client.begin("PUT", target, headers, body).unwrap();
    request.send(body.len() - 1).unwrap();
    request
}

#[test]
fn the_loss_of_the_leading_gateway_loses_no_answered_put_and_shows_no_partial_object() {
    let Some((cluster, mut leading, key)) = start(&[]) else {
        return;
    };
    let mut other = GatewayProcess::start(&cluster, "second", &[]);
    let doomed = leading.client(&key);
    let survivor = other.client(&key);
    let whole = object_bytes(1, 2 * PART_BYTES);
    let (first_part, last_part) = whole.split_at(PART_BYTES);
    doomed.put("bucket/old", b"old").ok();
    let mut upload = doomed.start_upload("bucket/parts");
    doomed.upload_part(&mut upload, first_part);

    let mut interrupted = start_loads(&doomed, "interrupted", 10 * MANY);
    let mut continued = start_loads(&survivor, "continued", 20 * MANY);
    wait_for_answers(&mut interrupted);
    let _unfinished = ["bucket/old", "bucket/new", &upload.next_part()]
        .map(|target| put_all_but_one_byte(&doomed, target, &[], last_part));
    // The first bytes of this PUT go to one leader, and the last byte goes to the next leader.
    let spanning = put_all_but_one_byte(&survivor, "bucket/spanning", &[], &whole);
    let assert_nothing_is_partial = || {
        assert_eq!(survivor.list("bucket"), ["old"]);
        assert!(survivor.get("bucket/old").ok().body == b"old");
        assert_eq!(survivor.get("bucket/new").code(), "NoSuchKey");
        let parts = survivor.get(&upload.target).ok();
        assert_eq!(parts.elements("PartNumber"), ["1"]);
    };
    assert_nothing_is_partial();
    leading.wait_until_leading(&cluster);
    // The kill follows a large PUT at once, when the least of it is pushed.
    interrupted[0].wait_for_answers(1).unwrap();
    leading.destroy();

    other.wait_until_leading(&cluster);
    assert_nothing_is_partial();
    spanning.finish().unwrap().ok();
    wait_for_answers(&mut continued);
    continued.iter_mut().for_each(|load| load.stop().unwrap());
    check_loads(interrupted, &survivor, "interrupted");
    check_loads(continued, &survivor, "continued");
    survivor.upload_part(&mut upload, last_part);
    survivor.complete_upload(&upload);
    for object in ["bucket/parts", "bucket/spanning"] {
        assert!(survivor.get(object).ok().body == whole, "{object}");
    }
    other.stop();
}

/// Lets each client end two PUTs with this condition at the same moment. Returns the ETag of the only winner.
fn race(clients: &[S3Client], object: &str, condition: (&str, &str)) -> String {
    let racers = [clients, clients].concat();
    let barrier = &Barrier::new(racers.len());
    let bodies = Vec::from_iter((0..racers.len()).map(|racer| format!("{racer} {condition:?}")));
    let mut requests = Vec::new();
    for (client, body) in racers.iter().zip(&bodies) {
        requests.push(put_all_but_one_byte(
            client,
            object,
            &[condition],
            body.as_bytes(),
        ));
    }
    let replies: Vec<_> = std::thread::scope(|scope| {
        let threads = Vec::from_iter(requests.into_iter().map(|request| {
            scope.spawn(move || {
                barrier.wait();
                request.finish().unwrap()
            })
        }));
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });
    let refusals = ["PreconditionFailed", "ConditionalRequestConflict"];
    let losers = replies
        .iter()
        .filter(|reply| refusals.contains(&reply.code().as_str()));
    assert_eq!(losers.count(), racers.len() - 1, "{replies:#?}");
    let winner = replies.iter().position(|reply| reply.status == 200);
    let winner = winner.unwrap_or_else(|| panic!("{replies:#?}"));
    for client in clients {
        assert_eq!(client.get(object).ok().body, bodies[winner].as_bytes());
    }
    replies[winner].header("etag").to_owned()
}

#[test]
fn conditional_puts_that_race_through_two_gateways_have_one_winner() {
    let Some((cluster, leading, key)) = start(&[]) else {
        return;
    };
    let other = GatewayProcess::start(&cluster, "second", &[]);
    let clients = [leading.client(&key), other.client(&key)];
    for round in 0..20 {
        // The leader nearly always wins, so half of the races are without it. All racers also create the directory.
        let clients = &clients[round % 2..];
        let object = format!("bucket/{round}/lock");
        let etag = race(clients, &object, ("if-none-match", "*"));
        race(clients, &object, ("if-match", &etag));
    }
}

#[test]
fn a_killed_gateway_with_local_durability_returns_with_every_answered_put() {
    let options = ["--durability", "local"];
    let Some((cluster, mut gateway, key)) = start(&options) else {
        return;
    };
    let client = gateway.client(&key);
    let public_read = [("x-amz-acl", "public-read")];
    client.request("PUT", "site", &public_read, &[]).ok();
    let body = object_bytes(1, PART_BYTES);
    let mut loads = start_loads(&client, "loads", MANY);
    wait_for_answers(&mut loads);
    let _unfinished = put_all_but_one_byte(&client, "bucket/new", &[], &body);
    // Without agents, the last PUTs can be nowhere but in the state directory.
    let agents = Vec::from_iter(cluster.backend_dirs().into_iter().map(|(agent, _)| agent));
    let agents = Vec::from_iter(agents.iter().map(String::as_str));
    cluster.kill(&agents);
    wait_for_answers(&mut loads);
    gateway.kill();
    cluster.start_again(&agents);

    let mut gateway = GatewayProcess::start(&cluster, "first", &options);
    let client = gateway.client(&key);
    check_loads(loads, &client, "loads");
    assert!(client.list("bucket").is_empty());
    assert_has(&confirm(&cluster, &gateway, ""), &["nothing is suspended"]);

    // Another gateway may lack an answered change that has made something private.
    gateway.kill();
    let mut other = GatewayProcess::start(&cluster, "second", &[]);
    other.wait_until_leading(&cluster);
    assert_has(&confirm(&cluster, &other, ""), &["site"]);
    other.stop();
}

/// Each photo used to become a small datafile, which compaction merged with the others.
#[test]
fn the_bytes_of_photos_are_pushed_once() {
    const PHOTOS: u64 = 66;
    let Some((cluster, leading, key)) = start(&[]) else {
        return;
    };
    let other = GatewayProcess::start(&cluster, "second", &[]);
    let clients = [leading.client(&key), other.client(&key)];
    let stored_bytes = || cluster.volume().unwrap().bytes;
    let mut sent_bytes = 0;
    for photo in 0..PHOTOS {
        let bytes = if photo < 2 { 7 * MIB } else { MIB + 4_096 };
        let body = object_bytes(photo, bytes);
        let client = &clients[usize::from(photo % 2 == 1)];
        let mut request = client
            .begin("PUT", &format!("bucket/{photo}"), &[], &body)
            .unwrap();
        // The large photos come from a client that is slower than the usual delay of a batch.
        for _ in 1..bytes / MIB {
            request.send(MIB).unwrap();
            std::thread::sleep(Duration::from_millis(200));
        }
        request.finish().unwrap().ok();
        sent_bytes += bytes as u64;
    }
    // Compaction runs after each commit. Once it has freed this object, it has also seen all photos.
    let control = Client::new(StateDir::new(&leading.state).control_socket());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    clients[0]
        .put("bucket/gone", &object_bytes(PHOTOS, 16 * MIB))
        .ok();
    let is_counted = || stored_bytes() > sent_bytes + 8 * MIB as u64;
    wait_for("the last object to be counted", || {
        holds(is_counted(), stored_bytes())
    });
    clients[0].delete("bucket/gone").ok();
    wait_for("its space to be freed", || {
        holds(!is_counted(), stored_bytes())
    });
    let space = runtime.block_on(control.call(requests::Space)).unwrap();
    assert_eq!(
        (space.written_bytes, space.copied_bytes),
        (sent_bytes + 16 * MIB as u64, 0)
    );
}

fn timed<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let begun = Instant::now();
    let outcome = work();
    eprintln!("{what}: {:.2?}", begun.elapsed());
    outcome
}

#[test]
fn a_gateway_that_does_not_lead_works_over_the_worst_link() {
    if !lab::is_inside("s3_failures::a_gateway_that_does_not_lead_works_over_the_worst_link") {
        return;
    }
    let profile = "home,up=2,down=2,rtt=600,buffer=2000,loss=2";
    let network = LabNetwork::new(&profile.parse().unwrap(), AddressPlan::Ipv4);
    let cluster = LabCluster::start(Path::new(PROGRAM), network);
    cluster.create_volume("v", "");
    let leading = cluster.serve_s3(C1, "v");
    let state = leading.state.display();
    let line = format!("s3 key create v --all-buckets --json --state-dir {state}");
    let key = S3Credentials::from_output(cluster.qsfs(C1, &line));
    let other = cluster.serve_s3(C2, "v");
    let client = other.client(&key);
    cluster.network.on(C2, || {
        client.put("bucket", &[]).ok();
        for (seed, object, bytes) in [(1, "bucket/small", 4_096), (2, "bucket/large", 2 * MIB)] {
            let body = object_bytes(seed, bytes);
            timed(&format!("PUT {object}"), || client.put(object, &body).ok());
            let reply = timed(&format!("GET {object}"), || client.get(object).ok());
            assert!(reply.body == body, "{object}");
        }
        assert_eq!(
            timed("listing", || client.list("bucket")),
            ["large", "small"]
        );
    });
    let writer = cluster.status(C1).unwrap().volumes.remove(0).writer;
    assert!(leading.is(&writer.unwrap()), "the leader has changed");
}
