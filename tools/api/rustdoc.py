"""Runs rustdoc on the working tree or on a release, and returns the JSON of each library crate."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

from history import ROOT, TARGET, extract

CACHE = TARGET / "check-api"


def of_working_tree():
    return document(ROOT, "--locked")


def of_release(commit):
    """A release never changes, so rustdoc runs once for each release and version of Rust."""
    cached = CACHE / f"{commit}-rust-{output('rustc', '--version').split()[1]}.json"
    if not cached.exists():
        source = CACHE / commit
        prepare(commit, source)
        partial = cached.with_suffix(".partial")
        partial.write_text(json.dumps(document(source)))
        partial.rename(cached)
        shutil.rmtree(source)
    return json.loads(cached.read_text())


def prepare(commit, source):
    extract(commit, source)
    # With today's lock file, the release shares most checked dependencies with the working tree.
    shutil.copy(ROOT / "Cargo.lock", source)
    # Cargo tells the crates of two workspaces in one target directory apart only by their versions.
    manifest = source / "Cargo.toml"
    manifest.write_text(re.sub(r'(?m)^version = ".*"', f'version = "0.0.0-g{commit}"', manifest.read_text(), count=1))


def document(workspace, *options):
    """Hidden items are included, because former names are hidden."""
    manifest = ["--manifest-path", workspace / "Cargo.toml"]
    packages = json.loads(output("cargo", "metadata", "--format-version=1", "--no-deps", *manifest))["packages"]
    libraries = {
        package["name"]: target["name"]
        for package in packages
        for target in package["targets"]
        if "lib" in target["kind"]
    }
    for name in libraries.values():
        # Cargo skips a crate if its HTML page is there, and the JSON may then be that of another workspace.
        (TARGET / "doc" / name / "index.html").unlink(missing_ok=True)
    command = ["cargo", "doc", "--no-deps", "--lib", "--target-dir", TARGET, *manifest, *options]
    command += [f"--package={name}" for name in libraries]
    for package in packages:
        command += [f"--features={package['name']}/{name}" for name in package["features"] if name != "testing"]
    environment = {
        "RUSTDOC": str(Path(__file__).with_name("unstable-rustdoc")),
        "RUSTDOCFLAGS": "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow",
    }
    if subprocess.run(command, cwd=ROOT, env=os.environ | environment).returncode != 0:
        raise SystemExit(f"rustdoc failed in {workspace}")
    crates = [read(TARGET / "doc" / f"{name}.json") for name in libraries.values()]
    if {crate["crate_version"] for crate in crates} != {packages[0]["version"]}:
        raise SystemExit(f"another run has overwritten the JSON in {TARGET / 'doc'}; run one at a time")
    return crates


def read(file):
    """Reads one crate. Blanket implementations are left out: they are most of the file, and follow from the rest.

    Items for tests are left out too, in case cargo's configuration has switched on their feature.
    """
    crate = json.loads(file.read_text())
    crate["index"] = {
        key: {field: item[field] for field in ("name", "attrs", "inner")}
        for key, item in crate["index"].items()
        if item["crate_id"] == 0
        and not item["inner"].get("impl", {}).get("blanket_impl")
        and 'value: Some("testing")' not in str(item["attrs"])
    }
    return crate


def output(*command):
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
