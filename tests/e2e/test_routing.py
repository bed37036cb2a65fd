#!/usr/bin/env python3
"""Tests docs/routing.md, docs/query-log.md and docs/dnssec.md with real programs, at a server and a client agent.

Usage: routing [PART…]

  ttl     a TTL that is registered at a Consul 1.8.7 agent, as dig and Unbound see it
  dnstap  the reader `dnstap`, also while it is stopped and after a restart
  zones   clients in three zones that ask directly, through Unbound and through dnsmasq
  spill   the share of answers that cross zones while one loses its instances and gets them back, under load
  guard   curl, nginx and HAProxy while all checks of three working instances fail
  dnssec  Knot signs the zone, and Unbound validates it

Zone Z has the network 10.10Z.0.0/16. Its instances are 10.10Z.0.N, and its client is 10.10Z.1.1.
"""

import json
import os
import re
import signal
import subprocess
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from pathlib import Path
from threading import Thread
from types import SimpleNamespace

import pages
from machines import scratch
from support import HERALD, ROOT, becomes, chosen_parts, eventually, fetch_consul, install, isolate, run
from wan import Agent, Datacenter, Prober

PACKAGES = "bind9-dnsutils curl dnsmasq-base golang-github-dnstap-golang-dnstap-cli haproxy knot nginx-light unbound"
CONSUL = fetch_consul()
WEB = "web.service.consul"
LOCALITIES = {1: "eu/eu-1a", 2: "eu/eu-1b", 3: "us/us-1a"}


def start(name, *command, **options):
    with open(f"{name}.log", "a") as log:
        options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "start_new_session": True, **options}
        process = subprocess.Popen(list(map(str, command)), **options)
    cleanup.callback(lambda: process.poll() is None and (os.killpg(process.pid, signal.SIGKILL), process.wait()))
    return process


def start_agents(**dns_config):
    """Returns a server and a client agent. In their settings, SITE stands for the prefix of their network."""
    site = Datacenter(Path.cwd(), "dc1").route_directly()
    text = json.dumps({"dns_config": dns_config}).replace("SITE", f"10.{site.number}.0")
    Path("agent.json").write_text(text)
    site.start(HERALD, "-config-file=agent.json", client=True)
    cleanup.callback(lambda: [agent.kill() for agent in site.agents])
    eventually("the agents have met", site.is_whole)
    return site.server, site.client


def resolver():
    """Returns a new address for a resolver, and the function that asks it."""
    made = SimpleNamespace(address=f"10.200.0.{next(numbers)}", dns_port=53)
    run("ip", "address", "add", f"{made.address}/32", "dev", "lo")
    made.lookup = partial(Agent.lookup, made, seconds=2, recursive=True)
    return made


def start_unbound(snippet, settings=""):
    made = resolver()
    alone = 'username: ""\nchroot: ""\npidfile: ""\nuse-syslog: no\naccess-control: 10.0.0.0/8 allow\nqname-minimisation: no'
    Path(f"{made.address}.conf").write_text(f"server:\ninterface: {made.address}\n{alone}\n{settings}\n{snippet}\n")
    start("unbound", "unbound", "-d", "-c", Path(f"{made.address}.conf").resolve())
    eventually("Unbound answers", lambda: made.lookup("localhost").values)
    return made


def start_dnsmasq(snippet):
    made = resolver()
    Path(f"{made.address}.conf").write_text(snippet + "\n")
    alone = "--keep-in-foreground", "--no-resolv", "--no-hosts", "--user=root", "--pid-file", "--bind-interfaces"
    start("dnsmasq", "dnsmasq", *alone, f"--conf-file={made.address}.conf", f"--listen-address={made.address}")
    eventually("dnsmasq answers", lambda: made.lookup("consul.service.consul").values)
    return made


def forwarding(agent, *flags):
    return agent.command("forward-config", *flags, f"-dns-addr={agent.address}:8600")


def metric(agent, name):
    lines = agent.get("agent/metrics?format=prometheus").splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"herald_{name}"))


def addresses(*zones):
    return [f"10.10{zone}.0.{number}" for zone in zones for number in (1, 2, 3)]


