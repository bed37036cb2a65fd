"""Resolves through real resolvers that are set up as docs/resolvers.md says.

Each resolver runs with Debian's configuration in a private copy of /etc. A second network namespace simulates the
internet: Knot DNS serves a signed root zone there, on all addresses, and its key replaces the real root trust anchor.
The first run builds CoreDNS with Go, which takes about a minute.
"""

import ctypes
import os
import re
import shutil
import socket
import struct
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from support import PEERS, ROOT, Agent, eventually, kill, needs, pages, run, start
from support.machines import use_private_etc
from support.processes import ip

PAGE = "docs/resolvers.md"
RESOLVED = PEERS / "systemd-resolved"
COREDNS_VERSION = "1.13.1"
COREDNS = PEERS / f"coredns-{COREDNS_VERSION}"
UPSTREAM = "198.41.0.4"
WEB = "web.service.consul"
PUBLIC_AGENT = "203.0.113.53"
PUBLIC_CLIENT = "198.51.100.7"
ROOT_ZONE = f"""
. SOA a.root-servers.net. admin.root-servers.net. 1 3600 600 86400 3600
. NS a.root-servers.net.
a.root-servers.net. A {UPSTREAM}
www.outside.org. A 192.0.3.80
80.3.0.192.in-addr.arpa. PTR www.outside.org.
"""


@dataclass
class Resolver:
    name: str
    file: str  # holds the snippet
    command: str
    version: str
    address: str = "127.0.0.1"
    validates: bool = False
    stale_seconds: int = 0


EMPTY_TRUNCATED_ANSWERS = {"dnsmasq"}
FOLLOW_HOST_NAMES = {"systemd-resolved", "unbound", "bind", "pdns-recursor"}
SUPPORT_TLS = {"systemd-resolved", "unbound", "knot-resolver"}
LOADER = f"env LD_LIBRARY_PATH={RESOLVED}/usr/lib/{os.uname().machine}-linux-gnu/systemd"
RESOLVERS = [
    Resolver(
        "systemd-resolved",
        "/etc/systemd/resolved.conf.d/herald.conf",
        f"{LOADER} /run/resolved",
        f"cat {RESOLVED}/version",
        address="127.0.0.53",
    ),
    Resolver("dnsmasq", "/etc/dnsmasq.d/herald.conf", "dnsmasq -d -7 /etc/dnsmasq.d --stop-dns-rebind", "dnsmasq -v"),
    Resolver("unbound", "/etc/unbound/unbound.conf.d/herald.conf", "unbound -dd -p", "unbound -V", validates=True),
    Resolver("bind", "/etc/bind/herald.conf", "named -g -u bind", "named -v", validates=True),
    Resolver("coredns", "/etc/coredns/Corefile", f"{COREDNS} -conf /etc/coredns/Corefile", f"{COREDNS} -version"),
    Resolver(
        "knot-resolver",
        "/etc/knot-resolver/kresd.conf",
        "kresd -n -c /etc/knot-resolver/kresd.conf /var/cache/knot-resolver",
        "kresd -V",
        validates=True,
    ),
    Resolver(
        "pdns-recursor",
        "/etc/powerdns/recursor.d/herald.conf",
        "pdns_recursor --socket-dir=/run",
        "pdns_recursor --version",
        validates=True,
        stale_seconds=1,
    ),
    Resolver("resolv.conf", "/etc/resolv.conf", "", "getconf GNU_LIBC_VERSION", address=""),
]


def unpack_resolved():
    """Unpacks the systemd-resolved package, because installing it would replace this machine's /etc/resolv.conf."""
    if (RESOLVED / "version").exists():
        return
    with tempfile.TemporaryDirectory() as folder:
        run("flock", "/run/lock/herald-install", "apt-get", "update", "-qq")
        run("apt-get", "download", "systemd-resolved", "libsystemd-shared", cwd=folder)
        for package in Path(folder).glob("*.deb"):
            run("dpkg", "-x", package, RESOLVED)
        (RESOLVED / "version").write_text(run("dpkg", "-f", package, "Version"))


