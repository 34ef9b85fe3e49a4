//! `qsfs csi`, with real mounts.

mod api;
mod orchestrator;
mod orderly_stop;
mod secrets;
mod shared;
mod upgrade;

use crate::filled_cluster::assert_has;
use nix::sys::signal::Signal;
use orchestrator::{Orchestrator, capability, claim, mebibytes, retried};
use qsfs_csi::v1::{self as csi, volume_capability::access_mode::Mode};
use qsfs_jepsen_tests::process;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::{holds, wait_for};
use tonic::{Code, Status};

const WRITER: Mode = Mode::SingleNodeMultiWriter;
const READER: Mode = Mode::MultiNodeReaderOnly;

type Call<'a> = &'a (dyn Fn(&Orchestrator) -> Result<(), Status> + Sync);

#[track_caller]
fn refused<T: std::fmt::Debug>(code: Code, outcome: Result<T, Status>) {
    let status = outcome.unwrap_err();
    assert_eq!(status.code(), code, "{status}");
}

/// Makes a call three times at once.
fn repeated(call: impl Fn() -> Result<(), Status> + Sync) {
    std::thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(|| retried(&call)))));
}

fn signal_mount(k8s: &Orchestrator, staged: &str, signal: Signal) {
    process::signal(process::all_naming(&k8s.cluster.path(staged))[0].0, signal);
}

#[test]
fn the_controller_answers_as_specified() {
    let Some(mut k8s) = Orchestrator::start("the_controller_answers_as_specified") else {
        return;
    };
    let with = |name, parameters: &[(&str, &str)]| csi::CreateVolumeRequest {
        parameters: parameters
            .iter()
            .map(|&(key, value)| (key.into(), value.into()))
            .collect(),
        ..claim(name, "")
    };
    let parameters = [
        ("policy", "2+2"),
        ("Push-Interval", " 1m"),
        ("snapshot-schedule", "3d"),
        ("fsync", "remote"),
        ("kit-recovers-cluster", "no"),
    ];
    repeated(|| k8s.create(with("a", &parameters)));
    repeated(|| k8s.create(claim("b", "")));
    k8s.create(claim("../Any Name é", "")).unwrap();
    assert_has(
        &k8s.cluster.run("volume info a").ok().stdout,
        &["2+2", "1 min", "quota 20", "fsync remote"],
    );
    for (code, request) in [
        (Code::InvalidArgument, claim("", "")),
        (Code::InvalidArgument, with("c", &[("colour", "red")])),
        (
            Code::InvalidArgument,
            csi::CreateVolumeRequest {
                volume_capabilities: vec![capability(Mode::MultiNodeSingleWriter)],
                ..claim("c", "")
            },
        ),
        (Code::AlreadyExists, claim("a", "")),
        (Code::AlreadyExists, claim("files", "")),
        (Code::AlreadyExists, claim("b", "a")),
        (
            Code::AlreadyExists,
            csi::CreateVolumeRequest {
                capacity_range: mebibytes(30),
                ..claim("b", "")
            },
        ),
        (
            Code::OutOfRange,
            csi::CreateVolumeRequest {
                capacity_range: mebibytes(-1),
                ..claim("c", "")
            },
        ),
        (Code::ResourceExhausted, with("c", &[("policy", "10+5")])),
        (Code::NotFound, claim("c", "none")),
        (Code::NotFound, claim("c", "a@none")),
    ] {
        refused(code, k8s.create(request));
    }
    assert_eq!(k8s.api.lock().secrets.len(), 3);
    answers_questions(&k8s);
    deletes_in_order(&mut k8s);
}

