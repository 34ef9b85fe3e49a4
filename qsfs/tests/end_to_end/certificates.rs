//! Certificates with a lifetime of seconds: running processes renew theirs, stopped ones return with a
//! documented command, and expired certificates are refused.

use crate::harness::daemons;
use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::binary::CommandOutput;
use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::clock::now_ms;
use serde_json::Value;
use std::fs;

/// Lifetime of all certificates. A busy machine can renew in time, for which a third of it is left.
const LIFETIME: &str = "24s";
/// Number of lifetimes during which everything must work.
const LIFETIMES: u64 = 3;
const DAEMONS: [&str; 4] = ["m1", "m2", "m3", "a1"];

impl ManualCluster {
    /// Expiry and lifetime of the certificate of a daemon, both in milliseconds.
    fn certificate(&self, of: &str) -> (u64, u64) {
        let data = self.path(of);
        certificate(
            &self
                .qsfs
                .run(["certificate", "show", "--json", "--data", &data]),
        )
    }

    fn status(&self) -> Result<Value, String> {
        let output = self.qsfs.run(["status", "--json"]);
        serde_json::from_str(&output.stdout).map_err(|_| output.stderr)
    }

    fn token(&self, role: &str) -> String {
        let output = self.qsfs.run(["token", "create", "--role", role]).ok();
        let file = self.path(&format!("{role}.token"));
        fs::write(&file, output.stdout).unwrap();
        file
    }
}

fn certificate(output: &CommandOutput) -> (u64, u64) {
    let output = output.clone().ok();
    let value: Value = serde_json::from_str(&output.stdout).unwrap();
    let of = &value["certificate"];
    (
        of["expires_ms"].as_u64().unwrap(),
        of["life_ms"].as_u64().unwrap(),
    )
}

fn start() -> ManualCluster {
    let mut cluster = ManualCluster::with_three_nodes(&format!(
        "--heartbeat 300ms --down-after 10s --certificate-life {LIFETIME}"
    ));
    cluster.join_agent("a1", "ams", 2, &[]);
    cluster.wait_for(3, 2);
    cluster
}

/// Mounts a volume, if FUSE is available.
fn mount(cluster: &ManualCluster) -> Option<String> {
    if skip_reason().is_some() {
        return None;
    }
    let kit = cluster.path("v.kit");
    let dir = cluster.path("mnt");
    let state = cluster.path("state");
    let create = ["volume", "create", "v", "--policy", "1+1", "--kit", &kit];
    cluster.qsfs.run(create).ok();
    fs::create_dir(&dir).unwrap();
    // The mount only has the kit; it saves renewed certificates in its state directory.
    let nobody = cluster.daemons.binary();
    let arguments = ["mount", "v", &dir, "--kit", &kit, "--state-dir", &state];
    nobody.run(arguments).ok();
    Some(dir)
}

#[test]
fn certificates_are_renewed_under_load_and_expired_ones_refused() {
    let mut cluster = start();
    let client_file = cluster.path("client.toml");
    let token = cluster.token("client");
    let client = cluster.daemons.binary().with_cluster(&client_file);
    let join = [
        "--cluster",
        &client_file,
        "client",
        "join",
        "--token-file",
        &token,
    ];
    client.run(join).ok();
    // `m1.toml` is the cluster file of the admin.
    for file in ["client", "m1"] {
        fs::copy(
            cluster.path(&format!("{file}.toml")),
            cluster.path(&format!("{file}-old.toml")),
        )
        .unwrap();
    }
    let mounted = mount(&cluster);
    let (_, life_ms) = cluster.certificate("a1");
    assert_eq!(life_ms, 24_000);
    let renewed = |firsts: &[u64]| {
        let of = |(name, first): (&&str, &u64)| {
            cluster.certificate(name).0 >= first + LIFETIMES * life_ms
        };
        DAEMONS.iter().zip(firsts).all(of)
    };
    let firsts = DAEMONS.map(|name| cluster.certificate(name).0);
    let mut rounds = 0;
    while !renewed(&firsts) {
        assert!(
            now_ms() < firsts[0] + 10 * LIFETIMES * life_ms,
            "{:?}",
            cluster.daemons.log("a1")
        );
        // No command may fail while certificates are renewed.
        client.run(["backend", "list"]).ok();
        let prefix = cluster
            .qsfs
            .run(["token", "create", "--role", "agent"])
            .ok();
        assert!(prefix.stdout.starts_with("qsfs1-"));
        let status = cluster.status().unwrap();
        let findings = status["findings"].to_string();
        assert!(!findings.contains("CERTIFICATE"), "{findings}");
        assert!(
            !findings.contains("NODE_DOWN") && !findings.contains("METAD_DOWN"),
            "{findings}"
        );
        if let Some(dir) = &mounted {
            fs::write(format!("{dir}/f{rounds}"), format!("round {rounds}")).unwrap();
            client.run(["sync", dir, "--timeout", "60"]).ok();
        }
        rounds += 1;
    }
    assert!(rounds > 3, "{rounds} rounds in {LIFETIMES} lives");
    // Commands renewed the cluster files that they used.
    for file in ["client", "m1"] {
        let show = |name: &str| {
            let file = cluster.path(&format!("{name}.toml"));
            let shown =
                cluster
                    .daemons
                    .binary()
                    .with_cluster(file)
                    .run(["certificate", "show", "--json"]);
            certificate(&shown).0
        };
        assert!(show(file) > show(&format!("{file}-old")) && show(file) > now_ms());
    }
    expired_cluster_files_are_refused(&cluster, &client_file);
    // Renew it, because no command uses it for a while.
    let fresh = ["certificate", "renew"];
    cluster.qsfs.run(fresh).ok();
    if let Some(dir) = &mounted {
        remount(&cluster, dir, rounds);
    }
    cluster.qsfs.run(fresh).ok();
    daemons_return_after_expiry(&mut cluster);
}