def build_coredns():
    """Builds CoreDNS with two plugins and without optimisation. Debian has no package of it."""
    if COREDNS.exists():
        return
    module = "github.com/coredns/coredns"
    imports = f'"{module}/coremain"; _ "{module}/plugin/cache"; _ "{module}/plugin/forward"'
    with tempfile.TemporaryDirectory() as folder:
        write(f"{folder}/main.go", f"package main\nimport ({imports})\nfunc main() {{ coremain.Run() }}\n")
        options = {"cwd": folder, "env": {**os.environ, "CGO_ENABLED": "0"}, "timeout": 900}
        run("go", "mod", "init", "resolver", **options)
        run("go", "get", f"{module}@v{COREDNS_VERSION}", **options)
        run("go", "build", "-mod=mod", "-gcflags=all=-N -l", "-ldflags=-s", "-o", COREDNS, **options)


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    # Remove the old file first: it could be a symlink that points outside the private directories.
    Path(path).unlink(missing_ok=True)
    Path(path).write_text(text)


@pytest.fixture(params=RESOLVERS, ids=lambda resolver: resolver.name)
def resolver(request):
    """Each resolver in turn, on a machine that reaches the simulated internet. It does not run yet."""
    # The resolvers run as users of their own.
    os.chmod("/run", 0o777)
    for folder in "/var/lib/unbound", "/var/cache/bind", "/var/cache/knot-resolver", "/var/lib/knot-resolver":
        run("mount", "-t", "tmpfs", "-o", "mode=777", "tmpfs", folder)
    use_private_etc()
    run("cp", "-a", "/usr/share/dns", "/run")
    run("mount", "--bind", "/run/dns", "/usr/share/dns")
    start_internet()
    configure_machine()
    return request.param


needs_resolvers = needs(
    "dnsmasq-base",
    "unbound",
    "bind9",
    "knot-resolver",
    "pdns-recursor",
    "knot",
    "bind9-dnsutils",
    "dns-root-data",
    "libsystemd-shared",
    "curl",
    unpack_resolved,
    build_coredns,
)


def start_internet():
    """Serves the root zone in a separate network namespace, and makes all resolvers trust its key."""
    write("/run/root/root.zone", ROOT_ZONE)
    write(
        "/run/root/knot.conf",
        "server:\n  rundir: /run/root\n  listen: 0.0.0.0@53\ndatabase:\n  storage: /run/root\n"
        "zone:\n  - domain: .\n    file: /run/root/root.zone\n    dnssec-signing: on\n",
    )
    ip("""netns add internet
        link add uplink type veth peer name downlink netns internet
        address add 192.0.2.2/24 dev uplink
        link set uplink up
        route add default via 192.0.2.1""")
    internet = "ip", "netns", "exec", "internet"
    ip("address add 192.0.2.1/24 dev downlink\nlink set downlink up\nlink set lo up", *internet)
    ip("route add local 128.0.0.0/1 dev lo", *internet)
    start("root", *internet, "knotd", "-c", "/run/root/knot.conf")
    query = "dig", "+short", "+nosplit", "+time=1", f"@{UPSTREAM}", ".", "DNSKEY"
    key = eventually("the root has a key", lambda: re.search(r"^257 3 13 (\S+)", run(*query), re.M))[1]
    for path in "/usr/share/dns/root.key", "/var/lib/unbound/root.key":
        write(path, f". 3600 IN DNSKEY 257 3 13 {key}\n")
    write("/etc/bind/bind.keys", f'trust-anchors {{ . initial-key 257 3 13 "{key}"; }};\n')


def configure_machine():
    """Adds what a machine has before herald is installed: a name server from DHCP, and rebind protection."""
    write("/etc/resolv.conf", f"nameserver {UPSTREAM}\n")
    write("/etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n")
    write("/etc/coredns/Corefile", f". {{\n    forward . {UPSTREAM}\n    cache\n}}\n")
    write("/etc/unbound/unbound.conf.d/rebind.conf", "server:\n    private-address: 10.0.0.0/8\n")
    # systemd-resolved reads what networkd knows of a link from this file.
    link = f"ADMIN_STATE=configured\nOPER_STATE=routable\nDNS={UPSTREAM}\nDNS_OVER_TLS=no\n"
    write(f"/run/systemd/netif/links/{socket.if_nametoindex('uplink')}", link)
    shutil.copy(next(RESOLVED.glob("**/systemd/systemd-resolved")), "/run/resolved")
    if "systemd-resolve:" not in Path("/etc/passwd").read_text():
        run("useradd", "--system", "--no-log-init", "systemd-resolve")
    for folder in "/etc/dnsmasq.d", "/run/named":
        os.makedirs(folder, exist_ok=True)
    os.chmod("/run/named", 0o777)


