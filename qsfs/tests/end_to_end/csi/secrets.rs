//! What the provisioner may do with its certificate, and how it looks after the recovery kits of its volumes.

use super::WRITER;
use super::orchestrator::{Orchestrator, claim};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_proto::api::Secret;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::clock::now_ms;
use qsfs_volume::kit::RecoveryKit;
use std::fs;
use std::path::Path;
use std::time::Duration;

fn kit_of(k8s: &Orchestrator, volume: &str) -> RecoveryKit {
    RecoveryKit::parse(&k8s.kit(volume), Path::new(volume)).unwrap()
}

/// Gives the kit of a volume a certificate that has expired. A short lifetime in the cluster's settings would not do,
/// because the volume would have to be created within that lifetime.
fn expire_kit(k8s: &Orchestrator, volume: &str) {
    let mut kit = kit_of(k8s, volume);
    let key = Secret(fs::read_to_string(k8s.cluster.path("m0/ca-key.pem")).unwrap());
    let authority = CertificateAuthority::from_pem(kit.identity.ca_pem(), &key).unwrap();
    let life = Duration::from_secs(1);
    let short_lived = authority.issue_for(kit.identity.role(), kit.identity.subject(), life);
    kit.identity = short_lived.unwrap();
    // A certificate is still valid during its last second.
    let invalid_from_ms = kit.identity.expires_ms().unwrap() + 1_000;
    wait_for("the certificate to expire", || {
        holds(now_ms() > invalid_from_ms, "it is valid")
    });
    let encoded = data_encoding::BASE64.encode(kit.to_text().as_bytes());
    k8s.api.lock().secrets.get_mut(volume).unwrap()["data"]["kit"] = encoded.into();
}

#[track_caller]
fn assert_no_key_is_logged(k8s: &Orchestrator, volume: &str) {
    let kit = k8s.kit(volume);
    let key = kit.lines().find_map(|line| line.strip_prefix("key = "));
    let logs = k8s.cluster.shell("cat *.log");
    assert!(!logs.contains(key.unwrap().trim_matches('"')));
    assert!(!logs.contains("PRIVATE KEY"));
}

#[test]
fn the_provisioner_has_no_rights_beyond_its_own_volumes() {
    let test = "secrets::the_provisioner_has_no_rights_beyond_its_own_volumes";
    let Some(mut k8s) = Orchestrator::start(test) else {
        return;
    };
    let mut run = |line: &str| {
        k8s.cluster
            .run(&format!("--cluster ~/provisioner.toml {line}"))
    };
    for line in [
        "volume rm files --now --apply",
        "volume create x --policy 2+2 --kit ~/x.kit",
        "token create --role client",
        "backend drain 1 --apply",
        "metad settings --lease-ttl 20s",
    ] {
        run(line).fails_naming(&["certificate"]);
    }
    assert!(!run("volume list").ok().stdout.contains("files"));
}

#[test]
fn an_expired_kit_is_renewed_without_logging_its_keys() {
    let test = "secrets::an_expired_kit_is_renewed_without_logging_its_keys";
    let Some(mut k8s) = Orchestrator::start(test) else {
        return;
    };
    k8s.create(claim("a", "")).unwrap();
    // The restart below begins a new log.
    assert_no_key_is_logged(&k8s, "a");
    expire_kit(&k8s, "a");

    // The controller checks the kits when it starts, and then every hour.
    k8s.restart("controller");
    wait_for("a new certificate", || {
        let expires_ms = kit_of(&k8s, "a").identity.expires_ms().unwrap();
        holds(expires_ms > now_ms(), "it has expired")
    });
    k8s.stage("n1", "a", WRITER).unwrap();
    assert_no_key_is_logged(&k8s, "a");
}

#[test]
fn pods_can_join_a_cluster_whose_storage_class_retains() {
    let test = "secrets::pods_can_join_a_cluster_whose_storage_class_retains";
    let Some(mut k8s) = Orchestrator::start(test) else {
        return;
    };
    let mut request = claim("a", "");
    request.parameters.insert("retain".into(), "30d".into());
    k8s.create(request).unwrap();
    assert!(
        k8s.cluster
            .run("volume info a")
            .ok()
            .stdout
            .contains("retention is 30 d")
    );

    let api = format!(
        "--api-host 127.0.0.1 --api-port {} --service-account ~",
        k8s.port
    );
    k8s.cluster.spawn(
        "secrets",
        &format!("kubernetes secrets --authority ~/m0 {api}"),
    );
    let secret = wait_for("the secret", || {
        let secret = k8s.api.lock().secrets.get("qsfs-admin").cloned();
        secret.ok_or("it is missing")
    });
    for (field, may_add_nodes) in [("cluster.toml", false), ("join.toml", true)] {
        let encoded = secret["data"][field].as_str().unwrap();
        let text = data_encoding::BASE64.decode(encoded.as_bytes()).unwrap();
        fs::write(k8s.cluster.path("from-secret.toml"), text).unwrap();
        let created = k8s
            .cluster
            .run("--cluster ~/from-secret.toml token create --role agent");
        match may_add_nodes {
            true => created.ok(),
            false => created.fails_naming(&["--local-admin"]),
        };
    }
}
