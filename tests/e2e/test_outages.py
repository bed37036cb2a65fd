"""What dc1 answers during failures of a remote datacenter, and how soon it recovers.

The calls go through a client agent and a server of dc1. Each cell of the printed table has the outcomes of 8 s: how
many of each, and the longest that one took. Consul's rows are printed, but not checked.
"""

import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass

from support import HERALD, Prober, becomes, eventually, run
from support.wan import Wan, duration, join, lookup_outcome, read_outcome, summarize

FAULT_SECONDS = 8
# Each of these services is looked up once. There are enough of them for the table row that takes longest.
NEW_NAMES = 100

# The time limit of each column, in seconds.
COLUMNS = {"plain read": 8, "write": 8, "`stale` read": 8, "watched name": 0.5, "new name": 2.5}
FINE = {"200"}
FAILS = {"500"}
NAMED = {"NOERROR"}
OLD = {"NOERROR", "NOERROR, EDE 3"}
SILENT = {"SERVFAIL, EDE 22"}
GONE = {"NXDOMAIN"}
WOKEN = {"woken"}
UNREACHABLE = FAILS, FAILS, FAILS, OLD, SILENT, WOKEN | FAILS
# The allowed outcomes of each column, and then those of a blocked read.
ROWS = {
    # A write that has been sent is not retried.
    "one of three servers dead": (FINE, FINE | FAILS, FINE, NAMED, NAMED, WOKEN),
    "one of three servers frozen": (FINE, FINE | FAILS, FINE, OLD, NAMED | SILENT, WOKEN),
    "leader dead": (FINE, FINE | FAILS, FINE, NAMED, NAMED, WOKEN),
    "no leader": (FINE | FAILS, FAILS, FINE, OLD, OLD, WOKEN | FAILS),
    "all servers dead": UNREACHABLE,
    "packets lost": UNREACHABLE,
    # A server that has not heard from a leader since its start marks its responses as stale.
    "all servers restarted": (FINE | FAILS, FINE | FAILS, FINE | FAILS, OLD, OLD | SILENT, WOKEN | FAILS),
    # A client agent learns within 10 s that the datacenter is gone.
    "last server has left": ({"400"}, {"400"}, {"400"}, OLD | GONE, SILENT | GONE, {"200", "400", "500"}),
}


def server_in_use(near, far):
    """Returns the server of `far` that the server of `near` uses: its connection receives the response to a read."""

    def bytes_received():
        totals = Counter()
        sockets = run(*near.inside, "ss", "-HOtni", "dst", f"{far.prefix}.0/24")
        for address, count in re.findall(r"(\S+):8300 .*?bytes_received:(\d+)", sockets):
            totals[address] += int(count)
        return totals

    before = bytes_received()
    eventually("a read", lambda: near.server.get(f"catalog/service/web?stale&dc={far.name}"))
    [(address, _)] = (bytes_received() - before).most_common(1)
    return next(server for server in far.servers if server.address == address)


def follower_in_use(near, far):
    """Returns a follower of `far` that `near` uses. While `near` uses the leader, restarts the leader.

    The test must stop the server in use, because `near` would not notice the loss of any other server.
    """
    while True:
        server = server_in_use(near, far)
        if server is not far.leader():
            return server
        with dead(server):
            eventually("another server answers", lambda: near.server.get(f"catalog/service/web?dc={far.name}"))
        eventually("the datacenter is whole", far.is_whole)


def leader_and_a_follower(datacenter):
    leader = datacenter.leader()
    followers = [server for server in datacenter.servers if server is not leader]
    return followers[-1], leader


@contextmanager
def dead(*servers):
    for server in servers:
        server.kill()
    yield
    for server in servers:
        server.start()


@contextmanager
def restarted(*servers):
    with dead(*servers):
        pass
    yield


@contextmanager
def left(server):
    server.command("leave")
    server.process.wait(60)
    yield
    server.start()


@dataclass
class Observation:
    # The samples of each column during the fault.
    columns: list
    # The outcomes of all columns, until the recovery.
    outcomes: set
    blocked_outcome: str
    blocked_seconds: float
    # From the repair until every column is correct again.
    recovery_seconds: float

    def cells(self):
        blocked = f"{self.blocked_outcome} after {duration(self.blocked_seconds)}"
        if self.blocked_outcome == "woken":
            blocked = "woken by the next write"
        return [*map(summarize, self.columns), blocked, duration(self.recovery_seconds)]


def register_new_names(far, batch):
    """Returns an iterator over names that no agent has looked up yet."""
    services = [f"new-{batch}-{number}" for number in range(NEW_NAMES)]
    for service in services:
        far.register(service)
    # A server that was restarted for the previous row may still be behind.
    for server in far.servers:
        eventually("the server has caught up", lambda: server.get(f"catalog/service/{services[-1]}?stale"))
    return (f"{service}.service.{far.name}.consul" for service in services)


def block_on_bell(agent, far):
    """Starts a blocking read. Returns the future of its outcome and of the time at which it ended."""
    far.server.put("kv/bell", "quiet")
    path = f"kv/bell?dc={far.name}&raw&index={far.server.index('kv/bell')}"

    def block(time_limit):
        reply = agent.request("GET", f"{path}&wait={time_limit}", seconds=200)
        is_woken = reply.status == 200 and reply.text == "ring"
        return "woken" if is_woken else str(reply.status), time.monotonic()

    blocked = ThreadPoolExecutor().submit(block, "3m")
    # By the time this second read times out, the first is blocked in the remote datacenter.
    block("300ms")
    return blocked


