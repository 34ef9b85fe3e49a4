"""Plays the kubelets of three nodes: runs the QSFS containers of the scheduled pods with their arguments, users, volumes and rights."""

import base64
import json
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

WORK, PROGRAM, SOURCE = Path(sys.argv[1]), sys.argv[2], Path.cwd()
API = "10.7.0.1"
NODES = ["node-a", "node-b", "node-c"]


def sh(line, text=None):
    return subprocess.run(line, shell=True, check=True, text=True, input=text, stdout=subprocess.PIPE).stdout


def start(name, line):
    return subprocess.Popen(f"exec {line} >>{name}.log 2>&1", shell=True)


def wait_for(line):
    sh(f"timeout 120 sh -c {shlex.quote(f'until {line}; do sleep 0.5; done')} 2>wait.log")


def get(what):
    return json.loads(sh(f"kubectl get -o json --ignore-not-found {what}") or "{}")


def secret(namespace, name):
    return {key: base64.b64decode(value).decode() for key, value in get(f"-n {namespace} secret {name}").get("data", {}).items()}


def create(kind, name, labels, **rest):
    sh("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": labels}, **rest}))


def start_kubernetes():
    sh(f"ip link set lo up && ip link add pods up type bridge && ip address add {API}/24 dev pods")
    sh(f"mount -t tmpfs run /run && echo 127.0.0.1 localhost >hosts && mount --bind hosts /etc/hosts && cp {PROGRAM} qsfs")
    sh("mkdir nodes && mount --bind nodes nodes && mount --make-shared nodes")
    sh("openssl genrsa -out accounts.key 2048 && echo test,admin,1,system:masters >tokens")
    start("etcd", "etcd")
    start("api", f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --advertise-address {API} --allow-privileged "
          "--token-auth-file tokens --authorization-mode RBAC --service-account-issuer https://test "
          "--service-account-key-file accounts.key --service-account-signing-key-file accounts.key "
          "--disable-admission-plugins TaintNodesByCondition")
    sh(f"kubectl config set-cluster test --server https://{API}:6443 --certificate-authority certificates/apiserver.crt && "
       "kubectl config set-credentials test --token test && kubectl config set-context test --cluster test --user test && "
       "kubectl config use-context test")
    wait_for("kubectl get --raw /readyz")
    start("scheduler", "kube-scheduler --kubeconfig config --leader-elect=false")
    start("manager", "kube-controller-manager --kubeconfig config --leader-elect=false --flex-volume-plugin-dir flex "
          "--controllers deployment,replicaset,daemonset,statefulset,serviceaccount,persistentvolume-binder")
    for node in NODES:
        labels = {"kubernetes.io/hostname": node, "kubernetes.io/os": "linux", "topology.kubernetes.io/zone": f"zone-{node[-1]}"}
        create("Node", node, labels, status={"capacity": {"cpu": 4, "memory": "8Gi", "pods": 20}})
    for disk in range(6):
        create("PersistentVolume", f"disk-{disk}", {},
               spec={"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}})


class Pod:
    def __init__(self, pod, number):
        self.name, self.spec, self.address = pod["metadata"]["name"], pod["spec"], f"10.7.0.{number}"
        self.node, self.user = self.spec["nodeName"], self.spec["securityContext"].get("runAsUser", 0)
        sh(f"ip netns add {self.name} && ip link add v{number} up master pods type veth peer eth0 netns {self.name}")
        sh(f"ip -n {self.name} -batch -", f"link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0\n")
        sh(f"echo {self.address} {self.name}.{self.spec.get('subdomain')}.qsfs.svc >>hosts")

    def volume(self, name):
        volume = next(volume for volume in self.spec["volumes"] if volume["name"] == name)
        path = WORK / (f"nodes/{self.node}{volume['hostPath']['path']}" if "hostPath" in volume else f"{self.name}/{name}")
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.user)
        path.chmod(0o755 if "secret" in volume else 0o2775)
        if "secret" in volume:
            for key, value in secret("qsfs", volume["secret"]["secretName"]).items():
                (path / key).write_text(value)
                os.chown(path / key, 0, self.user)
                (path / key).chmod(volume["secret"]["defaultMode"])
        if "projected" in volume and not (path / "token").exists():
            sh(f"kubectl -n qsfs create token {self.spec['serviceAccountName']} >{path}/token && cp certificates/apiserver.crt {path}/ca.crt")
        return path

    def command(self, container, arguments=None):
        steps = ["mount -t tmpfs empty /etc", "cp hosts /etc", "mount -t tmpfs empty /var/lib", "mount -t tmpfs empty /run"]
        steps += [f"mount --mkdir --rbind {self.volume(mount['name'])} {mount['mountPath']}" for mount in container["volumeMounts"]]
        arguments = shlex.join(arguments or container["args"]).replace("$(POD)", self.name).replace("$(NODE)", self.node)
        steps.append(f"exec setpriv --reuid {self.user} --regid {self.user} --clear-groups env -i PATH=/usr/bin XDG_STATE_HOME=/var/lib/qsfs/state "
                     f"KUBERNETES_SERVICE_HOST={API} KUBERNETES_SERVICE_PORT=6443 {WORK}/qsfs {arguments}")
        return f"nsenter --net=/run/netns/{self.name} unshare --mount --propagation unchanged sh -ec {shlex.quote('; '.join(steps))}"

    def start(self):
        for container in self.spec.get("initContainers", []):
            sh(self.command(container))
        ours = [container for container in self.spec["containers"] if "qsfs" in container["image"]]
        self.processes = [start(self.name, self.command(container)) for container in ours]
        if "subdomain" in self.spec:
            probe = ours[0]["livenessProbe"]["httpGet"]
            wait_for(f"curl -sf http://{self.address}:{probe['port']}{probe['path']}")

    def restart(self):
        for process in self.processes:
            process.terminate()
            assert process.wait() == 0
        self.start()

    def call(self, method, **request):
        grpcurl = f"grpcurl -plaintext -import-path {SOURCE}/proto/csi -proto csi.proto -d @ unix://{self.volume('socket')}/csi.sock csi.v1."
        wait_for(f"{grpcurl}Identity/Probe </dev/null")
        return json.loads(sh(grpcurl + method, json.dumps(request)))


def main():
    start_kubernetes()
    sh(f"kubectl create namespace qsfs && kubectl apply --validate=strict --warnings-as-errors -f {SOURCE}/packaging/kubernetes/qsfs.yaml")
    wait_for("[ $(kubectl -n qsfs get pods -o name --field-selector spec.nodeName!= | wc -l) = 13 ]")
    sh(f"kubectl apply --validate=strict -f {SOURCE}/packaging/kubernetes/example.yaml")
    sh("! kubectl -n qsfs auth can-i get secrets/qsfs-admin --as system:serviceaccount:qsfs:qsfs-controller")
    pods = [Pod(pod, number) for number, pod in enumerate(get("-n qsfs pods")["items"], 2)]
    metads, agents, mounts, drivers, (controller,) = (
        [pod for pod in pods if pod.name.startswith(f"qsfs-{app}")] for app in ["metad", "agent", "mounts", "node", "controller"])
    for pod in metads + agents + mounts + drivers + [controller]:
        pod.start()
        wait_for("kubectl -n qsfs get secret qsfs-admin qsfs-provisioner")
    admin = metads[1].command(metads[1].spec["containers"][0], ["status", "--json"])
    while not ((status := json.loads(sh(admin)))["quorum"]["healthy"] == 3 and [one["state"] for one in status["backends"]] == ["up"] * 3):
        time.sleep(0.5)
    assert {backend["location"] for backend in status["backends"]} == {"zone-a", "zone-b", "zone-c"}

    capability = {"filesystem": {}, "access": {"mode": "SINGLE_NODE_MULTI_WRITER"}}
    controller.call("Controller/CreateVolume", name="pvc-1", capabilities=[capability], parameters=get("storageclass qsfs")["parameters"])
    staged, published, viewed = ({"volume": "pvc-1", "path": f"/var/lib/kubelet/{name}"} for name in ["staged", "pod", "viewer"])
    for count, driver in enumerate(drivers, 1):
        driver.call("Node/NodeStageVolume", **staged, capability=capability, secrets=secret("qsfs-kits", "pvc-1"))
        for target in [published, viewed]:
            driver.call("Node/NodePublishVolume", **target, capability=capability, staging_path=staged["path"], read_only=target is viewed)
        host = driver.volume("kubelet")
        with open(host / "pod/file", "a") as file:
            for pod in [driver, metads[count - 1], agents[count - 1]]:
                pod.restart()
            file.write("x")
        assert (host / "viewer/file").read_text() == "x" * count and os.statvfs(host / "viewer").f_flag & os.ST_RDONLY
        assert (host / "pod").stat().st_uid == 0
        assert driver.call("Node/NodeGetVolumeStats", **published)["usage"]
        snapshot = controller.call("Controller/CreateSnapshot", volume="pvc-1", name="snapshot-1")["snapshot"]
        for target in [published, viewed]:
            driver.call("Node/NodeUnpublishVolume", **target)
        driver.call("Node/NodeUnstageVolume", **staged)
        controller.call("Controller/DeleteSnapshot", id=snapshot["id"])
    controller.call("Controller/DeleteVolume", id="pvc-1")
    assert not secret("qsfs-kits", "pvc-1")
    print("a volume was created, written on three nodes and deleted")


os.chdir(WORK)
WORK.chmod(0o755)
os.environ.update(KUBECONFIG=f"{WORK}/config", HOME=str(WORK), no_proxy="*", NO_PROXY="*")
main()
