#!/usr/bin/env python3
"""Builds both images from a static binary, runs docs/containers.md, and injects faults into the cluster of compose.yaml.

HERALD must be the static binary.
The Docker engine is private and runs in its own namespaces: it pulls nothing and leaves nothing behind.
"""

import json
import os
import shutil
import subprocess
import threading
import time
from collections import Counter
from contextlib import contextmanager
from functools import partial

from machines import DOCKER_PACKAGES, debian, scratch, start_docker, timed
from pages import Shell, blocks
from support import HERALD, ROOT, eventually, install, isolate, run

MARKER = "run by tests/e2e/containers"
SERVERS = ["server1", "server2", "server3"]
AGENTS = [*SERVERS, "client"]
WEB = "10.0.0.7"
docker = partial(run, "docker")


def build(system, *flags):
    docker("build", "-t", "herald", "--build-arg", "FILES=prebuilt", "--build-arg", f"SYSTEM={system}", *flags, ".")
    print(f"image {system}: {int(inspect('herald', '.Size')) / 1e6:.1f} MB")


def inspect(name, field):
    return docker("inspect", "-f", "{{" + field + "}}", name)


def container(agent):
    return docker("ps", "-aq", "--filter", f"label=com.docker.compose.service={agent}")


def address(agent):
    return inspect(container(agent), ".NetworkSettings.Networks.cluster_default.IPAddress")


def http(agent, path, *flags):
    return json.loads(run("curl", "-fsS", "-m", 5, "--noproxy", "*", *flags, f"{address(agent)}:8500/v1/{path}"))


def dig(service, *servers):
    """Queries each server once, with a timeout of one second, until one answers."""
    options = "-p", "8600", "+short", "+tries=1", "+time=1", "+nofail"
    asked = ["dig", *(f"@{server}" for server in servers), *options, f"{service}.service.consul"]
    lines = subprocess.run(asked, capture_output=True, text=True).stdout.splitlines()
    return [line for line in lines if line and not line.startswith(";")]


def answered(service, agents):
    for agent in agents:
        eventually(f"{agent} answers {service}", lambda: dig(service, address(agent)) == [WEB])


def register(service):
    body = json.dumps({"Node": "outside", "Address": WEB, "Service": {"Service": service}})
    eventually(f"{service} is registered", lambda: http("client", "catalog/register", "-X", "PUT", "-d", body))


def leader():
    """Waits until three voters have caught up, and returns the leader."""
    for server in SERVERS:
        eventually(f"{server} has caught up", lambda: http(server, "catalog/nodes?consistent"))
    servers = http("server1", "operator/raft/configuration")["Servers"]
    assert [it["Voter"] for it in servers] == [True] * 3, servers
    return next(it["Node"] for it in servers if it["Leader"])


def healthy(name):
    eventually(f"{name} is healthy", lambda: inspect(name, ".State.Health.Status") == "healthy")


def kill_the_leader():
    victim = leader()
    docker("kill", container(victim))
    began = time.monotonic()
    register("after-kill")
    print(f"the leader {victim} is killed: a write succeeds after {time.monotonic() - began:.1f} s")
    answered("after-kill", set(AGENTS) - {victim})
    docker("start", container(victim))
    answered("after-kill", AGENTS)


def cut_a_server_off():
    victim = leader()
    iptables = partial(run, "nsenter", "--net", "--target", inspect(container(victim), ".State.Pid"), "iptables")
    for other in set(AGENTS) - {victim}:
        iptables("-A", "INPUT", "-s", address(other), "-j", "DROP")
        iptables("-A", "OUTPUT", "-d", address(other), "-j", "DROP")
    register("after-cut")
    eventually("it has failed", lambda: victim in docker("exec", container("client"), "herald", "members", "-status=failed"))
    assert dig("web", address(victim)) == [WEB] and dig("after-cut", address(victim)) == []
    iptables("-F")
    began = time.monotonic()
    answered("after-cut", AGENTS)
    print(f"{victim} is cut off and answers from memory; back, it catches up in {time.monotonic() - began:.1f} s")


