#!/usr/bin/env python3
"""Runs several datacenters, 40 ms apart, and tests requests between them. Takes nine minutes.

Usage: datacenters [PART…]

  across          names, reads, writes, events and commands for another datacenter
  trouble         what dc1 answers during failures of dc2, and how soon it recovers; prints a table in Markdown
  trouble_consul  Consul's rows of that table; they are printed, not checked
  failover        a name fails over and back under load, and no lookup fails
  cost            the cost of looking up a remote name; results are printed with their targets and never fail the run
  mixed           a herald datacenter and a Consul 1.8.7 datacenter query each other
"""

import re
import signal
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from itertools import count
from statistics import median

from machines import scratch
from support import HERALD, TIME_SCALE, chosen_parts, eventually, fetch_consul, install, isolate, run
from wan import ROUND_TRIP, Prober, Wan, join
from wan_calls import BETTER, COMMON, contains, fill, same, translation

GOSSIP_KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="


@contextmanager
def step(title):
    """If the `with` block fails, records the failure, prints the tail of each log that has grown, and continues."""
    began = time.time()
    try:
        yield
    except Exception:
        print(f"FAILED: {title}", traceback.format_exc(), sep="\n")
        for file in sorted(file for file in work.glob("*.log") if file.stat().st_mtime >= began):
            for line in file.read_text().splitlines()[-3:]:
                print(f"  {file.stem}: {line}")
        failed.append(title)


def ask_all(title, calls, agent, far):
    before = len(failed)
    for call in calls:
        with step(f"{title}: {call.__name__}"):
            call(agent, far)
    print(f"{title}: {len(calls) - len(failed) + before} of {len(calls)} groups of calls are right")


def askers(datacenter):
    return {"a server": datacenter.server, "a client agent": datacenter.client}


def across():
    with Wan(work, "dc1", "dc2", "dc3") as wan:
        dc1, dc2, dc3 = wan.datacenters
        key = f"-encrypt={GOSSIP_KEY}"
        dc1.start(HERALD, key, client=True)
        dc2.start(HERALD, key, servers=3, prefix="t")
        dc3.start(HERALD, key, '-hcl=translate_wan_addrs = true\ndns_config { service_ttl { "*" = "7s" } }')
        join(dc1, dc2, dc3)
        fill(dc2)
        for title, agent in askers(dc1).items():
            ask_all(f"{title} of dc1 asks dc2", COMMON + BETTER, agent, dc2)
        ask_all("dc3 asks dc2 and translates addresses", [translation], dc3.server, dc2)

        with step("keys stay at home without TLS"):
            pools = dc1.server.get("operator/keyring")
            same(sorted(pool["Datacenter"] for pool in pools if pool.get("Error")), ["dc2", "dc3"])
            same([list(pool["Keys"]) for pool in pools if not pool.get("Error")], [[GOSSIP_KEY]] * 2)

        dc3.server.kill()
        eventually("the server of dc3 has failed", lambda: dc1.server.command("members", "-wan", "-status=failed"), 120)
        same(dc1.client.lookup("web.service.dc3.consul").status, "SERVFAIL, EDE 22")
        dc1.server.command("force-leave", "-wan", "s1.dc3")
        for agent in dc1.agents + dc2.agents:
            eventually("dc3 is off the list", lambda: same(sorted(agent.get("catalog/datacenters")), ["dc1", "dc2"]))
        # A client agent fetches the list of datacenters every 10 s.
        for agent in dc1.agents:
            eventually("its names are gone", lambda: same(resolve(agent, "web.service.dc3.consul"), "NXDOMAIN"), 15)
        print("force-leave -wan takes a dead datacenter off every list")


# The allowed outcomes for each row of the table, and the time limit in seconds for each column.
FINE, FAILS, OLD, SILENT = {"200"}, {"500"}, {"NOERROR", "NOERROR, EDE 3"}, {"SERVFAIL, EDE 22"}
NAMED, GONE, WOKEN = {"NOERROR"}, {"NXDOMAIN"}, {"woken"}
COLUMNS = {"plain read": 8, "write": 8, "`stale` read": 8, "followed name": 0.5, "new name": 2.5}
UNREACHABLE = FAILS, FAILS, FAILS, OLD, SILENT, WOKEN | FAILS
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
TROUBLE_SECONDS = 8
# Each of these services is looked up once. There are enough of them for the table row that takes longest.
NEW_NAMES = 100