def register(agent, address, meta, **fields):
    service = {"ID": address, "Name": "web", "Address": address, "Port": 8000, "Meta": meta, **fields}
    agent.put("agent/service/register", {**service, "Check": {"TTL": "1h", "Status": "passing"}})


def ttl():
    agents = start_agents()
    consul = Agent(agents[0].datacenter, CONSUL, "consul", "-hcl=disable_update_check = true")
    eventually("Consul's agent has joined", agents[0].datacenter.is_whole)
    dig = lambda agent: {line.split()[1] for line in run("dig", "+noall", "+answer", f"@{agent.address}", "-p8600", WEB).splitlines()}
    register(consul, "10.101.0.1", {"dns-ttl": "30s"})
    register(consul, "10.101.0.2", {"dns-ttl": "5s"})
    becomes([{"5"}] * 2, lambda: [dig(agent) for agent in agents])
    consul.put("agent/service/deregister/10.101.0.2")
    becomes([{"30"}] * 2, lambda: [dig(agent) for agent in agents])
    for agent in agents:
        unbound, before = start_unbound(forwarding(agent, "unbound")), metric(agent, "dns_queries_total")
        assert [unbound.lookup(WEB).values for _ in range(20)] == [["10.101.0.1"]] * 20
        eventually("the query is counted", lambda: metric(agent, "dns_queries_total") > before)
        assert (asked := metric(agent, "dns_queries_total") - before) == 1, asked
    print("dig saw 5 s, then 30 s; Unbound asked once for 20 lookups")


def dnstap():
    socket = Path("dnstap.sock").resolve()
    read = lambda name: start(name, "stdbuf", "-oL", "dnstap", "-u", socket, "-q")
    reader, agents = read("first"), start_agents(dnstap={"socket": str(socket)})
    register(agents[1], "10.101.0.1", {})

    def expect_frames(log):
        for agent, kind in zip(agents, ("A", "SRV")):
            line = rf'AR 10\.\d+\.0\.254 UDP \d+b "web\.service\.consul\." IN {kind}$'
            eventually(line, lambda: agent.lookup(WEB, kind).values and re.search(line, Path(log).read_text(), re.M))

    expect_frames("first.log")
    print(re.search(".*IN A$", Path("first.log").read_text(), re.M)[0])
    reader.send_signal(signal.SIGSTOP)
    for agent in agents:
        sent = 0
        while not metric(agent, "dns_log_dropped_total"):
            assert all(agent.lookup(WEB, seconds=5).values == ["10.101.0.1"] for _ in range(1000))
            assert (sent := sent + 1000) < 200_000
        print(f"{agent.name}: with the reader stopped, {sent} of {sent} queries were answered, and the counter rose")
    reader.kill(), reader.wait()
    read("second")
    expect_frames("second.log")


def start_zones(meta):
    networks = {f"10.10{zone}.0.0/16": it for zone, it in LOCALITIES.items()}
    agents = start_agents(locality={"networks": networks, "trusted_resolvers": ["SITE.254/32"]})
    for zone, locality in LOCALITIES.items():
        for address in addresses(zone):
            register(agents[1], address, {"dns-locality": "zone", **meta}, Locality=dict(zip(("Region", "Zone"), locality.split("/"))))
    return agents


def answers(program):
    return [program.lookup(WEB, source=f"10.10{zone}.1.1").values for zone in LOCALITIES]


def zones():
    agents = start_zones({"dns-ttl": "5s"})
    own = [addresses(zone) for zone in LOCALITIES]
    becomes([own] * 2, lambda: [answers(agent) for agent in agents])
    programs = [*agents]
    for agent in agents:
        programs.append(start_unbound(forwarding(agent, "unbound", "-client-subnet")))
        programs.append(start_dnsmasq(forwarding(agent, "dnsmasq", "-client-subnet")))
    # The second time, Unbound answers from its cache.
    for program in programs * 2:
        assert (found := answers(program)) == own, (program, found)
    agents[1].put("agent/check/fail/service:10.101.0.1")
    agents[1].put("agent/check/fail/service:10.103.0.1")
    region, all_healthy = addresses(1, 2)[1:], addresses(1, 2)[1:] + addresses(3)[1:]
    for program in programs:
        becomes([region, addresses(2), all_healthy], lambda: answers(program))
    print("each client saw its own 3; after two failures they saw their region's 5, their own 3, and all 7")


