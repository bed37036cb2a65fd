#!/usr/bin/env python3
"""Runs Debian's BIND, Knot, NSD and PowerDNS as secondaries of three herald servers. Takes seven minutes.

Usage: secondaries [PART…]

  follow    all four match herald's answers promptly, also after one server or all servers are killed
  restored  they follow a cluster that was restored from a backup, and a new one; this part has no TSIG key
  down      the delays while the machine of the first server is down; results never fail the run
  cost      the CPU time for one change in a zone of 20,000 names; results never fail the run

Each name server has Debian's configuration, the output of `herald forward-config -secondary`, and a machine of its own.
"""

import os
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from statistics import median

from machines import scratch
from support import HERALD, chosen_parts, eventually, install, isolate, run
from wan import Agent, Datacenter

PACKAGES = "bind9", "bind9-dnsutils", "knot", "nsd", "pdns-server", "pdns-backend-sqlite3", "sqlite3", "iproute2"
SECRET = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
CHANGES = 10
# Seconds between changes; longer than the NOTIFY interval. PowerDNS polls once a second, and ten changes
# at this spacing each fall in a different tenth of its polling cycle.
STEP = 1.7


def hide(directory, owner=None, keep=False):
    """Mounts a temporary directory over the host's `directory`. With `keep`, copies the original contents into it."""
    own = work / f"directory-{next(numbers)}"
    own.mkdir()
    if keep:
        run("cp", "-aT", originals / Path(directory).name, own)
    if owner:
        run("chown", f"{owner}:", own)
    Path(directory).mkdir(exist_ok=True)
    run("mount", "--bind", own, directory)


def append(file, text):
    with open(file, "a") as opened:
        print(text, file=opened)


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


def hints(snippet):
    """Returns the snippet's indented comment lines, which tell the operator what to add or run."""
    return re.findall(r"^#   (.*)", snippet, re.M)


KINDS = {
    "bind": (set_up_bind, "named -g -u bind"),
    "knot": (set_up_knot, "knotd"),
    "nsd": (set_up_nsd, "nsd -d -V 2"),
    "powerdns": (set_up_powerdns, "pdns_server --socket-dir=/run --loglevel=5"),
}


class NameServer:
    dns_port = 53

    def __init__(self, name):
        self.name, self.machine = name, Datacenter(work, name).route_directly()
        self.address, self.log = f"10.{self.machine.number}.0.1", work / f"{self.machine.number}-{name}.log"
        run(*self.machine.inside, "ip", "address", "add", f"{self.address}/24", "dev", "lan")

    def set_up(self, snippet):
        hide(f"/etc/{self.name}", keep=True)
        Path(re.search(r"Save as (\S+\.conf)", snippet)[1]).write_text(snippet + "\n")
        KINDS[self.name][0](snippet)

    def start(self):
        # With a shell as PID 1, all its children exit with it, and their CPU time is counted.
        own = "unshare", "--pid", "--fork", "--kill-child", "sh", "-c", f"{KINDS[self.name][1]}; exit"
        with open(self.log, "a") as log:
            self.process = subprocess.Popen([*self.machine.inside, *own], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self):
        processes = tree(self.process.pid)
        self.process.kill()
        self.process.wait()
        eventually(f"{self.name} ends", lambda: all(stat(pid)[:1] in ([], ["Z"]) for pid in processes))
        for pid_file in "/run/knot/knot.pid", "/run/nsd/nsd.pid":
            if self.name in pid_file:
                Path(pid_file).unlink(missing_ok=True)

    def lookup(self, *question, **options):
        """Retries once after a reset (RFC 7766 §6.2.4), which a secondary can send while it loads a new zone."""
        try:
            return Agent.lookup(self, *question, **options)
        except ConnectionResetError:
            print(f"{self.name} reset a connection")
            return Agent.lookup(self, *question, **options)

    def values(self, name, kind="A"):
        return sorted(value.lower() for value in self.lookup(name, kind, tcp=True, seconds=5).values)

    def cpu_seconds(self):
        return sum(int(ticks) for pid in tree(self.process.pid) for ticks in stat(pid)[11:15]) / os.sysconf("SC_CLK_TCK")


