"""Tests docs/docker.md with a real Docker engine and a real Podman."""

import json
import os
import re
import select
import signal
import socket
import socketserver
import subprocess
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median

import pytest

from support import (
    HERALD,
    ROOT,
    TIME_SCALE,
    WORK,
    Agent,
    Prober,
    becomes,
    eventually,
    http,
    needs,
    pages,
    run,
    start,
    stop,
)
from support.machines import DOCKER_PACKAGES, use_private_docker
from support.peers import fetch_crates
from support.processes import ip, spawn

pytestmark = needs(*DOCKER_PACKAGES, "busybox-static", "curl")

HOST = "10.0.0.1"
SOCKET = "/run/docker.sock"
# As PID 1, httpd ignores SIGTERM, so `stop -t 3` takes 3 s.
SERVE = "bb", "httpd", "-f"
# This one serves for another second after SIGTERM.
GRACEFUL = "bb", "sh", "-c", "trap 'sleep 1; exit' TERM; httpd -f & wait"
HEALTH = "--health-interval=200ms", "--health-retries=1", "--health-cmd=test ! -e /tmp/sick"
# The guard must not keep a container that is paused or stopping.
GUARDED = "-l", "SERVICE_dns-min-healthy=100%"
PODMAN_SETTINGS = """
[containers]
default_ulimits = []
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
"""


class Engine:
    """Docker with `live-restore`, or Podman, with the image `bb`. Calling it runs its CLI."""

    def __init__(self, is_podman=False):
        self.is_podman = is_podman
        self.cli = ("podman", "--root", WORK / "podman", "--storage-driver=vfs") if is_podman else ("docker",)
        use_private_docker()
        ip(f"link add eth0 up type veth peer name eth1\nlink set eth1 up\naddress add {HOST}/32 dev eth0")
        self.start()
        for directory in "bin", "tmp", "etc":
            Path("image", directory).mkdir(parents=True)
        run("cp", "/bin/busybox", "image/bin")
        for program in "sh", "httpd", "test", "touch", "rm", "true", "sleep", "hostname":
            Path("image/bin", program).symlink_to("busybox")
        Path("image/bin/page").write_text("hello")
        run("sh", "-c", 'tar -C image -c . | "$@" import --change "ENV PATH=/bin" - bb', "sh", *self.cli)

    def start(self):
        if self.is_podman:
            self.process = start("podman", *self.cli, "system", "service", "-t", 0, f"unix://{SOCKET}")
        else:
            self.process = start("dockerd", "dockerd", "--data-root", WORK / "docker", "--live-restore")
        eventually("the engine starts", lambda: run("curl", "-sf", "--unix-socket", SOCKET, "http://engine/_ping"))

    def stop(self):
        stop(self.process, 60)

    def remove_all(self):
        containers = self("ps", "-aq").split()
        if containers:
            self("rm", "-f", *(["-t0"] if self.is_podman else []), *containers)

    def close(self):
        """Removes the containers, whose cgroups would outlive the sandbox."""
        if self.process.poll() is None:
            self.remove_all()
            self.stop()

    def __call__(self, *arguments):
        return run(*self.cli, *arguments)

    def run(self, name, *options, command=SERVE, service="web"):
        return self("run", "-d", "--name", name, "-l", f"SERVICE_NAME={service}", *options, *command)

    def port(self, name):
        return int(self("port", name, "80/tcp").splitlines()[0].rpartition(":")[2])

    def ports(self, *names):
        return sorted(self.port(name) for name in names)

    def pid(self, name):
        return int(self("inspect", "-f", "{{.State.Pid}}", name))

    def in_background(self, *arguments):
        return spawn([*self.cli, *arguments], stdout=subprocess.DEVNULL)


@pytest.fixture
def docker(cleanup):
    engine = Engine()
    cleanup.callback(engine.close)
    return engine


@pytest.fixture
def podman(cleanup):
    Path("containers.conf").write_text(PODMAN_SETTINGS)
    os.environ["CONTAINERS_CONF"] = str(WORK / "containers.conf")
    engine = Engine(is_podman=True)
    cleanup.callback(engine.close)
    return engine


