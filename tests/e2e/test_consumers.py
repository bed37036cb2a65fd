"""Runs HAProxy, nginx, getent and Prometheus against herald, with the configurations of docs/consumers.md.

Each test has a new server and a new client agent. The programs query the client agent, and the instances register
there. test_grpc.py has the gRPC clients.
"""

import json
import os
import sys
import time
from collections import Counter
from pathlib import Path
from urllib.parse import urlencode

import pytest

from support import WORK, Agent, eventually, http, needs, pages, run, start
from support.machines import use_private_etc

pytestmark = pytest.mark.quick

PAGE = "docs/consumers.md"
RECURSOR = "192.0.2.53"
PROXY = "http://127.0.0.1:8080/"


@pytest.fixture(autouse=True)
def machine():
    """Gives the sandbox a private /etc, and addresses for instances."""
    use_private_etc()
    Path("/etc/resolv.conf").unlink(missing_ok=True)
    Path("/etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: dns\n")
    for address in "10.0.0.1/24", "fd00::1/64", f"{RECURSOR}/32":
        run("ip", "address", "add", address, "dev", "lo")
    # Only Debian's programs count.
    os.environ["PATH"] = "/run/bin:/usr/sbin:/usr/bin"


def configuration(language):
    [snippet] = pages.snippets(PAGE, language)
    return snippet


def start_agents(settings=""):
    """Returns the client agent, which has `settings`."""
    server = Agent("server", "127.0.0.2", "-server", "-bootstrap").start()
    eventually("the server leads", lambda: server.get("status/leader"))
    Path("client.hcl").write_text(settings)
    flags = f"-retry-join={server.address}", "-node-meta=rack-row:7", "-config-file=client.hcl"
    client = Agent("client", "127.0.0.1", *flags).start()
    eventually("the client has joined", lambda: "serfHealth" in str(client.get("health/node/client")))
    return client


class Instance:
    """A web server that is registered at `agent`, with a check whose status the test sets."""

    def __init__(self, agent, name, address, port=8000, **fields):
        self.agent = agent
        self.name = name
        metrics_path = fields.get("Meta", {}).get("metrics-path", "/metrics")
        self.pages = {"/": name, metrics_path: f'served{{by="{name}"}} 1\n'}
        self.server = http.Server(address, port, self.respond)
        check = {"TTL": "10m", "Status": "passing"}
        service = {"Name": "web", "ID": name, "Address": address, "Port": port, "Check": check, **fields}
        agent.put("agent/service/register", service)

    def respond(self, request):
        return (200, self.pages[request.path]) if request.path in self.pages else (404, "")

    def report(self, status):
        self.agent.put(f"agent/check/update/service:{self.name}", {"Status": status})


def deregister(*names):
    for name in names:
        run("herald", "services", "deregister", f"-id={name}")


def measure(change, probe, seconds=10):
    """Waits until a program has picked up a change, and prints how long that took."""
    began = time.monotonic()
    eventually(change, probe, seconds)
    print(f"{time.monotonic() - began:4.1f} s  {change}")


class Traffic:
    """Sends requests through the proxy, and counts responses by instance. Failures are counted by status."""

    def __init__(self):
        self.total = Counter()

    def send(self, count):
        replies = [http.request("GET", PROXY, seconds=10) for _ in range(count)]
        seen = Counter(reply.text if reply.status == 200 else reply.status for reply in replies)
        self.total += seen
        return seen

    def reaches(self, *names):
        """Returns a probe that succeeds once exactly these instances respond."""

        def probe():
            assert self.send(10 * len(names) + 10).keys() == set(names)
            return True

        return probe

    def shares(self, **shares):
        """Returns a probe that succeeds once the instances answer 60 requests in these proportions."""

        def probe():
            seen = self.send(60)
            for name, share in shares.items():
                assert abs(seen[name] - 60 * share / sum(shares.values())) <= 1, seen
            return True

        return probe


