//! Sessions with a tail.

use super::*;
use qsfs_fs::namespace::{FileExtent, LiveBytes, Owner, Time};
use qsfs_proto::api::FsyncMode;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use tempfile::{TempDir, tempdir};

pub(super) fn cluster() -> (FakeCluster, TempDir) {
    let cluster = FakeCluster::new("4+4", 1, 2);
    cluster.host_tails();
    cluster.metad().tail.fsync = FsyncMode::Remote;
    (cluster, tempdir().unwrap())
}

fn taker(cluster: &FakeCluster, base: &TempDir, client: u8) -> SessionParts {
    SessionParts {
        takeover: true,
        ..parts(cluster, &base.path().join(client.to_string()), client)
    }
}

pub(super) async fn follow(cluster: &FakeCluster, base: &TempDir) -> Session {
    Session::begin(SessionParts {
        read_only: true,
        ..taker(cluster, base, 9)
    })
    .await
    .unwrap()
}

pub(super) fn write_durably(session: &Session, name: &str, data: &[u8]) {
    write(session, name, data);
    tokio::task::block_in_place(|| session.filesystem.sync()).unwrap();
}

/// Clients come back with the disks that they had, often before anything of their successors is committed.
#[tokio::test(flavor = "multi_thread")]
async fn any_chain_of_takeovers_keeps_what_fsync_has_confirmed() {
    let (cluster, base) = cluster();
    let mut rng = StdRng::seed_from_u64(20);
    let mut files = BTreeMap::new();
    let follower = follow(&cluster, &base).await;
    for round in 0..30 {
        cluster.0.lock().refuse_commits = rng.random_bool(0.6);
        let session = Session::begin(taker(&cluster, &base, rng.random_range(1..=3)))
            .await
            .unwrap();
        for (name, data) in &files {
            assert!(
                read(&session, String::as_str(name)).await.unwrap() == *data,
                "{name} in round {round}"
            );
        }
        for _ in 0..rng.random_range(0..4) {
            let number = rng.random_range(0..4);
            let data = contents(rng.random(), [10, 5_000, 700_000, 4_000_000][number]);
            write_durably(&session, &number.to_string(), &data);
            files.insert(number.to_string(), data);
            match rng.random_range(0..6) {
                0 => session.mount.seal(),
                1 => session
                    .mount
                    .checkpoint_wanted
                    .store(true, Ordering::Release),
                _ => {}
            }
        }
        write(&session, "unconfirmed", &contents(round, 100_000));
        if rng.random() {
            write_durably(&session, "other", b"x");
            for (name, data) in &files {
                until("the follower shows the same", async || {
                    follower.follow_now().await.is_ok()
                        && read(&follower, name).await.unwrap() == *data
                })
                .await;
            }
        }
        kill(session).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_directory_that_went_back_in_time_continues_from_the_tail() {
    let (cluster, base) = cluster();
    let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
    write_durably(&session, "early", b"1");
    let dir = session.local().dir().clone();
    let paths = dir
        .datafiles()
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .chain([dir.synced_point()]);
    let saved: Vec<_> = paths
        .map(|path| (std::fs::read(&path).unwrap(), path))
        .collect();
    write_durably(&session, "late", b"2");
    kill(session).await;
    for (bytes, path) in saved {
        std::fs::write(path, bytes).unwrap();
    }
    let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
    assert_eq!(read(&session, "late").await.unwrap(), b"2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_tail_is_discarded_only_on_request_and_followers_notice() {
    let (cluster, base) = cluster();
    let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
    write_durably(&session, "file", b"old");
    let follower = follow(&cluster, &base).await;
    follower.follow_now().await.unwrap();
    kill(session).await;
    cluster.host_tails();

    let refused = Session::begin(taker(&cluster, &base, 2)).await.unwrap_err();
    assert!(
        matches!(refused, MountError::TailUnreadable(_)),
        "{refused}"
    );
    let discard = TailOptions {
        discard_unreadable: true,
        ..TailOptions::default()
    };
    let session = Session::begin_with(taker(&cluster, &base, 2), discard)
        .await
        .unwrap();
    write_durably(&session, "file", b"new");
    let error = follower.follow_now().await.unwrap_err().to_string();
    assert!(error.contains("mount it again"), "{error}");
    assert_eq!(read(&follower, "file").await.unwrap(), b"old");

    // The new journal has as many operations as the namespace of the follower.
    sync(&session).await.unwrap();
    follower.stop().await;
    kill(follower).await;
    assert_eq!(
        read(&follow(&cluster, &base).await, "file").await.unwrap(),
        b"new"
    );
}

/// An idle writer asks for the list of backends only twice a minute.
#[tokio::test(flavor = "multi_thread")]
async fn the_tail_reaches_a_new_location_as_soon_as_the_policy_asks_for_it() {
    let (cluster, base) = cluster();
    let policy = cluster.volume_now().policy;
    let second_location = cluster.metad().backends.split_off(4);
    cluster.metad().volume.policy.survive_locations = 0;
    let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();

    let new_ids = Vec::from_iter(second_location.iter().map(|backend| backend.id));
    cluster.metad().backends.extend(second_location);
    cluster.metad().volume.policy = policy;
    until("the writer has the new policy", async || {
        session.context.policy() == policy
    })
    .await;
    // A remote `fsync` would wait for the routine refresh, and so hide a list that is out of date.
    let known = session.context.backends.hosted();
    assert!(new_ids.iter().all(|id| known.contains(id)), "{known:?}");
    write_durably(&session, "file", b"at both locations");
    let segment = cluster.metad().tail.log.segments.last().cloned().unwrap();
    assert!(
        new_ids.iter().any(|id| segment.members.contains(id)),
        "{segment:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_full_gone_or_slow_are_replaced() {
    let (cluster, base) = cluster();
    let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
    cluster.0.lock().refuse_commits = true;
    let members = || {
        cluster
            .metad()
            .tail
            .log
            .segments
            .last()
            .unwrap()
            .members
            .clone()
    };
    write_durably(&session, "first", b"1");
    for trouble in [Trouble::Full, Trouble::Down, Trouble::Hangs] {
        let victim = members()[0];
        cluster.set_trouble(&[victim.0], Some(trouble));
        write_durably(&session, "next", b"2");
        assert!(!members().contains(&victim));
        cluster.set_trouble(&[victim.0], None);
    }
    cluster.0.lock().refuse_commits = false;
    session.end(soon(), &|_| {}).await.unwrap();
    assert_eq!(cluster.metad().tail.log.segments, []);
}

/// A standby accepted the volume and died. The former writer was no standby, so nobody could write any more.
#[tokio::test(flavor = "multi_thread")]
async fn a_writer_takes_the_volume_back_if_its_successor_does_not_come() {
    let (cluster, base) = cluster();
    let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
    write_durably(&session, "before", b"1");
    let (epoch, to) = (session.epoch(), ClientId::from_bytes([2; 16]));
    cluster.metad().tail.handover = Some(qsfs_proto::api::Handover { epoch, to });
    {
        let mut world = cluster.0.lock();
        world.followers.push(qsfs_proto::api::FollowerReport {
            client: to.to_string(),
            accepts_handover: Some(true),
            ..Default::default()
        });
    }
    let cancelled = CancellationToken::new();
    let watching = async {
        until("it steps down", async || {
            cluster.volume_now().lease.is_none()
        })
        .await;
        assert!(session.report().read_only);
        until("it writes again", async || !session.report().read_only).await;
        cancelled.cancel();
    };
    tokio::join!(session.change_roles(|| {}, &cancelled), watching);
    write_durably(&session, "after", b"2");
    session.end(soon(), &|_| {}).await.unwrap();
    let next = Session::begin(taker(&cluster, &base, 3)).await.unwrap();
    assert_eq!(read(&next, "before").await.unwrap(), b"1");
    assert_eq!(read(&next, "after").await.unwrap(), b"2");
}

/// A server booted without its SSD. The next writer gave the tail up, and the agent deleted it when the SSD was back.
#[tokio::test(flavor = "multi_thread")]
async fn a_tail_on_an_absent_disk_is_discarded_only_on_request() {
    for (member, returns) in [(0, true), (1, true), (0, false)] {
        let (cluster, base) = cluster();
        let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
        write_durably(&session, "file", b"old");
        kill(session).await;
        for segment in &mut cluster.metad().tail.log.segments {
            segment.required = false;
        }
        let members = cluster.metad().tail.log.segments[0].members.clone();
        cluster.0.lock().absent_tails.insert(members[member]);
        cluster.set_trouble(&[members[1 - member].0], Some(Trouble::Down));
        let refused = Session::begin(taker(&cluster, &base, 2)).await.unwrap_err();
        let text = refused.to_string();
        assert!(
            text.contains("/ssd") && text.contains("--discard-tail"),
            "{text}"
        );

        cluster.0.lock().absent_tails.retain(|_| !returns);
        let options = TailOptions {
            discard_unreadable: !returns,
            ..TailOptions::default()
        };
        let session = Session::begin_with(taker(&cluster, &base, 2), options)
            .await
            .unwrap();
        assert_eq!(
            read(&session, "file").await.ok(),
            returns.then(|| b"old".to_vec())
        );
        kill(session).await;
    }
}

/// Even the writer of a tail may lack its changes, because its state directory may come from an image.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_waits_for_a_tail_that_it_has_written_itself() {
    let (cluster, base) = cluster();
    let standby = TailOptions {
        standby: true,
        ..TailOptions::default()
    };
    let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
    write_durably(&session, "file", b"pushed");
    let mut log = cluster.metad().tail.log.clone();
    sync(&session).await.unwrap();
    kill(session).await;
    for segment in &mut log.segments {
        segment.required = false;
    }
    cluster.metad().tail.log = log.clone();
    cluster.host_tails();

    let begun = Session::begin_with(taker(&cluster, &base, 1), standby).await;
    assert!(begun.ok().is_none_or(|session| session.report().read_only));
    assert_eq!(cluster.metad().tail.log.segments, log.segments);
}

/// All extents of files and snapshots, and the counters of their datafiles.
fn extents(session: &Session) -> (Vec<(Owner, FileExtent)>, Option<LiveBytes>) {
    let mut all = Vec::new();
    let counted = session
        .filesystem
        .namespace()
        .references(&mut |owner, extent| {
            all.push((owner, *extent));
            std::ops::ControlFlow::Continue(())
        });
    (all, counted.unwrap())
}

/// The datafiles that the namespace would name if its process were killed now.
fn datafiles_on_disk(session: &Session, base: &TempDir) -> Vec<DatafileId> {
    let copy = base.path().join("crashed");
    let mut cp = std::process::Command::new("cp");
    assert!(
        cp.arg("-r")
            .arg(session.local().dir().names())
            .arg(&copy)
            .status()
            .unwrap()
            .success()
    );
    let used = qsfs_fs::namespace::Namespace::open(&copy)
        .unwrap()
        .live_datafiles()
        .unwrap();
    used.into_iter().map(|(id, _)| id).collect()
}

/// Writes, overwrites, clones and takes snapshots at random, and returns the contents of the files.
fn change_at_random(session: &Session, rng: &mut StdRng) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::<String, Vec<u8>>::new();
    for step in 0..12 {
        let name = rng.random_range(0..3).to_string();
        let data = contents(rng.random(), rng.random_range(1..200_000));
        let ino = write(session, &name, &data);
        let known = files.entry(name).or_default();
        known.splice(..data.len().min(known.len()), data);
        let (known, filesystem) = (known.clone(), &session.filesystem);
        match rng.random_range(0..5) {
            0 => drop(
                filesystem
                    .create_snapshot(format!("s{step}").as_bytes(), false, Time::now())
                    .unwrap(),
            ),
            1 => {
                let clone = write(session, &format!("clone-{step}"), b"");
                let bytes = known.len() as u64;
                assert_eq!(
                    filesystem
                        .copy_range((ino, 0), (clone, 0), bytes, false, Caller::current())
                        .unwrap(),
                    bytes
                );
                files.insert(format!("clone-{step}"), known);
            }
            2 => drop(session.local().rotate_data()),
            _ => {}
        }
    }
    tokio::task::block_in_place(|| session.filesystem.sync()).unwrap();
    files
}

/// The former writer may have pushed these datafiles whole, and one id can have only one record.
#[tokio::test(flavor = "multi_thread")]
async fn a_tail_that_is_continued_after_a_break_gets_new_ids_on_every_mount() {
    for seed in 0..6 {
        let (cluster, base) = cluster();
        let mut rng = StdRng::seed_from_u64(seed);
        let session = Session::begin(taker(&cluster, &base, 1)).await.unwrap();
        write(&session, "old", b"committed");
        sync(&session).await.unwrap();
        let follower = follow(&cluster, &base).await;
        cluster.0.lock().refuse_commits = true;
        let files = change_at_random(&session, &mut rng);
        follower.follow_now().await.unwrap();
        follower.filesystem.namespace().flush().unwrap();
        let (_, former) = extents(&session);
        kill(session).await;
        let committed = cluster.back_up();
        let mut former = Vec::from_iter(former.unwrap().into_keys());
        former.retain(|id| !cluster.metad().records.contains_key(id));
        cluster.restore(&committed);

        // A writer may die before it has committed the new ids, or before the follower has seen them.
        for client in 2..rng.random_range(2..5) {
            let session = Session::begin(taker(&cluster, &base, client))
                .await
                .unwrap();
            if rng.random() {
                write_durably(&session, "other", b"x");
                follower.follow_now().await.unwrap();
            }
            kill(session).await;
        }
        cluster.0.lock().refuse_commits = false;
        let session = Session::begin(taker(&cluster, &base, 5)).await.unwrap();
        sync(&session).await.unwrap();
        assert!(
            former
                .iter()
                .all(|id| !cluster.metad().records.contains_key(id))
        );
        let replayed = Session::begin(SessionParts {
            read_only: true,
            ..taker(&cluster, &base, 8)
        })
        .await
        .unwrap();
        until("the follower has the same extents", async || {
            follower.follow_now().await.is_ok() && extents(&follower) == extents(&replayed)
        })
        .await;
        assert!(extents(&session) == extents(&replayed), "seed {seed}");
        let after_crash = datafiles_on_disk(&follower, &base);
        assert!(
            former.iter().all(|id| !after_crash.contains(id)),
            "seed {seed}"
        );
        for mount in [session, follower, replayed] {
            for (name, data) in &files {
                assert!(
                    read(&mount, name).await.unwrap() == *data,
                    "{name} of seed {seed}"
                );
            }
            kill(mount).await;
        }
    }
}
