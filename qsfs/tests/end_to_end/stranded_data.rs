//! Changes that only a former writer has are a finding, until somebody has exported or discarded them.

use crate::harness::patient_cluster;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};

/// Waits until there are so many findings about stranded data, and returns their texts.
fn wait_stranded(cluster: &DevCluster, count: usize) -> Vec<String> {
    wait_for("the findings about stranded data", || {
        let findings = cluster.status()?.findings.into_iter();
        let stranded = findings.filter(|finding| finding.name == "DATA_STRANDED");
        let texts: Vec<_> = stranded.map(|finding| finding.text).collect();
        holds(texts.len() == count, format!("{texts:?}")).map(|()| texts)
    })
}

/// A writer without a tail that has written a file, and has told metad that nobody else has it.
fn writer_with_changes(cluster: &DevCluster, number: u32) -> ClientMachine {
    let writer = ClientMachine::mount(cluster, number, &["--takeover", "--tail-rate", "off"]);
    shell(
        &writer.dir,
        &format!("echo only-here > file-{number}; sync file-{number}"),
    );
    // The writer makes this note just before it reports, which takes less than the start of a command.
    wait_for("the report", || {
        holds(writer.state.join("stranded").exists(), "it has none")
    });
    cluster.status().unwrap();
    writer
}

/// The machine was switched off, another one took over without its changes, and the status said "ok".
#[test]
fn the_changes_of_a_lost_writer_are_a_finding_until_they_are_exported_or_discarded() {
    let Some(cluster) = patient_cluster("--backends 2 --policy 2+2 --push-interval 15m") else {
        return;
    };
    let run = |line: &str| cluster.run(line);
    run("umount ~/mnt").ok();

    // The changes of a writer are not stranded, and neither are those that it has pushed before it was lost.
    let writer = writer_with_changes(&cluster, 1);
    wait_stranded(&cluster, 0);
    run("sync ~/client-1").ok();
    drop(writer);

    // One writer is fenced and goes on running, and three are switched off.
    let fenced = writer_with_changes(&cluster, 2);
    let _lost = [3, 4, 5].map(|number| {
        let writer = writer_with_changes(&cluster, number);
        writer.signal(Signal::SIGKILL);
        writer
    });
    let _present = ClientMachine::mount(&cluster, 6, &["--takeover"]);
    cluster.kill(&[&cluster.status().unwrap().quorum.leader]);
    let texts = wait_stranded(&cluster, 4);
    assert!(
        texts.iter().all(|text| text.contains("cache export")),
        "{texts:?}"
    );

    run("cache export ~/client-2").ok();
    wait_stranded(&cluster, 4);
    run("cache export ~/client-2 --to ~/exported").ok();
    wait_stranded(&cluster, 3);
    drop(fenced);
    run("cache export --state-dir ~/dev/client-3/state --to ~/exported").ok();
    wait_stranded(&cluster, 2);
    assert_eq!(
        shell(cluster.base(), "cat exported/*/file-[23]"),
        "only-here\nonly-here\n"
    );
    // The mount moves the exported changes aside, and does not report them again.
    shell(
        cluster.base(),
        "rm dev/client-3/state/control.sock; umount -l client-3",
    );
    let _returned = ClientMachine::mount(&cluster, 3, &["--standby"]);

    run("cache discard --state-dir ~/dev/client-4/state").ok();
    shell(cluster.base(), "grep -rq only-here dev/client-4/state");
    run("cache discard --state-dir ~/dev/client-4/state --apply").ok();
    shell(cluster.base(), "! grep -rq only-here dev/client-4/state");
    let text = wait_stranded(&cluster, 1).remove(0);
    let client = text
        .split("(client ")
        .nth(1)
        .unwrap()
        .split(',')
        .next()
        .unwrap();
    run(&format!(
        "cache discard --volume dev --client {client} --apply"
    ))
    .ok();
    wait_stranded(&cluster, 0);

    // The changes of the present writer are not for discarding.
    shell(cluster.base(), "echo new > client-6/file");
    run("cache discard --state-dir ~/dev/client-6/state --apply")
        .fails_naming(&["nothing was kept aside"]);
}
