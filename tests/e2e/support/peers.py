"""Installs other people's programs. This happens before the tests, because a sandbox has no network."""

import fcntl
import subprocess
from functools import cache
from pathlib import Path

import pytest

from support.processes import run
from support.settings import PEERS, ROOT


def needs(*peers):
    """Returns a marker for what a test needs. Each peer is a Debian package's name, or a function that installs."""
    return pytest.mark.needs.with_args(*peers)


def install_for(tests):
    """Installs what these tests need, each thing once."""
    peers = dict.fromkeys(peer for test in tests for marker in test.iter_markers("needs") for peer in marker.args)
    PEERS.mkdir(parents=True, exist_ok=True)
    install("iproute2", *(peer for peer in peers if isinstance(peer, str)))
    if any("consul" in test.fixturenames for test in tests):
        fetch_consul()
    for peer in peers:
        if callable(peer):
            peer()


def install(*packages):
    """Installs missing Debian packages."""
    subprocess.run([ROOT / ".ci/install", *packages], check=True)


@cache
def fetch_consul():
    """Returns the path of Consul 1.8.7. The first call downloads it."""
    return Path(run(ROOT / ".ci/fetch-consul", PEERS))


def fetch_crates():
    run("cargo", "fetch", "--locked", cwd=ROOT)


def fetch_from_conda(program, *packages):
    """Installs packages of conda-forge unless `program`, a path of the form PREFIX/bin/NAME, exists."""
    if not program.exists():
        prefix = program.parents[1]
        run("micromamba", "create", "--yes", "--prefix", prefix, "--channel", "conda-forge", *packages, timeout=900)


def fetch_jars(project, directory):
    """Copies the dependencies of a Maven project into `directory`."""
    run("mvn", "-q", "-B", "dependency:copy-dependencies", f"-DoutputDirectory={directory}", cwd=project, timeout=1200)


def debian(*packages):
    """Returns the root of a minimal Debian 12 with systemd, dig and `packages`. The first call downloads it."""
    root = PEERS / "+".join(["debian", *packages])
    # Several runs may need the same root at once.
    with open(root.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if root.exists():
            return root
        partial = root.with_suffix(".new")
        run("rm", "-rf", "--one-file-system", partial)
        partial.mkdir(parents=True)
        if packages:
            run("cp", "-aT", debian(), partial)
            script = 'apt-get update && apt-get install -y --no-install-recommends "$@" && apt-get clean'
            run("chroot", partial, "sh", "-c", script, "sh", *packages, timeout=900)
        else:
            install("debootstrap")
            included = "--include=systemd,dbus,ca-certificates,curl,bind9-dnsutils"
            run("debootstrap", "--variant=minbase", included, "bookworm", partial, timeout=900)
        partial.rename(root)
    return root
