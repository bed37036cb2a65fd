"""Runs Debian's BIND, Knot, NSD and PowerDNS as secondaries of three herald servers.

Each name server has Debian's configuration, the output of `herald forward-config -secondary`, and a machine of its own.
"""

import base64
import os
import re
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from statistics import median

import pytest

from support import WORK, becomes, dns, eventually, needs, processes, run
from support.wan import Datacenter, Network

pytestmark = needs("bind9", "bind9-dnsutils", "knot", "nsd", "pdns-server", "pdns-backend-sqlite3", "sqlite3")

SECRET = base64.b64encode(os.urandom(32)).decode()
CHANGES = 10
# Seconds between changes; longer than the NOTIFY interval. PowerDNS polls once a second, and ten changes
# at this spacing each fall in a different tenth of its polling cycle.
STEP = 1.7


def hide(directory, owner=None, keep=False):
    """Mounts a temporary directory over the host's `directory`. With `keep`, copies the original contents into it."""
    own = tempfile.mkdtemp(dir=WORK)
    os.chmod(own, 0o755)
    if keep:
        run("cp", "-aT", directory, own)
    if owner:
        run("chown", f"{owner}:", own)
    Path(directory).mkdir(exist_ok=True)
    run("mount", "--bind", own, directory)


def append(file, text):
    with open(file, "a") as opened:
        print(text, file=opened)


def hints(snippet):
    """Returns the snippet's indented comment lines, which tell the operator what to add or run."""
    return re.findall(r"^#   (.*)", snippet, re.M)


def set_up_bind(snippet):
    hide("/var/cache/bind", "bind")
    hide("/run/named", "bind")
    append("/etc/bind/named.conf.local", 'include "/etc/bind/herald.conf";')
    options = Path("/etc/bind/named.conf.options")
    options.write_text(options.read_text().replace("options {", "options {" + "".join(hints(snippet))))


def set_up_knot(_):
    hide("/var/lib/knot", "knot")
    hide("/run/knot", "knot")
    append("/etc/knot/knot.conf", "log:\n  - target: stdout\n    any: info")
    append("/etc/knot/knot.conf", "server:\n    listen: 0.0.0.0@53\ninclude: /etc/knot/herald.conf")


def set_up_nsd(_):
    hide("/var/lib/nsd", "nsd")
    hide("/run/nsd", "nsd")
    append("/etc/nsd/nsd.conf", "server:\n    log-only-syslog: no")


def set_up_powerdns(snippet):
    hide("/var/lib/powerdns")
    database = "/var/lib/powerdns/pdns.sqlite3"
    run("sqlite3", database, ".read /usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")
    append("/etc/powerdns/pdns.d/sqlite.conf", f"launch+=gsqlite3\ngsqlite3-database={database}")
    for command in hints(snippet):
        run(*command.split())


SET_UP = {"bind": set_up_bind, "knot": set_up_knot, "nsd": set_up_nsd, "powerdns": set_up_powerdns}
COMMANDS = {
    "bind": "named -g -u bind",
    "knot": "knotd",
    "nsd": "nsd -d -V 2",
    "powerdns": "pdns_server --socket-dir=/run --loglevel=5",
}


def with_descendants(pid):
    children = [other for other in processes.all_pids() if processes.stat_fields(other)[1:2] == [str(pid)]]
    return [pid, *(found for child in children for found in with_descendants(child))]


def has_ended(pid):
    return processes.stat_fields(pid)[:1] in ([], ["Z"])


class Secondary:
    dns_port = 53

    def __init__(self, name):
        self.name = name
        self.network = Network().route_directly()
        self.address = self.network.add_address(1)

    def set_up(self, snippet):
        hide(f"/etc/{self.name}", keep=True)
        Path(re.search(r"Save as (\S+\.conf)", snippet)[1]).write_text(snippet + "\n")
        SET_UP[self.name](snippet)

    def start(self):
        # With a shell as PID 1, all its children exit with it, and their CPU time is counted.
        command = "unshare", "--pid", "--fork", "--kill-child", "sh", "-c", f"{COMMANDS[self.name]}; exit"
        self.process = processes.start(self.name, *self.network.inside, *command)

    def kill(self):
        pids = with_descendants(self.process.pid)
        processes.kill(self.process)
        eventually(f"{self.name} ends", lambda: all(map(has_ended, pids)))
        Path(f"/run/{self.name}/{self.name}.pid").unlink(missing_ok=True)

    def lookup(self, *question, **options):
        """Retries once after a reset (RFC 7766 §6.2.4), which a secondary can send while it loads a new zone."""
        server = self.address, self.dns_port
        try:
            return dns.lookup(server, *question, **options)
        except ConnectionResetError:
            print(f"{self.name} reset a connection")
            return dns.lookup(server, *question, **options)

    def cpu_seconds(self):
        return sum(processes.cpu_seconds(pid, with_children=True) for pid in with_descendants(self.process.pid))


