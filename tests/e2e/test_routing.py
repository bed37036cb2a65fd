"""Tests docs/routing.md, docs/query-log.md and docs/dnssec.md with real programs, at a server and a client agent.

Zone Z has the network 10.10Z.0.0/16. Its instances are 10.10Z.0.N, and its client is 10.10Z.1.1.
"""

import re
import signal
import time
from collections import Counter
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from support import WORK, Prober, attempt, becomes, dns, eventually, http, kill, needs, pages, read_log, run, start
from support.wan import Datacenter

pytestmark = needs("bind9-dnsutils", "dnsmasq-base", "unbound")

WEB = "web.service.consul"
LOCALITIES = {1: "eu/eu-1a", 2: "eu/eu-1b", 3: "us/us-1a"}
UNBOUND_SETTINGS = """
username: ""
chroot: ""
pidfile: ""
use-syslog: no
access-control: 10.0.0.0/8 allow
qname-minimisation: no
"""


@pytest.fixture
def site():
    """A datacenter without agents yet, which can reach the addresses of all zones."""
    run("ip", "route", "add", "local", "10.96.0.0/11", "dev", "lo")
    return Datacenter("dc1").route_directly()


def start_agents(site, **dns_config):
    """Returns a server and a client agent."""
    site.start(client=True, dns_config=dns_config)
    eventually("the agents have met", site.is_whole)
    return site.server, site.client


class Resolver:
    """A new address, on whose port 53 the test starts a resolver or a name server."""

    numbers = count(1)

    def __init__(self):
        self.address = f"10.200.0.{next(self.numbers)}"
        run("ip", "address", "add", f"{self.address}/32", "dev", "lo")

    def lookup(self, name, **options):
        return dns.lookup((self.address, 53), name, seconds=2, recursive=True, **options)


def start_unbound(snippet):
    resolver = Resolver()
    file = WORK / f"{resolver.address}.conf"
    file.write_text(f"server:\ninterface: {resolver.address}{UNBOUND_SETTINGS}\n{snippet}\n")
    start("unbound", "unbound", "-d", "-c", file)
    eventually("Unbound answers", lambda: resolver.lookup("localhost").values)
    return resolver


def start_dnsmasq(snippet):
    resolver = Resolver()
    file = WORK / f"{resolver.address}.conf"
    file.write_text(snippet + "\n")
    alone = "--keep-in-foreground", "--no-resolv", "--no-hosts", "--user=root", "--pid-file", "--bind-interfaces"
    start("dnsmasq", "dnsmasq", *alone, f"--conf-file={file}", f"--listen-address={resolver.address}")
    eventually("dnsmasq answers", lambda: resolver.lookup("consul.service.consul").values)
    return resolver


def forward_config(agent, *flags):
    return agent.command("forward-config", *flags, f"-dns-addr={agent.address}:8600")


def addresses(*zones):
    return [f"10.10{zone}.0.{number}" for zone in zones for number in (1, 2, 3)]


def register(agent, address, meta, **fields):
    service = {"ID": address, "Name": "web", "Address": address, "Port": 8000, "Meta": meta, **fields}
    agent.put("agent/service/register", {**service, "Check": {"TTL": "1h", "Status": "passing"}})


def test_ttl_that_is_registered_at_a_consul_agent_reaches_dig_and_unbound(site, consul):
    agents = start_agents(site)
    registrar = site.add_agent("consul", program=consul)
    eventually("Consul's agent has joined", site.is_whole)

    def ttls(agent):
        records = run("dig", "+noall", "+answer", f"@{agent.address}", "-p8600", WEB).splitlines()
        return {record.split()[1] for record in records}

    register(registrar, "10.101.0.1", {"dns-ttl": "30s"})
    register(registrar, "10.101.0.2", {"dns-ttl": "5s"})
    becomes([{"5"}] * 2, lambda: [ttls(agent) for agent in agents])
    registrar.put("agent/service/deregister/10.101.0.2")
    becomes([{"30"}] * 2, lambda: [ttls(agent) for agent in agents])
    for agent in agents:
        unbound = start_unbound(forward_config(agent, "unbound"))
        before = agent.metric("herald_dns_queries_total")
        assert [unbound.lookup(WEB).values for _ in range(20)] == [["10.101.0.1"]] * 20
        eventually("the query is counted", lambda: agent.metric("herald_dns_queries_total") > before)
        assert agent.metric("herald_dns_queries_total") - before == 1