def read(agent, path):
    reply = agent.request("GET", path)
    return "200, empty" if reply[:2] == (200, []) else str(reply.status)


def resolve(agent, name):
    answer = agent.lookup(name)
    return "no records" if answer.status.startswith("NOERROR") and not answer.records else answer.status


def server_in_use(agent, far):
    """Returns the server of `far` that `agent` uses, by checking which connection receives the response to a read."""

    def received():
        sockets = run(*agent.datacenter.inside, "ss", "-HOtni", "dst", f"10.{far.number}.0.0/24")
        found = re.findall(r"(\S+):8300 .*?bytes_received:(\d+)", sockets)
        return sum((Counter({address: int(bytes)}) for address, bytes in found), Counter())

    before = received()
    eventually("a read", lambda: agent.get(f"catalog/service/web?stale&dc={far.name}"))
    [(address, _)] = (received() - before).most_common(1)
    return next(server for server in far.servers if server.address == address)


def follower_in_use(agent, far):
    """Returns a follower of `far` that `agent` uses. While `agent` uses the leader, restarts the leader.

    The test must stop the server in use, because `agent` would not notice the loss of any other server.
    """
    while (server := server_in_use(agent, far)) is far.leader():
        with dead(server):
            eventually("another server answers", lambda: agent.get(f"catalog/service/web?dc={far.name}"))
        eventually("the datacenter is whole", far.is_whole)
    return server


@contextmanager
def dead(*servers):
    for server in servers:
        server.kill()
    yield
    for server in servers:
        server.start()


@contextmanager
def frozen(server):
    server.process.send_signal(signal.SIGSTOP)
    yield
    server.process.send_signal(signal.SIGCONT)


@contextmanager
def cut_off(wan, datacenter):
    wan.cut[datacenter.number] = True
    yield
    wan.cut[datacenter.number] = False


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


def duration(seconds):
    return f"{seconds * 1000:.0f} ms" if seconds < 0.9995 else f"{seconds:.1f} s"


def cell(samples):
    """Formats each outcome with its count and its longest duration."""
    times = {}
    for sample in samples:
        times.setdefault(sample.outcome, []).append(sample.ended - sample.began)
    return "; ".join(f"{len(each)} × {outcome} in {duration(max(each))}" for outcome, each in times.items())


def observe(agent, far, fault):
    """Queries `far` during and after a fault.

    Returns the samples of each column during the fault, all outcomes until recovery, the outcome and the time of the
    blocked read, and the seconds from the repair until every column is correct again.
    """
    batch, there = next(batches), f"dc={far.name}"
    for number in range(NEW_NAMES):
        far.register(f"new-{batch}-{number}")
    # A server that was restarted for the previous row may still be behind.
    for server in far.servers:
        eventually("the server has caught up", lambda: server.get(f"catalog/service/new-{batch}-{number}?stale"))
    new_names = (f"new-{batch}-{number}.service.{far.name}.consul" for number in range(NEW_NAMES))
    probes = [
        (lambda: read(agent, f"health/service/web?{there}"), 0.05, "200"),
        (lambda: str(agent.request("PUT", f"kv/probe?{there}", "1").status), 0.25, "200"),
        (lambda: read(agent, f"health/service/web?{there}&stale"), 0.01, "200"),
        (lambda: resolve(agent, f"web.service.{far.name}.consul"), 0.05, "NOERROR"),
        (lambda: resolve(agent, next(new_names)), 0.5, "NOERROR"),
    ]
    for probe, _, right in probes:
        eventually("all is well", lambda: same(probe(), right))
    far.server.put("kv/bell", "quiet")
    index = far.server.request("GET", "kv/bell").headers["X-Consul-Index"]

    def block(time_limit):
        reply = agent.request("GET", f"kv/bell?{there}&raw&index={index}&wait={time_limit}", seconds=200)
        return "woken" if reply[:2] == (200, "ring") else str(reply.status), time.monotonic()

    blocked = ThreadPoolExecutor().submit(block, "3m")
    # By the time this second read times out, the first is blocked in the remote datacenter.
    block("300ms")
    began = time.monotonic()
    with fault:
        probers = [Prober(probe, pause) for probe, pause, _ in probes]
        time.sleep(TROUBLE_SECONDS)
        # Keep the fault in place until every call that began during the sleep has ended.
        ended = time.monotonic()
        for prober in probers:
            eventually("an outcome", lambda: prober.samples and prober.samples[-1].ended > ended)
        repaired = time.monotonic()
    try:
        healed = max(prober.first(right, repaired).ended for prober, (_, _, right) in zip(probers, probes))
    finally:
        columns = [prober.stop() for prober in probers]
    eventually("the datacenter is whole", far.is_whole)
    eventually("a write", lambda: far.server.put("kv/bell", "ring"))
    outcome, at = blocked.result() if wait([blocked], 10).done else ("hangs", time.monotonic())
    during = [[sample for sample in samples if sample.began < ended] for samples in columns]
    outcomes = {sample.outcome for samples in columns for sample in samples}
    return during, outcomes, (outcome, at - began), healed - repaired