def spill():
    agents = start_zones({})
    lookup = lambda agent, zone: agent.lookup(WEB, source=f"10.10{zone}.1.1", seconds=5).values
    becomes([[addresses(zone) for zone in LOCALITIES]] * 2, lambda: [answers(agent) for agent in agents])
    probers = {(agent, zone): Prober(partial(lookup, agent, zone), 0) for agent in agents for zone in LOCALITIES}
    print("| healthy in eu-1a | addresses in other zones, for clients in eu-1a | eu-1b | us-1a |")
    for healthy in 3, 2, 1, 0, 1, 2, 3:
        for number, address in enumerate(addresses(1)):
            agents[1].put(f"agent/check/{'pass' if number < healthy else 'fail'}/service:{address}")
        expected = addresses(1)[:healthy] + {3: [], 2: addresses(2)}.get(healthy, addresses(2, 3))
        becomes([expected] * 2, lambda: [lookup(agent, 1) for agent in agents])
        began, shares = time.monotonic(), []
        recent = lambda zone: [it.outcome for agent in agents for it in probers[agent, zone].samples if it.began > began]
        eventually("each zone has asked 1,000 times", lambda: all(len(recent(zone)) >= 1000 for zone in LOCALITIES))
        for zone in LOCALITIES:
            counts = Counter(address.startswith(f"10.10{zone}.") for values in recent(zone) for address in values)
            shares.append(counts[False] / counts.total())
        print(f"| {healthy} of 3 |", *(f"{share:.0%} |" for share in shares))
        assert abs(shares[0] - 1 + healthy / len(expected)) + sum(shares[1:]) < 1e-9
    outcomes = [sample.outcome for prober in probers.values() for sample in prober.stop()]
    failed = [it for it in outcomes if not it or isinstance(it, str)]
    print(f"{len(failed)} of {len(outcomes)} lookups failed")
    assert not failed, failed[:3]


class Hello(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200), self.end_headers()

    def log_message(self, *_):
        pass


def guard():
    hold = 8
    agents, page = start_agents(guard={"hold": f"{hold}s"}), (ROOT / "docs/consumers.md").read_text()
    for address in addresses(1):
        Thread(target=HTTPServer((address, 8000), Hello).serve_forever, daemon=True).start()
        register(agents[1], address, {"dns-min-healthy": "100%"})
    clients = {}
    for port, agent in zip((8080, 8090), agents):
        # The configurations are those of the documents.
        def configuration(language, port):
            text = re.search(rf"^```{language}\n(.*?)^```$", page, re.M | re.S)[1]
            return text.replace("127.0.0.1", agent.address).replace("8080", str(port))

        Path(f"{port}.cfg").write_text(configuration("haproxy", port))
        start("haproxy", "haproxy", "-db", "-f", f"{port}.cfg")
        Path(f"{port}.conf").write_text(f"daemon off; events {{}} http {{ access_log off;\n{configuration('nginx', port + 1)}}}")
        start("nginx", "nginx", "-e", "stderr", "-c", Path(f"{port}.conf").resolve())
        Path(f"{port}.resolv").write_text(f"nameserver {start_dnsmasq(forwarding(agent, 'dnsmasq')).address}\n")
        own_resolver = "unshare", "--mount", "sh", "-c", f'mount --bind {port}.resolv /etc/resolv.conf && exec "$@"', "sh"
        curl = "curl", "-sf", "--noproxy", "*", "--max-time", "5"
        clients[f"HAProxy at {agent.name}"] = *curl, f"http://127.0.0.1:{port}/"
        clients[f"nginx at {agent.name}"] = *curl, f"http://127.0.0.1:{port + 1}/"
        clients[f"curl at {agent.name}"] = *own_resolver, *curl, f"http://{WEB}:8000/"
    probers = {name: Prober(lambda it=it: subprocess.run(it).returncode == 0, 0.1) for name, it in clients.items()}
    for prober in probers.values():
        prober.first(True, 0)
    failed_at = time.monotonic()
    for address in addresses(1):
        agents[1].put(f"agent/check/fail/service:{address}")
    becomes(["NOERROR, EDE 0"] * 2, lambda: [agent.lookup(WEB).status for agent in agents])
    for name, prober in probers.items():
        first = prober.first(False, failed_at).ended - failed_at
        served = sum(it.outcome for it in prober.stop() if it.began > failed_at)
        print(f"{name}: {served} requests were served, and the first failed after {first:.1f} s; the hold is {hold} s")
        assert first >= hold
    assert [agent.lookup(WEB).values for agent in agents] == [[]] * 2
    assert [agent.log.read_text().count("dns-min-healthy keeps") for agent in agents] == [1, 1]
    for address in addresses(1):
        agents[1].put(f"agent/check/pass/service:{address}")
    becomes([addresses(1)] * 2, lambda: [agent.lookup(WEB).values for agent in agents])
    began = time.monotonic()
    for address in addresses(1):
        agents[1].put(f"agent/service/maintenance/{address}?enable=true")
    becomes([[]] * 2, lambda: [agent.lookup(WEB).values for agent in agents], hold / 2)
    print(f"maintenance of all three emptied the answers in {time.monotonic() - began:.2f} s")