fn answers_questions(k8s: &Orchestrator) {
    let list = |token: &str| {
        k8s.call(k8s.controller().list_volumes(csi::ListVolumesRequest {
            max_entries: 2,
            starting_token: token.into(),
        }))
    };
    let first = list("").unwrap();
    let second = list(&first.next_token).unwrap();
    assert_eq!(
        (
            first.entries.len(),
            second.entries.len(),
            &*second.next_token
        ),
        (2, 1, "")
    );
    refused(Code::Aborted, list("7"));
    let capacity = k8s
        .call(
            k8s.controller()
                .get_capacity(csi::GetCapacityRequest::default()),
        )
        .unwrap();
    assert!(
        (8 << 30..17 << 30).contains(&capacity.available_capacity),
        "{capacity:?}"
    );
    let validate = |volume: &str, mode| {
        k8s.call(k8s.controller().validate_volume_capabilities(
            csi::ValidateVolumeCapabilitiesRequest {
                volume_id: volume.into(),
                volume_capabilities: vec![capability(mode)],
            },
        ))
    };
    assert!(validate("a", READER).unwrap().confirmed.is_some());
    assert!(
        validate("a", Mode::MultiNodeSingleWriter)
            .unwrap()
            .confirmed
            .is_none()
    );
    refused(Code::NotFound, validate("none", READER));
}

fn deletes_in_order(k8s: &mut Orchestrator) {
    repeated(|| k8s.snapshot("a", "s"));
    refused(Code::AlreadyExists, k8s.snapshot("b", "s"));
    refused(Code::NotFound, k8s.snapshot("none", "t"));
    let snapshots = |volume: &str| {
        k8s.call(k8s.controller().list_snapshots(csi::ListSnapshotsRequest {
            source_volume_id: volume.into(),
            ..Default::default()
        }))
        .unwrap()
        .entries
        .len()
    };
    assert_eq!(["", "a", "b"].map(snapshots), [1, 1, 0]);
    refused(Code::FailedPrecondition, k8s.delete("a"));
    repeated(|| k8s.delete_snapshot("a@s"));
    repeated(|| k8s.delete("a"));

    // The kit stays as long as the volume can be brought back.
    let kept = k8s
        .api
        .lock()
        .secrets
        .keys()
        .find(|name| name.starts_with("deleted."))
        .unwrap()
        .clone();
    std::fs::write(k8s.cluster.path("a.kit"), k8s.kit(&kept)).unwrap();
    k8s.cluster.run("volume undelete a").ok();
    assert_has(
        &k8s.cluster
            .run("snapshot schedule a --kit ~/a.kit")
            .ok()
            .stdout,
        &["keep 3d"],
    );
    k8s.cluster.run("volume rm a --now --apply").ok();
    k8s.restart("controller");
    wait_for("the kit to be deleted", || {
        holds(!k8s.api.lock().secrets.contains_key(&kept), "it is there")
    });
}

