"""Boots a clean Debian system and starts a Docker engine. Both run in the namespaces of `support.isolate`."""

import fcntl
import os
import subprocess
import time
from pathlib import Path

from pages import Shell
from support import ROOT, eventually, install, run

DOCKER_PACKAGES = "docker.io", "docker-compose", "iptables"


def debian(*packages):
    """Returns the root of a minimal Debian 12 with systemd, dig and `packages`. The first call downloads it."""
    root = ROOT / "target/peers" / "+".join(["debian", *packages])
    root.parent.mkdir(parents=True, exist_ok=True)
    # Several programs may need the same root at once.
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


def scratch():
    """Hides this machine's /run, with the sockets of its own services, and returns an empty directory there."""
    run("mount", "-t", "tmpfs", "-o", "size=80%,mode=755", "tmpfs", "/run")
    Path("/run/work").mkdir()
    return Path("/run/work")


def boot(work, release):
    """Boots a copy of the minimal Debian system on this program's network.

    Returns a shell on that system. Its working directory is a copy of the directory `release`.
    """
    root = work / "machine"
    run("cp", "-a", debian(), root)
    run("cp", "-r", release, root / "srv/release")
    flags = "--boot", "--quiet", "--register=no", "--keep-unit", "--console=passive", "--resolv-conf=off"
    nspawn = subprocess.Popen(["systemd-nspawn", *flags, "--directory", root], stdin=subprocess.DEVNULL)
    init = eventually("systemd starts", lambda: run("pgrep", "-x", "-P", nspawn.pid, "systemd"))
    shell = Shell(["nsenter", "--target", init, "--all", "bash"], env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin"})
    eventually("the machine has booted", lambda: shell.execute("systemctl is-active multi-user.target")[0] == 0)
    shell.execute("cd /srv/release")
    return shell


def start_docker(work, *flags):
    """Starts a Docker engine whose only image is the minimal Debian system, tagged as the Dockerfile's base image."""
    # Debian's client has BuildKit built in; a newer one elsewhere on the PATH may lack the plugin.
    os.environ.update(PATH="/usr/bin:" + os.environ["PATH"], DOCKER_BUILDKIT="1", DOCKER_HOST="unix:///run/docker.sock")
    log = open(work / "dockerd.log", "w")
    subprocess.Popen(["dockerd", "--data-root", work / "docker", *flags], stdout=log, stderr=log)
    print("Docker", eventually("the engine starts", lambda: run("docker", "version", "-f", "{{.Server.Version}}")))
    run("sh", "-c", 'tar -C "$0" --exclude="*.deb" -c . | docker import - debian:bookworm-slim', debian())


def timed(title, shell, block):
    """Runs a block of a document, and prints how long it took."""
    began = time.monotonic()
    shell.run(block)
    print(f"{title}: {len(block.commands())} commands, {time.monotonic() - began:.1f} s")
