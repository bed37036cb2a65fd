#!/usr/bin/env python3
"""Does what operators do to real clusters, with Consul 1.8.7 beside herald where it has the same feature.

Usage: operator [PART…]      default: the first two

  commands  Consul's commands for snapshots and autopilot, against herald and through a Consul client agent
  resolver  `herald doctor` with and without a resolver that reaches .consul
  dead      servers are killed, in clusters of 3, 5 and 7
  away      servers leave, are stopped, or are forced to leave
  changed   a server returns without its data, under another name, or at another address
  upgrade   a rolling upgrade from the release BEFORE (a path in the environment) and back, under load
  stop      measures the pause in writes when the leader is stopped
  backup    measures saving and restoring 200,000 instances and 200,000 keys
"""

import http.client
import itertools
import json
import multiprocessing
import os
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from support import HERALD, ROOT, TIME_SCALE, chosen_parts, eventually, fetch_consul, isolate, run

# Each cluster has the addresses 127.N.0.x for a number N of its own.
NETWORKS = itertools.count(1)
# Time for gossip to declare a server dead, and for autopilot to look twice.
SETTLE_SECONDS = 30


class Agent:
    def __init__(self, cluster, number, *flags):
        self.program, self.name, self.ip, self.flags = cluster.program, f"s{number}", f"{cluster.network}.{number}", flags
        self.directory, self.joins = cluster.directory / self.name, [f"{cluster.network}.{it}" for it in (1, 2, 3)]

    def start(self):
        place = f"-node={self.name}", f"-bind={self.ip}", f"-client={self.ip}", f"-data-dir={self.directory}"
        settings = f"-hcl=performance {{ raft_multiplier = {1 if TIME_SCALE == 1 else 3} }} disable_update_check = true"
        joins = [f"-retry-join={it}" for it in self.joins if it != self.ip]
        with open(f"{self.directory}.log", "a") as log:
            command = [self.program, "agent", *place, settings, *joins, "-retry-interval=1s", *self.flags]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        return self

    def stop(self, how=signal.SIGKILL):
        self.process.send_signal(how)
        return self.process.wait(60)

    def connect(self):
        return http.client.HTTPConnection(self.ip, 8500, timeout=60)

    def call(self, method, path, body=None, connection=None):
        connection = connection or self.connect()
        try:
            connection.request(method, f"/v1/{path}", body and json.dumps(body))
            response = connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise OSError(error) from error
        assert response.status == 200, text
        return json.loads(text or "null")

    def get(self, path):
        return self.call("GET", path)

    def line(self, words, *flags, program=None):
        return [program or self.program, *words.split(), f"-http-addr={self.ip}:8500", *flags]

    def command(self, words, *flags, program=None):
        return run(*self.line(words, *flags, program=program))

    def attempt(self, words, *flags):
        return subprocess.run(self.line(words, *flags), capture_output=True, text=True, timeout=90)

    def voters(self):
        return sorted(it["Node"] for it in self.get("operator/raft/configuration?stale")["Servers"] if it["Voter"])

    def status_of(self, other):
        codes = {it["Name"]: it["Status"] for it in self.get("agent/members")}
        return ["gone", "alive", "leaving", "left", "failed"][codes.get(other.name, 0)]


class Cluster(ExitStack):
    def __init__(self, program, count, *flags):
        super().__init__()
        self.program, self.network = program, f"127.{next(NETWORKS)}.0"
        self.directory = Path(tempfile.mkdtemp(dir=work))
        self.callback(shutil.rmtree, self.directory)
        self.servers = [self.add(Agent(self, it + 1, "-server", f"-bootstrap-expect={count}", *flags)) for it in range(count)]
        eventually("all servers are in the catalog", lambda: len(self.servers[0].get("catalog/service/consul")) == count, 120)

    def add(self, agent):
        self.callback(agent.stop)
        return agent.start()

    def running(self):
        return [it for it in self.servers if it.process.poll() is None]

    def by_role(self):
        """Returns the running servers, the leader last."""
        leader = eventually("a leader", lambda: self.running()[0].get("status/leader"))
        return sorted(self.running(), key=lambda it: leader == f"{it.ip}:8300")

    def kill(self, count):
        """Kills followers, waits for the consequences, and returns those servers."""
        victims = self.by_role()[:count]
        for it in victims:
            it.stop()
        time.sleep(SETTLE_SECONDS)
        return victims

    def outcome(self):
        server = self.running()[0]
        writes = happens(lambda: server.call("PUT", "kv/probe", 1), 15)
        return f"{len(server.voters())} voters, {'writes' if writes else 'no writes'}"