@pytest.fixture
def agent(docker):
    """A server that follows the Docker engine."""
    return start_agent("-docker")


def start_agent(*flags, wrapper=()):
    """Starts the server, again on its earlier data if it has run before."""
    started = Agent("n1", HOST, "-server", "-bootstrap", *flags, wrapper=wrapper).start()
    eventually("the agent answers", lambda: started.lookup("consul.service.consul", seconds=1).values)
    return started


def dns_ports(agent, service="web"):
    return sorted(int(value.rpartition(":")[2]) for value in agent.lookup(f"{service}.service.consul", "SRV").values)


def outputs(agent, service="web"):
    """Returns the outputs of the checks that mirror the state of a service's containers."""
    checks = agent.get("agent/checks").values()
    return [check["Output"] for check in checks if check["Name"] == "container" and check["ServiceName"] == service]


def expect_out_of_dns(agent, expected_outputs, service="web", seconds=60):
    becomes(([], expected_outputs), lambda: (dns_ports(agent, service), outputs(agent, service)), seconds)


def expect_ports(agent, expected, service="web", seconds=10):
    becomes(expected, lambda: dns_ports(agent, service), seconds)


def stop_and_follow(engine, agent, name, seconds):
    """Checks that a container leaves DNS while it is still shutting down, and is removed afterwards."""
    stopping = engine.in_background("stop", "-t", seconds, name)
    expect_out_of_dns(agent, [f"Container {name} is stopping"], seconds=seconds)
    assert stopping.poll() is None
    stopping.wait()
    becomes([], lambda: outputs(agent))


@needs("bind9-dnsutils")
def test_commands_of_the_page_work(docker):
    shell = pages.Shell()
    blocks = pages.blocks("docs/docker.md", __file__)
    assert blocks
    for block in blocks:
        block.text = block.text.replace("busybox", "bb")
        shell.run(block)


def test_instance_follows_health_signals_and_moved_ports(docker, agent):
    docker.run("a1", "-p80", *HEALTH)
    expect_ports(agent, docker.ports("a1"))
    assert agent.get("catalog/service/web")[0]["ServiceID"] == "n1:a1:80"
    docker("exec", "a1", "touch", "/tmp/sick")
    expect_out_of_dns(agent, ["Container a1 is unhealthy"])
    docker("exec", "a1", "rm", "/tmp/sick")
    expect_ports(agent, docker.ports("a1"))

    # The second container shows that the agent has seen the signal.
    docker("kill", "-s", "HUP", "a1")
    docker.run("marker", "-p80", service="marker")
    eventually("the marker is in DNS", lambda: dns_ports(agent, "marker"))
    assert outputs(agent) == ["Container a1 is healthy"]

    old = docker.port("a1")
    docker("restart", "-t", 1, "a1")
    assert docker.port("a1") != old
    expect_ports(agent, docker.ports("a1"))
    docker("network", "create", "other")
    docker("network", "connect", "other", "a1")
    old = docker.port("a1")
    docker("network", "disconnect", "bridge", "a1")
    assert docker.port("a1") != old
    expect_ports(agent, docker.ports("a1"))
    stop_and_follow(docker, agent, "a1", 3)


def test_guard_keeps_no_container_that_is_paused_or_stopping(docker, agent):
    docker.run("p1", "-p80", *HEALTH, *GUARDED, "--health-interval=5s", service="pausing")
    eventually("it is in DNS", lambda: dns_ports(agent, "pausing"))
    docker("pause", "p1")
    expect_out_of_dns(agent, ["Container p1 is paused"], "pausing", seconds=10)
    docker("unpause", "p1")
    expect_ports(agent, docker.ports("p1"), "pausing", seconds=60)

    docker.run("quits", "-p80", *GUARDED, "--stop-signal=SIGQUIT")
    eventually("it is in DNS", lambda: dns_ports(agent))
    assert agent.get("catalog/service/web")[0]["ServiceMeta"]["dns-min-healthy"] == "100%"
    stop_and_follow(docker, agent, "quits", 3)


