"""Builds both images, runs docs/containers.md, and injects faults into the cluster of compose.yaml.

HERALD must be the static binary. The Docker engine is private: it pulls nothing and leaves nothing behind.
"""

import os
import shutil
import time
from contextlib import contextmanager
from functools import partial

import pytest

from support import HERALD, ROOT, WORK, Agent, Prober, attempt, becomes, eventually, needs, pages, run
from support.machines import DOCKER_PACKAGES, start_docker
from support.peers import debian, fetch_crates

pytestmark = [pytest.mark.shared_sandbox, needs(*DOCKER_PACKAGES, "bind9-dnsutils", "curl", debian, fetch_crates)]

SERVERS = ["server1", "server2", "server3"]
AGENTS = [*SERVERS, "client"]
WEB = "10.0.0.7"
docker = partial(run, "docker")


@pytest.fixture(scope="module", autouse=True)
def project():
    """Starts the engine, and enters a directory with the files that the images and Compose need."""
    start_docker()
    run(ROOT / "packaging/image-files", HERALD, WORK / "cluster/target/image")
    os.chdir("cluster")
    for name in "Dockerfile", ".dockerignore", "compose.yaml":
        shutil.copy(ROOT / name, ".")


@pytest.fixture
def shell():
    started = pages.Shell()
    # Debian 12 has Compose 1.
    started.execute('docker() { if [ $1 = compose ]; then docker-compose "${@:2}"; else command docker "$@"; fi; }')
    return started


def build(system, *flags):
    docker("build", "-t", "herald", "--build-arg", "FILES=prebuilt", "--build-arg", f"SYSTEM={system}", *flags, ".")
    print(f"image {system}: {int(inspect('herald', '.Size')) / 1e6:.1f} MB")


def inspect(name, field):
    return docker("inspect", "-f", "{{" + field + "}}", name)


def container(agent):
    return docker("ps", "-aq", "--filter", f"label=com.docker.compose.service={agent}")


def address(agent):
    return inspect(container(agent), ".NetworkSettings.Networks.cluster_default.IPAddress")


def call(agent, method, path, body=None):
    return Agent(agent, address(agent)).call(method, path, body, seconds=5)


def dig(service, *servers):
    """Queries each server once, with a timeout of one second, until one answers."""
    options = "-p", "8600", "+short", "+tries=1", "+time=1", "+nofail"
    targets = [f"@{server}" for server in servers]
    lines = attempt("dig", *targets, *options, f"{service}.service.consul").stdout.splitlines()
    return [line for line in lines if line and not line.startswith(";")]


def expect_answer(service, agents):
    for agent in agents:
        eventually(f"{agent} answers {service}", lambda: dig(service, address(agent)) == [WEB])


def register(service):
    body = {"Node": "outside", "Address": WEB, "Service": {"Service": service}}
    eventually(f"{service} is registered", lambda: call("client", "PUT", "catalog/register", body))


def leader():
    """Waits until three voters have caught up, and returns the leader."""
    for server in SERVERS:
        eventually(f"{server} has caught up", lambda: call(server, "GET", "catalog/nodes?consistent"))
    servers = call("server1", "GET", "operator/raft/configuration")["Servers"]
    assert [server["Voter"] for server in servers] == [True] * 3
    return next(server["Node"] for server in servers if server["Leader"])


def expect_healthy(name):
    becomes("healthy", lambda: inspect(name, ".State.Health.Status"))


def kill_the_leader():
    victim = leader()
    docker("kill", container(victim))
    began = time.monotonic()
    register("after-kill")
    print(f"the leader {victim} is killed: a write succeeds after {time.monotonic() - began:.1f} s")
    expect_answer("after-kill", set(AGENTS) - {victim})
    docker("start", container(victim))
    expect_answer("after-kill", AGENTS)


