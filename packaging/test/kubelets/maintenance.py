"""Installs the chart as the manual says, and does what admins do while a pod writes.

Usage: maintenance.py WORK [--quick]
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import notifications
from stand_ins import call_controller, provision, run_registrar
from tools import NODES, PACKAGING, apply, get, say, sh, wait_for

WORK, IS_QUICK = Path(sys.argv[1]), "--quick" in sys.argv
VALUES = f"--set agent.capacity=4GiB,metad.signatures=ml-dsa {notifications.VALUES}"
CHART = f"qsfs {PACKAGING}/kubernetes/chart -n qsfs {VALUES}"
# The last file of a pod takes 16 seconds on this link.
UPLINK = "rate 20mbit burst 64k latency 200ms"


def add_local_disks():
    apply("StorageClass", "local", "storage.k8s.io/v1",
          provisioner="kubernetes.io/no-provisioner", volumeBindingMode="WaitForFirstConsumer")
    sh("kubectl annotate storageclass local storageclass.kubernetes.io/is-default-class=true")
    for node in NODES:
        match = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
        here = {"nodeSelectorTerms": [{"matchExpressions": [match]}]}
        for disk in ["disk-1", "disk-2"]:
            apply("PersistentVolume", f"{node}-{disk}", spec={
                "storageClassName": "local", "capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"],
                "local": {"path": f"/var/lib/{disk}"}, "nodeAffinity": {"required": here}})


def running(selector):
    """The pods that are ready, and are not being deleted."""
    def is_ready(pod):
        ready = {"type": "Ready", "status": "True"}.items()
        conditions = pod["status"].get("conditions", [])
        return "deletionTimestamp" not in pod["metadata"] and any(ready <= one.items() for one in conditions)

    return list(filter(is_ready, get(f"pods {selector}")["items"]))


def with_port(address, port):
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def mounts_pod(node):
    selector = f"-n qsfs -l app=qsfs-mounts --field-selector spec.nodeName={node}"
    return wait_for("qsfs-mounts", lambda: running(selector))[0]


def wait_until_healthy():
    def look():
        assert len(running("-n qsfs")) == 13, "not all pods are ready"
        status = json.loads(sh("kubectl -n qsfs exec qsfs-metad-1 -c metad -- qsfs status --json"))
        assert status["verdict"] == "ok" and status["quorum"]["healthy"] == 3, status["findings"]
        assert [backend["state"] for backend in status["backends"]] == ["up"] * 3, status["backends"]
        for volume in status["volumes"]:
            assert volume["policy"] == "2+1" and not volume["to_reencode"], volume
        return status

    return wait_for("a healthy cluster", look)


def install():
    wait_for("the nodes", lambda: sh("kubectl get nodes").count(" Ready ") == 3)
    add_local_disks()
    sh("kubectl create namespace qsfs && kubectl label namespace qsfs pod-security.kubernetes.io/enforce=privileged")
    notifications.start_webhook()
    sh(f"helm install {CHART} --set image=localhost/qsfs:old")
    for file in ["qsfs.yaml", "example.yaml", "s3-claim.yaml"]:
        sh(f"kubectl apply --dry-run=server --validate=strict -f {PACKAGING}/kubernetes/{file}")
    for account in ["controller", "node"]:
        sh(f"! kubectl -n qsfs auth can-i get secrets/qsfs-admin --as system:serviceaccount:qsfs:qsfs-{account}")
    backends = wait_until_healthy()["backends"]
    assert {backend["location"] for backend in backends} == {"zone-1", "zone-2", "zone-3"}
    assert "s3cret" not in sh("kubectl -n qsfs get statefulsets,pods -o json")
    sh("kubectl -n qsfs exec qsfs-metad-1 -c metad -- qsfs metad notify-test")
    assert notifications.received(event="test")
    say("the chart is installed")


def writer():
    return wait_for("the writer", lambda: running("-l app=writer"))[0]


def compare():
    """Checks that the present writer has every file that any writer has synced."""
    pod = writer()
    synced = wait_for("a file", lambda: "".join(file.read_text() for file in WORK.glob("node-*/log/synced/*")))
    sh(f"kubectl exec -i {pod['metadata']['name']} -- md5sum -c -s", synced)
    say(f"  {pod['spec']['nodeName']} has all {len(synced.splitlines())} synced files")


def move_writer(node):
    if writer()["spec"]["nodeName"] != node:
        others = " ".join(set(NODES) - {node})
        sh(f"kubectl cordon {others} && kubectl delete pod -l app=writer")
        writer()
        sh(f"kubectl uncordon {others}")


def drain(node):
    sh(f"kubectl drain {node} --ignore-daemonsets --delete-emptydir-data --timeout 10m")


def switch_off(node):
    sh(f"ip link set v{node[-1]} down")
    os.kill(int((WORK / f"{node}.pid").read_text()), signal.SIGKILL)


def switch_on(node):
    sh(f"ip link set v{node[-1]} up")
    with open(WORK / f"log/{node}.log", "a") as log:
        subprocess.Popen([PACKAGING / "test/kubelets/lab", WORK, "boot", node[-1]], stdout=log, stderr=log)


def files_of_volumes(node):
    return list(WORK.glob(f"{node}/lib/qsfs-csi/*/*"))


def replace_node(node):
    move_writer(node)
    say(f"{node} is drained under the writer, and switched off at once")
    drain(node)
    switch_off(node)
    compare()
    switch_on(node)
    sh(f"kubectl uncordon {node}")
    wait_until_healthy()
    wait_for(f"{node} to forget the volume", lambda: not files_of_volumes(node))


def upgrade():
    say("the chart is upgraded")
    sh(f"helm upgrade {CHART} --set image=localhost/qsfs:new")
    for name in ["sts/qsfs-metad", "sts/qsfs-agent", "daemonset/qsfs-node", "deployment/qsfs-controller"]:
        sh(f"kubectl -n qsfs rollout status {name} --timeout 10m")
    for node in NODES:
        wait_until_healthy()
        drain(node)
        sh(f"kubectl -n qsfs delete pod {mounts_pod(node)['metadata']['name']} && kubectl uncordon {node}")
    wait_until_healthy()
    assert "qsfs:old" not in json.dumps([pod["spec"] for pod in get("pods -n qsfs")["items"]])
    compare()


def replace_mounts():
    say("qsfs-mounts is upgraded under the writer, without a drain")
    pod = writer()
    name, node = pod["metadata"]["name"], pod["spec"]["nodeName"]
    old = mounts_pod(node)["metadata"]["name"]
    sh(f"helm upgrade {CHART} --reset-then-reuse-values --set mounts.replace=true")
    sh("kubectl -n qsfs rollout status daemonset/qsfs-mounts --timeout 10m")
    wait_for("the old pod to end", lambda: old not in sh("kubectl -n qsfs get pods"))
    sh(f"kubectl exec {name} -- dd of=/data/replaced conv=fsync", "text")
    assert writer()["status"]["containerStatuses"] == pod["status"]["containerStatuses"]
    compare()


def end_mounts_under_writer(volume):
    pod = writer()
    name, node = pod["metadata"]["name"], pod["spec"]["nodeName"]
    say(f"qsfs-mounts of {node} is deleted under the writer")
    write = "head -c 20000000 /dev/urandom | dd of=/data/large bs=1M conv=fsync && md5sum /data/large >/synced/large"
    mounts = mounts_pod(node)["metadata"]["name"]
    sh(f"kubectl exec {name} -- sh -c '{write}' && kubectl -n qsfs delete pod {mounts}")
    wait_for("an event", lambda: "MountDead" in sh(f"kubectl describe pod {name}"))

    def scrape():
        address = mounts_pod(node)["status"]["podIP"]
        page = sh(f"curl -sf http://{with_port(address, 9400)}/metrics")
        return re.search(f'^qsfs_mount_at_risk_age_seconds{{volume="{volume}"}} ', page, re.MULTILINE)

    wait_for("the metrics of the new mount", scrape)
    sh(f"kubectl cordon {node} && kubectl delete pod {name}")
    compare()
    sh(f"kubectl uncordon {node}")


def replace_authority() -> None:
    """Runs the commands of the manual. A command that finds its pod not running yet is repeated."""
    say("the authority is replaced")
    admin = "kubectl -n qsfs exec qsfs-metad-1 -c metad -- qsfs"

    def ids() -> list[int]:
        return sorted(member["id"] for member in json.loads(sh(f"{admin} metad members --json"))["members"])

    former_ids = ids()
    assert "ml-dsa" in sh(f"{admin} certificate show")
    sh("kubectl scale deployment writer --replicas 0")
    wait_for("all nodes to forget the volume", lambda: not any(map(files_of_volumes, NODES)))
    # With this obstacle, a node fails to follow just after it has stored its new certificate.
    sh("kubectl -n qsfs exec qsfs-metad-2 -c metad -- mkdir /var/lib/qsfs/metad/node.toml.new")
    [obstacle] = WORK.glob("node-*/lib/disk-*/**/node.toml.new")
    section = (PACKAGING.parent / "docs/guide/kubernetes.md").read_text().split("## Replace the authority")[1]
    for line in section.split("```")[1].replace("ml-dsa", "ecdsa").splitlines()[1:]:
        wait_for(line, lambda line=line: [sh(f"cd {PACKAGING.parent} && {line}")])
    wait_for("a node to fail to follow", lambda: "node.toml" in sh("kubectl -n qsfs logs qsfs-metad-2 -c join"))
    obstacle.rmdir()
    wait_for("all pods to be ready", lambda: len(running("-n qsfs")) == 13)
    # The kit of a volume recovers the cluster only after it has had a writer, so the status is not ok before that.
    sh("kubectl scale deployment writer --replicas 1")
    compare()
    wait_until_healthy()
    assert ids() == former_ids
    assert "ecdsa" in sh(f"{admin} certificate show")


def update_team():
    """Replaces pods that share a volume, and checks that the log has each of their lines once."""
    say("pods on two nodes share a volume, and are replaced by a rolling update")
    sh(f"kubectl apply -f {PACKAGING}/test/kubelets/team.yaml")
    volume = provision("team")
    rolled_out = "kubectl rollout status deployment/team --timeout 7m"
    sh(f"{rolled_out} && kubectl rollout restart deployment/team && {rolled_out}")
    notes = list(WORK.glob("node-*/log/appended/*"))
    appended = {line for file in notes for line in file.read_text().split()}
    pods = running("-l app=team")
    assert len(notes) == 4 and len(pods) == 2, (notes, pods)
    for pod in pods:
        lines = sh(f"kubectl exec {pod['metadata']['name']} -- cat /data/log").split()
        assert len(lines) == len(set(lines)) and appended <= set(lines), (appended, lines)
        say(f"  {pod['spec']['nodeName']} has all {len(appended)} appended lines")
    return volume


def serve_objects(volume):
    """Stores an object through one gateway, and reads it through the other gateway and in a pod of the team."""
    say("two gateways serve the shared volume")
    kubectl = "kubectl -n qsfs-kits"
    service = "qsfs-s3.qsfs-kits.svc"
    sh("kubectl label namespace qsfs-kits pod-security.kubernetes.io/enforce=restricted")
    sh("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=s3 -out tls.crt -keyout tls.key "
       f"-addext subjectAltName=DNS:{service},DNS:backups.s3.test")
    sh(f"{kubectl} create secret tls s3-tls --cert tls.crt --key tls.key")
    sh(f"helm upgrade {CHART} --reset-then-reuse-values "
       f"--set 's3.volume={volume},s3.tlsSecret=s3-tls,s3.domains={{s3.test}}'")

    def ready_gateways():
        # There is no kube-proxy, so the test connects to the endpoints of the service.
        slices = get("endpointslices -n qsfs-kits -l kubernetes.io/service-name=qsfs-s3")["items"]
        by_node = {endpoint["nodeName"]: with_port(endpoint["addresses"][0], one["ports"][0]["port"])
                   for one in slices for endpoint in one["endpoints"] or [] if endpoint["conditions"]["ready"]}
        assert len(by_node) == 2, by_node
        return by_node.values()

    first, second = wait_for("gateways on two nodes", ready_gateways)
    create = f"qsfs s3 key create {volume} --bucket backups --state-dir /var/lib/qsfs/s3 --json"
    key = json.loads(sh(f"{kubectl} exec deployment/qsfs-s3 -- {create}"))["key"]
    curl = ("curl -sS --fail-with-body --cacert tls.crt --aws-sigv4 aws:amz:us-east-1:s3 "
            f"--user {key['id']}:{key['secret']} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'")
    text = os.urandom(50_000).hex()
    sh(f"{curl} --connect-to ::{first} -X PUT https://{service}:9000/backups")
    sh(f"{curl} --connect-to ::{first} -X PUT https://{service}:9000/backups/note --data-binary @-", text)
    assert sh(f"{curl} --connect-to ::{second} https://backups.s3.test:9000/note") == text
    assert sh("kubectl exec deployment/team -- cat /data/backups/note") == text
    say("  the other gateway and a pod have the object")
    sh(f"helm upgrade {CHART} --reset-then-reuse-values --set s3.volume=")


def check_notifications(removed_volume: str) -> None:
    wait_for("a notification", lambda: notifications.received(event="audit", name="removal", subject=removed_volume))
    say("the webhook has been told of the removal of a volume")
    sh(f"helm upgrade {CHART} --reset-then-reuse-values --set-file notify.url=/dev/null")
    assert sh("kubectl -n qsfs get secret qsfs-notify -o jsonpath={.data.url} | base64 -d") == "off"


def main():
    install()
    for node in NODES:
        threading.Thread(target=run_registrar, args=[node], daemon=True).start()
        sh(f"tc -n {node} qdisc add dev eth0 root tbf {UPLINK}")
    sh(f"kubectl apply -f {PACKAGING}/test/kubelets/writer.yaml")
    volume = provision("data")
    compare()
    for node in [writer()["spec"]["nodeName"]] if IS_QUICK else NODES:
        replace_node(node)
    if not IS_QUICK:
        upgrade()
        replace_mounts()
    end_mounts_under_writer(volume)
    snapshot = call_controller("CreateSnapshot", source_volume_id=volume, name="last")["snapshot"]
    call_controller("DeleteSnapshot", snapshot_id=snapshot["snapshotId"])
    replace_authority()
    shared_volume = update_team()
    serve_objects(shared_volume)
    sh("kubectl delete deployment writer team --cascade=foreground")
    wait_for("the gateways to end", lambda: not get("pods -n qsfs-kits")["items"])
    wait_for("all nodes to forget the volumes", lambda: not any(map(files_of_volumes, NODES)))
    wait_until_healthy()
    call_controller("DeleteVolume", volume_id=volume)
    call_controller("DeleteVolume", volume_id=shared_volume)
    check_notifications(shared_volume)
    say("passed")


os.chdir(WORK)
os.environ.update(KUBECONFIG=f"{WORK}/admin.conf", HOME=f"{WORK}/home", TMPDIR=f"{WORK}/home")
os.environ.update(no_proxy="*", NO_PROXY="*")
main()
