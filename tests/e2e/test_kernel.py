#!/usr/bin/env python3
"""Tests the answers from the kernel (docs/kernel.md). herald must have the Cargo feature `kernel`.

usage: tests/e2e/kernel [PART…]

  equal       random queries and changes, beside an agent without the kernel's answers
  clients     dig, Unbound and glibc
  agent       a client agent
  routing     a service's own TTL, a tail, and a zone-aware name
  ends        a reload, a frozen agent and a killed one
  privileges  with no capabilities, and with only the documented ones
  verifier    Debian's kernel, in QEMU, accepts the program

HERALD_SEED repeats a run of `equal`.
"""

import contextlib
import ctypes
import itertools
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

from machines import scratch
from support import HERALD, ROOT, becomes, chosen_parts, eventually, install, isolate, run

sys.path.append(str(ROOT / "target/peers/dnspython"))
import dns.edns
import dns.message
import dns.query

# The agents' ends of three veth pairs, and which ends leave checksums to the device. A receiver that does not
# verifies them.
LINKS = {"v1": ("on", "on"), "v2": ("off", "on"), "v3": ("off", "off")}
DEBIAN_KERNEL = ROOT / "target/peers/vmlinuz"
ON, OFF = 53, 8600
NAMES = ["web.service", "a.web.service", "_web._tcp.service", "db.service.dc1", "n1.node", "n2.node.dc1", "no.service"]


def connect_client_namespace():
    run("ip", "netns", "add", "client")
    for number, (link, offloads) in enumerate(LINKS.items(), 1):
        run("ip", "link", "add", link, "type", "veth", "peer", "name", link, "netns", "client")
        for host, (prefix, offload) in enumerate(zip([[], ["ip", "netns", "exec", "client"]], offloads), 1):
            run(*prefix, "ip", "address", "add", f"10.9.{number}.{host}/24", "dev", link)
            run(*prefix, "ip", "address", "add", f"fd09:{number}::{host}/64", "dev", link, "nodad")
            run(*prefix, "ethtool", "-K", link, "tx", offload, "rx", offload)
            run(*prefix, "ip", "link", "set", link, "up")


@contextlib.contextmanager
def client_namespace():
    enter = lambda file: ctypes.CDLL(None).setns(file.fileno(), 0)
    with open("/proc/self/ns/net") as own, open("/run/netns/client") as client:
        assert enter(client) == 0
        yield
        assert enter(own) == 0


