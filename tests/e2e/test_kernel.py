"""Tests the answers from the kernel (docs/kernel.md). herald must have the Cargo feature `kernel`."""

import itertools
import json
import os
import random
import re
import shutil
import signal
import socket
import tempfile
import time
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from urllib.request import urlopen

import dns.edns
import dns.message
import pytest

from support import HERALD, PEERS, WORK, Agent, attempt, becomes, eventually, needs, run, start
from support.processes import replace_file
from support.sandbox import LIBC

pytestmark = needs("ethtool")

# Three veth pairs, and whether the agents' end and the client's end leave checksums to the device. A receiver that
# does not, verifies them.
LINKS = {"v1": ("on", "on"), "v2": ("off", "on"), "v3": ("off", "off")}
IN_CLIENT = "ip", "netns", "exec", "client"
DEBIAN_KERNEL = PEERS / "vmlinuz"
# The DNS ports of an agent with the kernel's answers, and of one without.
KERNEL_PORT = 53
PLAIN_PORT = 8600
WEB = "web.service.consul"
NAMES = ["web.service", "a.web.service", "_web._tcp.service", "db.service.dc1", "n1.node", "n2.node.dc1", "no.service"]


@pytest.fixture(autouse=True)
def links():
    """Connects the namespace `client`. On link N, the agents are 10.9.N.1 and fd09:N::1."""
    run("ip", "netns", "add", "client")
    for number, (link, (own_offload, client_offload)) in enumerate(LINKS.items(), 1):
        run("ip", "link", "add", link, "type", "veth", "peer", "name", link, "netns", "client")
        for host, wrapper, offload in (1, (), own_offload), (2, IN_CLIENT, client_offload):
            run(*wrapper, "ip", "address", "add", f"10.9.{number}.{host}/24", "dev", link)
            run(*wrapper, "ip", "address", "add", f"fd09:{number}::{host}/64", "dev", link, "nodad")
            run(*wrapper, "ethtool", "-K", link, "tx", offload, "rx", offload)
            run(*wrapper, "ip", "link", "set", link, "up")


@contextmanager
def client_namespace():
    with open("/proc/self/ns/net") as own, open("/run/netns/client") as client:
        assert LIBC.setns(client.fileno(), 0) == 0
        yield
        assert LIBC.setns(own.fileno(), 0) == 0


def start_agent(port=KERNEL_PORT, name="s1", flags=("-dev",), wrapper=(), **dns_config):
    """Starts an agent that answers DNS on all addresses. The kernel answers for it if it has `KERNEL_PORT`."""
    uses_kernel = port == KERNEL_PORT
    # An interface that is listed twice counts once.
    dns_config["kernel_interfaces"] = ["lo", "lo", *LINKS] if uses_kernel else []
    settings = {"addresses": {"dns": "::"}, "ports": {"dns": port}, "dns_config": dns_config}
    address = "127.0.0.1" if uses_kernel else "127.0.0.2"
    agent = Agent(name, address, *flags, settings=settings, wrapper=wrapper, label=f"port-{port}").start()
    eventually("there is a leader", lambda: agent.get("status/leader"))
    return agent


def register(agent, node, address, **fields):
    service = {"Service": "web", "Port": 80, **fields}
    agent.put("catalog/register", {"Node": node, "Address": address, "Service": service})


def answer_of_kernel(agent, lookup):
    """Repeats `lookup` until it succeeds while the agent is frozen, when only the kernel can answer."""

    def try_frozen():
        for _ in range(10):
            lookup()
        assert agent.metric("herald_dns_kernel_questions")
        with agent.frozen():
            return lookup()

    return eventually("the kernel answers", try_frozen)


def connect(address, port, seconds=10):
    with nullcontext() if address in ("127.0.0.1", "::1") else client_namespace():
        client = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
    client.connect((address, port))
    client.settimeout(seconds)
    return client


def exchange(client, query):
    client.send(query)
    return client.recv(65535)


