#!/usr/bin/env python3
"""Tests docs/docker.md with a real Docker engine and a real Podman.

Usage: engines [PART…]      default: all but the last two

  page     the commands of the page
  traps    stops, kills, crashes, restarts, pauses, moved ports and bad labels
  away     restarts of the engine and of the agent, missed events, and a reboot
  stalls   the engine sends events, but answers no inspection
  rolling  three containers are replaced under load through DNS
  podman   the same lifecycle with Podman, which is polled
  compose  examples/compose; needs a static binary
  speed    the time from the engine's event to DNS, and the CPU time of an idle agent with 100 containers
"""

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
import urllib.request
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from statistics import median

import pages
from machines import DOCKER_PACKAGES, scratch
from support import HERALD, ROOT, TIME_SCALE, becomes, chosen_parts, eventually, install, isolate, run
from wan import Agent, Prober

HOST = "10.0.0.1"
# As PID 1, httpd ignores SIGTERM, so `stop -t 3` takes 3 s.
SERVE = "bb", "httpd", "-f"
# This one serves for another second after SIGTERM.
GRACEFUL = "bb", "sh", "-c", "trap 'sleep 1; exit' TERM; httpd -f & wait"
HEALTH = "--health-interval=200ms", "--health-retries=1", "--health-cmd=test ! -e /tmp/sick"
# The guard must not keep a container that is paused or stopping.
GUARDED = "-l", "SERVICE_dns-min-healthy=100%"
PODMAN_SETTINGS = '[containers]\ndefault_ulimits=[]\n[engine]\ncgroup_manager="cgroupfs"\nevents_logger="file"\nruntime="runc"\n'


def start(name, *command):
    with open(f"{name}.log", "a") as log:
        process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    cleanup.callback(lambda: (process.terminate(), process.wait(60)))
    return process


class Engine:
    """Docker with `live-restore`, or Podman. Calling it runs its CLI."""

    def __init__(self, is_podman=False):
        self.is_podman = is_podman
        self.cli = ("podman", "--root", work / "podman", "--storage-driver=vfs") if is_podman else ("docker",)
        self.start()
        run("sh", "-c", 'tar -C "$0" -c . | "$@" import --change "ENV PATH=/bin" - bb', work / "image", *self.cli)

    def start(self):
        if self.is_podman:
            self.process = start("podman", *self.cli, "system", "service", "-t", 0, "unix:///run/docker.sock")
        else:
            self.process = start("dockerd", "dockerd", "--data-root", work / "docker", "--live-restore")
        eventually("the engine starts", lambda: run("curl", "-sf", "--unix-socket", "/run/docker.sock", "http://engine/_ping"))
        cleanup.callback(lambda process=self.process: process.poll() is None and self.clear())

    def stop(self):
        self.process.terminate(), self.process.wait(60)

    def clear(self):
        if containers := self("ps", "-aq").split():
            self("rm", "-f", *["-t0"] * self.is_podman, *containers)

    def __call__(self, *arguments):
        return run(*self.cli, *arguments)

    def run(self, name, *options, command=SERVE, service="web"):
        return self("run", "-d", "--name", name, "-l", f"SERVICE_NAME={service}", *options, *command)

    def port(self, name):
        return int(self("port", name, "80/tcp").splitlines()[0].rpartition(":")[2])

    def in_background(self, *arguments):
        return subprocess.Popen([*self.cli, *arguments], stdout=subprocess.DEVNULL)


class Herald:
    address, dns_port, name, binary = HOST, 8600, "n1", HERALD
    lookup, request, call, get, put, command, cpu_seconds = (
        getattr(Agent, it) for it in "lookup request call get put command cpu_seconds".split()
    )

    def __init__(self, *flags):
        self.start(*flags)

    def start(self, *flags, wrapper=()):
        place = "-node=n1", f"-bind={HOST}", f"-client={HOST}", "-data-dir=data"
        self.process = start("herald", *wrapper, HERALD, "agent", "-server", "-bootstrap", *place, *flags)
        eventually("the agent answers", lambda: self.lookup("consul.service.consul", seconds=1).values)

    def kill(self):
        self.process.kill(), self.process.wait()

    def ports(self, service="web"):
        """Returns the ports that DNS has for a service."""
        return sorted(int(it.rpartition(":")[2]) for it in self.lookup(f"{service}.service.consul", "SRV").values)

    def checks(self, service="web"):
        return [it["Output"] for it in self.get("agent/checks").values() if (it["Name"], it["ServiceName"]) == ("container", service)]


