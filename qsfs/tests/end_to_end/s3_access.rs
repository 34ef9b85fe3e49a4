//! What a read-only kit learns of access keys, and what going back does to accesses and rules that were ended.

use crate::filled_cluster::assert_has;
use crate::harness::patient_cluster;
use qsfs_jepsen_tests::binary::tool;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::s3::{GatewayProcess, S3Client, S3Credentials};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for, wait_for_success};
use qsfs_proto::api::MetadError;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use rustix::fs::XattrFlags;
use serde_json::json;

const POLICY: &[u8] = br#"{"Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject",
    "Resource":"arn:aws:s3:::by-policy/*"}]}"#;
const EXPIRE_ALL: &[u8] =
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter></Filter>\
    <Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";

fn xattr_of(key: &S3Credentials) -> String {
    format!("trusted.qsfs.s3.key.{}", key.id)
}

/// Stores a key as release 0.7.0 did.
fn add_released_key(cluster: &DevCluster) -> S3Credentials {
    let stored = json!({
        "id": "QSFSRELEASED", "secret": "in-plain-text", "buckets": null, "read_only": false, "name": "",
        "created_ms": 1,
    });
    let key = serde_json::from_value(stored.clone()).unwrap();
    rustix::fs::setxattr(
        cluster.mount(),
        xattr_of(&key),
        stored.to_string().as_bytes(),
        XattrFlags::CREATE,
    )
    .unwrap();
    key
}

fn assert_hidden_from_readers(cluster: &DevCluster, key: &S3Credentials) {
    cluster
        .run("key export-kit dev --from ~/dev/volume.kit --read-only --kit ~/reader.kit")
        .ok();
    let dir = cluster.scratch("read");
    cluster
        .run("mount dev ~/read -o ro --kit ~/reader.kit --state-dir ~/reader")
        .ok();
    let mut value = [0; 1_024];
    let length = wait_for("the key", || {
        rustix::fs::getxattr(&dir, xattr_of(key), &mut value)
    });
    assert!(!String::from_utf8_lossy(&value[..length]).contains(&key.secret));
    cluster.run("umount ~/read").ok();
    let kit = RecoveryKit::load(&cluster.base().join("reader.kit")).unwrap();
    let reader = kit
        .context()
        .client(ClientId::random(&mut os_rng()))
        .unwrap();
    let rules = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(reader.access_rules(kit.volume_id, vec![[0; 16]]));
    assert!(matches!(rules, Err(MetadError::Denied(_))), "{rules:?}");
}

/// Whether a request without a key gets this object, whose contents are "text".
fn is_public_object(cluster: &DevCluster, gateway: &GatewayProcess, object: &str) -> bool {
    let url = format!("{}/{object}", gateway.url);
    tool(cluster.base(), "curl", &["-s", "--noproxy", "*", &url]).stdout == "text"
}

/// Returns the number of a retained state that has all that was pushed.
fn wait_until_retained(cluster: &DevCluster) -> u64 {
    let kit = RecoveryKit::load(&cluster.data().join("volume.kit")).unwrap();
    let metad = kit
        .context()
        .client(ClientId::random(&mut os_rng()))
        .unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let head = runtime
        .block_on(metad.volume_by_id(kit.volume_id))
        .unwrap()
        .head
        .datafile;
    let state = wait_for("a retained state", || {
        let newest = runtime
            .block_on(metad.history(kit.volume_id))
            .unwrap()
            .pop();
        newest
            .filter(|state| state.head.datafile >= head)
            .ok_or("there is none")
    });
    state.number
}