def happens(probe, seconds):
    with suppress(AssertionError):
        return eventually("", probe, seconds)


class Load:
    """Calls `step` in a loop on a thread, and records its failures and the longest time between successes."""

    def __init__(self, step, interval=0.0):
        self.count, self.failures, self.pause, self.ending = 0, [], 0.0, threading.Event()
        self.thread = threading.Thread(target=self.repeat, args=(step, interval), daemon=True)
        self.thread.start()

    def repeat(self, step, interval):
        last = time.monotonic()
        while not self.ending.wait(interval):
            try:
                step()
                self.count, self.pause, last = self.count + 1, max(self.pause, time.monotonic() - last), time.monotonic()
            except (AssertionError, OSError) as error:
                self.failures.append(error)

    def advance(self, count=20):
        goal = self.count + count
        eventually("the load makes progress", lambda: self.count >= goal)
        return self

    def finish(self):
        self.advance().ending.set()
        self.thread.join()
        return self


def writer(agent):
    connection = agent.connect()
    return Load(lambda: agent.call("PUT", "kv/load", 1, connection), 0.002).advance()


def resolve(ip, service):
    """Asserts that an agent has an address for a service."""
    labels = b"".join(bytes([len(it)]) + it.encode() for it in (service, "service", "consul", ""))
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(2)
        udp.connect((ip, 8600))
        udp.send(b"\0\1\0\0\0\1\0\0\0\0\0\0" + labels + b"\0\1\0\1")
        assert udp.recv(512)[6:8] != b"\0\0", "no address"


def commands():
    with Cluster(HERALD, 1) as cluster:
        server, client = cluster.servers[0], Agent(cluster, 9)
        client.program, path = CONSUL, cluster.directory / "a.snap"
        cluster.add(client)
        for agent in server, client:
            consul = lambda *words: agent.command(*words, program=CONSUL)
            eventually("the agent writes", lambda: consul("kv put", "a", "saved"))
            assert consul("snapshot save", path).startswith("Saved and verified snapshot to index")
            assert run(HERALD, "snapshot", "inspect", path).startswith(run(CONSUL, "snapshot", "inspect", path))
            consul("kv put", "a", "changed")
            assert consul("snapshot restore", path) == "Restored snapshot"
            assert consul("kv get", "a") == "saved"
            assert consul("operator autopilot set-config", "-max-trailing-logs=99") == "Configuration updated!"
            assert consul("operator autopilot get-config") == server.command("operator autopilot get-config")
            assert agent.get("operator/autopilot/health")["Servers"][0]["SerfStatus"] == "alive"
    with Cluster(CONSUL, 1) as theirs, Cluster(HERALD, 1) as ours:
        path = ours.directory / "a.snap"
        theirs.servers[0].command("kv put", "a", "saved by Consul")
        theirs.servers[0].command("snapshot save", path, program=HERALD)
        ours.servers[0].command("snapshot restore", path, program=CONSUL)
        assert ours.servers[0].command("kv get", "a") == "saved by Consul"


def resolver():
    with Cluster(HERALD, 1, "-dns-port=53") as cluster:
        server, settings = cluster.servers[0], cluster.directory / "resolv.conf"
        settings.touch()
        run("mount", "--bind", settings, "/etc/resolv.conf")
        cluster.callback(run, "umount", "/etc/resolv.conf")
        for address, finding in ("127.0.0.1", "warning +resolver .*\n +Fix: install"), (server.ip, "ok +resolver"):
            settings.write_text(f"nameserver {address}\n")
            assert re.search(finding, (done := server.attempt("doctor")).stdout), done