def judge(row, during, outcomes, blocked):
    *allowed, allowed_blocked = ROWS[row]
    for (column, seconds), samples, expected in zip(COLUMNS.items(), during, allowed):
        with step(f"{row}: {column}"):
            assert {sample.outcome for sample in samples} <= expected, cell(samples)
            assert max(sample.ended - sample.began for sample in samples) <= seconds, f"too slow: {cell(samples)}"
    assert blocked in allowed_blocked, f"the blocked read: {blocked}"
    if ROWS[row] is UNREACHABLE:
        same(during[3][-1].outcome, "NOERROR, EDE 3")
    if row.startswith("one of three") or row == "leader dead":
        same([samples[-1].outcome for samples in during], ["200"] * 3 + ["NOERROR"] * 2)
    if row == "last server has left":
        same({samples[-1].outcome for samples in during[3:]}, GONE)
    else:
        same(outcomes & {"200, empty", "no records", "NXDOMAIN", "400"}, set())


def troubles(title, program):
    """Adds the table rows for `program` (herald or Consul). Calls go through a client agent and a server of dc1."""
    with Wan(work, "dc1", "dc2", "dc3") as wan:
        dc1, dc2, dc3 = wan.datacenters
        dc1.start(program, client=True)
        dc2.start(program, servers=3, prefix="t")
        dc3.start(program, f"-retry-join-wan={dc1.server.address}", "-retry-interval-wan=1s")
        join(dc1, dc2, dc3)
        for datacenter in wan.datacenters:
            datacenter.register("web")
        faults = [
            (dc2, lambda: dead(follower_in_use(dc1.server, dc2))),
            (dc2, lambda: frozen(follower_in_use(dc1.server, dc2))),
            (dc2, lambda: dead(dc2.leader())),
            (dc2, lambda: dead(*sorted(dc2.servers, key=lambda server: server is dc2.leader())[1:])),
            (dc2, lambda: dead(*dc2.servers)),
            (dc2, lambda: cut_off(wan, dc2)),
            (dc2, lambda: restarted(*dc2.servers)),
            (dc3, lambda: left(dc3.server)),
        ]

        def at_home():
            return [(read(agent, "health/service/web"), resolve(agent, "web.service.consul")) for agent in dc1.agents]

        home = Prober(lambda: str(at_home()), 0.05)
        for row, (far, fault) in zip(ROWS, faults):
            during, outcomes, (blocked, after), healing = observe(dc1.client, far, fault())
            blocked_cell = "woken by the next write" if blocked == "woken" else f"{blocked} after {duration(after)}"
            table[row].append([row, title, *map(cell, during), blocked_cell, duration(healing)])
            print(f"{row}: {title} has healed {duration(healing)} after the repair")
            if title == "herald":
                with step(row):
                    judge(row, during, outcomes, blocked)
        samples = home.stop()
        wrong = [sample for sample in samples if sample.outcome != str([("200", "NOERROR")] * 2)]
        print(f"{len(wrong)} of {len(samples)} rounds of dc1's own names and reads have failed")
        assert title != "herald" or not wrong, cell(wrong)


def trouble():
    troubles("herald", HERALD)


def trouble_consul():
    troubles("Consul", fetch_consul())