#[test]
fn readers_learn_no_secret_and_no_ended_access_comes_back() {
    let Some(cluster) =
        patient_cluster("--locations 3 --backends 1 --policy 2+1 --signatures ml-dsa")
    else {
        return;
    };
    cluster.run("volume set dev --retain 12m").ok();
    let released = add_released_key(&cluster);
    wait_for("doctor to name the key", || {
        let said = cluster.run("doctor").stdout;
        holds(said.contains(&released.id), said)
    });
    cluster.run("umount ~/mnt").ok();
    let mut gateway = GatewayProcess::start(&cluster, "gateway", &[]);
    let [kept, removed] = [(); 2].map(|()| gateway.create_key(&cluster, &["--all-buckets"]));
    let owner = gateway.client(&kept);
    for bucket in ["by-acl", "by-policy", "public"] {
        let acl = if bucket == "by-policy" {
            "private"
        } else {
            "public-read"
        };
        owner
            .request("PUT", bucket, &[("x-amz-acl", acl)], &[])
            .ok();
        owner.put(&format!("{bucket}/object"), b"text").ok();
    }
    owner.put("by-policy?policy", POLICY).ok();
    let public_read = [("x-amz-acl", "public-read")];
    owner.request("PUT", "by-object", &[], &[]).ok();
    for object in ["by-object/object", "by-object/other"] {
        owner.request("PUT", object, &public_read, b"text").ok();
    }
    owner.request("PUT", "by-put", &[], &[]).ok();
    owner.request("PUT", "by-put/a", &public_read, b"text").ok();
    let is_public =
        |gateway: &GatewayProcess, object: &str| is_public_object(&cluster, gateway, object);
    let accesses = |gateway: &GatewayProcess| {
        let keys = [&kept, &removed, &released]
            .map(|key| gateway.client(key).get("by-policy").status == 200);
        let buckets = ["public", "by-acl", "by-policy"]
            .map(|bucket| is_public(gateway, &format!("{bucket}/object")));
        [keys, buckets]
    };
    assert_eq!(accesses(&gateway), [[true; 3]; 2]);
    assert_hidden_from_readers(&cluster, &kept);
    cluster
        .run("mount dev ~/mnt --shared --kit ~/dev/volume.kit --state-dir ~/shared")
        .ok();
    cluster.run("snapshot create ~/mnt open").ok();
    cluster.sync();
    let open_state = wait_until_retained(&cluster);

    for key in [&removed, &released] {
        gateway.key_command(&cluster, "rm", &[&key.id]).ok();
    }
    let private = [("x-amz-acl", "private")];
    owner.request("PUT", "by-acl?acl", &private, &[]).ok();
    owner.delete("by-policy?policy").ok();
    assert!(is_public(&gateway, "by-object/object"));
    owner
        .request("PUT", "by-object/object?acl", &private, &[])
        .ok();
    assert!(!is_public(&gateway, "by-object/object") && is_public(&gateway, "by-object/other"));
    owner.put("by-put/a", b"text").ok();
    let ended = [[true, false, false]; 2];
    assert_eq!(accesses(&gateway), ended);
    cluster.run("umount ~/mnt").ok();
    let rollback = format!("volume rollback dev {open_state} --apply");
    for command in [
        "snapshot restore dev open --kit ~/dev/volume.kit --apply",
        &rollback,
    ] {
        // This object shows that the volume has gone back, once its bucket is confirmed.
        gateway.client(&kept).delete("public/object").ok();
        gateway.stop();
        wait_for_success(command, || cluster.run(command));
        gateway = GatewayProcess::start(&cluster, "gateway", &[]);
        assert_eq!(accesses(&gateway), [ended[0], [false; 3]], "{command}");
        // What was made private through S3 cannot even be confirmed.
        let buckets = "--bucket public,by-acl,by-policy --apply";
        confirm(&cluster, &gateway, buckets);
        assert_eq!(accesses(&gateway), ended, "{command}");
        for object in ["by-object/object", "by-put/a"] {
            assert!(!is_public(&gateway, object), "{command}: {object}");
        }
        gateway
            .client(&kept)
            .request("PUT", "by-object/other?acl", &public_read, &[])
            .ok();
        assert!(
            !is_public(&gateway, "by-object/object") && is_public(&gateway, "by-object/other"),
            "{command}"
        );
        let listed = gateway.key_command(&cluster, "list", &[]).ok().stdout;
        assert_has(&listed, &[&kept.id]);
        assert_eq!(listed.lines().count(), 2, "{listed}");
    }
    let owner = gateway.client(&kept);
    owner.request("PUT", "by-acl?acl", &public_read, &[]).ok();
    owner.put("by-policy?policy", POLICY).ok();
    assert_eq!(accesses(&gateway)[1], [true; 3]);
}

/// The objects of the next test. Each is public at first, and only the last two are public just before the restore.
const OBJECTS: [&str; 9] = [
    "by-acl/object",
    "by-policy/object",
    "changed/object",
    "deleted/object",
    "moved/object",
    "removed/object",
    "replaced/object",
    "kept/object",
    "kept-object/object",
];
const RESTORE: &str = "snapshot restore dev open --kit ~/dev/volume.kit --apply";

fn public_objects(cluster: &DevCluster, gateway: &GatewayProcess) -> Vec<&'static str> {
    let mut objects = OBJECTS.to_vec();
    objects.retain(|object| is_public_object(cluster, gateway, object));
    objects
}

pub(crate) fn confirm(cluster: &DevCluster, gateway: &GatewayProcess, options: &str) -> String {
    let state = gateway.state.display();
    let line = format!("s3 confirm dev --state-dir {state} {options}");
    cluster.run(line.trim()).ok().stdout
}

fn publish_objects(owner: &S3Client) {
    let public_read = [("x-amz-acl", "public-read")];
    for object in OBJECTS {
        let bucket = object.trim_end_matches("/object");
        let (of_bucket, own): (&[_], &[_]) = match bucket {
            "by-policy" => (&[], &[]),
            "by-acl" | "kept" | "moved" | "removed" => (&public_read, &[]),
            _ => (&[], &public_read),
        };
        owner.request("PUT", bucket, of_bucket, &[]).ok();
        owner.request("PUT", object, own, b"text").ok();
    }
    owner.put("by-policy?policy", POLICY).ok();
}