def web(seconds=0.3, address="10.9.1.1"):
    """Returns the A records of `web` at `KERNEL_PORT` as (address, TTL), in their order."""
    with connect(address, KERNEL_PORT, seconds) as client:
        response = exchange(client, dns.message.make_query(WEB, "A").to_wire())
    return [(str(rrset[0]), rrset.ttl) for rrset in dns.message.from_wire(response, one_rr_per_rrset=True).answer]


def content(response):
    """Returns everything in a response but the order of its records, and the serial in an SOA record."""
    message = dns.message.from_wire(response, one_rr_per_rrset=True)
    records = [sorted(str(rrset).split(" SOA ")[0] for rrset in section) for section in message.sections]
    options = [str(option) for option in message.options]
    return response[:12], records, message.edns, message.ednsflags, message.payload, options


def random_query(name, kind, variant):
    """Returns a query with a random ID and spelling. `variant` selects its flags and options."""
    spelling = "".join(random.choice([letter, letter.upper()]) for letter in f"{name}.consul")
    cookie = dns.edns.GenericOption(10, random.randbytes(8))
    options = [
        {},
        {"use_edns": 0, "payload": random.choice([512, 1232, 4096])},
        {"use_edns": 0, "want_dnssec": True, "options": [cookie], "flags": 0x30},
        {"use_edns": 0, "options": [dns.edns.ECSOption("10.1.0.0", 16)]},
    ]
    return dns.message.make_query(spelling, kind, **options[variant]).to_wire()


def random_change():
    """Returns the path and the body of a request."""
    pick = random.choice
    node = pick(["n1", "n2", "n3"])
    instance = pick(["i1", "i2"])
    [kind] = random.choices(["service", "check", "removal"], weights=[4, 1, 1])
    if kind == "removal":
        return "catalog/deregister", {"Node": node, "ServiceID": pick([instance, instance, ""])}
    body = {"Node": node, "Address": pick(["10.0.0.1", "10.0.0.2", "fd00::3"]), "SkipNodeUpdate": random.random() < 0.6}
    if kind == "check":
        body["Check"] = {"CheckID": "c", "Name": "c", "Status": pick(["passing", "passing", "warning", "critical"])}
    else:
        body["Service"] = {
            "ID": instance,
            "Service": pick(["web", "web", "db"]),
            "Tags": [pick("ab")],
            "Port": pick([80, 81]),
            "Address": pick(["", "", "10.0.1.1", "fd00::4", "n1.node.consul"]),
        }
    return "catalog/register", body


def test_answers_equal_those_of_an_agent_without_the_kernel():
    """HERALD_SEED repeats a run."""
    seed = int(os.environ.get("HERALD_SEED", str(random.getrandbits(32))))
    print(f"HERALD_SEED={seed}")
    random.seed(seed)
    # Beyond this limit, two answers would hold different instances.
    agent = start_agent(udp_answer_limit=8)
    plain = start_agent(PLAIN_PORT, udp_answer_limit=8)
    addresses = ["127.0.0.1", "::1"]
    for number in 1, 2, 3:
        addresses += f"10.9.{number}.1", f"fd09:{number}::1"
    clients = [(connect(address, KERNEL_PORT), connect(address, PLAIN_PORT)) for address in addresses]
    questions = list(itertools.product(NAMES, ["A", "AAAA", "SRV"], range(4)))
    sent = 0
    for step in range(60):
        path, body = random_change()
        # The agent with the kernel's answers comes last, so that the queries follow its change at once.
        plain.put(path, body)
        agent.put(path, body)
        # Four rounds make a question frequent, and the table is renewed every 250 ms.
        until = time.monotonic() + 0.3
        rounds = 0
        while time.monotonic() < until or rounds < 4:
            for question in random.sample(questions, len(questions)):
                query = random_query(*question)
                to_kernel, to_plain = random.choice(clients)
                actual = exchange(to_kernel, query)
                expected = exchange(to_plain, query)
                if actual != expected:
                    assert content(actual) == content(expected), f"step {step}, {question}, {to_kernel.getpeername()}"
            rounds += 1
            sent += len(questions)
    becomes(sent, lambda: agent.metric("herald_dns_queries_total"))
    answered = agent.metric("herald_dns_kernel_answers_total")
    assert answered > sent / 20
    print(f"{sent} queries around 60 changes had equal answers; the kernel sent {answered:.0f}")
    register(agent, "n9", "10.0.0.9")
    for address in addresses:
        answer_of_kernel(agent, lambda: web(address=address))