def print_table():
    head = ["trouble", "program", *COLUMNS, "blocked read", "healed after"]
    print(f"\nEach cell tells the outcomes of {TROUBLE_SECONDS} s: how many of each, and the longest that one took.\n")
    for cells in head, ["---"] * len(head), *sum(table.values(), []):
        print("|", " | ".join(cells), "|")


def failover():
    with Wan(work, "dc1", "dc2", "dc3") as wan:
        dc1, dc2, dc3 = wan.datacenters
        dc1.start(HERALD, client=True)
        dc2.start(HERALD)
        dc3.start(HERALD)
        join(dc1, dc2, dc3)
        name, places = "shop.service.consul", {datacenter.host(1): datacenter.name for datacenter in wan.datacenters}

        def mark(datacenter, status):
            datacenter.register("shop", 1, status, Meta={"dns-failover": "dc2,dc3"} if datacenter is dc1 else {})

        def origin(agent):
            answer = agent.lookup(name, seconds=2)
            return places[answer.values[0]] if answer.status == "NOERROR" and answer.records else repr(answer)

        def switch(expected, change, *arguments):
            """Makes a change. Returns the seconds from its start to each agent's first answer from `expected`."""
            # A client agent reads a name at most every 50 ms, so the previous change must be older than that.
            seen = len(loads[-1].samples)
            eventually("the last change has settled", lambda: len(loads[-1].samples) > seen + 60)
            began = time.monotonic()
            change(*arguments)
            return [load.first(expected, began).ended - began for load in loads]

        for datacenter in wan.datacenters:
            mark(datacenter, "passing")
        loads = [Prober(lambda agent=agent: origin(agent), 0.001) for agent in dc1.agents]
        # The agents start watching dc2 and dc3 while the name is being queried.
        eventually("the load has run for a while", lambda: all(len(load.samples) > 2000 for load in loads))
        rounds = [(switch("dc2", mark, dc1, "critical"), switch("dc1", mark, dc1, "passing")) for _ in range(15)]

        switch("dc2", mark, dc1, "critical")
        with step("the failover is told"):
            for agent in dc1.agents:
                same(agent.lookup("shop.service.dc1.consul").values, [])
                same(agent.lookup(name, "SRV").values, ["vm1.node.dc2.consul:80"])
                contains(agent.command("explain", name), "failover", "dc2")
                metrics = agent.get("agent/metrics?format=prometheus")
                assert re.search(r"^herald_dns_failover_answers_total\S* [1-9]", metrics, re.M), "no answer is counted"
        others = {
            "dc2 has no instance either": switch("dc3", mark, dc2, "critical"),
            "dc2 has one again": switch("dc2", mark, dc2, "passing"),
            "dc1 has one again": switch("dc1", mark, dc1, "passing"),
            "that one is deregistered": switch("dc2", dc1.server.put, "catalog/deregister", {"Node": "vm1"}),
            "it is registered again": switch("dc1", mark, dc1, "passing"),
        }
        for title, times in others.items():
            print(f"{title}: the name follows after {' and '.join(map(duration, times))}")

        for number, (title, load) in enumerate(zip(askers(dc1), loads)):
            away, back = ([times[number] for times in direction] for direction in zip(*rounds))
            wrong = [sample for sample in load.stop() if sample.outcome not in places.values()]
            print(f"at {title}: {len(wrong)} of {len(load.samples)} lookups have failed; in {len(rounds)} rounds")
            print(f"  dc2 answers after {duration(median(away))} (bar: 50 ms), at most {duration(max(away))}")
            print(f"  dc1 answers again after {duration(median(back))}, at most {duration(max(back))}")
            with step(f"failover at {title}"):
                assert not wrong, cell(wrong)
                assert median(away) <= 0.050 * TIME_SCALE


def cpu_per_answer(agent, name):
    (work / "questions").write_text(f"{name} A\n")
    before = agent.cpu_seconds()
    report = run("dnsperf", "-s", agent.address, "-p", 8600, "-d", work / "questions", "-l", 1.5, "-q", 50)
    spent = agent.cpu_seconds() - before
    return spent / int(re.search(r"Response codes: +NOERROR (\d+) \(100.00%\)", report)[1])


def time_to_answer(ask, agent, question, outcome):
    began = time.monotonic()
    same(ask(agent, question), outcome)
    return time.monotonic() - began