@contextmanager
def serving(resolver):
    """Runs the resolver, with an empty cache. Waits until it resolves an external name before yielding."""
    if not resolver.command:
        yield
        return
    for file in Path("/var/cache/knot-resolver").glob("*.mdb"):
        file.unlink()
    process = start(resolver.name, *resolver.command.split())
    eventually("the resolver answers", lambda: ask(resolver, "www.outside.org") == "192.0.3.80", 20)
    yield
    kill(process)


def dig(resolver, *question):
    """Tries twice, as glibc does: Unbound sometimes leaves a query unanswered while an agent is down."""
    return run("dig", "+tries=2", "+time=8", f"@{resolver.address}", *question)


def ask(resolver, name, kind="A"):
    """Returns the address, the name (PTR) or the port (SRV). Returns the RCODE if there is no record."""
    if not resolver.address:
        return ask_glibc(name, kind)
    output = dig(resolver, "+noall", "+comments", "+answer", *(["-x", name] if kind == "PTR" else [name, kind]))
    record = re.search(rf"^[^;].*\sIN\s+{kind}\s+(?:\d+ \d+ )?(\S+)", output, re.M)
    return record[1].rstrip(".") if record else re.search(r"status: (\w+)", output)[1]


def ask_glibc(name, kind):
    if kind == "SRV":
        reply = ctypes.create_string_buffer(512)
        assert ctypes.CDLL(None).res_query(name.encode(), 1, 33, reply, len(reply)) > 0
        # The port follows the header, the question, the record header, and the SRV priority and weight.
        return str(*struct.unpack_from(">H", reply, 12 + len(name) + 6 + 12 + 4))
    try:
        if kind == "PTR":
            return socket.getnameinfo((name, 0), socket.NI_NAMEREQD)[0]
        return socket.getaddrinfo(name, 0, socket.AF_INET if kind == "A" else socket.AF_INET6)[0][4][0]
    except socket.gaierror as error:
        return {socket.EAI_NONAME: "NXDOMAIN", socket.EAI_NODATA: "NOERROR"}.get(error.errno, "SERVFAIL")


def register(name, address):
    return run("herald", "services", "register", f"-name={name}", f"-address={address}", "-port=8080")


def expect_answers(resolver):
    # The first query caches the root's proof that herald's domains do not exist.
    for name, kind, expected in (
        ("a.consuk", "A", "NXDOMAIN"),
        ("missing.outside.org", "A", "NXDOMAIN"),
        ("www.outside.org", "A", "192.0.3.80"),
        ("192.0.3.80", "PTR", "www.outside.org" if resolver.address else "NXDOMAIN"),
        (WEB, "A", "10.1.0.1"),
        (WEB, "AAAA", "NOERROR"),
        (WEB, "SRV", "8080"),
        ("web.service.herald.test", "A", "10.1.0.1"),
        ("late.service.consul", "A", "NXDOMAIN"),
        ("10.1.0.1", "PTR", "web.service.dc1.consul"),
        ("10.1.9.9", "PTR", "NXDOMAIN"),
    ):
        assert ask(resolver, name, kind) == expected
    follows_host_name = ask(resolver, "hosted.service.consul") == "192.0.3.80"
    assert follows_host_name == (resolver.name in FOLLOW_HOST_NAMES)
    if resolver.validates:
        assert re.search(r"flags:[^;]* ad", dig(resolver, "+dnssec", "www.outside.org")), "validation is off"


def time_change(resolver, agent, service, address):
    """Returns how many seconds after the agent the resolver first returns the new address."""
    name = f"{service}.service.consul"
    ask(resolver, name)
    register(service, address)
    eventually("the agent has the change", lambda: agent.lookup(name).values == [address])
    began = time.monotonic()
    # Resolvers count in whole seconds, so a TTL of 0 may last until the next second begins.
    eventually(f"{resolver.name} sees {name}", lambda: ask(resolver, name) == address, resolver.stale_seconds + 2)
    return time.monotonic() - began


