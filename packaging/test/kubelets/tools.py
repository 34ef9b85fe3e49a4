"""Runs commands in the lab, and waits for conditions."""

import json
import subprocess
import time
from pathlib import Path

PACKAGING = Path(__file__).resolve().parents[2]
NODES = ["node-1", "node-2", "node-3"]
BEGUN = time.monotonic()


def say(text):
    print(f"{time.monotonic() - BEGUN:5.0f} s  {text}", flush=True)


def sh(line, text=None):
    done = subprocess.run(line, check=False, shell=True, text=True, input=text or "", capture_output=True, timeout=660)
    assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
    return done.stdout


def get(what):
    return json.loads(sh(f"kubectl get -o json {what}"))


def apply(kind, name, version="v1", **rest):
    sh("kubectl apply -f -", json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, **rest}))


def wait_for(what, look, seconds=420):
    """Returns the first true result of `look`, which may also fail an assertion."""
    deadline, last = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if last := look():
                return last
        except AssertionError as error:
            last = error
        time.sleep(2)
    pods = subprocess.getoutput("kubectl get pods -A -o wide; kubectl get events -A | tail -n 30")
    raise TimeoutError(f"waiting for {what}: {last}\n{pods}")