def stat(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []


def tree(pid):
    children = [int(entry.name) for entry in Path("/proc").glob("[0-9]*") if stat(entry.name)[1:2] == [str(pid)]]
    return [pid, *(found for child in children for found in tree(child))]


class Site:
    """Three servers and their four secondaries."""

    def __init__(self, signed=True):
        self.secondaries = [NameServer(name) for name in KINDS]
        notify = ", ".join(f'"{secondary.address}"' for secondary in self.secondaries)
        key = f'key_name = "herald"\nkey_secret = "{SECRET}"' * signed
        self.cluster = Datacenter(work, "dc1").route_directly()
        self.cluster.start(HERALD, f"-hcl=dns_config {{ transfer {{\nnotify = [{notify}]\n{key}\n}} }}", servers=3)
        eventually("the cluster is whole", self.cluster.is_whole)
        self.servers = self.cluster.servers
        (work / "secret").write_text(SECRET + "\n")
        for secondary in self.secondaries:
            flags = ["-key-file", work / "secret"] * signed
            secondary.set_up(self.servers[0].command("forward-config", "-secondary", secondary.name, *flags))
            secondary.start()

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        for program in *self.servers, *self.secondaries:
            program.kill()
            if failure:
                print(f"--- {program.name}", *program.log.read_text().splitlines()[-12:], sep="\n")

    def living(self):
        return [server for server in self.servers if server.process.poll() is None]

    def register(self, name, address, status="passing", node="host", **service):
        service = {"ID": f"{name}-{address}", "Service": name, "Address": address, "Port": 80, **service}
        check = {"CheckID": service["ID"], "Name": "check", "ServiceID": service["ID"], "Status": status}
        entry = {"Node": node, "Address": "10.200.0.1", "Service": service, "Check": check}
        eventually("the registration is taken", lambda: self.living()[0].put("catalog/register", entry))

    def await_answer(self, name, expected, kind="A"):
        for secondary in self.secondaries:
            eventually(f"{secondary.name} answers {name}", lambda: secondary.values(name, kind) == expected, 30)

    def settle(self):
        """Waits until all four secondaries have the same SOA serial as the herald servers."""
        serial = lambda it: run("dig", "+short", f"@{it.address}", "-p", it.dns_port, "consul", "SOA").split()[2:]
        eventually("one SOA everywhere", lambda: len({tuple(serial(it)) for it in self.living() + self.secondaries}) == 1)

    def delays(self, changes=CHANGES, before=lambda: None):
        """Fails instances one by one. Returns how many seconds each secondary lagged behind herald."""
        name, addresses = f"web{next(numbers)}", [f"10.201.0.{host}" for host in range(10, 11 + CHANGES)]
        for address in addresses:
            self.register(name, address)
        self.await_answer(f"{name}.service.consul", addresses)
        self.settle()
        before()
        watched, delays, began = [self.living()[0], *self.secondaries], [], time.monotonic()

        def dropped_at(program, address):
            while address in (values := program.lookup(f"{name}.service.consul", seconds=5).values) or not values:
                assert time.monotonic() < began + 300, f"{program.name} still answers {address}"
                time.sleep(0.005)
            return time.monotonic()

        with ThreadPoolExecutor(len(watched)) as pool:
            for step, address in enumerate(addresses[:changes], 1):
                time.sleep(max(0, began + step * STEP - time.monotonic()))
                times = [pool.submit(dropped_at, program, address) for program in watched]
                self.register(name, address, "critical")
                delays.append([max(0, at.result() - times[0].result()) for at in times[1:]])
        return dict(zip(KINDS, zip(*delays)))


def show(title, delays):
    print(f"{title:36}", *(f"{name} {median(all):.2f} ({max(all):.2f})" for name, all in delays.items()), sep="  ")
    return {name: median(all) for name, all in delays.items()}


def fill(site):
    """Registers unusual names. Returns queries that every secondary must answer as herald does."""
    site.register("My_App", "10.202.0.1", Tags=["V1", "1.2.3", "*", "urlprefix-/a b", "rule=Host(`a.example`)"])
    site.register("My_App", "fd00::1", Tags=["v1"])
    site.register("My_App", "10.202.0.2", "critical", Tags=["v1"])
    site.register("db", "DB.example")
    site.register("mixed", "db.example")
    site.register("mixed", "", node="Rack 1.host")
    for host in range(150):
        site.register("many", f"10.203.0.{host}")
    names = "my_app.service", "v1.my_app.service.dc1", "1.2.3.my_app.service", "mixed.service", "host.node", "ns"
    questions = [(f"{name}.consul", kind) for name in (*names, "0aca0001.addr.dc1") for kind in ("A", "AAAA")]
    names = "my_app.service", "_my_app._tcp.service", "_my_app._v1.dc1", "_db._tcp.service", "mixed.service"
    return questions + [(f"{name}.consul", "SRV") for name in names] + [("db.service.consul", "CNAME")]


def compare(site, expected):
    for secondary in site.secondaries:
        for question, values in expected.items():
            assert (found := secondary.values(*question)) == values, f"{secondary.name}, {question}: {found}, not {values}"
        assert len(secondary.values("many.service.consul")) == 100
        assert len(secondary.values("_mongodb._tcp.my_app.service.consul", "SRV")) == 2
        assert secondary.lookup("other.my_app.service.consul").status == "NXDOMAIN"


def follow():
    with Site() as site:
        questions = fill(site)
        site.settle()
        expected = {question: NameServer.values(site.servers[0], *question) for question in questions}
        compare(site, expected)
        print(f"all four answer {len(questions)} questions as herald does; seconds behind it, median (longest):")
        usual = show("three servers", site.delays())
        assert max(usual.values()) <= 1, "the bar is 1 s"
        # BIND queries s1 first. Kill s1 and a server of the other role, to cover both leader and follower.
        leader = site.cluster.leader()
        for server in site.servers[0], site.servers[1] if leader is site.servers[0] else leader:
            was_leader = server is site.cluster.leader()
            server.kill()
            delays = show(f"{server.name} killed, {'the leader' if was_leader else 'a follower'}", site.delays())
            assert all(round(delays[name] - usual[name], 1) <= 0.5 for name in KINDS), "the bar is 0.5 s more"
            server.start()
            eventually("the cluster is whole", site.cluster.is_whole)
        site.settle()
        serial = run("dig", "+short", f"@{site.servers[0].address}", "-p8600", "consul", "SOA").split()[2]
        eventually("NSD has written its file", lambda: serial in Path("/var/lib/nsd/consul.zone").read_text())
        for program in *site.servers, *site.secondaries:
            program.kill()
        for secondary in site.secondaries:
            secondary.start()
        site.await_answer("host.node.consul", ["10.200.0.1"])
        compare(site, expected)
        print("all servers killed, and the four killed and restarted: they answer as before")


def restored():
    def restart(site, change):
        for server in site.servers:
            server.kill()
        for server in site.servers:
            change(server.log.with_suffix(""))
            server.start()
        return time.monotonic()

    def race_ahead(site, name):
        """Raises the serial above the current time, so that the clock alone cannot make a new serial larger."""
        for port in range(1, 601):
            site.register(name, "10.204.0.2", Port=port)
        site.await_answer(f"{name}.service.consul", ["10.204.0.2"])
        site.settle()

    with Site(signed=False) as site:
        site.register("early", "10.204.0.1")
        restart(site, lambda directory: run("cp", "-a", directory, f"{directory}.backup"))
        race_ahead(site, "late")
        began = restart(site, lambda directory: run("sh", "-c", 'rm -r "$0" && mv "$0.backup" "$0"', directory))
        site.await_answer("late.service.consul", [])
        site.await_answer("early.service.consul", ["10.204.0.1"])
        print(f"a restored cluster is followed {time.monotonic() - began:.1f} s after its start")
        race_ahead(site, "later")
        began = restart(site, lambda directory: run("rm", "-r", directory))
        site.register("new", "10.204.0.3")
        site.await_answer("new.service.consul", ["10.204.0.3"])
        site.await_answer("early.service.consul", [])
        print(f"a new cluster is followed {time.monotonic() - began:.1f} s after its start")


def down():
    def switch_off(server):
        server.kill()
        run("ip", "route", "add", "blackhole", server.address)

    with Site() as site:
        show("the machine of s1 is down", site.delays(3, lambda: switch_off(site.servers[0])))


def cost():
    with Site() as site:
        for number in range(2_200):
            site.register(f"service-{number}", f"10.205.{number // 250}.{number % 250}", node=f"host-{number % 100}")
        site.settle()
        key = f"hmac-sha256:herald:{SECRET}"
        dig = *site.secondaries[0].machine.inside, "dig", "-y", key, f"@{site.servers[0].address}", "-p8600"
        before, began = site.servers[0].cpu_seconds(), time.monotonic()
        for _ in range(10):
            zone = run(*dig, "+noall", "+answer", "consul", "AXFR").splitlines()
        spent, names = (site.servers[0].cpu_seconds() - before) * 100, len({line.split()[0] for line in zone})
        print(f"{names} names, {len(zone)} records; one AXFR takes {spent:.0f} ms of a server's CPU")
        programs, changes = site.servers + site.secondaries, 20

        def measure(change):
            before = [program.cpu_seconds() for program in programs]
            for number in range(changes):
                change(number)
                time.sleep(STEP)
            return [(program.cpu_seconds() - seconds) * 1000 / changes for program, seconds in zip(programs, before)]

        idle = measure(lambda _: None)
        busy = measure(lambda number: site.register("service-0", f"10.206.0.{number}"))
        site.settle()
        figures = (f"{program.name} {more - less:.1f}" for program, more, less in zip(programs, busy, idle))
        print("milliseconds of CPU for one change, above idle:", ", ".join(figures))


PARTS = {part.__name__: part for part in (follow, restored, down, cost)}

parts, numbers = chosen_parts(PARTS, __doc__) or PARTS, count()
isolate(before=lambda: install(*PACKAGES))
work = scratch()
originals = work / "originals"
originals.mkdir()
run("cp", "-a", *(f"/etc/{name}" for name in KINDS), originals)
Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
versions = run("dpkg-query", "-W", "-f", "${Package} ${Version}, ", "bind9", "knot", "nsd", "pdns-server")
print(versions.rstrip(","))
for name in parts:
    started = time.monotonic()
    PARTS[name]()
    print(f"{name}: passed after {time.monotonic() - started:.0f} s\n")