def simulate_dead_agents(port):
    """Simulates agents that have exited, are silent or answer SERVFAIL. Returns their addresses."""
    silent = socket.socket(type=socket.SOCK_DGRAM)
    silent.bind(("127.0.0.3", port))
    silent.detach()
    failing = socket.socket(type=socket.SOCK_DGRAM)
    failing.bind(("127.0.0.4", port))

    def fail_all():
        while True:
            query, client = failing.recvfrom(1500)
            reply = query[:2] + bytes([query[2] | 0x84, 2]) + query[4:]
            # A real agent that is not ready holds the query for a second before it fails. This one waits less.
            threading.Timer(0.3, failing.sendto, [reply, client]).start()

    threading.Thread(target=fail_all, daemon=True).start()
    return {"ended": "127.0.0.2", "silent": "127.0.0.3", "failing": "127.0.0.4"}


def time_fail_over(resolver, original, servers):
    """Returns the seconds that the slowest of five lookups takes. None of them may fail."""
    flags = [f"-dns-addr={server}" for server in servers]
    snippet = run("herald", "forward-config", resolver.name, *flags) + "\n"
    write(resolver.file, snippet + original if resolver.name == "resolv.conf" else original + snippet)
    with serving(resolver):
        seconds = []
        for _ in range(5):
            began = time.monotonic()
            assert ask(resolver, WEB) == "10.1.0.2", servers
            seconds.append(time.monotonic() - began)
            if seconds[-1] > 1:
                break
        return max(seconds)


def create_certificate():
    """Creates the agent's certificate /run/tls/agent.pem. The first call also creates a CA that the machine trusts."""
    folder = Path("/run/tls")
    if not folder.exists():
        folder.mkdir()
        run("herald", "tls", "ca", "create", cwd=folder)
        write("/etc/ssl/certs/ca-certificates.crt", (folder / "consul-agent-ca.pem").read_text())
    run("herald", "tls", "cert", "create", "-server", cwd=folder)
    for suffix in ".pem", "-key.pem":
        (folder / f"dc1-server-consul-0{suffix}").rename(folder / f"agent{suffix}")


def read_original(resolver):
    """Returns what the resolver's file contains before herald's snippet is added."""
    file = Path(resolver.file)
    return file.read_text() if file.exists() else ""


def documented_setup(resolver):
    [block] = [block for block in pages.blocks(PAGE, __file__) if f"forward-config {resolver.name} " in block.text]
    return block


def test_each_block_of_the_page_belongs_to_a_resolver():
    assert len(pages.all_blocks(PAGE)) == len(RESOLVERS)


@needs_resolvers
def test_resolver_forwards_follows_changes_and_fails_over(resolver):
    port = 8600 if resolver.address else 53
    original = read_original(resolver)
    agent = Agent("n1", "127.0.0.1", "-dev", "-alt-domain=herald.test", settings={"ports": {"dns": port}}).start()
    eventually("the agent starts", lambda: register("hosted", "www.outside.org"))
    register("web", "10.1.0.1")
    eventually("the agent answers", lambda: agent.lookup(WEB).values)
    pages.Shell().run(documented_setup(resolver))
    with serving(resolver):
        expect_answers(resolver)
        moved = time_change(resolver, agent, "web", "10.1.0.2")
        new = time_change(resolver, agent, "late", "10.1.0.3")
    waits = []
    for how, address in simulate_dead_agents(port).items():
        seconds = time_fail_over(resolver, original, [f"{address}:{port}", f"127.0.0.1:{port}"])
        waits.append(f"{how} {seconds:.1f} s")
    version = re.search(r"\d+\.\d+(\.\d+)?", subprocess.getoutput(resolver.version))[0]
    print(f"{resolver.name} {version}: moved {moved:.1f} s, new {new:.1f} s; first agent {', '.join(waits)}")