class Agent:
    """An agent at 127.0.0.`number` that answers DNS on all addresses. The kernel answers for it on port `ON`."""

    def __init__(self, number, port, *flags, wrapper=(), **dns_config):
        self.ip, self.port, self.config, self.log = f"127.0.0.{number}", port, work / f"{number}.json", work / f"{number}.log"
        self.configure(**dns_config)
        flags = *(flags or ["-dev", "-node=s1"]), f"-bind={self.ip}", f"-client={self.ip}", f"-config-file={self.config}"
        self.process = subprocess.Popen([*wrapper, HERALD, "agent", *flags], stdout=self.log.open("w"), stderr=subprocess.STDOUT)
        eventually("there is a leader", lambda: json.loads(self.http("GET", "status/leader")))

    def configure(self, **dns_config):
        # An interface that is listed twice counts once.
        dns_config["kernel_interfaces"] = ["lo", "lo", *LINKS] if self.port == ON else []
        self.config.write_text(json.dumps({"addresses": {"dns": "::"}, "ports": {"dns": self.port}, "dns_config": dns_config}))

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        self.process.kill(), self.process.wait()
        if error:
            print(self.log.read_text()[-3000:])

    def http(self, method, path, body=None):
        request = urllib.request.Request(f"http://{self.ip}:8500/v1/{path}", body and json.dumps(body).encode(), method=method)
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30).read().decode()

    def register(self, node, address):
        self.http("PUT", "catalog/register", {"Node": node, "Address": address, "Service": {"Service": "web", "Port": 80}})

    def metric(self, name):
        lines = self.http("GET", "agent/metrics?format=prometheus").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"herald_{name}"))

    @contextlib.contextmanager
    def frozen(self):
        """While the agent is stopped, only the kernel can answer."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)
        yield
        self.process.send_signal(signal.SIGCONT)

    def until_kernel_answers(self, lookup):
        """Repeats `lookup` until it has succeeded while the agent was frozen, and returns that result."""

        def attempt():
            for _ in range(10):
                lookup()
            if self.metric("dns_kernel_questions"):
                with self.frozen(), contextlib.suppress(AssertionError, OSError):
                    return lookup()

        return eventually("the kernel answers", attempt)


def connect(ip, port, seconds=10):
    with contextlib.nullcontext() if ip in ("127.0.0.1", "::1") else client_namespace():
        client = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM)
    client.connect((ip, port)), client.settimeout(seconds)
    return client


def exchange(client, query):
    client.send(query)
    return client.recv(65535)


def web(seconds=0.3, ip="10.9.1.1"):
    """Returns the A records of `web` at port `ON` as (address, TTL), in their order."""
    with connect(ip, ON, seconds) as client:
        response = exchange(client, dns.message.make_query("web.service.consul", "A").to_wire())
    return [(str(it[0]), it.ttl) for it in dns.message.from_wire(response, one_rr_per_rrset=True).answer]


def content(response):
    """Returns everything in a response but the order of its records, and the serial in an SOA record."""
    message = dns.message.from_wire(response, one_rr_per_rrset=True)
    records = [sorted(str(it).split(" SOA ")[0] for it in section) for section in message.sections]
    return response[:12], records, message.edns, message.ednsflags, message.payload, [str(it) for it in message.options]


def random_query(name, kind, variant):
    """Returns a query with a random ID and spelling. `variant` selects its flags and options."""
    name = "".join(random.choice([it, it.upper()]) for it in name + ".consul")
    cookie, subnet = dns.edns.GenericOption(10, random.randbytes(8)), dns.edns.ECSOption("10.1.0.0", 16)
    options = [
        {},
        {"use_edns": 0, "payload": random.choice([512, 1232, 4096])},
        {"use_edns": 0, "want_dnssec": True, "options": [cookie], "flags": 0x30},
        {"use_edns": 0, "options": [subnet]},
    ]
    return dns.message.make_query(name, kind, **options[variant]).to_wire()


def random_change():
    pick = random.choice
    node, instance = pick(["n1", "n2", "n3"]), pick(["i1", "i2"])
    register = {"Node": node, "Address": pick(["10.0.0.1", "10.0.0.2", "fd00::3"]), "SkipNodeUpdate": random.random() < 0.6}
    service = {"ID": instance, "Service": pick(["web", "web", "db"]), "Tags": [pick("ab")], "Port": pick([80, 81])}
    check = {"CheckID": "c", "Name": "c", "Status": pick(["passing", "passing", "warning", "critical"])}
    return pick(
        [("register", {**register, "Service": {**service, "Address": pick(["", "", "10.0.1.1", "fd00::4", "n1.node.consul"])}})] * 4
        + [("register", {**register, "Check": check}), ("deregister", {"Node": node, "ServiceID": pick([instance, instance, ""])})]
    )


def equal():
    seed = int(os.environ.get("HERALD_SEED", random.getrandbits(32)))
    random.seed(seed)
    # Beyond this limit, two answers would hold different instances.
    with Agent(1, ON, udp_answer_limit=8) as on, Agent(2, OFF, udp_answer_limit=8) as off:
        addresses = ["127.0.0.1", "::1"] + [it for n in range(1, 4) for it in (f"10.9.{n}.1", f"fd09:{n}::1")]
        clients = [(connect(it, ON), connect(it, OFF)) for it in addresses]
        questions, sent = list(itertools.product(NAMES, ["A", "AAAA", "SRV"], range(4))), 0
        for step in range(60):
            path, body = random_change()
            # The agent with the kernel's answers comes last, so that the queries follow its change at once.
            for agent in off, on:
                agent.http("PUT", f"catalog/{path}", body)
            # Four rounds make a question frequent, and the table is renewed every 250 ms.
            until, rounds = time.monotonic() + 0.3, 0
            while time.monotonic() < until or rounds < 4:
                for question in random.sample(questions, len(questions)):
                    query, pair = random_query(*question), random.choice(clients)
                    actual, expected = (exchange(it, query) for it in pair)
                    assert actual == expected or content(actual) == content(expected), (
                        f"seed {seed}, step {step}, {question} at {pair[0].getpeername()}:\n{content(actual)}\n{content(expected)}"
                    )
                rounds, sent = rounds + 1, sent + len(questions)
        becomes(sent, lambda: on.metric("dns_queries_total"))
        answered = on.metric("dns_kernel_answers_total")
        assert answered > sent / 20, f"seed {seed}: the kernel answered only {answered} of {sent} queries"
        print(f"{sent} queries around 60 changes had equal answers; the kernel sent {answered:.0f}")
        on.register("n9", "10.0.0.9")
        for address in addresses:
            on.until_kernel_answers(lambda: web(ip=address))


def clients():
    with Agent(1, ON) as agent:
        expected = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
        for number, address in enumerate(expected):
            agent.register(f"n{number}", address)
        inside = "ip", "netns", "exec", "client"
        (work / "resolv.conf").write_text("nameserver 10.9.3.1\noptions timeout:1 attempts:1\n")
        run("mount", "--bind", work / "resolv.conf", "/etc/resolv.conf")
        (work / "unbound.conf").write_text(
            f'server:\n interface: 127.0.0.1@5353\n username: ""\n chroot: ""\n pidfile: ""\n use-caps-for-id: yes\n'
            f' module-config: "iterator"\n do-not-query-localhost: no\nforward-zone:\n name: consul\n forward-addr: 127.0.0.1@{ON}\n'
        )
        unbound = subprocess.Popen(["unbound", "-d", "-c", work / "unbound.conf"])
        dig = "dig", "+short", "+tries=1", "+time=1", "wEb.service.consul"
        lookups = {
            "dig over IPv4": [*inside, *dig, "@10.9.2.1"],
            "dig over IPv6": [*inside, *dig, "@fd09:3::1"],
            "Unbound": [*dig, "@127.0.0.1", "-p", "5353"],
            "glibc": [*inside, "getent", "ahosts", "web.service.consul"],
        }
        for client, command in lookups.items():
            lookup = lambda: sorted({line.split()[0] for line in run(*command).splitlines()})
            if client == "Unbound":
                # Unbound caches even an answer without a TTL for a moment, so another client makes its question frequent.
                same = dns.message.make_query("web.service.consul", "A", want_dnssec=True).to_wire()
                with connect("127.0.0.1", ON, 0.3) as other:
                    agent.until_kernel_answers(lambda: exchange(other, same))
                with agent.frozen():
                    assert lookup() == expected
            else:
                assert agent.until_kernel_answers(lookup) == expected
            print(f"{client} accepts the kernel's answer")
        unbound.kill()
        agent.until_kernel_answers(web)
        with agent.frozen():
            firsts = {web()[0][0] for _ in range(100)}
        assert len(firsts) > 1, firsts


def agent():
    with Agent(2, OFF) as server, Agent(1, ON, "-node=c1", f"-data-dir={work}/c1", "-retry-join=127.0.0.2") as client:
        over_tcp = lambda: [str(it) for it in dns.query.tcp(dns.message.make_query("web.service.consul", "A"), "127.0.0.1").answer[0]]
        for number in range(1, 11):
            server.register("n1", address := f"10.0.0.{number}")
            while over_tcp() != [address]:
                pass
            # The kernel is never behind the agent's own sockets.
            assert web(10) == [(address, 0)]
            assert client.until_kernel_answers(web) == [(address, 0)]
        print("a client agent's kernel follows 10 changes")


def ends():
    with Agent(1, ON) as agent:
        agent.register("n1", "10.0.0.1")
        agent.until_kernel_answers(web)
        agent.configure(service_ttl={"*": "7s"})
        agent.http("PUT", "agent/reload")
        assert web(10) == [("10.0.0.1", 7)]
        for end in signal.SIGSTOP, signal.SIGKILL:
            agent.until_kernel_answers(web)
            agent.process.send_signal(end)
            began = last = time.monotonic()
            with contextlib.suppress(OSError):
                while (sent := time.monotonic()) < began + 3 and web():
                    last = sent
            print(f"after {end.name}, the kernel answered for {last - began:.2f} s")
            assert last - began < 1
            agent.process.send_signal(signal.SIGCONT)


def privileges():
    only = lambda capabilities: ["setpriv", f"--bounding-set=-all,+net_bind_service{capabilities}"]
    with Agent(1, ON, wrapper=only("")) as agent:
        agent.register("n1", "10.0.0.1")
        assert web(10) == [("10.0.0.1", 0)]
        (line,) = (it for it in agent.log.read_text().splitlines() if "kernel_interfaces" in it)
        assert "CAP_BPF and CAP_NET_ADMIN" in line, line
        print(line)
    with Agent(1, ON, wrapper=only(",+bpf,+net_admin")) as agent:
        agent.register("n1", "10.0.0.1")
        agent.until_kernel_answers(web)


def fetch_kernel():
    """Unpacks Debian's kernel into `DEBIAN_KERNEL`, without installing it."""
    if DEBIAN_KERNEL.exists():
        return
    package = re.search(r"Depends: (\S+)", run("apt-cache", "depends", "linux-image-cloud-amd64"))[1]
    DEBIAN_KERNEL.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        run("sh", "-ec", f"apt-get download {package}; dpkg-deb --extract *.deb .; cp boot/vmlinuz-* '{DEBIAN_KERNEL}'", cwd=folder)