#[test]
fn a_volume_in_use_is_expanded_and_copied() {
    if !has_programs(&["setfattr", "setfacl"]) {
        return;
    }
    let Some(k8s) = Orchestrator::start("a_volume_in_use_is_expanded_and_copied") else {
        return;
    };
    k8s.create(claim("a", "")).unwrap();
    refused(
        Code::FailedPrecondition,
        k8s.publish("n1", "a", "pod", WRITER),
    );
    repeated(|| k8s.stage("n1", "a", WRITER));
    repeated(|| k8s.publish("n1", "a", "pod", WRITER));
    refused(Code::AlreadyExists, k8s.stage("n1", "a", READER));
    refused(Code::AlreadyExists, k8s.publish("n1", "a", "pod", READER));
    refused(
        Code::FailedPrecondition,
        k8s.publish("n1", "a", "other", Mode::SingleNodeSingleWriter),
    );
    refused(Code::FailedPrecondition, k8s.delete("a"));
    refused(Code::NotFound, k8s.statistics("n1", "a", "other"));
    repeated(|| k8s.publish("n1", "a", "viewer", READER));
    k8s.cluster
        .shell("! touch viewer/x && ! head -c 25M /dev/urandom > pod/big");
    repeated(|| {
        k8s.call(
            k8s.controller()
                .controller_expand_volume(csi::ControllerExpandVolumeRequest {
                    volume_id: "a".into(),
                    capacity_range: mebibytes(40),
                    volume_capability: None,
                }),
        )
        .map(drop)
    });
    wait_for("the new size", || {
        let found = k8s.statistics("n1", "a", "pod").unwrap();
        holds(
            found.usage[0].total > 39 << 20 && !found.volume_condition.as_ref().unwrap().abnormal,
            format!("{found:?}"),
        )
    });
    k8s.cluster.shell("cd pod && head -c 25M /dev/urandom > big && mkdir -p d/e && (cd d/e \
        && touch $(seq 1500)) && ln big d/hard && ln -s ../big d/soft && mkfifo pipe \
        && truncate -s 30M holes && echo x >> holes && truncate -s 60M holes && chown 5:6 big && chmod 4751 big \
        && setfattr -n user.a -v b big && setfacl -dm u:7:r d");
    let describe = |dir: &str| {
        k8s.cluster.shell(&format!(
            "cd {dir} && find . -printf '%p %M %U %G %n %T@ %l\\n' | sort \
            && cksum big holes && getfattr -dm- big d d/e"
        ))
    };
    let before = describe("pod");
    repeated(|| k8s.snapshot("a", "s"));
    k8s.cluster.shell("echo later > pod/big");
    for (copy, source, expected) in [("b", "a@s", before), ("c", "a", describe("pod"))] {
        repeated(|| k8s.create(claim(copy, source)));
        for node in ["n2", "n3"] {
            k8s.stage(node, copy, READER).unwrap();
            assert_eq!(describe(&format!("{node}-{copy}")), expected);
            repeated(|| k8s.unstage(node, copy));
        }
    }
    k8s.delete_snapshot("a@s").unwrap();
    assert_eq!(k8s.cluster.shell("ls -I '2*' pod/.snapshots"), "");
    for pod in ["pod", "viewer"] {
        repeated(|| k8s.unpublish("n1", "a", pod));
    }
    repeated(|| k8s.unstage("n1", "a"));
    k8s.delete("a").unwrap();
    assert_eq!(
        k8s.cluster
            .shell("test ! -e pod && find n1 n2 n3 controller -type f"),
        ""
    );
}

#[test]
fn a_volume_leaves_a_dead_node() {
    let Some(mut k8s) = Orchestrator::start("a_volume_leaves_a_dead_node") else {
        return;
    };
    k8s.create(claim("a", "")).unwrap();
    k8s.stage("n1", "a", WRITER).unwrap();
    k8s.publish("n1", "a", "old", WRITER).unwrap();
    k8s.restart("n1");
    k8s.cluster.shell("echo first > old/file");
    k8s.cluster.run("sync ~/old").ok();
    k8s.cluster.shell("echo unpushed > old/other");
    refused(Code::FailedPrecondition, k8s.stage("n2", "a", WRITER));

    signal_mount(&k8s, "n1-a", Signal::SIGSTOP);
    wait_for("the lease to end", || k8s.stage("n2", "a", WRITER));
    k8s.publish("n2", "a", "new", WRITER).unwrap();
    k8s.cluster
        .shell("echo second >> new/file && sync new/file");
    signal_mount(&k8s, "n1-a", Signal::SIGCONT);
    let wait_condition = |node, pod, part| {
        wait_for(part, || {
            let found = k8s
                .statistics(node, "a", pod)
                .unwrap()
                .volume_condition
                .unwrap();
            holds(
                found.abnormal && found.message.contains(part),
                &found.message,
            )
        })
    };
    wait_condition("n1", "old", "taken the volume over");
    k8s.cluster.shell("! (echo late >> old/file)");
    k8s.unpublish("n1", "a", "old").unwrap();
    retried(|| k8s.unstage("n1", "a"));

    // A mount that dies is started again for the next pod, and to push what it had.
    signal_mount(&k8s, "n2-a", Signal::SIGKILL);
    wait_condition("n2", "new", "does not answer");
    retried(|| k8s.unpublish("n2", "a", "new"));
    retried(|| k8s.publish("n2", "a", "new", WRITER));
    k8s.cluster.shell("echo third >> new/file && sync new/file");
    signal_mount(&k8s, "n2-a", Signal::SIGKILL);
    retried(|| k8s.unpublish("n2", "a", "new"));
    retried(|| k8s.unstage("n2", "a"));
    k8s.stage("n1", "a", READER).unwrap();
    k8s.cluster.shell("grep third n1-a/file");
    k8s.unstage("n1", "a").unwrap();
    k8s.cluster
        .shell("grep -rq unpushed n1/mounts/*/state/aside");
    // The driver locks the directory that was left behind while it reports the stranded data.
    retried(|| k8s.stage("n1", "a", WRITER));
    assert_eq!(k8s.cluster.shell("cat n1-a/file"), "first\nsecond\nthird\n");
    k8s.cluster.signal(&k8s.cluster.agents[0], Signal::SIGKILL);
    wait_condition("n1", "n1-a", "POLICY");
}