/// A restore made public again what was deleted, replaced or withdrawn on a mount, and revived a lifecycle rule. After
/// a recovery from a mirror, it also revived what was ended through S3.
#[test]
fn what_going_back_brings_back_waits_for_its_owner() {
    let Some(cluster) = patient_cluster("--locations 1 --backends 2 --policy 1+1") else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    let mut gateway = GatewayProcess::start(&cluster, "gateway", &[]);
    let key = gateway.create_key(&cluster, &["--all-buckets"]);
    let owner = gateway.client(&key);
    publish_objects(&owner);
    assert_eq!(public_objects(&cluster, &gateway), OBJECTS);
    owner.request("PUT", "logs", &[], &[]).ok();
    owner.put("logs?lifecycle", EXPIRE_ALL).ok();
    gateway.stop();
    cluster
        .run("mount dev ~/mnt --kit ~/dev/volume.kit --state-dir ~/plain")
        .ok();
    shell(cluster.mount(), "echo precious > logs/file");
    cluster.run("snapshot create ~/mnt open").ok();
    rustix::fs::removexattr(cluster.mount().join("logs"), "trusted.qsfs.s3.lifecycle").unwrap();
    shell(
        cluster.mount(),
        "echo redacted > changed/object; mv moved/object Private; rm -r removed",
    );
    cluster.run("umount ~/mnt").ok();

    gateway = GatewayProcess::start(&cluster, "gateway", &[]);
    let owner = gateway.client(&key);
    let acl = |acl| [("x-amz-acl", acl)];
    owner
        .request("PUT", "by-acl?acl", &acl("private"), &[])
        .ok();
    owner
        .request("PUT", "replaced/object", &acl("public-read"), b"redacted")
        .ok();
    for target in ["deleted/object", "by-policy/object", "by-policy"] {
        owner.delete(target).ok();
    }
    assert_eq!(public_objects(&cluster, &gateway), OBJECTS[7..]);
    gateway.stop();
    let restored = wait_for_success(RESTORE, || cluster.run(RESTORE));
    gateway = GatewayProcess::start(&cluster, "gateway", &[]);
    assert_eq!(public_objects(&cluster, &gateway), OBJECTS[7..]);
    assert_has(&restored.stderr, &["qsfs s3 confirm dev"]);
    wait_for("doctor to name the buckets", || {
        let said = cluster.run("doctor").stdout;
        holds(
            said.contains("by-policy, changed, deleted, logs, moved, and 2 more"),
            said,
        )
    });
    let plan = confirm(&cluster, &gateway, "");
    assert_has(
        &plan,
        &["lifecycle rules", "public access to object", "--apply"],
    );
    assert!(!plan.contains("kept"), "{plan}");
    let owner = gateway.client(&key);
    assert_eq!(owner.get("logs/file").ok().header("x-amz-expiration"), "");
    assert_eq!(
        owner.get("logs?lifecycle").ok().elements("Status"),
        ["Enabled"]
    );
    confirm(
        &cluster,
        &gateway,
        "--bucket changed --bucket removed --apply",
    );
    let some = ["changed/object", "removed/object", OBJECTS[7], OBJECTS[8]];
    assert_eq!(public_objects(&cluster, &gateway), some);
    gateway.stop();
    cluster
        .run("s3 confirm dev --kit ~/dev/volume.kit --apply")
        .ok();
    gateway = GatewayProcess::start(&cluster, "gateway", &[]);
    // The bucket that was made private still has its access rule. The deleted bucket has given up its rule.
    assert_eq!(public_objects(&cluster, &gateway), OBJECTS[1..]);
    wait_for("the confirmed rule to take effect", || {
        holds(
            gateway.client(&key).get("logs/file").status == 404,
            "the object exists",
        )
    });
    gateway.stop();
    recover_from_mirror(&cluster);
}

/// The mirror has neither access rules nor the later state of the volume.
fn recover_from_mirror(cluster: &DevCluster) {
    cluster.run("mirror dev ~/usb").ok();
    cluster.run("volume rm dev --now --apply").ok();
    let recover = "recover mirror ~/usb --kit ~/dev/volume.kit";
    wait_for_success(recover, || cluster.run(recover));
    let mut gateway = GatewayProcess::start(cluster, "recovered", &[]);
    assert_eq!(public_objects(cluster, &gateway), [""; 0]);
    confirm(cluster, &gateway, "--bucket kept --apply");
    gateway.stop();
    let restore = format!("{RESTORE} --state-dir ~/restoring");
    wait_for_success(&restore, || cluster.run(&restore));
    gateway = GatewayProcess::start(cluster, "recovered", &[]);
    assert_eq!(public_objects(cluster, &gateway), ["kept/object"]);
    confirm(cluster, &gateway, "--apply");
    assert_eq!(public_objects(cluster, &gateway), OBJECTS);
    assert_eq!(confirm(cluster, &gateway, ""), "nothing is suspended\n");
}
