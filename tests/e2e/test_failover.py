"""Measures DNS across datacenters that are 40 ms apart: a failover under load, and the cost of a remote name."""

import re
import time
from functools import partial
from pathlib import Path
from statistics import median

import pytest

from support import TIME_SCALE, Prober, eventually, needs, run
from support.wan import ROUND_TRIP, Wan, duration, join, lookup_outcome, read_outcome, summarize

SHOP = "shop.service.consul"


def set_status(datacenter, status):
    meta = {"dns-failover": "dc2,dc3"} if datacenter.name == "dc1" else {}
    datacenter.register("shop", 1, status, Meta=meta)


def switch(loads, expected, change, *arguments):
    """Makes a change. Returns the seconds from its start to each load's first answer from `expected`."""
    # A client agent reads a name at most every 50 ms, so the previous change must be older than that.
    seen = len(loads[-1].samples)
    eventually("the last change has settled", lambda: len(loads[-1].samples) > seen + 60)
    began = time.monotonic()
    change(*arguments)
    return [load.first(expected, began).ended - began for load in loads]


def assert_failover_is_reported(agent):
    assert agent.lookup("shop.service.dc1.consul").values == []
    assert agent.lookup(SHOP, "SRV").values == ["vm1.node.dc2.consul:80"]
    explanation = agent.command("explain", SHOP)
    assert "failover" in explanation
    assert "dc2" in explanation
    assert agent.metric("herald_dns_failover_answers_total") >= 1


def test_name_fails_over_and_back_without_a_failed_lookup():
    datacenters = Wan("dc1", "dc2", "dc3").datacenters
    dc1, dc2, dc3 = datacenters
    dc1.start(client=True)
    dc2.start()
    dc3.start()
    join(*datacenters)
    places = {datacenter.host(1): datacenter.name for datacenter in datacenters}

    def origin(agent):
        answer = agent.lookup(SHOP, seconds=2)
        return places[answer.values[0]] if answer.status == "NOERROR" and answer.records else repr(answer)

    for datacenter in datacenters:
        set_status(datacenter, "passing")
    loads = [Prober(partial(origin, agent), 0.001) for agent in dc1.agents]
    # The agents start watching dc2 and dc3 while the name is being queried.
    eventually("the load has run for a while", lambda: all(len(load.samples) > 2000 for load in loads))
    failovers = []
    returns = []
    for _ in range(15):
        failovers.append(switch(loads, "dc2", set_status, dc1, "critical"))
        returns.append(switch(loads, "dc1", set_status, dc1, "passing"))

    switch(loads, "dc2", set_status, dc1, "critical")
    for agent in dc1.agents:
        assert_failover_is_reported(agent)
    others = {
        "dc2 has no instance either": switch(loads, "dc3", set_status, dc2, "critical"),
        "dc2 has one again": switch(loads, "dc2", set_status, dc2, "passing"),
        "dc1 has one again": switch(loads, "dc1", set_status, dc1, "passing"),
        "that one is deregistered": switch(loads, "dc2", dc1.server.put, "catalog/deregister", {"Node": "vm1"}),
        "it is registered again": switch(loads, "dc1", set_status, dc1, "passing"),
    }
    for title, times in others.items():
        print(f"{title}: the name follows after {' and '.join(map(duration, times))}")

    for agent, load, away, back in zip(dc1.agents, loads, zip(*failovers), zip(*returns)):
        wrong = [sample for sample in load.stop() if sample.outcome not in places.values()]
        print(f"at {agent.name}: {len(wrong)} of {len(load.samples)} lookups have failed; in {len(away)} rounds")
        print(f"  dc2 answers after {duration(median(away))} (target: 50 ms), at most {duration(max(away))}")
        print(f"  dc1 answers again after {duration(median(back))}, at most {duration(max(back))}")
        assert not wrong, summarize(wrong)
        assert median(away) <= 0.050 * TIME_SCALE


def microseconds_per_answer(agent, name):
    Path("questions").write_text(f"{name} A\n")
    before = agent.cpu_seconds()
    report = run("dnsperf", "-s", agent.address, "-p", 8600, "-d", "questions", "-l", 1.5, "-q", 50)
    spent = agent.cpu_seconds() - before
    return spent * 1e6 / int(re.search(r"Response codes: +NOERROR (\d+) \(100.00%\)", report)[1])


def time_to_answer(ask, agent, question, outcome):
    began = time.monotonic()
    assert ask(agent, question) == outcome
    return time.monotonic() - began


@pytest.mark.measurement
@needs("dnsperf")
def test_remote_names_are_answered_at_the_printed_cost():
    """A missed target does not fail this test."""
    dc1, dc2 = Wan("dc1", "dc2").datacenters
    dc1.start(client=True)
    dc2.start()
    join(dc1, dc2)
    for number in 1, 2, 3:
        dc1.register("web", number)
        dc2.register("web", number)
    names = "web.service.dc1.consul", "web.service.dc2.consul"
    for agent in dc1.agents:
        assert [len(agent.lookup(name).records) for name in names] == [3, 3]
        rounds = [[microseconds_per_answer(agent, name) for name in names] for _ in range(5)]
        local, remote = map(median, zip(*rounds))
        print(f"at {agent.name}: a local name takes {local:.2f} µs of CPU, a watched remote one {remote:.2f} µs:")
        print(f"  {remote / local:.2f} times as much (target: 1.1)")
        services = [f"{agent.name}-{number}" for number in range(15)]
        for service in services:
            dc2.register(service)
        for kind, prefix, status in ("exists", "", "NOERROR"), ("does not exist", "no-", "NXDOMAIN"):
            new_names = [f"{prefix}{service}.service.dc2.consul" for service in services]
            took = median(time_to_answer(lookup_outcome, agent, name, status) for name in new_names)
            print(f"  a new name that {kind}: {duration(took)}, {took / ROUND_TRIP:.2f} round trips (target: one)")
        took = median(time_to_answer(read_outcome, agent, "status/leader?dc=dc2", "200") for _ in services)
        print(f"  for comparison, the least call over HTTP: {duration(took)}")