/// Kills the driver during a call, and repeats the call. Even rounds count changes of secrets, and all others
/// milliseconds.
fn interrupt(k8s: &mut Orchestrator, driver: &str, round: u32, call: Call<'_>) {
    let pid = k8s.cluster.pid(driver);
    let by_steps = driver == "controller" && round.is_multiple_of(2);
    k8s.api.lock().kill = by_steps.then_some((round / 2, pid));
    std::thread::scope(|scope| {
        scope.spawn(|| call(k8s));
        if !by_steps {
            std::thread::sleep(std::time::Duration::from_millis(2 << round));
            process::signal(pid, Signal::SIGKILL);
        }
    });
    k8s.api.lock().kill = None;
    k8s.restart(driver);
    retried(|| call(k8s));
}

#[test]
fn every_call_survives_a_killed_driver() {
    let Some(mut k8s) = Orchestrator::start("every_call_survives_a_killed_driver") else {
        return;
    };
    k8s.cluster.run("metad settings --lease-ttl 3s").ok();
    for round in 0..8 {
        let check = |k8s: &Orchestrator, line: &str| drop(k8s.cluster.shell(line));
        let calls: [(&str, Call<'_>); 12] = [
            ("controller", &|k8s| k8s.create(claim("a", ""))),
            ("n1", &|k8s| k8s.stage("n1", "a", WRITER)),
            ("n1", &|k8s| {
                k8s.publish("n1", "a", "pod", WRITER)
                    .map(|()| check(k8s, "echo text > pod/file"))
            }),
            ("n1", &|k8s| k8s.unpublish("n1", "a", "pod")),
            ("n1", &|k8s| k8s.unstage("n1", "a")),
            ("controller", &|k8s| k8s.snapshot("a", "s")),
            ("controller", &|k8s| k8s.create(claim("b", "a@s"))),
            ("n2", &|k8s| {
                k8s.stage("n2", "b", READER)
                    .map(|()| check(k8s, "grep text n2-b/file"))
            }),
            ("n2", &|k8s| k8s.unstage("n2", "b")),
            ("controller", &|k8s| k8s.delete_snapshot("a@s")),
            // Until the lease of the killed controller ends, the volume is in use.
            ("controller", &|k8s| {
                k8s.delete("a")
                    .map_err(|status| Status::aborted(status.message()))
            }),
            ("controller", &|k8s| k8s.delete("b")),
        ];
        for (driver, call) in calls {
            interrupt(&mut k8s, driver, round, call);
        }
        assert_eq!(k8s.cluster.status()["volumes"].as_array().unwrap().len(), 1);
        assert!(
            k8s.api
                .lock()
                .secrets
                .keys()
                .all(|name| name.starts_with("deleted."))
        );
        k8s.cluster.shell("! grep \"$PWD/[np]\" /proc/mounts");
    }
}