def dnssec():
    knot = resolver()
    server, client = start_agents(transfer={"notify": [knot.address], "allow": ["SITE.254/32"]})
    register(client, "10.101.0.1", {})
    shell = pages.Shell(env={**os.environ, "PATH": f"{HERALD.parent}:{os.environ['PATH']}", "CONSUL_HTTP_ADDR": f"{server.address}:8500"})
    cleanup.callback(shell.process.kill)
    for directory in "/etc/knot", "/var/lib/knot", "/etc/unbound":
        run("mount", "-t", "tmpfs", "tmpfs", directory)
    Path("/run/knot").mkdir()
    Path("/etc/knot/knot.conf").write_text(f"server:\n    listen: {knot.address}@53\ninclude: /etc/knot/herald.conf\n")
    page = ROOT / "docs/dnssec.md"
    sign, trust, verify = pages.blocks(page, "run by tests/e2e/routing")
    shell.run(sign)
    start("knot", "knotd")
    shell.run(trust)
    snippet = re.search(r"^```yaml\n(.*?)^```$", page.read_text(), re.M | re.S)[1]
    unbound = start_unbound(snippet.replace("10.0.0.53", knot.address))
    verify.text = verify.text.replace("127.0.0.1", unbound.address)
    shell.run(verify)
    ask = lambda name: re.search(r"status: (\w+).*\n;; flags: ([^;]*)", run("dig", f"@{unbound.address}", name)).groups()
    assert ask("db.service.consul") == ("NXDOMAIN", "qr rd ra ad")
    began = time.monotonic()
    register(client, "10.101.0.2", {}, Name="db")
    becomes(("NOERROR", "qr rd ra ad"), lambda: ask("db.service.consul"))
    print(f"Unbound validated an answer and a denial, and had a new service after {time.monotonic() - began:.1f} s")
    # Without this, the test would pass with a resolver that validates nothing.
    unsigned = start_unbound(snippet.replace("10.0.0.53", f"{server.address}@8600"))
    assert unsigned.lookup(WEB).status == "SERVFAIL"


PARTS = {part.__name__: part for part in (ttl, dnstap, zones, spill, guard, dnssec)}

parts, numbers = chosen_parts(PARTS, __doc__) or PARTS, count(1)
isolate(before=lambda: install(*PACKAGES.split()))
work = scratch()
run("ip", "route", "add", "local", "10.96.0.0/11", "dev", "lo")
for name in parts:
    print(f"--- {name}")
    (work / name).mkdir(), os.chdir(work / name)
    with ExitStack() as cleanup:
        try:
            PARTS[name]()
        except BaseException:
            for log in Path().glob("*.log"):
                print(f"--- {log}", *log.read_text().splitlines()[-8:], sep="\n")
            raise
