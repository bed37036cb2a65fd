#!/usr/bin/env python3
"""Runs HAProxy, nginx, getent and Prometheus against herald, with the configurations of docs/consumers.md.

    tests/e2e/consumers [PART...]

The parts are `haproxy`, `nginx`, `getent` and `prometheus`. Each has a new server and a new client agent. The
programs query the client agent, and the instances register there. tests/e2e/grpc has the gRPC clients.
"""

import json
import os
import re
import signal
import socketserver
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from threading import Thread

import pages
from machines import scratch
from support import HERALD, ROOT, chosen_parts, eventually, install, isolate, run

PAGE = ROOT / "docs/consumers.md"
MARKER = "run by tests/e2e/consumers"
AGENT, SERVER, RECURSOR = "127.0.0.1", "127.0.0.2", "192.0.2.53"
PROXY = "http://127.0.0.1:8080/"
processes, instances = [], {}


def configuration(language):
    """Returns the only code block in `language` from docs/consumers.md."""
    [block] = re.findall(rf"^```{language}\n(.*?)^```$", PAGE.read_text(), re.M | re.S)
    return block


def start(name, *command):
    with open(f"{name}.log", "w") as log:
        processes.append(subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True))


def fetch(url, body=None):
    """Returns the response body. Sends a PUT if `body` is given, and otherwise a GET."""
    request = urllib.request.Request(url, body and json.dumps(body).encode(), method="PUT" if body else "GET")
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as response:
        return response.read().decode()


def start_agents(settings=""):
    def start_agent(name, address, *flags):
        place = f"-node={name}", f"-data-dir={name}", f"-bind={address}", f"-client={address}"
        start(name, "herald", "agent", *place, *flags)

    start_agent("server", SERVER, "-server", "-bootstrap")
    eventually("the server leads", lambda: json.loads(fetch(f"http://{SERVER}:8500/v1/status/leader")))
    Path("client.hcl").write_text(settings)
    start_agent("client", AGENT, f"-retry-join={SERVER}", "-node-meta=rack-row:7", "-config-file=client.hcl")
    eventually("the client has joined", lambda: "serfHealth" in fetch(f"http://{AGENT}:8500/v1/health/node/client"))


class Handler(BaseHTTPRequestHandler):
    """Answers `/` with the instance's id, and its metrics path with one sample. Other paths get 404."""

    def do_GET(self):
        texts = {"/": self.server.id, self.server.metrics_path: f'served{{by="{self.server.id}"}} 1\n'}
        self.send_response(200 if self.path in texts else 404)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(texts.get(self.path, "").encode())

    def log_message(self, *_):
        pass


class Instance(socketserver.ThreadingTCPServer):
    """A web server that is registered at the client agent, with a check whose status the test sets."""

    allow_reuse_address = daemon_threads = True

    def __init__(self, id, address, port=8000, **fields):
        super().__init__((address, port), Handler)
        self.id, self.metrics_path = id, fields.get("Meta", {}).get("metrics-path", "/metrics")
        instances[id] = self
        Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        check = {"TTL": "10m", "Status": "passing"}
        definition = {"Name": "web", "ID": id, "Address": address, "Port": port, "Check": check, **fields}
        fetch(f"http://{AGENT}:8500/v1/agent/service/register", definition)

    def report(self, status):
        fetch(f"http://{AGENT}:8500/v1/agent/check/update/service:{self.id}", {"Status": status})

    def close(self):
        self.shutdown()
        self.server_close()
        del instances[self.id]


def deregister(*ids):
    for id in ids:
        run("herald", "services", "deregister", f"-id={id}")


def measure(change, probe, seconds=10):
    """Waits until a program has picked up a change, and prints how long that took."""
    began = time.monotonic()
    eventually(change, probe, seconds)
    print(f"  {time.monotonic() - began:4.1f} s  {change}")


class Traffic:
    """Sends requests through the proxy, and counts responses by instance. Failures are counted by status."""

    def __init__(self):
        self.total = Counter()

    def send(self, count):
        seen = Counter(self.send_one() for _ in range(count))
        self.total += seen
        return seen

    def send_one(self):
        try:
            return fetch(PROXY)
        except urllib.error.HTTPError as error:
            return error.code

    def reaches(self, *ids):
        """Returns a probe that succeeds once exactly these instances respond."""

        def probe():
            seen = self.send(10 * len(ids) + 10)
            assert seen.keys() == set(ids), seen
            return True

        return probe

    def shares(self, **shares):
        """Returns a probe that succeeds once the instances answer 60 requests in these proportions."""

        def probe():
            seen = self.send(60)
            assert all(abs(seen[id] - 60 * share / sum(shares.values())) <= 1 for id, share in shares.items()), seen
            return True

        return probe