def follow_changes(agent, third_address, third_port, refusal):
    """Adds, drains and removes instances behind the proxy. No request may fail while an instance is available.

    `refusal` is the HTTP status that the proxy returns when the service has no instances.
    """
    measure("starts without the service", Traffic().reaches(refusal))
    first = Instance(agent, "a", "10.0.0.11")
    Instance(agent, "b", "10.0.0.12")
    measure("the first two instances come", Traffic().reaches("a", "b"))

    traffic = Traffic()
    third = Instance(agent, "c", third_address, third_port)
    measure("a third comes", traffic.reaches("a", "b", "c"))
    run("herald", "maint", "-enable", "-service=b")
    measure("maintenance begins", traffic.reaches("a", "c"))
    run("herald", "maint", "-disable", "-service=b")
    measure("maintenance ends", traffic.reaches("a", "b", "c"))
    first.report("critical")
    measure("a check fails", traffic.reaches("b", "c"))
    first.report("passing")
    measure("the check passes again", traffic.reaches("a", "b", "c"))
    run("herald", "services", "drain", "c")
    measure("an instance is drained", traffic.reaches("a", "b"))
    third.server.close()
    deregister("c", "b")
    measure("an instance is deregistered", traffic.reaches("a"))
    assert traffic.total.keys() == {"a", "b", "c"}, traffic.total
    print(f"none of {traffic.total.total()} requests failed")

    run("herald", "services", "drain", "a")
    measure("the last instance is drained", Traffic().reaches(refusal))
    run("herald", "services", "drain", "-undo", "a")
    measure("its drain ends", Traffic().reaches("a"))
    deregister("a")
    measure("the last instance is deregistered", Traffic().reaches(refusal))


def add_instances(agent, count):
    """Returns their names."""
    return [Instance(agent, f"m{number}", f"10.0.0.{100 + number}").name for number in range(count)]


@needs("haproxy")
def test_haproxy_follows_instances_and_weights():
    print(run("haproxy", "-v").split(" - ")[0])
    agent = start_agents()
    Path("haproxy.cfg").write_text(configuration("haproxy"))
    start("haproxy", "haproxy", "-db", "-f", "haproxy.cfg")
    # The third instance shares the address of the first.
    follow_changes(agent, "10.0.0.11", 8001, refusal=503)

    traffic = Traffic()
    heavy = Instance(agent, "heavy", "10.0.0.21", Weights={"Passing": 1024, "Warning": 256})
    Instance(agent, "light", "10.0.0.22", Weights={"Passing": 512, "Warning": 256})
    measure("weights 1024 and 512 give 2 to 1", traffic.shares(heavy=2, light=1))
    heavy.report("warning")
    measure("the warning weight 256 gives 1 to 2", traffic.shares(heavy=1, light=2))
    Instance(agent, "small", "10.0.0.23", Weights={"Passing": 1, "Warning": 1})
    measure("the weight 1 counts like 256", traffic.shares(heavy=1, light=2, small=1))
    deregister("heavy", "light", "small")
    many = add_instances(agent, 20)
    measure("20 instances fill the template", traffic.shares(**dict.fromkeys(many, 1)))


@needs("nginx-light")
def test_nginx_follows_instances():
    print(run("sh", "-c", "nginx -v 2>&1"))
    agent = start_agents()
    Path("nginx.conf").write_text(f"daemon off; events {{}} http {{ access_log off;\n{configuration('nginx')}}}")
    start("nginx", "nginx", "-e", "stderr", "-c", WORK / "nginx.conf")
    follow_changes(agent, "10.0.0.13", 8000, refusal=502)

    traffic = Traffic()
    many = set(add_instances(agent, 5))
    measure("each of 5 instances has had a request", lambda: traffic.send(10) and many <= traffic.total.keys(), 30)