def compare(*rows):
    """Plays each row with both programs. A row has a title, a size, flags, a function, and a pattern for herald's result."""

    def play(program, count, flags, scenario):
        with Cluster(program, count, *flags) as cluster:
            return scenario(cluster)

    with ThreadPoolExecutor(10) as pool:
        results = [[pool.submit(play, program, *row[1:4]) for program in (HERALD, CONSUL)] for row in rows]
        print("| | herald | Consul 1.8.7 |\n|---|---|---|")
        for (title, *_, expected), futures in zip(rows, results):
            ours, theirs = (f"{it.exception() or it.result()}" for it in futures)
            print(f"| {title} | {ours} | {theirs} |")
            failed.extend([title] * (not re.fullmatch(expected, ours)))


def dead():
    def deaths(*counts, first_returns=False):
        def scenario(cluster):
            victims, seen = [], []
            for count in counts:
                victims += cluster.kill(count)
                seen.append(cluster.outcome())
            if first_returns:
                victims[0].start()
                seen.append(cluster.outcome())
            return "; ".join(seen)

        return scenario

    minimum = lambda count: [f"-hcl=autopilot {{ min_quorum = {count} }}"]
    compare(
        ("3: one is killed, then another; the first returns", 3, [], deaths(1, 1, first_returns=True), "3 voters, writes; 3 voters, no writes; 3 voters, writes"),
        ("5: three are killed, one at a time", 5, [], deaths(1, 1, 1), "5 voters, writes; 3 voters, writes; 3 voters, writes"),
        ("5: two at once", 5, [], deaths(2), "3 voters, writes"),
        ("5: two at once, MinQuorum 3", 5, minimum(3), deaths(2), "3 voters, writes"),
        ("5: one, MinQuorum 5", 5, minimum(5), deaths(1), "5 voters, writes"),
        ("7: three at once, then another", 7, [], deaths(3, 1), "5 voters, writes; 3 voters, writes"),
    )


def away():
    def leader_leaves(cluster):
        *_, other, leader = cluster.by_role()
        load, code = writer(other), leader.attempt("leave").returncode
        exited, load = leader.process.wait(60), load.finish()
        return f"code {code}, exit {exited}, {other.status_of(leader)}, {len(load.failures)} failed writes, pause {load.pause:.1f} s"

    def all_leave(cluster):
        for server in cluster.servers:
            server.command("leave")
            server.process.wait(60)
        server.start()
        return "the last one, restarted: " + cluster.outcome()

    def signalled(how):
        def scenario(cluster):
            victim, *_, leader = cluster.by_role()
            code = victim.stop(how)
            time.sleep(SETTLE_SECONDS)
            return f"exit {code}, {leader.status_of(victim)}, {cluster.outcome()}"

        return scenario

    def forced(deaths, *flags):
        def scenario(cluster):
            victim, *_, leader = cluster.by_role()
            cluster.kill(deaths)
            done = leader.attempt("force-leave", *flags, victim.name)
            time.sleep(5)
            return f"code {done.returncode}{', says so' * ('is alive' in done.stderr)}, {leader.status_of(victim)}, {cluster.outcome()}"

        return scenario

    compare(
        ("`leave` of the leader", 3, [], leader_leaves, "code 0, exit 0, left, 0 failed writes, .*"),
        ("`leave` of one after the other", 3, [], all_leave, ".* 1 voters, writes"),
        ("SIGTERM", 3, [], signalled(signal.SIGTERM), "exit 0, failed, 3 voters, writes"),
        ("SIGINT", 3, [], signalled(signal.SIGINT), "exit 0, failed, 3 voters, writes"),
        ("SIGTERM with `leave_on_terminate`", 3, ["-hcl=leave_on_terminate = true"], signalled(signal.SIGTERM), "exit 0, left, 2 voters, writes"),
        ("SIGKILL", 3, [], signalled(signal.SIGKILL), "exit -9, failed, 3 voters, writes"),
        ("`force-leave` of a dead server", 3, [], forced(1), "code 0, left, 2 voters, writes"),
        ("… without a leader", 3, [], forced(2), "code 0, left, 3 voters, no writes"),
        ("`force-leave` of a live server", 3, [], forced(0), "code 0, says so, alive, 3 voters, writes"),
        ("… with `-prune`", 3, [], forced(0, "-prune"), "code 1, says so, alive, 3 voters, writes"),
    )