/// Checks the files of all rounds, and mounts again with the renewed certificate.
fn remount(cluster: &ManualCluster, dir: &str, rounds: u32) {
    for round in 0..rounds {
        let held = fs::read_to_string(format!("{dir}/f{round}")).unwrap();
        assert_eq!(held, format!("round {round}"));
    }
    cluster.daemons.binary().run(["umount", dir]).ok();
    // The certificate in the kit has expired; the state directory has the renewed one.
    let state = cluster.path("state");
    let kit = cluster.path("v.kit");
    let again = ["mount", "v", dir, "--kit", &kit, "--state-dir", &state];
    let nobody = cluster.daemons.binary();
    nobody.run(again).ok();
    nobody.run(["umount", dir]).ok();
}

/// A cluster file with an expired certificate is refused with advice, and the advice works.
fn expired_cluster_files_are_refused(cluster: &ManualCluster, client_file: &str) {
    // Renew a valid certificate by hand.
    let by_hand = cluster.daemons.binary().with_cluster(client_file);
    let before = fs::read_to_string(client_file).unwrap();
    by_hand.run(["certificate", "renew"]).ok();
    assert_ne!(fs::read_to_string(client_file).unwrap(), before);
    by_hand.run(["backend", "list"]).ok();
    let old = cluster.path("client-old.toml");
    let late = cluster.daemons.binary().with_cluster(&old);
    let refused = late.run(["backend", "list"]);
    refused.code_is(1).fails_naming(&[
        "certificate of client",
        "ended",
        "qsfs certificate renew --token-file",
    ]);
    late.run(["certificate", "renew"])
        .code_is(1)
        .fails_naming(&["ended"]);
    let wrong = cluster.token("agent");
    late.run(["certificate", "renew", "--token-file", &wrong])
        .code_is(1)
        .fails_naming(&["is for role agent"]);
    let token = cluster.token("client");
    late.run(["certificate", "renew", "--token-file", &token])
        .ok();
    late.run(["backend", "list"]).ok();
    let old = cluster.path("m1-old.toml");
    let late = cluster.daemons.binary().with_cluster(&old);
    late.run(["token", "list"])
        .code_is(1)
        .fails_naming(&["ended", "--authority"]);
    let metad = cluster.path("m1");
    let agent = cluster.path("a1");
    late.run(["certificate", "renew", "--authority", &agent])
        .code_is(1)
        .fails_naming(&["holds no metad"]);
    late.run(["certificate", "renew", "--authority", &metad])
        .ok();
    late.run(["token", "list"]).ok();
}

/// After its certificate has expired, a metad starts again without help and an agent with a token. Both keep
/// their identity.
fn daemons_return_after_expiry(cluster: &mut ManualCluster) {
    for name in ["m2", "a1"] {
        assert_eq!(cluster.daemons.stop(name), Some(0));
    }
    let ends = ["m2", "a1"].map(|name| cluster.certificate(name).0);
    wait_for("their certificates to end", || {
        // Also keeps the admin's certificate valid.
        cluster.status()?;
        holds(ends.iter().all(|ends_ms| now_ms() > *ends_ms), "not yet")
    });
    let agent = cluster.path("a1");
    cluster.daemons.serve("metad", "m2", &[]);
    cluster.daemons.serve("agent", "a1", &[]);
    assert_eq!(cluster.daemons.wait_end("a1"), Some(1));
    let output = cluster.daemons.log("a1");
    assert!(
        output.contains("certificate of agent ams/a1 ended") && output.contains("--token-file"),
        "{output}"
    );
    let renew = ["certificate", "renew", "--data", &agent];
    cluster
        .qsfs
        .run(renew)
        .code_is(1)
        .fails_naming(&["ended", "--token-file"]);
    let token = cluster.token("agent");
    cluster
        .qsfs
        .run([&renew[..], &["--token-file", &token]].concat())
        .ok();
    cluster.daemons.serve("agent", "a1", &[]);
    cluster.wait_for(3, 2);
    let status = cluster.status().unwrap();
    assert_eq!(
        status["backends"].as_array().unwrap().len(),
        2,
        "no twins: {status}"
    );
}

/// The configured lifetime applied to automatic renewals only. Certificates that were renewed by hand kept the
/// lifetime of the previous one.
#[test]
fn a_certificate_renewed_by_hand_has_the_configured_lifetime() {
    let mut daemons = daemons();
    let (_, _, admin) = daemons.bootstrap("m1", &[]);
    let data = daemons.path("m1");
    let life_ms = |more: &[&str]| {
        let show = ["certificate", "show", "--json"];
        certificate(&admin.run([&show, more].concat())).1
    };
    wait_for_success("the setting to be known to all", || {
        admin.run(["metad", "settings", "--certificate-life", "30d"])
    });
    admin.run(["certificate", "renew", "--data", &data]).ok();
    admin
        .run(["certificate", "renew", "--authority", &data])
        .ok();
    let month_ms = 30 * 86_400_000;
    assert_eq!(
        [life_ms(&["--data", &data]), life_ms(&[])],
        [month_ms, month_ms]
    );
    // Without the cluster, a warning says that the configured lifetime is unknown.
    daemons.stop("m1");
    let output = admin.run(["certificate", "renew", "--data", &data]).ok();
    assert!(
        output.stderr.contains("the cluster does not answer"),
        "{output:?}"
    );
    assert_eq!(life_ms(&["--data", &data]), month_ms);
}