def values(server, name, kind="A"):
    """Returns all values that an agent or a secondary has for a name."""
    return sorted(value.lower() for value in server.lookup(name, kind, tcp=True, seconds=5).values)


def soa(server):
    """Returns the serial and the timers of the zone."""
    return tuple(run("dig", "+short", f"@{server.address}", "-p", server.dns_port, "consul", "SOA").split()[2:])


class Site:
    """Three servers and their four secondaries. With `is_signed`, transfers need a TSIG key."""

    def __init__(self, is_signed=True):
        print(run("dpkg-query", "-W", "-f", "${Package} ${Version}; ", "bind9", "knot", "nsd", "pdns-server"))
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.numbers = count()
        self.secondaries = [Secondary(name) for name in COMMANDS]
        transfer = {"notify": [secondary.address for secondary in self.secondaries]}
        flags = []
        if is_signed:
            transfer |= {"key_name": "herald", "key_secret": SECRET}
            Path("secret").write_text(SECRET + "\n")
            flags = ["-key-file", "secret"]
        self.cluster = Datacenter("dc1").route_directly()
        self.cluster.start(servers=3, dns_config={"transfer": transfer})
        eventually("the cluster is whole", self.cluster.is_whole)
        self.servers = self.cluster.servers
        for secondary in self.secondaries:
            secondary.set_up(self.servers[0].command("forward-config", "-secondary", secondary.name, *flags))
            secondary.start()

    def running(self):
        return [server for server in self.servers if server.is_running()]

    def register(self, name, address, status="passing", node="host", **fields):
        service = {"ID": f"{name}-{address}", "Service": name, "Address": address, "Port": 80, **fields}
        check = {"CheckID": service["ID"], "Name": "check", "ServiceID": service["ID"], "Status": status}
        entry = {"Node": node, "Address": "10.200.0.1", "Service": service, "Check": check}
        eventually("the registration is taken", lambda: self.running()[0].put("catalog/register", entry))

    def expect_answer(self, name, expected):
        for secondary in self.secondaries:
            eventually(f"{secondary.name} answers {name}", lambda: values(secondary, name) == expected, 30)

    def settle(self):
        """Waits until all four secondaries have the same SOA serial as the herald servers."""
        becomes(1, lambda: len({soa(server) for server in self.running() + self.secondaries}))

    def measure_delays(self, title, changes=CHANGES, before=lambda: None):
        """Fails instances one by one. Prints and returns the median seconds that each secondary lags behind herald."""
        service = f"web{next(self.numbers)}"
        name = f"{service}.service.consul"
        addresses = [f"10.201.0.{host}" for host in range(10, 11 + CHANGES)]
        for address in addresses:
            self.register(service, address)
        self.expect_answer(name, addresses)
        self.settle()
        before()
        began = time.monotonic()

        def dropped_at(server, address):
            while True:
                found = server.lookup(name, seconds=5).values
                if found and address not in found:
                    return time.monotonic()
                assert time.monotonic() < began + 300, f"{server.name} still answers {address}"
                time.sleep(0.005)

        delays = {secondary.name: [] for secondary in self.secondaries}
        with ThreadPoolExecutor(1 + len(self.secondaries)) as pool:
            for step, address in enumerate(addresses[:changes], 1):
                time.sleep(max(0, began + step * STEP - time.monotonic()))
                at_herald = pool.submit(dropped_at, self.running()[0], address)
                at_secondaries = [pool.submit(dropped_at, secondary, address) for secondary in self.secondaries]
                self.register(service, address, "critical")
                for own, dropped in zip(delays.values(), at_secondaries):
                    own.append(max(0, dropped.result() - at_herald.result()))
        cells = [f"{kind} {median(own):.2f} s (at most {max(own):.2f})" for kind, own in delays.items()]
        print(f"{title:28}", *cells, sep="  ")
        return {kind: median(own) for kind, own in delays.items()}


def register_unusual_names(site):
    """Returns questions that every secondary must answer as herald does."""
    site.register("My_App", "10.202.0.1", Tags=["V1", "1.2.3", "*", "urlprefix-/a b", "rule=Host(`a.example`)"])
    site.register("My_App", "fd00::1", Tags=["v1"])
    site.register("My_App", "10.202.0.2", "critical", Tags=["v1"])
    site.register("db", "DB.example")
    site.register("mixed", "db.example")
    site.register("mixed", "", node="Rack 1.host")
    for host in range(150):
        site.register("many", f"10.203.0.{host}")
    hosts = "my_app.service", "v1.my_app.service.dc1", "1.2.3.my_app.service", "mixed.service", "host.node", "ns"
    services = "my_app.service", "_my_app._tcp.service", "_my_app._v1.dc1", "_db._tcp.service", "mixed.service"
    questions = [(f"{name}.consul", kind) for name in (*hosts, "0aca0001.addr.dc1") for kind in ("A", "AAAA")]
    questions += [(f"{name}.consul", "SRV") for name in services]
    return [*questions, ("db.service.consul", "CNAME")]