def changed():
    def returns(change, delay=0):
        def scenario(cluster):
            victim, *_, leader = cluster.by_role()
            load = writer(leader)
            victim.stop()
            time.sleep(delay)
            change(victim)
            began = time.monotonic()
            eventually("it is up", lambda started=victim.start(): started.call("PUT", "agent/service/register", {"Name": "own"}) is None)
            identity = victim.name, f"{victim.ip}:8300", (victim.directory / "node-id").read_text().strip(), True
            peers = lambda: [(it["Node"], it["Address"], it["ID"], it["Voter"]) for it in leader.get("operator/raft/configuration")["Servers"]]
            seen = []
            for what, probe in ("votes", lambda: identity in peers()), ("registers", lambda: leader.get("catalog/service/own")):
                seen.append(f"{what} after {time.monotonic() - began:.0f} s" if happens(probe, 75) else f"never {what}")
            keeps = not happens(lambda: identity not in peers(), SETTLE_SECONDS)
            return f"{', '.join(seen)}, {'keeps' if keeps else 'loses'} its vote, {len(load.finish().failures)} failed writes"

        return scenario

    empty, good = lambda it: shutil.rmtree(it.directory), r"votes after \d+ s, registers after \d+ s, keeps its vote, 0 failed writes"
    compare(
        ("without its data, at once", 3, [], returns(empty), good),
        ("without its data, after 30 s", 3, [], returns(empty, SETTLE_SECONDS), good),
        ("under another name", 3, [], returns(lambda it: setattr(it, "name", "renamed")), good),
        ("at another address", 3, [], returns(lambda it: setattr(it, "ip", it.ip + "0")), good),
    )


def upgrade():
    before = os.environ["BEFORE"]
    with Cluster(before, 3) as cluster:
        client, acknowledged, numbers = cluster.add(Agent(cluster, 9)), set(), itertools.count()
        eventually("the client agent answers", lambda: resolve(client.ip, "consul") is None)

        def write():
            client.call("PUT", f"kv/{(key := f'load/{next(numbers)}')}", 1)
            acknowledged.add(key)

        def roll(program):
            for server in cluster.by_role():
                server.stop(signal.SIGTERM)
                server.program = program
                server.start().command("status", "-wait", program=HERALD)
                writes.advance()
            for server in cluster.servers:
                assert not acknowledged.copy() - set(server.get("kv/?keys&consistent"))

        writes, lookups = Load(write, 0.005), Load(lambda: resolve(client.ip, "consul"), 0.005)
        server, path = cluster.servers[0], cluster.directory / "a.snap"
        roll(HERALD)
        assert re.search("Rollback: +possible", server.attempt("status").stdout)
        server.command("snapshot save", path)
        roll(before)
        roll(HERALD)
        assert re.search("Rollback: +not possible", server.command("operator upgrade finalize"))
        for name, load in ("writes", writes.finish()), ("lookups", lookups.finish()):
            print(f"{load.count} {name}, {len(load.failures)} failed, none lost; longest pause {load.pause * 1000:.0f} ms")
            assert not load.failures, load.failures[0]
        server.command("snapshot restore", path)
        server.stop(signal.SIGTERM)
        server.program = before
        assert server.start().process.wait(30) != 0
        print("the earlier release, after the upgrade was finalized:", Path(f"{server.directory}.log").read_text().splitlines()[-1])


def report(title, ours, theirs, target):
    figures = (f"{it:.3g}" if it < 100 else f"{it:,.0f}" for it in (ours, theirs))
    print(f"| {title} | {' | '.join(figures)} | {target} |")


def stop():
    def stop_leader(cluster):
        *others, leader = cluster.by_role()
        loads = [writer(it) for it in others * 2]
        leader.stop(signal.SIGTERM)
        loads = [it.finish() for it in loads]
        leader.start()
        eventually("all are healthy voters", lambda: leader.get("operator/autopilot/health")["FailureTolerance"] == 1, 120)
        return max(it.pause for it in loads) * 1000, sum(len(it.failures) for it in loads)

    with Cluster(HERALD, 3) as ours, Cluster(CONSUL, 3) as theirs:
        results = list(zip(*([stop_leader(it) for it in (ours, theirs)] for _ in range(7))))
    print("| 7 stops of the leader under 4 writers | herald | Consul 1.8.7 | target |\n|---|--:|--:|---|")
    report("median pause, ms", *(statistics.median(pause for pause, _ in it) for it in results), "")
    report("longest pause, ms", *(max(pause for pause, _ in it) for it in results), "≤ 100")
    report("failed writes", *(sum(failures for _, failures in it) for it in results), "0")


