"""Boots a clean Debian system, and starts a Docker engine. Both run in the test's sandbox."""

import os
import subprocess

from support.pages import Shell
from support.peers import debian
from support.processes import run, start
from support.settings import WORK
from support.waiting import eventually

DOCKER_PACKAGES = "docker.io", "docker-compose", "iptables"


def boot(root, release):
    """Boots a copy of the minimal Debian system in the directory `root`, on the sandbox's network.

    Returns a shell on that system. Its working directory is a copy of the directory `release`.
    """
    run("cp", "-a", debian(), root)
    run("cp", "-r", release, root / "srv/release")
    shell, _ = boot_in_place(root)
    shell.execute("cd /srv/release")
    return shell


def boot_in_place(root, wrapper=()):
    """Boots the system in `root` through the command `wrapper`. Returns a shell on it, and the PID of its systemd."""
    flags = "--boot", "--quiet", "--register=no", "--keep-unit", "--console=passive", "--resolv-conf=off"
    nspawn = subprocess.Popen([*wrapper, "systemd-nspawn", *flags, "--directory", root], stdin=subprocess.DEVNULL)
    init = eventually("systemd starts", lambda: run("pgrep", "-x", "-P", nspawn.pid, "systemd"))
    shell = Shell(["nsenter", "--target", init, "--all", "bash"], env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin"})
    eventually("the machine has booted", lambda: shell.execute("systemctl is-active multi-user.target").status == 0)
    return shell, int(init)


def use_private_docker():
    """Points Docker's commands at the engine of the sandbox."""
    # Debian's client has BuildKit built in; a newer one elsewhere on the PATH may lack the plugin.
    os.environ["PATH"] = f"/run/bin:/usr/bin:{os.environ['PATH']}"
    os.environ["DOCKER_BUILDKIT"] = "1"
    os.environ["DOCKER_HOST"] = "unix:///run/docker.sock"


def start_docker():
    """Starts a Docker engine whose only image is the minimal Debian system, tagged as the Dockerfile's base image."""
    use_private_docker()
    start("dockerd", "dockerd", "--data-root", WORK / "docker")
    print("Docker", eventually("the engine starts", lambda: run("docker", "version", "-f", "{{.Server.Version}}")))
    run("sh", "-c", 'tar -C "$0" --exclude="*.deb" -c . | docker import - debian:bookworm-slim', debian())


def use_private_etc():
    """Replaces /etc with a copy, so that the test can change any file in it."""
    run("cp", "-a", "/etc", "/run")
    run("mount", "--bind", "/run/etc", "/etc")