def verifier():
    """Older verifiers know less about a program's values. Debian 12 has Linux 6.1, which can load but not attach it."""
    programs, root = [HERALD, shutil.which("busybox"), shutil.which("setpriv")], work / "root"
    libraries = re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout)
    for source, target in [(it, f"bin/{name}") for it, name in zip(programs, ["herald", "busybox", "setpriv"])] + [(it, it[1:]) for it in libraries]:
        (root / target).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, root / target)
    (root / "init").write_text("""#!/bin/busybox sh
        /bin/busybox --install /bin
        mkdir -p /dev /proc /sys; mount -t devtmpfs dev /dev; mount -t proc proc /proc; mount -t sysfs sysfs /sys; ip link set lo up
        for capabilities in +all -all,+bpf,+net_admin; do
            /bin/setpriv --bounding-set=$capabilities /bin/herald agent -dev -hcl 'dns_config { kernel_interfaces = ["lo"] }' >log 2>&1 &
            until grep -s " kernel: " log || ! kill -0 $!; do sleep 1; done
            kill -9 $!; wait; rm log
        done
        echo "booted Linux $(uname -r)"; poweroff -f""")
    (root / "init").chmod(0o755)
    run("sh", "-c", "find . | cpio --quiet -o -H newc >../initrd", cwd=root)
    boot = "-kernel", DEBIAN_KERNEL, "-initrd", work / "initrd", "-append", "console=ttyS0 quiet panic=-1"
    console = run("qemu-system-x86_64", "-m", 1024, "-cpu", "max", "-nic", "none", "-nographic", "-no-reboot", *boot, stdin=subprocess.DEVNULL)
    assert len(re.findall("cannot attach the program|the kernel answers", console)) == 2, console
    print(re.search(r"booted (Linux \S+)", console)[1], "accepts the program, with all capabilities and with the documented ones")