def test_killed_and_crashed_containers_are_removed(docker, agent):
    docker.run("killed", "-p80")
    eventually("it is in DNS", lambda: dns_ports(agent))
    docker("kill", "killed")
    becomes([], lambda: outputs(agent), 10)
    docker.run("crashed", "-p80")
    eventually("it is in DNS", lambda: dns_ports(agent))
    os.kill(docker.pid("crashed"), signal.SIGKILL)
    becomes([], lambda: outputs(agent), 10)


def test_checks_and_ports_are_those_of_the_container_itself(docker, agent):
    # On loopback, Docker's proxy would accept this check's connection.
    labels = "SERVICE_CHECK_TCP=true", "SERVICE_CHECK_INITIAL_STATUS=passing", "SERVICE_CHECK_INTERVAL=1s"
    docker.run("deaf", "-p81", *(f"--label={label}" for label in labels))
    eventually("it has its check", lambda: "service:n1:deaf:81" in agent.get("agent/checks"))
    eventually("its check fails", lambda: "refused" in agent.get("agent/checks")["service:n1:deaf:81"]["Output"])
    docker("rm", "-f", "deaf")
    docker.run("hosted", "--network=host", "--expose=8099", command=(*SERVE, "-p8099"))
    expect_ports(agent, [8099], seconds=60)


def test_bad_labels_are_explained_and_touch_no_other_service(docker, agent):
    agent.put("agent/service/register", {"Name": "db", "Port": 5432})
    docker.run("script", "-p80", "-l", "SERVICE_CHECK_SCRIPT=true")
    docker.run("local", "-p127.0.0.1::80")
    docker.run("reserved", "-p80", "-l", "SERVICE_80_NAME=localhost")
    docker.run("thief", "-p80", "-l", "SERVICE_ID=db")
    becomes(4, lambda: len(outputs(agent, "herald-skipped")))
    explanation = agent.command("explain", "web.service.consul")
    for reason in "SERVICE_CHECK_SCRIPT is refused", "only on loopback", "the ID db is in use":
        assert reason in explanation
        assert reason in agent.read_log()
    assert "localhost" in agent.command("explain", "localhost.service.consul").partition("skipped on")[2]
    docker.remove_all()
    becomes(["db"], lambda: list(agent.get("agent/services")))


def test_check_that_is_removed_by_hand_comes_back(docker, agent):
    docker.run("a1", "-p80")
    eventually("it is in DNS", lambda: dns_ports(agent))
    agent.put("agent/check/deregister/container:n1:a1:80")
    docker("kill", "-s", "HUP", "a1")
    becomes(["Container a1 is running"], lambda: outputs(agent))
    assert "from docker" in agent.command("explain", "web.service.consul")
    docker.remove_all()
    becomes({}, lambda: agent.get("agent/services"))


def test_running_containers_stay_in_dns_while_the_engine_is_away(docker, agent):
    for name in "a1", "b1", "c1":
        docker.run(name, "-p80")
    survivors = docker.ports("a1", "c1")
    watched_port = docker.port("a1")
    victim = docker.pid("b1")
    expect_ports(agent, docker.ports("a1", "b1", "c1"), seconds=60)
    witness = Prober(lambda: watched_port in dns_ports(agent), 0.01)
    docker.stop()
    becomes(3, lambda: sum("engine is away" in output for output in outputs(agent)))
    os.kill(victim, signal.SIGKILL)
    expect_ports(agent, survivors, seconds=60)
    assert len(outputs(agent)) == 3
    docker.start()
    becomes(["Container a1 is running", "Container c1 is running"], lambda: outputs(agent))
    assert set(witness.outcomes()) == {True}