def cut_a_server_off():
    victim = leader()
    iptables = partial(run, "nsenter", "--net", "--target", inspect(container(victim), ".State.Pid"), "iptables")
    for other in set(AGENTS) - {victim}:
        iptables("-A", "INPUT", "-s", address(other), "-j", "DROP")
        iptables("-A", "OUTPUT", "-d", address(other), "-j", "DROP")
    register("after-cut")
    eventually(
        "it has failed", lambda: victim in docker("exec", container("client"), "herald", "members", "-status=failed")
    )
    assert dig("web", address(victim)) == [WEB]
    assert dig("after-cut", address(victim)) == []
    iptables("-F")
    began = time.monotonic()
    expect_answer("after-cut", AGENTS)
    print(f"{victim} is cut off and answers from memory; back, it catches up in {time.monotonic() - began:.1f} s")


@contextmanager
def no_lookup_fails(*clients):
    """Makes each client (a tuple of DNS server addresses) look up `web` continuously."""
    probers = {servers: Prober(partial(dig, "web", *servers), 0.02) for servers in clients}
    yield
    for servers, prober in probers.items():
        outcomes = prober.outcomes()
        answered = outcomes.count([WEB])
        print(f"lookups at {' then '.join(servers)}: {answered} answered, {len(outcomes) - answered} failed")
        assert answered == len(outcomes) > 0


def roll_the_servers():
    build("bare", "--label", "rebuilt=yes")
    leader()
    two = address("server1"), address("server2")
    with no_lookup_fails(two, two[::-1], (address("client"),)):
        for server in SERVERS:
            run("docker-compose", "up", "-d", "--no-deps", server)
            assert inspect(container(server), ".Config.Labels.rebuilt") == "yes"
            expect_healthy(container(server))
            register(f"after-{server}")
            expect_answer(f"after-{server}", AGENTS)
            leader()


def test_bare_image_is_healthy_without_privileges_and_at_another_address():
    build("bare")
    plain = docker("run", "-d", "--read-only", "--cap-drop=ALL", "herald")
    moved = docker("run", "-d", "-e", "CONSUL_CLIENT_INTERFACE=eth0", "herald", "agent", "-http-port=9500")
    expect_healthy(plain)
    expect_healthy(moved)
    assert dig("consul", inspect(plain, ".NetworkSettings.IPAddress")) == ["127.0.0.1"]
    assert docker("top", plain, "-o", "uid,pid").split()[2::2] == ["100", "100"]
    assert docker("run", "--rm", "herald", "version").startswith("herald")
    docker("rm", "-f", plain, moved)


def test_cluster_of_compose_survives_a_kill_a_partition_and_a_rolling_update(shell):
    up, down, _ = pages.blocks("docs/containers.md", __file__)
    build("bare")
    shell.run_timed("cluster with Compose", up)
    expect_answer("web", AGENTS)
    kill_the_leader()
    cut_a_server_off()
    roll_the_servers()
    shell.run(down)


def test_cluster_by_hand_drains_stops_and_has_a_shell(shell):
    _, _, by_hand = pages.blocks("docs/containers.md", __file__)
    [draining] = pages.blocks("docs/draining.md", __file__)
    build("shell")
    shell.run_timed("cluster by hand", by_hand)
    shell.run(draining)
    began = time.monotonic()
    docker("stop", "consul4")
    print(f"`docker stop` of the client takes {time.monotonic() - began:.1f} s")
    assert inspect("consul4", ".State.ExitCode") == "0"
    eventually("it has left", lambda: docker("exec", "consul1", "consul", "members", "-status=left"))
    typed = run("script", "-qec", "docker exec -it consul1 /bin/sh", "/dev/null", input="consul members; exit\n")
    assert typed.count("alive") == 3, typed


def test_orphan_of_a_script_check_is_reaped():
    build("shell")
    check = 'check { name = "a", interval = "2s", args = ["sh", "-c", "sleep 1 & echo $! >/tmp/orphan"] }'
    agent = docker("run", "-d", "herald", "agent", "-dev", "-enable-local-script-checks", "-hcl", check)
    orphan = eventually("the check has run", lambda: docker("exec", agent, "cat", "/tmp/orphan"))
    eventually("its orphan is reaped", lambda: orphan not in docker("exec", agent, "ls", "/proc").split())