def routing():
    with Agent(1, ON, locality={"min_instances": 1, "networks": {"10.9.1.0/24": "eu/a", "10.9.2.0/24": "eu/b"}}) as server:

        def register(zone, address, **meta):
            service = {"Service": "web", "Meta": meta, "Locality": {"Region": "eu", "Zone": zone}}
            server.http("PUT", "catalog/register", {"Node": zone, "Address": address, "Service": service})

        register("a", "10.0.0.1", **{"dns-ttl": "7s"})
        assert server.until_kernel_answers(web) == [("10.0.0.1", 7)]
        request = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
        with request(f"http://{server.ip}:8500/v1/agent/dns/queries", timeout=10) as tail:
            # Each line takes up to 100 ms, so the name has time to become frequent again.
            for _ in range(20):
                assert all(web(10) for _ in range(10))
                assert all(json.loads(tail.readline())["Name"] == "web.service.consul" for _ in range(10))
        server.until_kernel_answers(web)
        register("b", "10.0.0.2", **{"dns-locality": "zone"})
        for _ in range(2000):
            assert (web(10), web(10, "10.9.2.1")) == ([("10.0.0.1", 7)], [("10.0.0.2", 7)])
        print("a tail sees all 200 queries for a frequent name, and a zone-aware one stays right for 4,000")


PARTS = {it.__name__: it for it in (equal, clients, agent, routing, ends, privileges, verifier)}

if __name__ == "__main__":
    parts = chosen_parts(PARTS, __doc__)
    packages = "bind9-dnsutils", "busybox-static", "cpio", "ethtool", "iproute2", "qemu-system-x86", "unbound"
    isolate(lambda: (install(*packages), fetch_kernel()))
    work = scratch()
    connect_client_namespace()
    for part in parts or PARTS:
        print(f"--- {part}")
        PARTS[part]()