@needs("golang-github-dnstap-golang-dnstap-cli")
def test_dnstap_reader_may_stall_and_restart(site):
    socket = WORK / "dnstap.sock"

    def start_reader(name):
        return start(name, "stdbuf", "-oL", "dnstap", "-u", socket, "-q")

    def expect_frames(name):
        for agent, kind in (server, "A"), (client, "SRV"):
            line = rf'AR 10\.\d+\.0\.254 UDP \d+b "web\.service\.consul\." IN {kind}$'
            eventually(line, lambda: agent.lookup(WEB, kind).values and re.search(line, read_log(name), re.M))

    reader = start_reader("first")
    server, client = start_agents(site, dnstap={"socket": str(socket)})
    register(client, "10.101.0.1", {})
    expect_frames("first")
    reader.send_signal(signal.SIGSTOP)
    for agent in server, client:
        sent = 0
        while not agent.metric("herald_dns_log_dropped_total"):
            assert all(agent.lookup(WEB, seconds=5).values == ["10.101.0.1"] for _ in range(1000))
            sent += 1000
            assert sent < 200_000
        print(f"{agent.name}: with the reader stopped, {sent} of {sent} queries were answered, and the counter rose")
    kill(reader)
    start_reader("second")
    expect_frames("second")


def start_zones(site, meta):
    """Registers three instances in each zone, and waits until each client gets those of its own zone."""
    networks = {f"10.10{zone}.0.0/16": locality for zone, locality in LOCALITIES.items()}
    agents = start_agents(site, locality={"networks": networks, "trusted_resolvers": [f"{site.gateway}/32"]})
    for zone, locality in LOCALITIES.items():
        region, name = locality.split("/")
        for address in addresses(zone):
            register(site.client, address, {"dns-locality": "zone", **meta}, Locality={"Region": region, "Zone": name})
    for agent in agents:
        becomes([addresses(zone) for zone in LOCALITIES], lambda: answers_by_zone(agent))
    return agents


def answers_by_zone(server):
    return [server.lookup(WEB, source=f"10.10{zone}.1.1").values for zone in LOCALITIES]


def test_clients_get_their_own_zone_directly_and_through_resolvers(site):
    agents = start_zones(site, {"dns-ttl": "5s"})
    servers = list(agents)
    for agent in agents:
        servers.append(start_unbound(forward_config(agent, "unbound", "-client-subnet")))
        servers.append(start_dnsmasq(forward_config(agent, "dnsmasq", "-client-subnet")))
    # The second time, Unbound answers from its cache.
    for server in servers * 2:
        assert answers_by_zone(server) == [addresses(zone) for zone in LOCALITIES], server.address
    site.client.put("agent/check/fail/service:10.101.0.1")
    site.client.put("agent/check/fail/service:10.103.0.1")
    region = addresses(1, 2)[1:]
    all_healthy = region + addresses(3)[1:]
    for server in servers:
        becomes([region, addresses(2), all_healthy], lambda: answers_by_zone(server))


def test_answers_spill_into_other_zones_and_back_without_a_failed_lookup(site, add_row):
    agents = start_zones(site, {})

    def lookup(agent, zone):
        return agent.lookup(WEB, source=f"10.10{zone}.1.1", seconds=5).values

    probers = {zone: [Prober(partial(lookup, agent, zone), 0) for agent in agents] for zone in LOCALITIES}

    def answers_since(began, zone):
        return [sample.outcome for prober in probers[zone] for sample in prober.samples if sample.began > began]

    def foreign_share(began, zone):
        eventually("the zone has asked 1,000 times", lambda: len(answers_since(began, zone)) >= 1000)
        answers = answers_since(began, zone)
        is_own = Counter(address.startswith(f"10.10{zone}.") for answer in answers for address in answer)
        return is_own[False] / is_own.total()

    head = ["healthy in eu-1a", "addresses in other zones, for clients in eu-1a", "eu-1b", "us-1a"]
    spilled = {3: [], 2: addresses(2), 1: addresses(2, 3), 0: addresses(2, 3)}
    for healthy in 3, 2, 1, 0, 1, 2, 3:
        for number, address in enumerate(addresses(1)):
            site.client.put(f"agent/check/{'pass' if number < healthy else 'fail'}/service:{address}")
        expected = addresses(1)[:healthy] + spilled[healthy]
        becomes([expected] * 2, lambda: [lookup(agent, 1) for agent in agents])
        began = time.monotonic()
        shares = [foreign_share(began, zone) for zone in LOCALITIES]
        add_row(head, [f"{healthy} of 3", *(f"{share:.0%}" for share in shares)])
        assert shares == pytest.approx([1 - healthy / len(expected), 0, 0], rel=0, abs=1e-9)
    outcomes = [outcome for zone in LOCALITIES for prober in probers[zone] for outcome in prober.outcomes()]
    failed = [outcome for outcome in outcomes if not outcome or isinstance(outcome, str)]
    print(f"{len(failed)} of {len(outcomes)} lookups failed")
    assert not failed[:3]


