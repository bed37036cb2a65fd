"""Tests README.md, docs/ and packaging/monitoring against a built herald."""

import json
import os
import re
import shutil
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest

from support import ROOT, WORK, Agent, becomes, eventually, needs, pages, run, start
from support.processes import ip
from support.prometheus import ask_prometheus

pytestmark = [pytest.mark.quick, pytest.mark.concurrent(4)]

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
PAGES_WITH_ERRORS = {"troubleshooting.md", "migrating.md"}
MONITORING = ROOT / "packaging/monitoring"
SELECTOR = re.compile(r"\b(?:herald_\w+|process_\w+|up)\b(?:\{[^}]*\})?")


def query(expression):
    """Returns the series of an expression. Fails if Prometheus rejects it."""
    return ask_prometheus("query?" + urlencode({"query": expression}))["result"]


def alert_expressions():
    return {rule["name"]: rule["query"] for group in ask_prometheus("rules")["groups"] for rule in group["rules"]}


def dashboard_expressions():
    panels = json.loads((MONITORING / "herald.grafana.json").read_text())["panels"]
    expressions = [target["expr"] for panel in panels for target in panel["targets"]]
    return [expression.replace("$job", "herald").replace("$__rate_interval", "1m") for expression in expressions]


def start_agent(number, *flags):
    settings = {
        "retry_join": ["127.0.0.1"],
        "snapshots": {"dir": "backups", "interval": "5s"},
        # On a busy machine, the default timeouts cause elections, which the alerts rightly report.
        "performance": {"raft_multiplier": 10},
    }
    return Agent(f"n{number}", f"127.0.0.{number}", *flags, settings=settings).start()


def rcode(agent):
    return agent.lookup("consul.service.consul").status.partition(",")[0]


def start_monitored_cluster():
    """Starts three servers and a client agent, and scrapes them as docs/operating.md says. Returns the servers."""
    role = "-server", "-bootstrap-expect=3"
    first = start_agent(1, *role)
    # The time series for an RCODE exists only after the first response with that RCODE.
    becomes("SERVFAIL", lambda: rcode(first))
    servers = [first, start_agent(2, *role), start_agent(3, *role)]
    run("herald", "tls", "ca", "create")
    run("herald", "tls", "cert", "create", "-client")
    certificate = '-hcl=cert_file = "dc1-client-consul-0.pem", key_file = "dc1-client-consul-0-key.pem"'
    client = start_agent(9, certificate, '-hcl=ca_file = "consul-agent-ca.pem"')
    becomes("NOERROR", lambda: rcode(client))
    for agent in first, client:
        run("promtool", "check", "metrics", input=agent.get("agent/metrics?format=prometheus"))

    run("promtool", "check", "rules", MONITORING / "herald.rules.yml")
    shutil.copy(MONITORING / "herald.rules.yml", WORK)
    scrape = re.search(r"## Monitoring\n.*?```yaml\n(.*?)```", (ROOT / "docs/operating.md").read_text(), re.S)[1]
    Path("prometheus.yml").write_text("global: {scrape_interval: 1s}\n" + scrape)
    start("prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data")
    eventually("three scrapes of each agent", lambda: len(query("sum_over_time(up[1m]) >= 3")) == 4)
    return servers


# This test takes longest, so it starts first.
@needs("prometheus")
def test_dashboard_has_data_and_alerts_fire_only_on_faults():
    servers = start_monitored_cluster()
    alerts = alert_expressions()

    def expect_alert(name):
        eventually(f"{name} fires", lambda: query(alerts[name]))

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
    run("herald", "tls", "cert", "create", "-client", "-days=13")
    shutil.copy("dc1-client-consul-1.pem", "dc1-client-consul-0.pem")
    expect_alert("HeraldCertificateRenewalFailed")
    shutil.copy("dc1-client-consul-1-key.pem", "dc1-client-consul-0-key.pem")
    expect_alert("HeraldCertificateExpiring")

    Path("short").mkdir()
    run("herald", "tls", "ca", "create", "-days=29", cwd="short")
    shutil.copy("short/consul-agent-ca.pem", WORK)
    expect_alert("HeraldCaExpiring")

    # Kill only the followers, so that HeraldNoLeader fires only if the leader steps down.
    address = servers[0].get("status/leader").split(":")[0]
    [leader] = [server for server in servers if server.address == address]
    for server in servers:
        if server is not leader:
            server.kill()
    for name in "HeraldNoLeader", "HeraldAgentDown", "HeraldMemberFailed", "HeraldBackupOverdue":
        expect_alert(name)
    eventually("HeraldDnsStale fires", lambda: rcode(leader) and query(alerts["HeraldDnsStale"]))


def test_every_alert_is_tested_and_documented():
    tests = Path(__file__).read_text() + Path(__file__).with_name("test_alerts.py").read_text()
    page = (ROOT / "docs/production.md").read_text()
    names = re.findall(r"alert: (\w+)", (MONITORING / "herald.rules.yml").read_text())
    assert names
    assert [name for name in names if f'"{name}"' not in tests or f"`{name}`" not in page] == []


@needs("bind9-dnsutils", "curl", "openssl")
@pytest.mark.parametrize("page", [page for page in PAGES if pages.blocks(page, __file__)], ids=lambda page: page.name)
def test_commands_of_the_page_do_what_it_shows(page):
    # The machine has two private addresses, like a Docker host, and no route to other machines.
    ip("""link add docker0 type veth peer name eth0
        address add 10.0.0.1/32 dev eth0
        link set eth0 up
        address add 172.17.0.1/32 dev docker0
        link set docker0 up""")
    shell = pages.Shell(timeout=60, env={"PATH": os.environ["PATH"], "HOME": str(WORK), "TMPDIR": str(WORK)})
    for block in pages.blocks(page, __file__):
        shell.run(block, errors=page.name in PAGES_WITH_ERRORS)


def names_a_test(marker):
    if not marker.startswith("run by "):
        return False
    path = ROOT / marker.removeprefix("run by ")
    return path.is_file() and (path.match("tests/e2e/test_*.py") or os.access(path, os.X_OK))


def test_every_shell_block_names_its_test_or_says_why_it_has_none():
    faults = []
    for page in PAGES:
        if re.search(r"^ +```(console|sh)$|^ *```(bash|shell)$", page.read_text(), re.M):
            faults.append(f"{page.name}: a shell block must be `console` or `sh`, and not indented")
        for block in pages.all_blocks(page):
            if not names_a_test(block.marker) and not re.match(r"not run: \S", block.marker):
                faults.append(f"{block.place}: needs <!-- run by PROGRAM --> or <!-- not run: REASON -->")
    assert not faults, "\n".join(faults)


def prose(page):
    return re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.M | re.S)


def anchors(page):
    """Returns the anchors that GitHub generates from a page's headings."""
    found = set()
    for heading in re.findall(r"^#+ (.*)", prose(page), re.M):
        slug = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        anchor = slug
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{slug}-{repeats}"
        found.add(anchor)
    return found


def test_every_link_has_a_target():
    faults = []
    for page in sorted({*PAGES, *ROOT.glob("*.md")}):
        without_code = re.sub(r"`[^`]*`", "", prose(page))
        for link in re.findall(r"\]\(([^)\s]+)\)", without_code):
            if urlsplit(link).scheme:
                continue
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                faults.append(f"{page.relative_to(ROOT)}: {link} leads nowhere")
    assert not faults, "\n".join(dict.fromkeys(faults))


def test_index_lists_every_page():
    index = (ROOT / "docs/README.md").read_text()
    assert [page.name for page in PAGES if page.name != "README.md" and f"]({page.name})" not in index] == []
