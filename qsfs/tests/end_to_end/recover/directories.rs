//! A recovery from the directories of backends, and a second attempt after a first one that saw too little.

use super::lose_metads_and_client;
use crate::filled_cluster::assert_has;
use crate::harness::patient_three_locations;
use qsfs_jepsen_tests::wait::{holds, wait_for};

/// `recover` read only through agents, so it called a volume on intact disks empty. After `--accept-loss`, the higher
/// epoch in the new label hid the files from a second attempt too.
#[test]
fn a_first_attempt_with_too_few_disks_hides_nothing_from_a_second_one() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.change_files();
    lose_metads_and_client(&mut cluster);
    let agents = cluster.agents.clone();
    agents.iter().for_each(|agent| cluster.kill(agent));
    let node = cluster.metad_options(0);
    let recover = |sources: &str| {
        format!("recover --from-backends {sources} --kit ~/files.kit {node} --apply")
    };
    let [first, second, third] = agents.each_ref().map(|agent| format!("~/{agent}"));

    let only_label = recover(&format!("{first}/a/qsfs-label")) + " --accept-loss";
    assert_has(
        &cluster.run(&only_label).code_is(3).stderr,
        &["no backend could be read"],
    );
    let refused = cluster.run(&recover(&first)).code_is(3);
    assert_has(
        &refused.stdout,
        &[
            "was not read; it was at par/",
            "not enough to see its files",
        ],
    );
    assert!(!refused.stdout.contains("empty"), "{}", refused.stdout);
    assert_has(
        &refused.stderr,
        &["give their directories", "gone for good"],
    );

    // The owner accepts the loss all the same, starts everything, and finds the volume empty.
    let accepted = cluster.run(&(recover(&first) + " --accept-loss")).ok();
    assert_has(&accepted.stdout, &["within 30 days", "were not read"]);
    cluster.serve_first_metad();
    let start_agents = |cluster: &mut qsfs_jepsen_tests::losses::ThreeLocations| {
        for agent in &agents {
            cluster.spawn(agent, &format!("agent serve --data ~/{agent}/data"));
        }
        cluster.wait_status("all backends", |status| {
            let backends = status["backends"].as_array().unwrap();
            backends.iter().all(|backend| backend["state"] == "up")
        });
    };
    start_agents(&mut cluster);
    cluster.mount();
    cluster.run("sync ~/mnt").ok();
    assert_eq!(cluster.shell("ls mnt"), "");
    let epoch = cluster.status()["volumes"][0]["epoch"].as_u64().unwrap();
    wait_for("the new label", || {
        let listed = cluster.label().state().volumes().unwrap()[0].epoch.0;
        holds(listed == epoch, listed)
    });
    cluster.destroy("client");
    cluster.destroy("m0");
    agents.iter().for_each(|agent| cluster.kill(agent));

    let line = format!("extract --kit ~/files.kit --from {first} --from {second} --to ~/out");
    assert_has(
        &cluster.run(&line).ok().stdout,
        &["began anew without files"],
    );
    cluster.shell("diff -r expected out");
    let plan = cluster
        .run(&recover(&format!("{first} {second} {third}")))
        .ok();
    assert_has(
        &plan.stdout,
        &[
            "is read from",
            "former files are brought back",
            "agent join",
        ],
    );
    cluster.serve_first_metad();
    start_agents(&mut cluster);
    cluster.mount();
    cluster.check_files();
    cluster.change_files();
    cluster.run("fsck files --kit ~/files.kit --read-data").ok();
}