def observe(agent, far, fault, new_names):
    """Queries `far` during and after `fault`, which is a context manager."""
    there = f"dc={far.name}"
    # For each column: the probe, the pause between its calls, and its outcome without a fault.
    probes = [
        (lambda: read_outcome(agent, f"health/service/web?{there}"), 0.05, "200"),
        (lambda: str(agent.request("PUT", f"kv/probe?{there}", "1").status), 0.25, "200"),
        (lambda: read_outcome(agent, f"health/service/web?{there}&stale"), 0.01, "200"),
        (lambda: lookup_outcome(agent, f"web.service.{far.name}.consul"), 0.05, "NOERROR"),
        (lambda: lookup_outcome(agent, next(new_names)), 0.5, "NOERROR"),
    ]
    for probe, _, correct in probes:
        becomes(correct, probe)
    blocked = block_on_bell(agent, far)
    began = time.monotonic()
    with fault:
        probers = [Prober(probe, pause) for probe, pause, _ in probes]
        time.sleep(FAULT_SECONDS)
        # Keep the fault in place until every call that began during the sleep has ended.
        ended = time.monotonic()
        for prober in probers:
            eventually("an outcome", lambda: prober.samples and prober.samples[-1].ended > ended)
        repaired = time.monotonic()
    recovered = max(prober.first(correct, repaired).ended for prober, (*_, correct) in zip(probers, probes))
    columns = [prober.stop() for prober in probers]
    eventually("the datacenter is whole", far.is_whole)
    # Consul has no pre-vote, so a restarted server can depose the leader for as long as it has not heard from it.
    for server in far.servers:
        eventually("the server knows the leader", lambda: server.get("status/leader"))
    eventually("a write", lambda: far.server.put("kv/bell", "ring"))
    blocked_outcome, unblocked = blocked.result() if wait([blocked], 10).done else ("hangs", time.monotonic())
    return Observation(
        columns=[[sample for sample in samples if sample.began < ended] for samples in columns],
        outcomes={sample.outcome for samples in columns for sample in samples},
        blocked_outcome=blocked_outcome,
        blocked_seconds=unblocked - began,
        recovery_seconds=recovered - repaired,
    )


def play_faults(title, program, add_row):
    """Returns the observation of each row, and the samples in which a name or a read of dc1 itself has failed."""
    wan = Wan("dc1", "dc2", "dc3")
    dc1, dc2, dc3 = wan.datacenters
    dc1.start(program=program, client=True)
    dc2.start(program=program, servers=3, prefix="t")
    dc3.start(f"-retry-join-wan={dc1.server.address}", "-retry-interval-wan=1s", program=program)
    join(dc1, dc2, dc3)
    for datacenter in wan.datacenters:
        datacenter.register("web")
    faults = {
        "one of three servers dead": (dc2, lambda: dead(follower_in_use(dc1, dc2))),
        "one of three servers frozen": (dc2, lambda: follower_in_use(dc1, dc2).frozen()),
        "leader dead": (dc2, lambda: dead(dc2.leader())),
        "no leader": (dc2, lambda: dead(*leader_and_a_follower(dc2))),
        "all servers dead": (dc2, lambda: dead(*dc2.servers)),
        "packets lost": (dc2, lambda: wan.cut_off(dc2)),
        "all servers restarted": (dc2, lambda: restarted(*dc2.servers)),
        "last server has left": (dc3, lambda: left(dc3.server)),
    }

    def local_outcomes():
        reads = {read_outcome(agent, "health/service/web") for agent in dc1.agents}
        lookups = {lookup_outcome(agent, "web.service.consul") for agent in dc1.agents}
        return ", ".join([*sorted(reads), *sorted(lookups)])

    local = Prober(local_outcomes, 0.05)
    observations = {}
    for batch, (row, (far, fault)) in enumerate(faults.items()):
        observations[row] = observe(dc1.client, far, fault(), register_new_names(far, batch))
        add_row(
            ["trouble", "program", *COLUMNS, "blocked read", "healed after"], [row, title, *observations[row].cells()]
        )
    local_failures = [sample for sample in local.stop() if sample.outcome != "200, NOERROR"]
    print(f"{len(local_failures)} of {len(local.samples)} rounds of dc1's own names and reads have failed")
    return observations, local_failures


def assert_row(row, observation):
    *allowed, allowed_blocked = ROWS[row]
    for (column, limit), samples, expected in zip(COLUMNS.items(), observation.columns, allowed, strict=True):
        assert {sample.outcome for sample in samples} <= expected, f"{row}: {column}"
        assert max(sample.seconds for sample in samples) <= limit, f"{row}: {column}"
    assert observation.blocked_outcome in allowed_blocked, row
    last = {column: samples[-1].outcome for column, samples in zip(COLUMNS, observation.columns)}
    if ROWS[row] is UNREACHABLE:
        assert last["watched name"] == "NOERROR, EDE 3", row
    if row.startswith("one of three") or row == "leader dead":
        assert list(last.values()) == ["200"] * 3 + ["NOERROR"] * 2, row
    if row == "last server has left":
        assert {last["watched name"], last["new name"]} == GONE
    else:
        assert not observation.outcomes & {"200, empty", "no records", "NXDOMAIN", "400"}, row


def test_herald_answers_in_time_and_never_denies_a_service(add_row):
    observations, local_failures = play_faults("herald", HERALD, add_row)
    for row in ROWS:
        assert_row(row, observations[row])
    assert not local_failures, summarize(local_failures)


def test_consul_recovers_from_the_same_faults(consul, add_row):
    play_faults("Consul", consul, add_row)
