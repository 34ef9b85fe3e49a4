"""Stand-ins for the registrar and the provisioner of the Kubernetes storage project."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from tools import PACKAGING, apply, get, sh, wait_for

DRIVER = "csi.qsfs"
ACCESS_MODES = {"ReadWriteOnce": "SINGLE_NODE_MULTI_WRITER", "ReadWriteMany": "MULTI_NODE_MULTI_WRITER"}


def run_registrar(node):
    """Tells the kubelet of a node where the driver is. Like the real one, it starts again when the kubelet refuses."""
    fields = ["CSIPlugin", DRIVER, f"/var/lib/kubelet/plugins/{DRIVER}/csi.sock", "1.0.0"]
    # In protobuf, a short string is its field number with the wire type 2, its length, and its bytes.
    info = b"".join(bytes([number << 3 | 2, len(text)]) + text.encode() for number, text in enumerate(fields, 1))
    refused = threading.Event()

    def note_status(status, _):
        # The first field says whether the driver is registered.
        if not status.startswith(b"\x08\x01"):
            refused.set()
        return b""

    calls = {"GetInfo": lambda *_: info, "NotifyRegistrationStatus": note_status}
    handlers = {name: grpc.unary_unary_rpc_method_handler(call) for name, call in calls.items()}
    service = grpc.method_handlers_generic_handler("pluginregistration.Registration", handlers)
    while True:
        server = grpc.server(ThreadPoolExecutor(1), [service])
        server.add_insecure_port(f"unix:{node}/lib/kubelet/plugins_registry/{DRIVER}-reg.sock")
        server.start()
        refused.wait()
        server.stop(1).wait()
        refused.clear()
        time.sleep(2)


def call_controller(method, **request):
    def call():
        pods = get("pods -n qsfs -l app=qsfs-controller --field-selector status.phase=Running")["items"]
        assert pods, "the controller does not run"
        node, uid = pods[0]["spec"]["nodeName"], pods[0]["metadata"]["uid"]
        folder = f"{node}/lib/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/socket"
        # The whole path is too long for a socket.
        line = f"cd {folder} && grpcurl -plaintext -import-path {PACKAGING}/../frontends/csi -proto csi.proto -d @"
        return [json.loads(sh(f"{line} unix:csi.sock csi.v1.Controller/{method}", json.dumps(request)))]

    return wait_for(method, call)[0]


def provision(name):
    """Creates the volume and the PersistentVolume of a claim, and returns their name."""
    claim, storage_class = get(f"pvc {name}"), get("storageclass qsfs")
    volume, parameters = f"pvc-{claim['metadata']['uid']}", storage_class["parameters"]
    capability = {"mount": {}, "access_mode": {"mode": ACCESS_MODES[claim["spec"]["accessModes"][0]]}}
    call_controller("CreateVolume", name=volume, volume_capabilities=[capability], parameters=parameters)
    secret = {"name": volume, "namespace": parameters["csi.storage.k8s.io/node-stage-secret-namespace"]}
    apply("PersistentVolume", volume, spec={
        "storageClassName": "qsfs", "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"], "claimRef": {"namespace": "default", "name": name},
        "csi": {"driver": DRIVER, "volumeHandle": volume, "nodeStageSecretRef": secret}})
    return volume
