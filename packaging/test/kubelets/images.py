"""Writes the images of the lab from local programs, as one archive for `ctr images import`.

Usage: images.py OUT PROGRAM BUSYBOX
"""

import hashlib
import io
import json
import re
import subprocess
import sys
import tarfile
from pathlib import Path

OUT, PROGRAM, BUSYBOX = sys.argv[1:]
VALUES = (Path(__file__).parents[2] / "kubernetes/chart/values.yaml").read_text()


def output(*command):
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE).stdout


def add(archive, name, data=b"", **fields):
    entry = tarfile.TarInfo(name)
    entry.size = len(data)
    for field, value in fields.items():
        setattr(entry, field, value)
    archive.addfile(entry, io.BytesIO(data))


def layer(files):
    """A root directory with a shell and these files."""
    files = {"bin/busybox": BUSYBOX, **files}
    names = [*files, "tmp/x", "etc/x", "var/lib/qsfs/x"]
    folders = {str(parent) for name in names for parent in Path(name).parents[:-1]}
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name in sorted(folders):
            add(archive, name, type=tarfile.DIRTYPE, mode=0o1777 if name == "tmp" else 0o755)
        for name, source in files.items():
            add(archive, name, Path(source).read_bytes(), mode=0o755)
        for name in set(output(BUSYBOX, "--list").split()) - {"busybox"}:
            add(archive, f"bin/{name}", type=tarfile.SYMTYPE, linkname="busybox")
    return data.getvalue()


def images():
    """Yields the tag, the layer and the configuration of each image."""
    shell = layer({})
    yield "localhost/pause:1", shell, {"Entrypoint": ["sleep", "1000000"]}
    libraries = {path[1:]: path for path in re.findall(r"(/\S+) \(", output("ldd", PROGRAM))}
    qsfs = layer({"usr/bin/qsfs": PROGRAM, **libraries})
    for version in ["old", "new"]:
        environment = ["XDG_CONFIG_HOME=/var/lib/qsfs/config", "XDG_STATE_HOME=/var/lib/qsfs/state"]
        yield f"localhost/qsfs:{version}", qsfs, {"Entrypoint": ["qsfs"], "Env": [*environment, f"VERSION={version}"]}
    # No package has the sidecars. Their containers only answer the probe, and stand_ins.py does their work.
    for name, version in re.findall(r"^  ([a-z-]+): (v[0-9.]+)$", VALUES, re.MULTILINE):
        serve = "touch /tmp/healthz; httpd -p 9808 -h /tmp; " if name == "livenessprobe" else ""
        line = serve + "trap exit TERM; sleep 1000000 & wait"
        yield f"registry.k8s.io/sig-storage/{name}:{version}", shell, {"Entrypoint": ["sh", "-c", line, "sh"]}


with tarfile.open(f"{OUT}/all.tar", "w") as archive:
    manifest, written = [], set()
    for number, (tag, content, config) in enumerate(images()):
        digest = hashlib.sha256(content).hexdigest()
        if digest not in written:
            written.add(digest)
            add(archive, f"{digest}.tar", content)
        config["Env"] = ["PATH=/usr/bin:/bin", *config.get("Env", [])]
        architecture = output("dpkg", "--print-architecture").strip()
        described = {"architecture": architecture, "os": "linux", "config": config,
                     "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}
        add(archive, f"{number}.json", json.dumps(described).encode())
        manifest.append({"Config": f"{number}.json", "RepoTags": [tag], "Layers": [f"{digest}.tar"]})
    add(archive, "manifest.json", json.dumps(manifest).encode())