def follow_changes(third, refusal):
    """Adds, drains and removes instances behind the proxy. No request may fail while an instance is available.

    `third` is the address and port of the third instance, and `refusal` is the HTTP status that the proxy
    returns when the service has no instances.
    """
    measure("starts without the service", Traffic().reaches(refusal))
    Instance("a", "10.0.0.11")
    Instance("b", "10.0.0.12")
    measure("the first two instances come", Traffic().reaches("a", "b"))

    traffic = Traffic()
    Instance("c", *third)
    measure("a third comes", traffic.reaches("a", "b", "c"))
    run("herald", "maint", "-enable", "-service=b")
    measure("maintenance begins", traffic.reaches("a", "c"))
    run("herald", "maint", "-disable", "-service=b")
    measure("maintenance ends", traffic.reaches("a", "b", "c"))
    instances["a"].report("critical")
    measure("a check fails", traffic.reaches("b", "c"))
    instances["a"].report("passing")
    measure("the check passes again", traffic.reaches("a", "b", "c"))
    run("herald", "services", "drain", "c")
    measure("an instance is drained", traffic.reaches("a", "b"))
    instances["c"].close()
    deregister("c", "b")
    measure("an instance is deregistered", traffic.reaches("a"))
    assert traffic.total.keys() == {"a", "b", "c"}, traffic.total
    print(f"  none of {traffic.total.total()} requests failed")

    run("herald", "services", "drain", "a")
    measure("the last instance is drained", Traffic().reaches(refusal))
    run("herald", "services", "drain", "-undo", "a")
    measure("its drain ends", Traffic().reaches("a"))
    deregister("a")
    measure("the last instance is deregistered", Traffic().reaches(refusal))


def haproxy():
    print(run("haproxy", "-v").split(" - ")[0])
    start_agents()
    Path("haproxy.cfg").write_text(configuration("haproxy"))
    start("haproxy", "haproxy", "-db", "-f", "haproxy.cfg")
    # The third instance shares the address of the first.
    follow_changes(third=("10.0.0.11", 8001), refusal=503)

    traffic = Traffic()
    heavy = Instance("heavy", "10.0.0.21", Weights={"Passing": 1024, "Warning": 256})
    Instance("light", "10.0.0.22", Weights={"Passing": 512, "Warning": 256})
    measure("weights 1024 and 512 give 2 to 1", traffic.shares(heavy=2, light=1))
    heavy.report("warning")
    measure("the warning weight 256 gives 1 to 2", traffic.shares(heavy=1, light=2))
    Instance("small", "10.0.0.23", Weights={"Passing": 1, "Warning": 1})
    measure("the weight 1 counts like 256", traffic.shares(heavy=1, light=2, small=1))
    deregister("heavy", "light", "small")
    many = [Instance(f"m{number}", f"10.0.0.{100 + number}").id for number in range(20)]
    measure("20 instances fill the template", traffic.shares(**dict.fromkeys(many, 1)))


def nginx():
    print(run("sh", "-c", "nginx -v 2>&1"))
    start_agents()
    Path("nginx.conf").write_text(f"daemon off; events {{}} http {{ access_log off;\n{configuration('nginx')}}}")
    start("nginx", "nginx", "-e", "stderr", "-c", Path("nginx.conf").resolve())
    follow_changes(third=("10.0.0.13", 8000), refusal=502)

    traffic = Traffic()
    many = {Instance(f"m{number}", f"10.0.0.{100 + number}").id for number in range(5)}
    measure("each of 5 instances has had a request", lambda: traffic.send(10) and many <= traffic.total.keys(), 30)


def getent():
    print(run("getent", "--version").splitlines()[0])
    records = "--host-record=db.example.com,192.0.2.80", "--local=/example.com/2.0.192.in-addr.arpa/"
    alone = "--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--user=root"
    start("dnsmasq", "dnsmasq", *alone, "--bind-interfaces", f"--listen-address={RECURSOR}", *records)
    eventually("the recursor listens", lambda: run("ss", "-Hlun", "src", f"{RECURSOR}:53"))
    start_agents(configuration("hcl"))
    shell = pages.Shell(timeout=20, start_new_session=True)
    processes.append(shell.process)
    for block in pages.blocks(PAGE, MARKER):
        began = time.monotonic()
        shell.run(block)
        print(f"  {time.monotonic() - began:4.1f} s  {len(block.commands())} commands of {block.place}")
    # getent exits with 2 for any failure. Only glibc's error distinguishes a missing name from REFUSED.
    for call in "getaddrinfo('missing.service.consul', 80)", "getnameinfo(('192.0.2.99', 80), NI_NAMEREQD)":
        _, output = shell.execute(f'{sys.executable} -c "from socket import *; {call}"')
        assert "Name or service not known" in output, output