def fill(server, count):
    operations = [{"Node": {"Verb": "set", "Node": {"Node": f"n{it}", "Address": f"10.0.{it // 250}.{it % 250 + 1}"}}} for it in range(2000)]
    for it in range(count):
        service = {"ID": f"i{it}", "Service": f"service-{it // 10}", "Port": 8000 + it % 1000, "Tags": ["v1"]}
        operations.append({"Service": {"Verb": "set", "Node": f"n{it % 2000}", "Service": service}})
        operations.append({"KV": {"Verb": "set", "Key": f"app/{it // 100}/{it}", "Value": os.urandom(66).hex()}})
    connection = server.connect()
    for first in range(0, len(operations), 64):
        server.call("PUT", "txn", operations[first : first + 64], connection)


def probe_dns(ip, ending, results):
    # The probe shares the cores with the work that it observes, and must not measure its own wait for them.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    times = []
    while not ending.wait(0.001):
        began = time.perf_counter()
        with suppress(OSError):
            resolve(ip, "service-7")
        times.append(time.perf_counter() - began)
    results.put(statistics.quantiles(times, n=100)[98] * 1e6)


def dns_latency_during(server, action):
    """Repeats `action` for 3 s, and returns the 99th percentile of the DNS latency meanwhile, in µs."""
    ending, results, began = multiprocessing.Event(), multiprocessing.Queue(), time.monotonic()
    multiprocessing.Process(target=probe_dns, args=(server.ip, ending, results)).start()
    while time.monotonic() - began < 3:
        action()
    ending.set()
    return results.get()


def backup():
    def timed(server, action):
        began = time.monotonic()
        server.command(f"snapshot {action}", f"{server.directory}.snap")
        return time.monotonic() - began

    def save(server):
        process = Path(f"/proc/{server.process.pid}")
        memory = lambda name: int(re.search(rf"{name}:\s*(\d+)", (process / "status").read_text())[1]) / 1000
        idle, before = dns_latency_during(server, lambda: time.sleep(0.1)), memory("VmRSS")
        # This resets the peak.
        (process / "clear_refs").write_text("5")
        seconds, peak = timed(server, "save"), memory("VmHWM")
        return seconds, before, peak / before, idle, dns_latency_during(server, lambda: timed(server, "save"))

    with Cluster(HERALD, 1) as ours, Cluster(CONSUL, 1) as theirs:
        servers = ours.servers + theirs.servers
        for server in servers:
            fill(server, 200_000)
        saves = list(zip(*([save(it) for it in servers] for _ in range(9))))
        restores = list(zip(*([timed(it, "restore") for it in servers] for _ in range(3))))
        sizes = [Path(f"{it.directory}.snap").stat().st_size / 1e6 for it in servers]
    column = lambda number, merge=statistics.median: [merge(row[number] for row in it) for it in saves]
    print("| 200,000 instances and 200,000 keys | herald | Consul 1.8.7 | target |\n|---|--:|--:|---|")
    report("save, s", *column(0), "≤ 1/3 × Consul")
    report("restore, s", *map(statistics.median, restores), "≤ 1/3 × Consul")
    report("file, MB", *sizes, "")
    report("RSS before a save, MB", *column(1), "")
    report("highest peak during a save, relative to that", *column(2, max), "≤ 1.2")
    report("p99 of DNS when idle, µs", *column(3), "")
    report("p99 of DNS during saves, µs", *column(4), "≤ 1.1 × idle")


PARTS = {it.__name__: it for it in (commands, resolver, dead, away, changed, upgrade, stop, backup)}
wanted = chosen_parts(PARTS, __doc__) or ["commands", "resolver"]
isolate(before=fetch_consul)
CONSUL, failed = fetch_consul(), []
# The measurements need a real disk, which /tmp may not be.
with tempfile.TemporaryDirectory(dir=ROOT / "target") as work:
    for name in wanted:
        began = time.monotonic()
        PARTS[name]()
        print(f"{name}: done after {time.monotonic() - began:.0f} s")
sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