UNBOUND_SETTINGS = f"""
server:
    interface: 127.0.0.1@5353
    username: ""
    chroot: ""
    pidfile: ""
    use-caps-for-id: yes
    module-config: "iterator"
    do-not-query-localhost: no
forward-zone:
    name: consul
    forward-addr: 127.0.0.1@{KERNEL_PORT}
"""


@needs("bind9-dnsutils", "unbound")
def test_dig_unbound_and_glibc_accept_the_answers():
    def addresses_from(*command):
        return sorted({line.split()[0] for line in run(*command).splitlines()})

    agent = start_agent()
    expected = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    for number, address in enumerate(expected):
        register(agent, f"n{number}", address)
    replace_file("/etc/resolv.conf", "nameserver 10.9.3.1\noptions timeout:1 attempts:1\n")
    Path("unbound.conf").write_text(UNBOUND_SETTINGS)
    start("unbound", "unbound", "-d", "-c", WORK / "unbound.conf")
    dig = "dig", "+short", "+tries=1", "+time=1", "wEb.service.consul"
    for command in [*dig, "@10.9.2.1"], [*dig, "@fd09:3::1"], ["getent", "ahosts", WEB]:
        assert answer_of_kernel(agent, lambda: addresses_from(*IN_CLIENT, *command)) == expected

    # Unbound caches even an answer without a TTL for a moment, so another client makes its question frequent.
    same_question = dns.message.make_query(WEB, "A", want_dnssec=True).to_wire()
    with connect("127.0.0.1", KERNEL_PORT, 0.3) as other:
        answer_of_kernel(agent, lambda: exchange(other, same_question))
    with agent.frozen():
        assert addresses_from(*dig, "@127.0.0.1", "-p", "5353") == expected


def test_order_of_the_records_varies():
    agent = start_agent()
    for number in 1, 2, 3:
        register(agent, f"n{number}", f"10.0.0.{number}")
    answer_of_kernel(agent, web)
    with agent.frozen():
        assert len({web()[0] for _ in range(100)}) > 1


def test_kernel_is_never_behind_the_sockets_of_a_client_agent():
    server = start_agent(PLAIN_PORT)
    client = start_agent(name="c1", flags=[f"-retry-join={server.address}"])
    for number in range(1, 11):
        address = f"10.0.0.{number}"
        register(server, "n1", address)
        # Without a pause, so that the query over UDP follows the change at once.
        deadline = time.monotonic() + 60
        while client.lookup(WEB, tcp=True).values != [address]:
            assert time.monotonic() < deadline
        assert web(10) == [(address, 0)]
        assert answer_of_kernel(client, web) == [(address, 0)]


def test_own_ttls_the_query_log_and_zones_stay_right():
    agent = start_agent(locality={"min_instances": 1, "networks": {"10.9.1.0/24": "eu/a", "10.9.2.0/24": "eu/b"}})
    register(agent, "a", "10.0.0.1", Meta={"dns-ttl": "7s"}, Locality={"Region": "eu", "Zone": "a"})
    assert answer_of_kernel(agent, web) == [("10.0.0.1", 7)]
    with urlopen(f"{agent.url}/v1/agent/dns/queries", timeout=10) as tail:
        # Each line takes up to 100 ms, so the name has time to become frequent again.
        for _ in range(20):
            assert all(web(10) for _ in range(10))
            assert all(json.loads(tail.readline())["Name"] == WEB for _ in range(10))
    answer_of_kernel(agent, web)
    register(agent, "b", "10.0.0.2", Meta={"dns-locality": "zone"}, Locality={"Region": "eu", "Zone": "b"})
    for _ in range(2000):
        assert web(10) == [("10.0.0.1", 7)]
        assert web(10, "10.9.2.1") == [("10.0.0.2", 7)]