def test_restarted_agent_catches_up_and_notices_a_reboot(docker, agent):
    def replace(name):
        docker("rm", "-f", name)
        docker.run(name, "-p80")

    docker.run("a1", "-p80")
    docker.run("c1", "-p80")
    expect_ports(agent, docker.ports("a1", "c1"), seconds=60)

    # More events pass than the engine could replay, and one container is replaced under its name.
    agent.kill()
    replace("c1")
    docker.run("d1", "-p80")
    for _ in range(90):
        docker("exec", "a1", "true")
    agent = start_agent("-docker")
    expect_ports(agent, docker.ports("a1", "c1", "d1"))

    # A restart registers nothing again, which would remove this check.
    agent.put("agent/check/register", {"Name": "own", "ServiceID": "n1:a1:80", "TTL": "1h", "Status": "passing"})
    agent.kill()
    replace("d1")
    agent = start_agent("-docker")
    ports = docker.ports("a1", "c1", "d1")
    expect_ports(agent, ports)
    assert "own" in agent.get("agent/checks")

    agent.kill()
    docker.stop()
    agent = start_agent("-docker")
    expect_ports(agent, ports, seconds=60)
    agent.kill()
    Path("boot_id").write_text("another boot\n")
    script = 'mount --bind boot_id /proc/sys/kernel/random/boot_id && exec "$@"'
    agent = start_agent("-docker", wrapper=("unshare", "--mount", "sh", "-c", script, "sh"))
    becomes(([], 3), lambda: (dns_ports(agent), sum("machine has restarted" in output for output in outputs(agent))))
    # They are drained, so that the guard does not add them either.
    assert sum(check.startswith("_service_drain:") for check in agent.get("agent/checks")) == 3
    docker.start()
    expect_ports(agent, ports, seconds=60)

    agent.kill()
    agent = start_agent()
    becomes({}, lambda: agent.get("agent/services"))


