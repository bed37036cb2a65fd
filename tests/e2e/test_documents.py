#!/usr/bin/env python3
"""Tests README.md, docs/ and packaging/monitoring against a built herald.

    tests/e2e/documents [NAME...]

Runs the pages' shell blocks, has Prometheus evaluate the alerts and the dashboard on a real cluster, and checks
markers and links. Names (`dns.md`, `monitoring`, `markers`, `links`) select some of these.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pages
from support import HERALD, ROOT, chosen_parts, eventually, install, isolate, run

MARKER = "run by tests/e2e/documents"
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
PAGES_WITH_ERRORS = {"troubleshooting.md", "migrating.md"}
MONITORING = ROOT / "packaging/monitoring"
SELECTOR = re.compile(r"\b(?:herald_\w+|process_\w+|up)\b(?:\{[^}]*\})?")

# Each page gets a machine with two private addresses, like a Docker host, and no route to other machines.
MACHINE = """
ip link set lo up &&
ip link add docker0 type veth peer name eth0 &&
ip address add 10.0.0.1/32 dev eth0 && ip link set eth0 up &&
ip address add 172.17.0.1/32 dev docker0 && ip link set docker0 up
""".strip()


def run_page(page, directory):
    namespaces = ["unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
    # Drop the caller's environment: a proxy or CONSUL_HTTP_ADDR would change what the commands do.
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "TMPDIR": str(directory)}
    shell = pages.Shell([*namespaces, "bash"], timeout=60, cwd=directory, env=environment)
    try:
        status, output = shell.execute(MACHINE)
        assert status == 0, output
        for block in pages.blocks(page, MARKER):
            shell.run(block, errors=page.name in PAGES_WITH_ERRORS)
    finally:
        shell.process.kill()
        shell.process.wait()


def check_markers(_directory):
    """Checks that every shell block has a marker: a comment that names the test that runs it, or says why none does."""
    faults = []
    for page in PAGES:
        if re.search(r"^ +```(console|sh)$|^ *```(bash|shell)$", page.read_text(), re.M):
            faults.append(f"{page.name}: a shell block must be `console` or `sh`, and not indented")
        for block in pages.all_blocks(page):
            program = ROOT / block.marker.removeprefix("run by ")
            is_run = block.marker.startswith("run by ") and program.is_file() and os.access(program, os.X_OK)
            if not is_run and not re.match(r"not run: \S", block.marker):
                faults.append(f"{block.place}: needs <!-- run by PROGRAM --> or <!-- not run: REASON -->")
    assert not faults, "\n".join(faults)


def prose(page):
    return re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.M | re.S)


def anchors(page):
    """Returns the anchors that GitHub generates from a page's headings."""
    found = set()
    for heading in re.findall(r"^#+ (.*)", prose(page), re.M):
        slug = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        anchor, repeats = slug, 0
        while anchor in found:
            repeats += 1
            anchor = f"{slug}-{repeats}"
        found.add(anchor)
    return found


def check_links(_directory):
    faults = []
    for page in sorted({*PAGES, *ROOT.glob("*.md")}):
        for link in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"`[^`]*`", "", prose(page))):
            if urllib.parse.urlsplit(link).scheme:
                continue
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists() or anchor and anchor not in anchors(target):
                faults.append(f"{page.relative_to(ROOT)}: {link} leads nowhere")
    index = (ROOT / "docs/README.md").read_text()
    unlisted = [page.name for page in PAGES if page.name != "README.md" and f"]({page.name})" not in index]
    faults += [f"docs/README.md: {name} is not listed" for name in unlisted]
    assert not faults, "\n".join(dict.fromkeys(faults))


def get(url):
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=20) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        raise AssertionError(f"{urllib.parse.unquote_plus(url)}: {error.read().decode()}") from None


def query(expression):
    """Returns the series of an expression. Fails if Prometheus rejects it."""
    return get("http://127.0.0.1:9090/api/v1/query?" + urllib.parse.urlencode({"query": expression}))["data"]["result"]


def alert_expressions():
    groups = get("http://127.0.0.1:9090/api/v1/rules")["data"]["groups"]
    return {rule["name"]: rule["query"] for group in groups for rule in group["rules"]}


def dashboard_expressions():
    panels = json.loads((MONITORING / "herald.grafana.json").read_text())["panels"]
    expressions = [target["expr"] for panel in panels for target in panel["targets"]]
    return [it.replace("$job", "herald").replace("$__rate_interval", "1m") for it in expressions]