def test_answers_end_with_a_reload_a_freeze_and_a_kill():
    agent = start_agent()
    register(agent, "n1", "10.0.0.1")
    answer_of_kernel(agent, web)
    agent.settings["dns_config"]["service_ttl"] = {"*": "7s"}
    agent.write_configuration()
    agent.put("agent/reload")
    assert web(10) == [("10.0.0.1", 7)]
    for end in signal.SIGSTOP, signal.SIGKILL:
        answer_of_kernel(agent, web)
        agent.process.send_signal(end)
        began = time.monotonic()
        last_answered = 0
        with suppress(OSError):
            while (elapsed := time.monotonic() - began) < 3 and web():
                last_answered = elapsed
        print(f"after {end.name}, the kernel answered for {last_answered:.2f} s")
        assert last_answered < 1
        agent.process.send_signal(signal.SIGCONT)


def test_agent_without_capabilities_says_so_once_and_answers_itself():
    agent = start_agent(wrapper=["setpriv", "--bounding-set=-all,+net_bind_service"])
    register(agent, "n1", "10.0.0.1")
    assert web(10) == [("10.0.0.1", 0)]
    [line] = [line for line in agent.read_log().splitlines() if "kernel_interfaces" in line]
    assert "CAP_BPF and CAP_NET_ADMIN" in line


def test_documented_capabilities_are_enough():
    agent = start_agent(wrapper=["setpriv", "--bounding-set=-all,+net_bind_service,+bpf,+net_admin"])
    register(agent, "n1", "10.0.0.1")
    assert answer_of_kernel(agent, web)


def fetch_kernel():
    """Unpacks Debian's kernel into `DEBIAN_KERNEL`, without installing it."""
    if DEBIAN_KERNEL.exists():
        return
    package = re.search(r"Depends: (\S+)", run("apt-cache", "depends", "linux-image-cloud-amd64"))[1]
    with tempfile.TemporaryDirectory() as folder:
        script = f"apt-get download {package}; dpkg-deb --extract *.deb .; cp boot/vmlinuz-* '{DEBIAN_KERNEL}'"
        run("sh", "-ec", script, cwd=folder)


# Loads the program with all capabilities, and with the documented ones.
INIT = """#!/bin/busybox sh
/bin/busybox --install /bin
mkdir -p /dev /proc /sys
mount -t devtmpfs dev /dev; mount -t proc proc /proc; mount -t sysfs sysfs /sys
ip link set lo up
for capabilities in +all -all,+bpf,+net_admin; do
    /bin/setpriv --bounding-set=$capabilities \\
        /bin/herald agent -dev -hcl 'dns_config { kernel_interfaces = ["lo"] }' >log 2>&1 &
    until grep -s " kernel: " log || ! kill -0 $!; do sleep 1; done
    kill -9 $!; wait; rm log
done
echo "booted Linux $(uname -r)"
poweroff -f
"""


@needs("busybox-static", "cpio", "qemu-system-x86", fetch_kernel)
def test_verifier_of_debians_kernel_accepts_the_program():
    """Older verifiers know less about a program's values. Debian 12 has Linux 6.1, which can load but not attach it."""
    root = WORK / "root"
    files = {"bin/herald": HERALD, "bin/busybox": shutil.which("busybox"), "bin/setpriv": shutil.which("setpriv")}
    for library in re.findall(r"(/\S+) \(0x", attempt("ldd", *files.values()).stdout):
        files[library.lstrip("/")] = library
    for target, source in files.items():
        (root / target).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, root / target)
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)
    run("sh", "-c", "find . | cpio --quiet -o -H newc >../initrd", cwd=root)
    machine = "-m", 1024, "-cpu", "max", "-nic", "none", "-nographic", "-no-reboot"
    boot = "-kernel", DEBIAN_KERNEL, "-initrd", "initrd", "-append", "console=ttyS0 quiet panic=-1"
    console = run("qemu-system-x86_64", *machine, *boot, input="")
    assert len(re.findall("cannot attach the program|the kernel answers", console)) == 2, console
    print(re.search(r"booted (Linux \S+)", console)[1], "accepts the program")