def start_stalling_proxy(path, is_answering):
    """Forwards to the engine, but holds inspections back while the event `is_answering` is not set."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.socket(socket.AF_UNIX) as engine, suppress(OSError):
                engine.connect(SOCKET)
                peers = {self.request: engine, engine: self.request}
                while True:
                    readable, _, _ = select.select(peers, [], [])
                    data = readable[0].recv(65536)
                    if not data:
                        return
                    if re.match(rb"GET /containers/\w+/json", data):
                        is_answering.wait()
                    peers[readable[0]].sendall(data)

    proxy = socketserver.ThreadingUnixStreamServer(path, Handler)
    proxy.daemon_threads = True
    threading.Thread(target=proxy.serve_forever, daemon=True).start()


def test_events_alone_take_instances_out_while_inspections_stall(docker):
    is_answering = threading.Event()
    is_answering.set()
    start_stalling_proxy("/run/proxy.sock", is_answering)
    agent = start_agent("-docker", '-hcl=docker { socket = "/run/proxy.sock" }')
    docker.run("a1", "-p80")
    docker.run("b1", "-p80", *HEALTH)
    ports = docker.ports("a1", "b1")
    expect_ports(agent, ports, seconds=60)
    is_answering.clear()
    docker("pause", "a1")
    docker("exec", "b1", "touch", "/tmp/sick")
    expect_out_of_dns(agent, ["Container a1 is paused", "Container b1 is unhealthy"], seconds=10)
    docker("unpause", "a1")
    docker("exec", "b1", "rm", "/tmp/sick")
    is_answering.set()
    expect_ports(agent, ports, seconds=60)


def test_no_request_fails_while_containers_are_replaced(docker, agent):
    def request():
        port = agent.lookup("web.service.consul", "SRV").records[0].value.rpartition(":")[2]
        return http.request("GET", f"http://{HOST}:{port}/bin/page", seconds=10).status

    for number in range(3):
        docker.run(f"old{number}", "-p80", *HEALTH, command=GRACEFUL)
    becomes(3, lambda: len(dns_ports(agent)))
    clients = [Prober(request, 0) for _ in range(2)]
    for number in range(3):
        docker.run(f"new{number}", "-p80", *HEALTH, command=GRACEFUL)
        eventually("the new one is in DNS", lambda: docker.port(f"new{number}") in dns_ports(agent))
        docker("stop", f"old{number}")
    outcomes = [outcome for client in clients for outcome in client.outcomes()]
    print(f"{len(outcomes) - outcomes.count(200)} of {len(outcomes)} requests failed")
    assert set(outcomes) == {200}


@needs("podman", "runc")
def test_podman_is_followed_by_polling(podman):
    agent = start_agent("-docker")
    podman.run("a1", "-p80", *HEALTH)
    # Without systemd, nothing runs the health check.
    expect_out_of_dns(agent, ["Container a1 is starting"])
    podman("healthcheck", "run", "a1")
    expect_ports(agent, podman.ports("a1"))
    podman("exec", "a1", "touch", "/tmp/sick")
    podman.in_background("healthcheck", "run", "a1").wait()
    expect_ports(agent, [])
    podman("rm", "-f", "-t0", "a1")
    becomes([], lambda: outputs(agent), 10)

    podman.run("b1", "-p80")
    expect_ports(agent, podman.ports("b1"))
    began = time.monotonic()
    prober = Prober(lambda: dns_ports(agent), 0.01)
    # An exited container keeps its ports, but must not keep its instance.
    stop_and_follow(podman, agent, "b1", 6)
    delay = prober.first([], began).ended - began
    prober.stop()
    print(f"out of DNS {delay:.2f} s after `podman stop` was started")
    assert delay < 2 * TIME_SCALE


@needs("haproxy", fetch_crates)
def test_haproxy_follows_the_scaling_of_the_compose_example(docker, cleanup):
    """HERALD must be the static binary."""
    run(ROOT / "packaging/image-files", HERALD, "context/target/image")
    arguments = "--build-arg=SYSTEM=bare", "--build-arg=FILES=prebuilt"
    docker("build", "-t", "herald", *arguments, "-f", ROOT / "Dockerfile", "context")
    # Debian's HAProxy stands in for its image.
    libraries = [word for word in run("ldd", "/usr/sbin/haproxy").split() if word.startswith("/")]
    default_command = 'CMD ["/usr/sbin/haproxy", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]'
    script = 'tar -ch "$@" | docker import --change "$0" - haproxy:2.8'
    run("sh", "-c", script, default_command, "/usr/sbin/haproxy", *libraries)
    docker("tag", "bb", "busybox:1.36")
    compose = partial(run, "docker-compose", cwd=ROOT / "examples/compose")
    cleanup.callback(compose, "down", "-v", "-t1")
    for count in 3, 5, 2:
        compose("up", "-d", "--scale", f"web={count}")
        becomes(count, lambda: len({http.fetch("http://127.0.0.1:8080/") for _ in range(20)}))


@pytest.mark.measurement
def test_events_reach_dns_in_the_printed_time(docker, agent):
    events = spawn(["docker", "events", "--format", "{{json .}}"], stdout=subprocess.PIPE)
    delays = {"start": [], "kill": []}

    def measure(action, is_in_dns, *arguments):
        process = docker.in_background(*arguments)
        while bool(dns_ports(agent)) != is_in_dns:
            time.sleep(0.001)
        seen = time.time_ns()
        for event in map(json.loads, events.stdout):
            if event["Action"] == action and event["Actor"]["Attributes"].get("signal") != "9":
                delays[action].append((seen - event["timeNano"]) / 1e6)
                return process
        raise AssertionError("the events have ended")

    docker("create", "--name", "a1", "-p80", "-l", "SERVICE_NAME=web", *SERVE)
    for _ in range(100):
        measure("start", True, "start", "a1").wait()
        stopping = measure("kill", False, "stop", "a1")
        docker("kill", "a1")
        stopping.wait()
    for action, own in delays.items():
        print(f"from the event `{action}` to DNS: p50 {median(own):.1f} ms, p99 {sorted(own)[98]:.1f} ms (target 100)")


@pytest.mark.measurement
def test_idle_agent_follows_100_containers_at_the_printed_cost(docker, agent):
    def percent_of_a_core():
        before = agent.cpu_seconds()
        time.sleep(60)
        return (agent.cpu_seconds() - before) / 60 * 100

    for number in range(100):
        docker.run(f"c{number}", "-p80", "--health-interval=10s", "--health-cmd=true")
    becomes(100, lambda: len(agent.get("health/service/web?passing")))
    following = percent_of_a_core()
    agent.kill()
    agent = start_agent()
    becomes({}, lambda: agent.get("agent/services"))
    without = percent_of_a_core()
    print(f"idle with 100 containers: {following:.2f} % of a core, {without:.2f} % without -docker (target: 0.5 more)")