def ask_prometheus(path, **parameters):
    return json.loads(fetch(f"http://127.0.0.1:9090/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]


def targets(pool):
    return [it for it in ask_prometheus("targets")["activeTargets"] if it["scrapePool"] == pool]


def scrapes(pool, *ids):
    """Returns a probe that succeeds once the scrape pool has exactly these instances, each up and with its sample."""

    def probe():
        found = targets(pool)
        assert all(it["health"] == "up" for it in found), found
        selectors = ['served{{job="{job}",instance="{instance}"}}'.format(**it["labels"]) for it in found]
        series = [ask_prometheus("query", query=selector)["result"] for selector in selectors]
        assert all(series) and sorted(it[0]["metric"]["by"] for it in series) == sorted(ids), series
        return True

    return probe


def prometheus():
    print(run("sh", "-c", "prometheus --version 2>&1").split(" (")[0])
    start_agents(configuration("hcl"))
    Path("/etc/resolv.conf").write_text(f"nameserver {AGENT}\n")
    web = {"Tags": ["metrics", "v2"], "Meta": {"team": "shop"}}
    for number, id in enumerate("abcde"):
        Instance(id, "10.0.0.11", 8000 + number, **web)
    Instance("db", "10.0.0.12", Name="db", Tags=["metrics"], Meta={"team": "data", "metrics-path": "/stats"})
    Instance("untagged", "10.0.0.13", Name="mail")
    Path("prometheus.yml").write_text("global: {scrape_interval: 1s}\n" + configuration("yaml"))
    start("prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data")

    by_http, by_dns = scrapes("over-http", *"abcde", "db"), scrapes("over-dns", *"abcde")
    measure("starts, and scrapes 6 targets of http_sd and 5 of dns_sd", lambda: by_http() and by_dns(), 40)
    teams = Counter((it["labels"]["job"], it["labels"]["team"]) for it in targets("over-http"))
    assert teams == {("web", "shop"): 5, ("db", "data"): 1}, teams

    # Prometheus applies changes every 5 s, so make all these changes at once.
    Instance("f", "10.0.0.14", **web)
    deregister("a")
    run("herald", "services", "drain", "b")
    run("herald", "maint", "-enable", "-service=c")
    instances["d"].report("warning")
    by_http, by_dns = scrapes("over-http", *"bcdef", "db"), scrapes("over-dns", *"def")
    measure("one comes, one goes; dns_sd also drops drain and maintenance", lambda: by_http() and by_dns(), 40)
    labels = {it["discoveredLabels"]["__meta_consul_service_id"]: it["discoveredLabels"] for it in targets("over-http")}
    health = [labels[id]["__meta_consul_health"] for id in "bcde"]
    assert health == ["maintenance", "maintenance", "warning", "passing"], health
    assert labels["f"]["__meta_consul_metadata_rack_row"] == "7", labels["f"]


def prepare_machine():
    """Gives the namespaces a private /etc, addresses for instances, and `herald` on the PATH."""
    work = scratch()
    run("cp", "-a", "/etc", work)
    run("mount", "--bind", work / "etc", "/etc")
    Path("/etc/resolv.conf").unlink(missing_ok=True)
    Path("/etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: dns\n")
    for address in "10.0.0.1/24", "fd00::1/64", f"{RECURSOR}/32":
        run("ip", "address", "add", address, "dev", "lo")
    (work / "herald").symlink_to(HERALD)
    # Drop the caller's environment: CONSUL_HTTP_ADDR or a proxy would change what the programs do.
    os.environ.clear()
    os.environ["PATH"] = f"{work}:/usr/sbin:/usr/bin"
    return work


def run_part(part, directory):
    directory.mkdir()
    os.chdir(directory)
    try:
        part()
    except Exception:
        print(run("sh", "-c", "tail -n 12 *.log"))
        raise
    finally:
        for process in reversed(processes):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        processes.clear()
        for instance in list(instances.values()):
            instance.close()


def main():
    parts = {part.__name__: part for part in (haproxy, nginx, getent, prometheus)}
    names = chosen_parts(parts, __doc__) or parts
    isolate(before=lambda: install("haproxy", "nginx-light", "prometheus", "dnsmasq-base", "iproute2"))
    work, began = prepare_machine(), time.monotonic()
    for name in names:
        run_part(parts[name], work / name)
    print(f"ok ({time.monotonic() - began:.0f} s)")


if __name__ == "__main__":
    main()