def page():
    Engine()
    shell = pages.Shell(env={**os.environ, "PATH": f"{HERALD.parent}:{os.environ['PATH']}"})
    cleanup.callback(shell.execute, "kill $(jobs -p); wait")
    for block in pages.blocks(ROOT / "docs/docker.md", "run by tests/e2e/engines"):
        block.text = block.text.replace("busybox", "bb")
        shell.run(block)


def follows_stop(engine, agent, name, seconds):
    """Checks that a container leaves DNS while it is still shutting down, and is removed afterwards."""
    stopping = engine.in_background("stop", "-t", str(seconds), name)
    becomes(([], [f"Container {name} is stopping"]), lambda: (agent.ports(), agent.checks()), seconds)
    assert stopping.poll() is None
    stopping.wait()
    becomes([], agent.checks)


def traps():
    docker, agent = Engine(), Herald("-docker")
    expect_current_port = lambda: becomes([docker.port("a1")], agent.ports, 10)
    docker.run("a1", "-p80", *HEALTH)
    expect_current_port()
    assert agent.get("catalog/service/web")[0]["ServiceID"] == "n1:a1:80"
    docker("exec", "a1", "touch", "/tmp/sick")
    becomes(([], ["Container a1 is unhealthy"]), lambda: (agent.ports(), agent.checks()))
    docker("exec", "a1", "rm", "/tmp/sick")
    expect_current_port()
    docker.run("p1", "-p80", *HEALTH, *GUARDED, "--health-interval=5s", service="pausing")
    eventually("it is in DNS", lambda: agent.ports("pausing"))
    docker("pause", "p1")
    becomes(([], ["Container p1 is paused"]), lambda: (agent.ports("pausing"), agent.checks("pausing")), 10)
    docker("unpause", "p1")
    becomes([docker.port("p1")], lambda: agent.ports("pausing"))

    # The second container shows that the agent has seen the signal.
    docker("kill", "-s", "HUP", "a1")
    docker.run("marker", "-p80", service="marker")
    eventually("the marker is in DNS", lambda: agent.ports("marker"))
    assert agent.checks() == ["Container a1 is healthy"]

    old = docker.port("a1")
    docker("restart", "-t", 1, "a1")
    assert docker.port("a1") != old
    expect_current_port()
    docker("network", "create", "other"), docker("network", "connect", "other", "a1")
    old = docker.port("a1")
    docker("network", "disconnect", "bridge", "a1")
    assert docker.port("a1") != old
    expect_current_port()
    follows_stop(docker, agent, "a1", 3)
    docker("network", "disconnect", "other", "a1"), docker("network", "rm", "other")

    docker.run("quits", "-p80", *GUARDED, "--stop-signal=SIGQUIT")
    eventually("it is in DNS", agent.ports)
    assert agent.get("catalog/service/web")[0]["ServiceMeta"]["dns-min-healthy"] == "100%"
    follows_stop(docker, agent, "quits", 3)
    for name, end in ("killed", lambda: docker("kill", "killed")), ("crashed", lambda: os.kill(pid, signal.SIGKILL)):
        docker.run(name, "-p80")
        eventually("it is in DNS", agent.ports)
        pid = int(docker("inspect", "-f", "{{.State.Pid}}", name))
        end()
        becomes([], agent.checks, 10)

    # On loopback, Docker's proxy would accept this check's connection.
    docker.run("deaf", "-p81", "-l", "SERVICE_CHECK_TCP=true", "-l", "SERVICE_CHECK_INITIAL_STATUS=passing", "-l", "SERVICE_CHECK_INTERVAL=1s")
    eventually("its check fails", lambda: "refused" in agent.get("agent/checks")["service:n1:deaf:81"]["Output"])
    docker("rm", "-f", "deaf")
    docker.run("hosted", "--network=host", "--expose=8099", command=(*SERVE, "-p8099"))
    becomes([8099], agent.ports)
    docker("rm", "-f", "hosted")

    agent.put("agent/service/register", {"Name": "db", "Port": 5432})
    bad = {"script": ("-p80", "-l", "SERVICE_CHECK_SCRIPT=true"), "local": ("-p127.0.0.1::80",), "reserved": ("-p80", "-l", "SERVICE_80_NAME=localhost"), "thief": ("-p80", "-l", "SERVICE_ID=db")}
    for name, options in bad.items():
        docker.run(name, *options)
    becomes(4, lambda: len(agent.checks("herald-skipped")))
    explanation = agent.command("explain", "web.service.consul")
    for reason in "SERVICE_CHECK_SCRIPT is refused", "only on loopback", "the ID db is in use":
        assert reason in explanation and reason in Path("herald.log").read_text(), (reason, explanation)
    assert "localhost" in agent.command("explain", "localhost.service.consul").partition("skipped on")[2]
    # An instance whose check is removed by hand gets it back.
    agent.put("agent/check/deregister/container:n1:marker:80")
    docker("kill", "-s", "HUP", "marker")
    becomes(["Container marker is running"], lambda: agent.checks("marker"))
    assert "from docker" in agent.command("explain", "marker.service.consul")
    docker.clear()
    becomes(["db"], lambda: list(agent.get("agent/services")))


