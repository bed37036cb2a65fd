"""Runs three datacenters, 40 ms apart, and tests names, reads, writes, events and commands between them."""

import base64
import os

import pytest

from support import becomes, eventually
from support.dns import Record
from support.wan import Wan, join, lookup_outcome
from support.wan_calls import COMMON, HERALD_ONLY, fill

pytestmark = pytest.mark.shared_sandbox

GOSSIP_KEY = base64.b64encode(os.urandom(32)).decode()


@pytest.fixture(scope="module")
def datacenters():
    """dc1 has a client agent, dc2 has three servers and the services, and dc3 translates addresses."""
    dc1, dc2, dc3 = Wan("dc1", "dc2", "dc3").datacenters
    dc1.start(encrypt=GOSSIP_KEY, client=True)
    dc2.start(encrypt=GOSSIP_KEY, servers=3, prefix="t")
    dc3.start(encrypt=GOSSIP_KEY, translate_wan_addrs=True, dns_config={"service_ttl": {"*": "7s"}})
    join(dc1, dc2, dc3)
    fill(dc2)
    return dc1, dc2, dc3


@pytest.mark.parametrize("calls", COMMON + HERALD_ONLY)
@pytest.mark.parametrize("role", ["server", "client"])
def test_agent_reaches_another_datacenter(datacenters, role, calls):
    near, far, _ = datacenters
    calls(getattr(near, role), near, far)


def test_addresses_and_ttls_follow_the_settings_of_the_asking_datacenter(datacenters):
    _, far, near = datacenters
    agent = near.server
    tagged = {"wan": {"Address": "198.51.100.2", "Port": 9081}}
    service = {"Name": "outer", "Address": far.host(200), "Port": 81, "TaggedAddresses": tagged}
    far.server.put("agent/service/register", service)
    far.server.put("catalog/register", {**far.instance("plain", 4), "TaggedAddresses": {"wan": "198.51.100.4"}})
    eventually("the service is in the catalog", lambda: far.server.get("catalog/service/outer"))

    reply = agent.request("GET", "health/service/outer?dc=dc2")
    assert reply.headers["X-Consul-Translate-Addresses"] == "true"
    translated = reply.body[0]["Service"]
    assert (translated["Address"], translated["Port"]) == ("198.51.100.2", 9081)
    assert agent.get("catalog/service/plain?dc=dc2")[0]["Address"] == "198.51.100.4"
    name = "outer.service.dc2.consul"
    # In the second round, the names are already watched.
    for _ in range(2):
        assert agent.lookup(name).records == [Record(name, "A", 7, "198.51.100.2")]
        assert agent.lookup(name, "SRV").values == ["c6336402.addr.dc2.consul:9081"]
        assert agent.lookup("plain.service.dc2.consul").values == ["198.51.100.4"]
        assert agent.lookup("vm4.node.dc2.consul").values == ["198.51.100.4"]
    assert far.server.lookup(name).values == [far.host(200)]


def test_gossip_keys_stay_in_their_datacenter_without_tls(datacenters):
    pools = datacenters[0].server.get("operator/keyring")
    assert sorted(pool["Datacenter"] for pool in pools if pool.get("Error")) == ["dc2", "dc3"]
    assert [list(pool["Keys"]) for pool in pools if not pool.get("Error")] == [[GOSSIP_KEY]] * 2


def test_force_leave_takes_a_dead_datacenter_off_every_list(datacenters):
    """This destroys dc3, so it must be the last test of the module."""
    dc1, dc2, dc3 = datacenters
    dc3.server.kill()
    eventually("the server of dc3 has failed", lambda: dc1.server.command("members", "-wan", "-status=failed"), 120)
    assert dc1.client.lookup("web.service.dc3.consul").status == "SERVFAIL, EDE 22"
    dc1.server.command("force-leave", "-wan", "s1.dc3")
    for agent in dc1.agents + dc2.agents:
        becomes(["dc1", "dc2"], lambda: sorted(agent.get("catalog/datacenters")))
    # A client agent fetches the list of datacenters every 10 s.
    for agent in dc1.agents:
        becomes("NXDOMAIN", lambda: lookup_outcome(agent, "web.service.dc3.consul"), 15)