@needs_resolvers
@pytest.mark.parametrize(
    "resolver",
    [resolver for resolver in RESOLVERS if resolver.name in SUPPORT_TLS],
    ids=lambda resolver: resolver.name,
    indirect=True,
)
def test_resolver_uses_tls_also_after_an_idle_timeout_and_a_renewal(resolver):
    create_certificate()
    settings = {
        "cert_file": "/run/tls/agent.pem",
        "key_file": "/run/tls/agent-key.pem",
        "ports": {"dns_tls": 8853},
        # Plain DNS is on another address, so a resolver that does not use TLS gets no answer.
        "addresses": {"dns": "127.0.0.5"},
    }
    agent = Agent("n1", "127.0.0.1", "-dev", settings=settings).start()

    def is_idle():
        return not run("ss", "-Htn", "state", "established", "sport = 8853")

    def expect_lookups(generation):
        """Makes eight lookups at once."""
        services = [f"{generation}{number}" for number in range(8)]
        names = [f"{service}.service.consul" for service in services]
        for service in services:
            register(service, "10.1.0.1")
        eventually("the agent answers", lambda: run("dig", "+short", "@127.0.0.5", "-p", 8600, names[-1]))
        with ThreadPoolExecutor(len(names)) as pool:
            answers = list(pool.map(lambda name: ask(resolver, name), names))
        assert answers == ["10.1.0.1"] * len(names), generation
        assert not is_idle(), generation

    command = "forward-config", resolver.name, "-tls", "-tls-ca=/run/tls/consul-agent-ca.pem"
    snippet = eventually("the agent starts", lambda: agent.command(*command))
    write(resolver.file, read_original(resolver) + snippet + "\n")
    with serving(resolver):
        expect_lookups("first")
        eventually("the idle connection is closed", is_idle, 30)
        expect_lookups("reconnected")
        create_certificate()
        agent.command("reload")
        eventually("the idle connection is closed", is_idle, 30)
        expect_lookups("renewed")


def start_public_agent(services, addresses):
    """Starts an agent with a low rate limit, which sees this machine as a public address outside its own networks."""
    ip(f"""netns add public
        link add outward type veth peer name inward netns public
        address add {PUBLIC_CLIENT}/32 dev outward
        link set outward up
        route add {PUBLIC_AGENT} dev outward""")
    public = "ip", "netns", "exec", "public"
    ip(f"address add {PUBLIC_AGENT}/32 dev inward\nlink set inward up\nlink set lo up", *public)
    ip(f"route add {PUBLIC_CLIENT} dev inward", *public)
    settings = {
        "bind_addr": "127.0.0.1",
        "ports": {"dns": 53},
        "dns_config": {"rate_limit": {"responses_per_second": 2}},
        "services": [
            {"id": f"{name}-{address}", "name": name, "address": address} for name in services for address in addresses
        ],
    }
    agent = Agent("public", PUBLIC_AGENT, "-dev", settings=settings, wrapper=public).start()
    for name in services:
        eventually("the agent answers", lambda: agent.lookup(f"{name}.service.consul", tcp=True).values)
    return agent


@needs_resolvers
@needs("musl-tools")
def test_no_lookup_fails_far_above_the_rate_limit(resolver):
    # Some resolvers reuse an answer with TTL 0 until the next second, so a single name would not exceed the limit.
    services = [f"web{number}" for number in range(10)]
    addresses = {"10.1.0.1", "10.1.0.2"}
    lookups = "".join(f"address {name}.service.consul.\n" for name in services) * 45
    agent = start_public_agent(services, addresses)

    def count_truncated():
        return agent.metric('herald_dns_rate_limited_total{transport="udp"}')

    def is_emptied():
        return re.search(r"flags:[^;]* tc.* ANSWER: 0", dig(resolver, "+ignore", f"{services[0]}.service.consul"))

    pages.Shell(env=agent.environment()).run(documented_setup(resolver))
    truncated = {}
    with serving(resolver):
        write("/etc/resolv.conf", f"nameserver {resolver.address or PUBLIC_AGENT}\n")
        for library, compiler in ("glibc", "cc"), ("musl", "musl-gcc"):
            if library == "musl" and resolver.name in EMPTY_TRUNCATED_ANSWERS:
                # musl 1.2.3 never retries over TCP, so no server can help it here. docs/dns.md says so.
                eventually(f"{resolver.name} removes the address from a truncated answer", is_emptied, 10)
                continue
            run(compiler, "-o", library, ROOT / "tests/peers/dns/libc.c", "-lresolv")
            before = count_truncated()
            answers = [set(line.split("\t")) for line in run(f"./{library}", input=lookups).splitlines()]
            assert len(answers) == 450
            assert not [answer for answer in answers if not answer <= addresses][:3], library
            truncated[library] = count_truncated() - before
    assert sum(truncated.values()) > 0, "the limit was never exceeded"
    print(f"{resolver.name}: no lookup failed; truncated answers: {truncated}")