def away():
    docker, agent = Engine(), Herald("-docker")
    for name in "a1", "b1", "c1":
        docker.run(name, "-p80")
    ports = {name: docker.port(name) for name in ("a1", "b1", "c1")}
    pids = {name: int(docker("inspect", "-f", "{{.State.Pid}}", name)) for name in ("a1", "b1", "c1")}
    becomes(sorted(ports.values()), agent.ports)
    witness = Prober(lambda: ports["a1"] in agent.ports(), 0.01)
    docker.stop()
    becomes(3, lambda: sum("engine is away" in it for it in agent.checks()))
    os.kill(pids["b1"], signal.SIGKILL)
    becomes([ports["a1"], ports["c1"]], agent.ports)
    assert len(agent.checks()) == 3
    docker.start()
    becomes(["Container a1 is running", "Container c1 is running"], agent.checks)
    assert all(it.outcome is True for it in witness.stop())

    # More events pass than the engine could replay, and one container is replaced under its name.
    agent.kill()
    docker("rm", "-f", "c1"), docker.run("c1", "-p80"), docker.run("d1", "-p80")
    for _ in range(90):
        docker("exec", "a1", "true")
    agent.start("-docker")
    becomes(sorted(map(docker.port, ("a1", "c1", "d1"))), agent.ports, 10)

    # A restart registers nothing again, which would remove this check.
    agent.put("agent/check/register", {"Name": "own", "ServiceID": "n1:a1:80", "TTL": "1h", "Status": "passing"})
    agent.kill(), docker("rm", "-f", "d1"), docker.run("d1", "-p80"), agent.start("-docker")
    becomes(sorted(map(docker.port, ("a1", "c1", "d1"))), agent.ports, 10)
    assert "own" in agent.get("agent/checks")

    ports = agent.ports()
    agent.kill(), docker.stop()
    agent.start("-docker")
    becomes(ports, agent.ports)
    agent.kill()
    Path("boot_id").write_text("another boot\n")
    agent.start("-docker", wrapper=("unshare", "--mount", "sh", "-c", 'mount --bind boot_id /proc/sys/kernel/random/boot_id && exec "$@"', "sh"))
    becomes(([], 3), lambda: (agent.ports(), sum("machine has restarted" in it for it in agent.checks())))
    # They are drained, so that the guard does not add them either.
    assert sum(check.startswith("_service_drain:") for check in agent.get("agent/checks")) == 3
    docker.start()
    becomes(ports, agent.ports)

    agent.kill()
    agent.start()
    becomes({}, lambda: agent.get("agent/services"))


