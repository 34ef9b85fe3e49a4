"""A webhook on the machine of the lab, and the values with which the chart notifies it."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tools import PACKAGING

ADDRESS = "fd07::1" if os.environ.get("LAB_IPV6") else "10.7.0.1"
# Kubernetes, Helm and YAML each give a meaning to some of these characters.
TARGET = """/hook/s3cret?m={{.text}}, "$(HOME)": 'x'"""
LOG = Path("webhook.log")
VALUES = "--set-file notify.url=webhook.url --set notify.caSecret=webhook-ca,notify.after=5s"


def start_webhook() -> None:
    """Starts the webhook in the present directory, and stores its self-signed certificate as a secret."""
    host = f"[{ADDRESS}]" if ":" in ADDRESS else ADDRESS
    Path("webhook.url").write_text(f"https://{host}:8443{TARGET}\n")
    subprocess.run(f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={ADDRESS} -out webhook.crt -keyout webhook.key"
                   " 2>/dev/null && kubectl -n qsfs create secret generic webhook-ca --from-file ca.crt=webhook.crt",
                   shell=True, check=True, stdout=subprocess.DEVNULL)
    with open("log/webhook.log", "a") as errors:
        arguments = [ADDRESS, "8443", "webhook.crt", "webhook.key", str(LOG)]
        subprocess.Popen([sys.executable, PACKAGING / "test/webhook.py", *arguments], stdout=errors, stderr=errors)


def received(**fields: str) -> list[dict[str, Any]]:
    """Returns the messages that have these fields, and have arrived at the exact URL."""
    messages = map(json.loads, LOG.read_text().splitlines())
    return [message for message in messages if {"path": TARGET, **fields}.items() <= message.items()]
