"""A datacenter of herald and one of Consul 1.8.7 query each other."""

import re
from typing import NamedTuple

import pytest

from support import becomes, eventually
from support.wan import Datacenter, Wan, join
from support.wan_calls import COMMON, HERALD_ONLY, fill

pytestmark = pytest.mark.shared_sandbox


class Federation(NamedTuple):
    ours: Datacenter
    theirs: Datacenter
    # Has the same name as ours, and no agents yet.
    namesake: Datacenter
    # The length of the log of Consul's server after the join. A secondary logs errors until it reaches its primary.
    log_start: int


@pytest.fixture(scope="module")
def federation(consul):
    ours, theirs, namesake = Wan("dc1", "dc2", "dc1", round_trip=0).datacenters
    ours.start(client=True)
    theirs.start(program=consul, primary_datacenter="dc1", client=True, prefix="t")
    join(ours, theirs)
    log_start = len(theirs.server.read_log())
    fill(ours)
    fill(theirs)
    return Federation(ours, theirs, namesake, log_start)


@pytest.mark.parametrize("calls", COMMON + HERALD_ONLY)
@pytest.mark.parametrize("role", ["server", "client"])
def test_herald_reaches_consuls_datacenter(federation, role, calls):
    calls(getattr(federation.ours, role), federation.ours, federation.theirs)


@pytest.mark.parametrize("calls", COMMON)
@pytest.mark.parametrize("role", ["server", "client"])
def test_consul_reaches_heralds_datacenter(federation, role, calls):
    calls(getattr(federation.theirs, role), federation.theirs, federation.ours)


def test_name_fails_over_to_consul_and_back(federation):
    ours, theirs, *_ = federation
    theirs.register("shop")
    for status, origin in ("passing", ours), ("critical", theirs), ("passing", ours):
        ours.register("shop", 1, status, Meta={"dns-failover": "dc2"})
        for agent in ours.agents:
            becomes([origin.host(1)], lambda: agent.lookup("shop.service.consul").values, 5)


def test_consul_as_a_secondary_logs_no_replication_error(federation):
    log = federation.theirs.server.read_log()[federation.log_start :]
    assert re.findall(r"(?i).*\[ERROR\].*(?:federation.?state|config.?entry).*", log) == []


def test_second_cluster_of_the_same_name_is_refused(federation):
    ours, theirs, namesake, _ = federation
    namesake.start(prefix="u")
    eventually("the second dc1 has started", namesake.is_whole)
    namesake.server.refusal("join", "-wan", ours.server.address)
    refusal = ours.server.refusal("join", "-wan", namesake.server.address)
    for server in ours.server, theirs.server:
        assert sorted(member["Name"] for member in server.get("agent/members?wan=1")) == ["s1.dc1", "t1.dc2"]
    assert namesake.server.name in refusal