def stalls():
    docker, answering = Engine(), threading.Event()

    class Proxy(socketserver.BaseRequestHandler):
        """Forwards to the engine, but holds inspections back while `answering` is not set."""

        def handle(self):
            with socket.socket(socket.AF_UNIX) as engine, suppress(OSError):
                engine.connect("/run/docker.sock")
                peers = {self.request: engine, engine: self.request}
                while data := (source := select.select(peers, [], [])[0][0]).recv(65536):
                    if re.match(rb"GET /containers/\w+/json", data):
                        answering.wait()
                    peers[source].sendall(data)

    proxy = socketserver.ThreadingUnixStreamServer("/run/proxy.sock", Proxy)
    proxy.daemon_threads = True
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    answering.set()
    agent = Herald("-docker", '-hcl=docker { socket = "/run/proxy.sock" }')
    docker.run("a1", "-p80"), docker.run("b1", "-p80", *HEALTH)
    ports = sorted(map(docker.port, ("a1", "b1")))
    becomes(ports, agent.ports)
    answering.clear()
    docker("pause", "a1"), docker("exec", "b1", "touch", "/tmp/sick")
    becomes(([], ["Container a1 is paused", "Container b1 is unhealthy"]), lambda: (agent.ports(), agent.checks()), 10)
    docker("unpause", "a1"), docker("exec", "b1", "rm", "/tmp/sick")
    answering.set()
    becomes(ports, agent.ports)


def rolling():
    docker, agent = Engine(), Herald("-docker")
    begin = lambda name: docker.run(name, "-p80", *HEALTH, command=GRACEFUL)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request():
        port = agent.lookup("web.service.consul", "SRV").records[0].value.rpartition(":")[2]
        return opener.open(f"http://{HOST}:{port}/bin/page", timeout=10).status

    for number in range(3):
        begin(f"old{number}")
    becomes(3, lambda: len(agent.ports()))
    clients = [Prober(request, 0) for _ in range(2)]
    for number in range(3):
        begin(f"new{number}")
        eventually("the new one is in DNS", lambda: docker.port(f"new{number}") in agent.ports())
        docker("stop", f"old{number}")
    outcomes = [it.outcome for client in clients for it in client.stop()]
    print(f"{len(outcomes) - outcomes.count(200)} of {len(outcomes)} requests failed")
    assert set(outcomes) == {200}, set(outcomes)


def podman():
    run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    Path("containers.conf").write_text(PODMAN_SETTINGS)
    os.environ["CONTAINERS_CONF"] = str(Path("containers.conf").resolve())
    engine, agent = Engine(is_podman=True), Herald("-docker")
    engine.run("a1", "-p80", *HEALTH)
    # Without systemd, nothing runs the health check.
    becomes(([], ["Container a1 is starting"]), lambda: (agent.ports(), agent.checks()))
    engine("healthcheck", "run", "a1")
    becomes([engine.port("a1")], agent.ports, 10)
    engine("exec", "a1", "touch", "/tmp/sick")
    engine.in_background("healthcheck", "run", "a1").wait()
    becomes([], agent.ports, 10)
    engine("rm", "-f", "-t0", "a1")
    becomes([], agent.checks, 10)
    engine.run("b1", "-p80")
    becomes([engine.port("b1")], agent.ports, 10)
    began, gone = time.monotonic(), Prober(agent.ports, 0.01)
    # An exited container keeps its ports, but must not keep its instance.
    follows_stop(engine, agent, "b1", 6)
    delay = gone.first([], began).ended - began
    gone.stop()
    print(f"out of DNS {delay:.2f} s after `podman stop` was started")
    assert delay < 2 * TIME_SCALE