@contextmanager
def lookups(*clients):
    """Makes each client (a tuple of DNS server addresses) look up `web` continuously. Fails if any lookup fails."""
    done, outcomes = threading.Event(), []

    def ask(servers):
        while not done.wait(0.02):
            outcomes.append((servers, dig("web", *servers) == [WEB]))

    threads = [threading.Thread(target=ask, args=[servers], daemon=True) for servers in clients]
    for thread in threads:
        thread.start()
    yield
    done.set()
    for thread in threads:
        thread.join()
    counts = Counter(outcomes)
    for servers in clients:
        print(f"  lookups at {' then '.join(servers)}: {counts[servers, True]} answered, {counts[servers, False]} failed")
    assert set(counts) == {(servers, True) for servers in clients}


def roll_the_servers():
    build("bare", "--label", "rebuilt=yes")
    leader()
    two = address("server1"), address("server2")
    with lookups(two, two[::-1], (address("client"),)):
        for server in SERVERS:
            run("docker-compose", "up", "-d", "--no-deps", server)
            assert inspect(container(server), ".Config.Labels.rebuilt") == "yes"
            healthy(container(server))
            register(f"after-{server}")
            answered(f"after-{server}", AGENTS)
            leader()
        print("all servers run the rebuilt image")


def single_containers():
    plain = docker("run", "-d", "--read-only", "--cap-drop=ALL", "herald")
    moved = docker("run", "-d", "-e", "CONSUL_CLIENT_INTERFACE=eth0", "herald", "agent", "-http-port=9500")
    healthy(plain)
    healthy(moved)
    assert dig("consul", inspect(plain, ".NetworkSettings.IPAddress")) == ["127.0.0.1"]
    assert docker("top", plain, "-o", "uid,pid").split()[2::2] == ["100", "100"]
    assert docker("run", "--rm", "herald", "version").startswith("herald")
    docker("rm", "-f", plain, moved)
    print("healthy: no arguments, read-only and without capabilities; another HTTP address and no server")


def by_hand(shell, block):
    timed("cluster by hand", shell, block)
    shell.run(*blocks(ROOT / "docs/draining.md", MARKER))
    began = time.monotonic()
    docker("stop", "consul4")
    print(f"`docker stop` of the client takes {time.monotonic() - began:.1f} s")
    assert inspect("consul4", ".State.ExitCode") == "0"
    eventually("it has left", lambda: docker("exec", "consul1", "consul", "members", "-status=left"))


def shell_and_orphans():
    typed = run("script", "-qec", "docker exec -it consul1 /bin/sh", "/dev/null", input="consul members; exit\n")
    assert typed.count("alive") == 3, typed
    check = 'check { name = "a", interval = "2s", args = ["sh", "-c", "sleep 1 & echo $! >/tmp/orphan"] }'
    agent = docker("run", "-d", "herald", "agent", "-dev", "-enable-local-script-checks", "-hcl", check)
    orphan = eventually("the check has run", lambda: docker("exec", agent, "cat", "/tmp/orphan"))
    eventually("its orphan is reaped", lambda: orphan not in docker("exec", agent, "ls", "/proc").split())
    print("the image has a shell, and the orphan of a script check is reaped")


def main():
    install(*DOCKER_PACKAGES, "bind9-dnsutils", "curl")
    debian()
    isolate(before=lambda: run("cargo", "fetch", "--locked", cwd=ROOT))
    work = scratch()
    start_docker(work)
    run(ROOT / "packaging/image-files", HERALD, work / "cluster/target/image")
    os.chdir(work / "cluster")
    for name in "Dockerfile", ".dockerignore", "compose.yaml":
        shutil.copy(ROOT / name, ".")
    up, down, manual = blocks(ROOT / "docs/containers.md", MARKER)
    shell = Shell()
    # Debian 12 has Compose 1.
    shell.execute('docker() { if [ $1 = compose ]; then docker-compose "${@:2}"; else command docker "$@"; fi; }')

    build("bare")
    single_containers()
    timed("cluster with Compose", shell, up)
    answered("web", AGENTS)
    kill_the_leader()
    cut_a_server_off()
    roll_the_servers()
    shell.run(down)

    build("shell")
    by_hand(shell, manual)
    shell_and_orphans()


main()