def check_monitoring(directory):
    """Scrapes three servers and a client agent with the configuration of docs/operating.md."""
    processes = {}

    def start(name, *command):
        with open(directory / f"{name}.log", "w") as log:
            processes[name] = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)

    def start_agent(address, *flags):
        place = ["-node", "n" + address.split(".")[-1], "-data-dir", address, "-bind", address, "-client", address]
        backups = '-hcl=snapshots { dir = "backups" interval = "5s" }'
        # On a busy machine, the default timeouts cause elections, which the alerts rightly report.
        timeouts = "-hcl=performance { raft_multiplier = 10 }"
        start(address, "herald", "agent", *place, "-retry-join=127.0.0.1", backups, timeouts, *flags)

    def dig(address):
        return run("dig", f"@{address}", "-p", 8600, "consul.service.consul")

    run("promtool", "check", "rules", MONITORING / "herald.rules.yml")
    shutil.copy(MONITORING / "herald.rules.yml", directory)
    scrape = re.search(r"## Monitoring\n.*?```yaml\n(.*?)```", (ROOT / "docs/operating.md").read_text(), re.S)[1]
    (directory / "prometheus.yml").write_text("global: {scrape_interval: 1s}\n" + scrape)
    servers = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    try:
        start_agent(servers[0], "-server", "-bootstrap-expect=3")
        # The time series for an RCODE exists only after the first response with that RCODE.
        eventually("SERVFAIL before there is a cluster", lambda: "SERVFAIL" in dig(servers[0]))
        for address in servers[1:]:
            start_agent(address, "-server", "-bootstrap-expect=3")
        for arguments in "ca create", "cert create -client":
            run("herald", "tls", *arguments.split(), cwd=directory)
        start_agent("127.0.0.9", '-hcl=cert_file = "dc1-client-consul-0.pem", key_file = "dc1-client-consul-0-key.pem"',
                    '-hcl=ca_file = "consul-agent-ca.pem"')
        eventually("an answer of the client agent", lambda: "NOERROR" in dig("127.0.0.9"))
        for address in servers[0], "127.0.0.9":
            metrics = urllib.request.urlopen(f"http://{address}:8500/v1/agent/metrics?format=prometheus").read()
            subprocess.run(["promtool", "check", "metrics"], input=metrics, check=True)
        start("prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data")
        eventually("three scrapes of each agent", lambda: len(query("sum_over_time(up[1m]) >= 3")) == 4)

        alerts = alert_expressions()
        for expression in [*alerts.values(), *dashboard_expressions()]:
            query(expression)
            selectors = SELECTOR.findall(expression)
            assert selectors, f"`{expression}` names no metric"
            for selector in selectors:
                eventually(f"a series matches `{selector}` of `{expression}`", lambda: query(selector))
        for expression in dashboard_expressions():
            eventually(f"the panel with `{expression}` has data", lambda: query(expression))
        # The first backup takes a moment, which the alert's `for` covers.
        eventually("a backup", lambda: query("min(herald_backup_last_success_timestamp_seconds) > 0"))
        for name, expression in alerts.items():
            # The expression lacks the alert's `for`, and one late heartbeat makes a server unhealthy for a moment.
            eventually(f"{name} is silent on a healthy cluster", lambda: not query(expression))

        # Renew the certificate with one that is about to expire, first without its key.
        run("herald", "tls", "cert", "create", "-client", "-days=13", cwd=directory)
        for suffix, name in (".pem", "HeraldCertificateRenewalFailed"), ("-key.pem", "HeraldCertificateExpiring"):
            shutil.copy(directory / f"dc1-client-consul-1{suffix}", directory / f"dc1-client-consul-0{suffix}")
            eventually(f"{name} fires", lambda: query(alerts[name]))

        (directory / "short").mkdir()
        run("herald", "tls", "ca", "create", "-days=29", cwd=directory / "short")
        shutil.copy(directory / "short/consul-agent-ca.pem", directory)
        eventually("HeraldCaExpiring fires", lambda: query(alerts["HeraldCaExpiring"]))

        # Kill only the followers, so that HeraldNoLeader fires only if the leader steps down.
        leader = get("http://127.0.0.1:8500/v1/status/leader").split(":")[0]
        for address in set(servers) - {leader}:
            processes[address].kill()
        for name in ["HeraldNoLeader", "HeraldAgentDown", "HeraldMemberFailed", "HeraldBackupOverdue"]:
            eventually(f"{name} fires", lambda: query(alerts[name]))
        eventually("HeraldDnsStale fires", lambda: dig(leader) and query(alerts["HeraldDnsStale"]))
    finally:
        for process in processes.values():
            process.kill()
            process.wait()


def report(name, check, directory):
    """Runs one check in a new directory. Returns whether it passed, and the text to print."""
    directory.mkdir()
    began = time.monotonic()
    try:
        check(directory)
    except AssertionError as error:
        # The segments of a Raft log have the same suffix, but are binary.
        logs = [it for it in sorted(directory.rglob("*.log")) if not it.stem.isdecimal()]
        tails = [f"\n--- {log.name}\n{run('tail', '-n', 12, log)}" for log in logs]
        return False, f"FAILED {name}\n{error}{''.join(tails)}"
    return True, f"ok {name} ({time.monotonic() - began:.0f} s)"


def main():
    isolate(before=lambda: install("prometheus", "bind9-dnsutils", "curl", "iproute2", "openssl"))
    checks = {page.name: partial(run_page, page) for page in PAGES if pages.blocks(page, MARKER)}
    checks |= {"monitoring": check_monitoring, "markers": check_markers, "links": check_links}
    names = chosen_parts(checks, __doc__) or list(checks)
    passed = True
    with tempfile.TemporaryDirectory() as work, ThreadPoolExecutor(4) as pool:
        Path(work, "herald").symlink_to(HERALD)
        os.environ["PATH"] = f"{work}:{os.environ['PATH']}"
        for ok, text in pool.map(lambda name: report(name, checks[name], Path(work, name)), names):
            print(text)
            passed &= ok
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