def cost():
    with Wan(work, "dc1", "dc2") as wan:
        dc1, dc2 = wan.datacenters
        dc1.start(HERALD, client=True)
        dc2.start(HERALD)
        join(dc1, dc2)
        for number in 1, 2, 3:
            dc1.register("web", number)
            dc2.register("web", number)
        names = "web.service.dc1.consul", "web.service.dc2.consul"
        for title, agent in askers(dc1).items():
            same([len(agent.lookup(name).records) for name in names], [3, 3])
            rounds = [[cpu_per_answer(agent, name) * 1e6 for name in names] for _ in range(5)]
            local, foreign = map(median, zip(*rounds))
            print(f"at {title}: a local name takes {local:.2f} µs of CPU, a followed foreign one {foreign:.2f} µs:")
            print(f"  {foreign / local:.2f} times as much (bar: 1.1)")
            services = [f"{agent.name}-{number}" for number in range(15)]
            for service in services:
                dc2.register(service)
            for kind, prefix, status in ("exists", "", "NOERROR"), ("does not exist", "no-", "NXDOMAIN"):
                new_names = [f"{prefix}{service}.service.dc2.consul" for service in services]
                took = median(time_to_answer(resolve, agent, name, status) for name in new_names)
                print(f"  a new name that {kind}: {duration(took)}, {took / ROUND_TRIP:.2f} round trips (bar: one)")
            took = median(time_to_answer(read, agent, "status/leader?dc=dc2", "200") for _ in services)
            print(f"  for comparison, the least call over HTTP: {duration(took)}")


def mixed():
    with Wan(work, "dc1", "dc2", "dc1", round_trip=0) as wan:
        ours, theirs, namesake = wan.datacenters
        ours.start(HERALD, client=True)
        theirs.start(fetch_consul(), '-hcl=primary_datacenter = "dc1"', client=True, prefix="t")
        join(ours, theirs)
        # A secondary logs errors until it has reached its primary.
        joined = len(theirs.server.log.read_text())
        fill(ours)
        fill(theirs)
        for title, agent in askers(ours).items():
            ask_all(f"{title} of herald asks Consul", COMMON + BETTER, agent, theirs)
        for title, agent in askers(theirs).items():
            ask_all(f"{title} of Consul asks herald", COMMON, agent, ours)

        with step("a name fails over to Consul"):
            theirs.register("shop")
            for status, origin in ("passing", ours), ("critical", theirs), ("passing", ours):
                ours.register("shop", 1, status, Meta={"dns-failover": "dc2"})
                for agent in ours.agents:
                    eventually(status, lambda: same(agent.lookup("shop.service.consul").values, [origin.host(1)]), 5)
            print("a name of herald fails over to Consul's datacenter, and back")

        with step("Consul is a content secondary"):
            log = theirs.server.log.read_text()[joined:]
            same(re.findall(r"(?i).*\[ERROR\].*(?:federation.?state|config.?entry).*", log), [])
            print("Consul as a secondary logs no error about federation states or config entries")

        namesake.start(HERALD, prefix="u")
        eventually("the second dc1 has started", namesake.is_whole)
        for one, other in (namesake.server, ours.server), (ours.server, namesake.server):
            refusal = one.command("join", "-wan", other.address, code=1)
        for server in ours.server, theirs.server:
            same(sorted(member["Name"] for member in server.get("agent/members?wan=1")), ["s1.dc1", "t1.dc2"])
        contains(refusal, namesake.server.name)
        print("a second cluster of the name dc1 is refused:", " ".join(refusal.split()))


PARTS = {part.__name__: part for part in (across, trouble, trouble_consul, failover, cost, mixed)}

parts, failed, table, batches = chosen_parts(PARTS, __doc__) or PARTS, [], {row: [] for row in ROWS}, count()
isolate(before=lambda: (install("iproute2", "dnsperf"), fetch_consul()))
work = scratch()
for name in parts:
    started, failed_before = time.monotonic(), len(failed)
    with step(name):
        PARTS[name]()
    print(f"{name}: {'FAILED' if failed[failed_before:] else 'passed'} after {time.monotonic() - started:.0f} s\n")
if any(table.values()):
    print_table()
sys.exit(f"failed: {'; '.join(failed)}" if failed else 0)