def compose():
    docker = Engine()
    run(ROOT / "packaging/image-files", HERALD, "context/target/image")
    run("docker", "build", "-t", "herald", "--build-arg=SYSTEM=bare", "--build-arg=FILES=prebuilt", "-f", ROOT / "Dockerfile", "context")
    # Debian's HAProxy stands in for its image.
    libraries = [word for word in run("ldd", "/usr/sbin/haproxy").split() if word.startswith("/")]
    script = 'tar -ch "$@" | docker import --change \'CMD ["/usr/sbin/haproxy", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]\' - haproxy:2.8'
    run("sh", "-c", script, "sh", "/usr/sbin/haproxy", *libraries)
    docker("tag", "bb", "busybox:1.36")
    command = partial(run, "docker-compose", cwd=ROOT / "examples/compose")
    cleanup.callback(command, "down", "-v", "-t1")
    served = lambda: len({run("curl", "-sf", "--noproxy", "*", "http://127.0.0.1:8080/") for _ in range(20)})
    for count in 3, 5, 2:
        command("up", "-d", "--scale", f"web={count}")
        becomes(count, served)
    print("HAProxy followed the scaling to 3, 5 and 2 containers")


def speed():
    docker, agent = Engine(), Herald("-docker")
    events = subprocess.Popen(["docker", "events", "--format", "{{json .}}"], stdout=subprocess.PIPE)
    cleanup.callback(events.kill)
    delays = {"start": [], "kill": []}

    def measure(action, is_in_dns, *arguments):
        process = docker.in_background(*arguments)
        while bool(agent.ports()) != is_in_dns:
            time.sleep(0.001)
        seen = time.time_ns()
        while (event := json.loads(events.stdout.readline()))["Action"] != action or event["Actor"]["Attributes"].get("signal") == "9":
            pass
        delays[action].append((seen - event["timeNano"]) / 1e6)
        return process

    docker("create", "--name", "a1", "-p80", "-l", "SERVICE_NAME=web", *SERVE)
    for _ in range(100):
        measure("start", True, "start", "a1").wait()
        stopping = measure("kill", False, "stop", "a1")
        docker("kill", "a1"), stopping.wait()
    for action, all in delays.items():
        print(f"from the event `{action}` to DNS: p50 {median(all):.1f} ms, p99 {sorted(all)[98]:.1f} ms (target 100)")

    def share():
        before = agent.cpu_seconds()
        time.sleep(60)
        return (agent.cpu_seconds() - before) / 0.6

    events.kill()
    for number in range(100):
        docker.run(f"c{number}", "-p80", "--health-interval=10s", "--health-cmd=true")
    becomes(100, lambda: len(agent.get("health/service/web?passing")))
    following = share()
    agent.kill(), agent.start()
    becomes({}, lambda: agent.get("agent/services"))
    print(f"idle with 100 containers: {following:.2f} % of a core, and {share():.2f} % without -docker (target: 0.5 more)")


PARTS = {part.__name__: part for part in (page, traps, away, stalls, rolling, podman, compose, speed)}

parts = chosen_parts(PARTS, __doc__) or list(PARTS)[:-2]
isolate(before=lambda: install(*DOCKER_PACKAGES, "bind9-dnsutils", "busybox-static", "curl", "haproxy", "podman", "runc"))
work = scratch()
# Debian's client has BuildKit built in.
os.environ.update(PATH="/usr/bin:" + os.environ["PATH"], DOCKER_BUILDKIT="1", DOCKER_HOST="unix:///run/docker.sock")
run("ip", "-batch", "-", input=f"link add eth0 up type veth peer name eth1\nlink set eth1 up\naddress add {HOST}/32 dev eth0")
for directory in "bin", "tmp", "etc":
    (work / "image" / directory).mkdir(parents=True)
run("cp", "/bin/busybox", work / "image/bin")
for program in "sh httpd test touch rm true sleep hostname".split():
    (work / "image/bin" / program).symlink_to("busybox")
(work / "image/bin/page").write_text("hello")
for name in parts:
    (work / name).mkdir(), os.chdir(work / name)
    began = time.monotonic()
    with ExitStack() as cleanup:
        try:
            PARTS[name]()
        except BaseException:
            for log in Path().glob("*.log"):
                print(f"--- {log}", *log.read_text().splitlines()[-6:], sep="\n")
            raise
    print(f"{name}: passed after {time.monotonic() - began:.0f} s")