@needs("dnsmasq-base")
def test_glibc_resolves_services_and_outside_names():
    print(run("getent", "--version").splitlines()[0])
    records = "--host-record=db.example.com,192.0.2.80", "--local=/example.com/2.0.192.in-addr.arpa/"
    alone = "--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--user=root"
    start("dnsmasq", "dnsmasq", *alone, "--bind-interfaces", f"--listen-address={RECURSOR}", *records)
    eventually("the recursor listens", lambda: run("ss", "-Hlun", "src", f"{RECURSOR}:53"))
    start_agents(configuration("hcl"))
    shell = pages.Shell(timeout=20)
    blocks = pages.blocks(PAGE, __file__)
    assert blocks
    for block in blocks:
        shell.run_timed(block.place, block)
    # getent exits with 2 for any failure. Only glibc's error distinguishes a missing name from REFUSED.
    for call in "getaddrinfo('missing.service.consul', 80)", "getnameinfo(('192.0.2.99', 80), NI_NAMEREQD)":
        result = shell.execute(f'{sys.executable} -c "from socket import *; {call}"')
        assert "Name or service not known" in result.output


def ask_prometheus(path, **parameters):
    return json.loads(http.fetch(f"http://127.0.0.1:9090/api/v1/{path}?{urlencode(parameters)}"))["data"]


def targets(pool):
    return [target for target in ask_prometheus("targets")["activeTargets"] if target["scrapePool"] == pool]


def scraped_instances(pool):
    """Returns the instances of a scrape pool. Fails unless each is up, and its sample has arrived."""
    names = []
    for target in targets(pool):
        assert target["health"] == "up", target
        selector = 'served{{job="{job}",instance="{instance}"}}'.format(**target["labels"])
        series = ask_prometheus("query", query=selector)["result"]
        assert series, selector
        names.append(series[0]["metric"]["by"])
    return sorted(names)


def scrapes(over_http, over_dns):
    """Returns a probe that succeeds once the two scrape pools have exactly these instances."""

    def probe():
        assert scraped_instances("over-http") == sorted(over_http)
        assert scraped_instances("over-dns") == sorted(over_dns)
        return True

    return probe


@needs("prometheus")
def test_prometheus_discovers_targets_over_http_and_dns():
    print(run("sh", "-c", "prometheus --version 2>&1").split(" (")[0])
    agent = start_agents(configuration("hcl"))
    Path("/etc/resolv.conf").write_text(f"nameserver {agent.address}\n")
    fields = {"Tags": ["metrics", "v2"], "Meta": {"team": "shop"}}
    web = {name: Instance(agent, name, "10.0.0.11", port, **fields) for port, name in enumerate("abcde", 8000)}
    Instance(agent, "db", "10.0.0.12", Name="db", Tags=["metrics"], Meta={"team": "data", "metrics-path": "/stats"})
    Instance(agent, "untagged", "10.0.0.13", Name="mail")
    Path("prometheus.yml").write_text("global: {scrape_interval: 1s}\n" + configuration("yaml"))
    start("prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data")

    measure("starts, and scrapes 6 targets of http_sd and 5 of dns_sd", scrapes([*"abcde", "db"], "abcde"), 40)
    teams = Counter((target["labels"]["job"], target["labels"]["team"]) for target in targets("over-http"))
    assert teams == {("web", "shop"): 5, ("db", "data"): 1}

    # Prometheus applies changes every 5 s, so make all these changes at once.
    Instance(agent, "f", "10.0.0.14", **fields)
    deregister("a")
    run("herald", "services", "drain", "b")
    run("herald", "maint", "-enable", "-service=c")
    web["d"].report("warning")
    measure("one comes, one goes; dns_sd also drops drain and maintenance", scrapes([*"bcdef", "db"], "def"), 40)
    discovered = [target["discoveredLabels"] for target in targets("over-http")]
    by_name = {labels["__meta_consul_service_id"]: labels for labels in discovered}
    health = [by_name[name]["__meta_consul_health"] for name in "bcde"]
    assert health == ["maintenance", "maintenance", "warning", "passing"]
    assert by_name["f"]["__meta_consul_metadata_rack_row"] == "7"