def assert_same_answers(site, expected):
    for secondary in site.secondaries:
        assert {question: values(secondary, *question) for question in expected} == expected, secondary.name
        assert len(values(secondary, "many.service.consul")) == 100
        assert len(values(secondary, "_mongodb._tcp.my_app.service.consul", "SRV")) == 2
        assert secondary.lookup("other.my_app.service.consul").status == "NXDOMAIN"


@pytest.mark.measurement
def test_secondaries_match_herald_promptly_also_after_servers_are_killed():
    site = Site()
    first = site.servers[0]
    questions = register_unusual_names(site)
    site.settle()
    expected = {question: values(first, *question) for question in questions}
    assert_same_answers(site, expected)
    usual = site.measure_delays("three servers")
    assert max(usual.values()) <= 1

    # BIND queries s1 first. Kill s1 and a server of the other role, to cover both leader and follower.
    leader = site.cluster.leader()
    for server in first, site.servers[1] if leader is first else leader:
        role = "the leader" if server is site.cluster.leader() else "a follower"
        server.kill()
        for kind, delay in site.measure_delays(f"{server.name} killed, {role}").items():
            assert round(delay - usual[kind], 1) <= 0.5, kind
        server.start()
        eventually("the cluster is whole", site.cluster.is_whole)

    # Without any herald server, restarted secondaries answer from their own files.
    site.settle()
    serial = soa(first)[0]
    eventually("NSD has written its file", lambda: serial in Path("/var/lib/nsd/consul.zone").read_text())
    for server in *site.servers, *site.secondaries:
        server.kill()
    for secondary in site.secondaries:
        secondary.start()
    site.expect_answer("host.node.consul", ["10.200.0.1"])
    assert_same_answers(site, expected)


def test_secondaries_follow_a_restored_cluster_and_a_new_one():
    def restart(change_data):
        """Returns the time of the start."""
        for server in site.servers:
            server.kill()
        for server in site.servers:
            change_data(server.data)
            server.start()
        return time.monotonic()

    def back_up(data):
        run("cp", "-a", data, f"{data}.backup")

    def restore(data):
        shutil.rmtree(data)
        os.rename(f"{data}.backup", data)

    def race_ahead(name):
        """Raises the serial above the current time, so that the clock alone cannot make a new serial larger."""
        for port in range(1, 601):
            site.register(name, "10.204.0.2", Port=port)
        site.expect_answer(f"{name}.service.consul", ["10.204.0.2"])
        site.settle()

    site = Site(is_signed=False)
    site.register("early", "10.204.0.1")
    restart(back_up)
    race_ahead("late")
    began = restart(restore)
    site.expect_answer("late.service.consul", [])
    site.expect_answer("early.service.consul", ["10.204.0.1"])
    print(f"a restored cluster is followed {time.monotonic() - began:.1f} s after its start")
    race_ahead("later")
    began = restart(shutil.rmtree)
    site.register("new", "10.204.0.3")
    site.expect_answer("new.service.consul", ["10.204.0.3"])
    site.expect_answer("early.service.consul", [])
    print(f"a new cluster is followed {time.monotonic() - began:.1f} s after its start")


def test_secondaries_follow_while_the_machine_of_the_first_server_is_down():
    """The delays are printed, but have no limit."""

    def switch_off():
        site.servers[0].kill()
        run("ip", "route", "add", "blackhole", site.servers[0].address)

    site = Site()
    site.measure_delays("the machine of s1 is down", changes=3, before=switch_off)


@pytest.mark.measurement
def test_zone_of_20_000_names_is_followed_at_the_printed_cost():
    site = Site()
    primary = site.servers[0]
    for number in range(2_200):
        site.register(f"service-{number}", f"10.205.{number // 250}.{number % 250}", node=f"host-{number % 100}")
    site.settle()
    dig = *site.secondaries[0].network.inside, "dig", "-y", f"hmac-sha256:herald:{SECRET}", f"@{primary.address}"
    before = primary.cpu_seconds()
    transfers = [run(*dig, "-p8600", "+noall", "+answer", "consul", "AXFR") for _ in range(10)]
    spent_ms = (primary.cpu_seconds() - before) * 1000 / len(transfers)
    records = transfers[-1].splitlines()
    names = {record.split()[0] for record in records}
    print(f"{len(names)} names, {len(records)} records; one AXFR takes {spent_ms:.0f} ms of a server's CPU")

    servers = site.servers + site.secondaries
    changes = 20

    def milliseconds_per_step(change):
        before = [server.cpu_seconds() for server in servers]
        for number in range(changes):
            change(number)
            time.sleep(STEP)
        return [(server.cpu_seconds() - seconds) * 1000 / changes for server, seconds in zip(servers, before)]

    idle = milliseconds_per_step(lambda _: None)
    busy = milliseconds_per_step(lambda number: site.register("service-0", f"10.206.0.{number}"))
    site.settle()
    costs = [f"{server.name} {more - less:.1f}" for server, more, less in zip(servers, busy, idle)]
    print("milliseconds of CPU for one change, above idle:", ", ".join(costs))