def start_consumers(agent, port):
    """Starts HAProxy and nginx as docs/consumers.md says. Returns a command that makes a request for each client."""

    def configuration(language, listening_port):
        [text] = pages.snippets("docs/consumers.md", language)
        return text.replace("127.0.0.1", agent.address).replace("8080", str(listening_port))

    Path(f"{port}.cfg").write_text(configuration("haproxy", port))
    start("haproxy", "haproxy", "-db", "-f", f"{port}.cfg")
    nginx = configuration("nginx", port + 1)
    Path(f"{port}.conf").write_text(f"daemon off; events {{}} http {{ access_log off;\n{nginx}}}")
    start("nginx", "nginx", "-e", "stderr", "-c", WORK / f"{port}.conf")
    dnsmasq = start_dnsmasq(forward_config(agent, "dnsmasq"))
    Path(f"{port}.resolv").write_text(f"nameserver {dnsmasq.address}\n")
    own_resolver = "unshare", "--mount", "sh", "-c", f'mount --bind {port}.resolv /etc/resolv.conf && exec "$@"', "sh"
    curl = "curl", "-sf", "--max-time", "5"
    return {
        f"HAProxy at {agent.name}": [*curl, f"http://127.0.0.1:{port}/"],
        f"nginx at {agent.name}": [*curl, f"http://127.0.0.1:{port + 1}/"],
        f"curl at {agent.name}": [*own_resolver, *curl, f"http://{WEB}:8000/"],
    }


def succeeds(command):
    return attempt(*command).returncode == 0


@needs("curl", "haproxy", "nginx-light")
def test_guard_keeps_working_instances_while_all_their_checks_fail(site):
    hold = 8
    server, client = start_agents(site, guard={"hold": f"{hold}s"})
    agents = server, client
    for address in addresses(1):
        http.Server(address, 8000, lambda _: (200, ""))
        register(client, address, {"dns-min-healthy": "100%"})
    commands = start_consumers(server, 8080) | start_consumers(client, 8090)
    probers = {name: Prober(partial(succeeds, command), 0.1) for name, command in commands.items()}
    for prober in probers.values():
        prober.first(True, 0)

    failed_at = time.monotonic()
    for address in addresses(1):
        client.put(f"agent/check/fail/service:{address}")
    becomes(["NOERROR, EDE 0"] * 2, lambda: [agent.lookup(WEB).status for agent in agents])
    for name, prober in probers.items():
        first = prober.first(False, failed_at).ended - failed_at
        served = sum(sample.outcome for sample in prober.stop() if sample.began > failed_at)
        print(f"{name}: {served} requests were served, and the first failed after {first:.1f} s; the hold is {hold} s")
        assert first >= hold
    for agent in agents:
        assert agent.lookup(WEB).values == []
        assert agent.read_log().count("dns-min-healthy keeps") == 1

    for address in addresses(1):
        client.put(f"agent/check/pass/service:{address}")
    becomes([addresses(1)] * 2, lambda: [agent.lookup(WEB).values for agent in agents])
    began = time.monotonic()
    for address in addresses(1):
        client.put(f"agent/service/maintenance/{address}?enable=true")
    becomes([[]] * 2, lambda: [agent.lookup(WEB).values for agent in agents], hold / 2)
    print(f"maintenance of all three emptied the answers in {time.monotonic() - began:.2f} s")


@needs("knot")
def test_knot_signs_the_zone_and_unbound_validates_it(site):
    knot = Resolver()
    server, client = start_agents(site, transfer={"notify": [knot.address], "allow": [f"{site.gateway}/32"]})
    register(client, "10.101.0.1", {})
    for directory in "/etc/knot", "/var/lib/knot", "/etc/unbound":
        run("mount", "-t", "tmpfs", "tmpfs", directory)
    Path("/run/knot").mkdir()
    Path("/etc/knot/knot.conf").write_text(f"server:\n    listen: {knot.address}@53\ninclude: /etc/knot/herald.conf\n")
    shell = pages.Shell(env=server.environment())
    sign, trust, verify = pages.blocks("docs/dnssec.md", __file__)
    shell.run(sign)
    start("knot", "knotd")
    shell.run(trust)
    snippet = pages.snippets("docs/dnssec.md", "yaml")[0]
    unbound = start_unbound(snippet.replace("10.0.0.53", knot.address))
    verify.text = verify.text.replace("127.0.0.1", unbound.address)
    shell.run(verify)

    def status_and_flags():
        output = run("dig", f"@{unbound.address}", "db.service.consul")
        return re.search(r"status: (\w+).*\n;; flags: ([^;]*)", output).groups()

    assert status_and_flags() == ("NXDOMAIN", "qr rd ra ad")
    began = time.monotonic()
    register(client, "10.101.0.2", {}, Name="db")
    becomes(("NOERROR", "qr rd ra ad"), status_and_flags)
    print(f"Unbound validated an answer and a denial, and had a new service after {time.monotonic() - began:.1f} s")
    # Without this, the test would pass with a resolver that validates nothing.
    unsigned = start_unbound(snippet.replace("10.0.0.53", f"{server.address}@8600"))
    assert unsigned.lookup(WEB).status == "SERVFAIL"
