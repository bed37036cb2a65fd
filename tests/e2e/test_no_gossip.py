"""Tests a client agent with `gossip = false` behind NAT, in a closed cluster with ACLs and the default timers.

The servers s1 to s3 and the test are on 10.0.0.0/24. The agent `edge` is on 192.168.0.0/24, behind a router that
forwards nothing but its connections to port 8300.
"""

import base64
import signal
import time
import uuid
from contextlib import contextmanager

import pytest

from support import TIME_SCALE, Agent, Prober, becomes, eventually, needs, run
from support.processes import ip
from support.sandbox import CLONE_NEWNET, LIBC

pytestmark = [pytest.mark.concurrent(3), needs("conntrack", "nftables")]

SERVERS = {"s1": "10.0.0.1", "s2": "10.0.0.2", "s3": "10.0.0.3"}
ROUTER = "10.0.0.254"
EDGE = "192.168.0.2"
MANAGEMENT_TOKEN = str(uuid.uuid4())
# An agent is declared failed this long after its last contact, or after the loss of its server.
TIMEOUT_SECONDS = 10
GRACE_SECONDS = 30
HEARTBEAT_SECONDS = 2

# With `random`, a connection that the router has forgotten gets another port, and so cannot continue.
ROUTER_RULES = """table ip router {
    chain faults { }
    chain input { type filter hook input priority 0; policy drop; }
    chain forward {
        type filter hook forward priority 0; policy drop;
        jump faults
        iifname inside tcp dport 8300 accept
        ct state established accept
    }
    chain postrouting { type nat hook postrouting priority 100; oifname lan masquerade random; }
}"""
BLACKHOLE_RULES = """table inet blackhole {
    chain input { type filter hook input priority 0; iifname lan drop; }
    chain output { type filter hook output priority 0; oifname lan drop; }
}"""


def on(machine):
    return "ip", "netns", "exec", machine


def nft(machine, rules):
    run(*on(machine), "nft", "-f", "-", input=rules + "\n")


@contextmanager
def network_of(machine):
    """Moves this thread into a machine's network namespace during the `with` block."""
    with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{machine}") as other:
        assert LIBC.setns(other.fileno(), CLONE_NEWNET) == 0
        try:
            yield
        finally:
            assert LIBC.setns(own.fileno(), CLONE_NEWNET) == 0


class LoopbackAgent(Agent):
    """An agent that serves HTTP and DNS only on the loopback interface of its own machine."""

    def request(self, *arguments, **options):
        with network_of(self.name):
            return super().request(*arguments, **options)

    def lookup(self, *arguments, **options):
        with network_of(self.name):
            return super().lookup(*arguments, **options)

    def command(self, *arguments, **options):
        with network_of(self.name):
            return super().command(*arguments, **options)


def create_network():
    ip("link add bridge0 up type bridge\naddress add 10.0.0.100/24 dev bridge0")
    for name, address in {**SERVERS, "router": ROUTER}.items():
        ip(f"netns add {name}\nlink add {name} master bridge0 up type veth peer name lan netns {name}")
        ip(f"address add {address}/24 dev lan\nlink set lo up\nlink set lan up", *on(name))
    ip("netns add edge")
    ip("link add inside up type veth peer name lan netns edge\naddress add 192.168.0.1/24 dev inside", *on("router"))
    ip(f"address add {EDGE}/24 dev lan\nlink set lo up\nlink set lan up", *on("edge"))
    ip("route add default via 192.168.0.1", *on("edge"))
    run(*on("router"), "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    nft("router", ROUTER_RULES)


def common_settings(**tokens):
    return {
        "retry_join": list(SERVERS.values()),
        "retry_interval": "1s",
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"dns": MANAGEMENT_TOKEN, **tokens}},
    }


def join_secret(server, role):
    file = server.data / f"secure/{role}.secret"
    eventually("the join secret is written", file.read_text)
    return f"@{file}"


def start_servers():
    servers = []
    for name, address in SERVERS.items():
        settings = common_settings(initial_management=MANAGEMENT_TOKEN, agent=MANAGEMENT_TOKEN)
        settings |= {"server": True, "bootstrap_expect": len(SERVERS)}
        if servers:
            settings["join_secret"] = join_secret(servers[0], "server")
        else:
            flags = f"-node={name}", f"-bind={address}", f"-data-dir={name}/data", "-config-dir=unused"
            run(*on(name), "herald", "init", "-server", *flags)
        servers.append(Agent(name, address, settings=settings, wrapper=on(name), token=MANAGEMENT_TOKEN).start())
    for server in servers:
        becomes(list(SERVERS), server.voters)
    return servers


def edge_connections():
    """Returns the server's address for each local port from which the agent is connected."""
    lines = run(*on("edge"), "ss", "-Htn", "state", "established", "dport", "8300").splitlines()
    return {local.split(":")[1]: peer.split(":")[0] for *_, local, peer in map(str.split, lines)}


def register(agent, service):
    """Registers a service, with retries because the agent may need a server to resolve the token."""
    becomes(200, lambda: agent.request("PUT", "agent/service/register", {"Name": service}).status)


def resolve(agent, service):
    return agent.lookup(f"{service}.service.consul", seconds=2).values


def member_status(agent):
    """Returns what `herald members` at `agent` shows for the agent without gossip."""
    rows = [line.split() for line in agent.command("members").splitlines()]
    return next((row[2] for row in rows if row[:1] == ["edge"]), None)


class NatCluster:
    """The servers, and the agent `edge`, which holds a lock and is connected to `upstream`.

    `observer` is another server, which no test disturbs. It and `edge` each have an instance of `web`.
    """

    def __init__(self, uses_leader=False):
        create_network()
        self.servers = start_servers()
        address = eventually("a leader", lambda: self.servers[0].get("status/leader"))
        self.observer, follower, leader = sorted(self.servers, key=lambda server: address == f"{server.address}:8300")
        self.upstream = leader if uses_leader else follower

        # The router refuses the other servers at first, so that the test knows which one the agent uses.
        refusal = f"ip daddr != {self.upstream.address} tcp dport 8300 reject with tcp reset"
        nft("router", f"add rule ip router faults {refusal}")
        self.edge = self.start_edge()
        becomes("passing", lambda: self.serf_health()["Status"])
        for agent in self.edge, self.observer:
            register(agent, "web")
        becomes([self.observer.address, EDGE], lambda: resolve(self.observer, "web"))
        self.session = self.edge.put("session/create", {"Checks": ["serfHealth"]})["ID"]
        assert self.edge.put(f"kv/lock?acquire={self.session}") is True
        assert set(edge_connections().values()) == {self.upstream.address}
        nft("router", "flush chain ip router faults")

    def start_edge(self):
        self.upstream.put("acl/policy", {"Name": "events", "Rules": 'event_prefix "" { policy = "read" }'})
        identity = {"NodeName": "edge", "Datacenter": "dc1"}
        token = self.upstream.put("acl/token", {"NodeIdentities": [identity], "Policies": [{"Name": "events"}]})
        settings = common_settings(agent=token["SecretID"])
        settings |= {"gossip": False, "bind_addr": EDGE, "join_secret": join_secret(self.servers[0], "client")}
        # The agent must learn the other servers from this one.
        settings["retry_join"] = [self.upstream.address]
        return LoopbackAgent("edge", "127.0.0.1", settings=settings, wrapper=on("edge"), token=MANAGEMENT_TOKEN).start()

    def serf_health(self):
        checks = {check["CheckID"]: check for check in self.observer.get("health/node/edge?stale")}
        assert "serfHealth" in checks
        return checks["serfHealth"]

    def lock_holder(self):
        return self.observer.get("kv/lock")[0].get("Session")

    def exchange_services(self):
        """Registers a service on each side of the router, and waits until the other side resolves it."""
        register(self.edge, "inside")
        register(self.observer, "outside")
        becomes([EDGE], lambda: resolve(self.observer, "inside"))
        becomes([self.observer.address], lambda: resolve(self.edge, "outside"))

    def assert_alive_until(self, deadline):
        while time.monotonic() < deadline:
            assert self.serf_health()["Status"] == "passing"
            time.sleep(0.2)
        # A failure at any earlier moment would have ended the session.
        assert self.lock_holder() == self.session
        assert resolve(self.observer, "web") == [self.observer.address, EDGE]


@pytest.mark.parametrize("fault", ["leader-killed", "follower-blackholed"])
def test_agent_keeps_its_lock_when_its_server_is_lost(fault):
    cluster = NatCluster(uses_leader=fault == "leader-killed")
    becomes([cluster.observer.address, EDGE], lambda: resolve(cluster.edge, "web"))

    lost_at = time.monotonic()
    if fault == "leader-killed":
        cluster.upstream.kill()
    else:
        nft(cluster.upstream.name, BLACKHOLE_RULES)
    eventually("the servers accept a write", lambda: cluster.observer.put("kv/probe", "1"))
    available_at = time.monotonic()
    print(f"the servers accept a write after {available_at - lost_at:.1f} s")
    cluster.exchange_services()
    print(f"changes have crossed the router in both directions after {time.monotonic() - lost_at:.1f} s")

    # The grace starts only with the election, or when the leader misses the server.
    cluster.assert_alive_until(available_at + GRACE_SECONDS + TIMEOUT_SECONDS)
    print(f"the agent is alive and holds its lock after {time.monotonic() - lost_at:.1f} s")
    # The agent has had this name in its cache since before the fault.
    cluster.observer.put("agent/service/deregister/web")
    becomes([EDGE], lambda: resolve(cluster.edge, "web"), seconds=10)


@pytest.mark.parametrize("fault", ["reset", "conntrack-flush"])
def test_broken_connection_ends_no_session(fault):
    cluster = NatCluster()
    old_ports = set(edge_connections())

    broken_at = time.monotonic()
    if fault == "reset":
        for field in "sport", "dport":
            nft("router", f"add rule ip router faults tcp {field} {{ {', '.join(old_ports)} }} reject with tcp reset")
    else:
        run(*on("router"), "conntrack", "--flush")
    eventually("a connection breaks", lambda: old_ports - set(edge_connections()))
    eventually("the agent reconnects", lambda: set(edge_connections()) - old_ports)
    print(f"the agent has reconnected after {time.monotonic() - broken_at:.1f} s")

    cluster.assert_alive_until(broken_at + TIMEOUT_SECONDS + 5)
    cluster.exchange_services()


def test_planned_restart_may_outlast_the_timeout():
    cluster = NatCluster()

    cluster.edge.stop(signal.SIGUSR2)
    cluster.assert_alive_until(time.monotonic() + TIMEOUT_SECONDS + 3)
    cluster.edge.start()

    cluster.assert_alive_until(time.monotonic() + TIMEOUT_SECONDS)


def test_silent_agent_fails_and_returns():
    cluster = NatCluster()

    with cluster.edge.frozen():
        frozen_at = time.monotonic()
        becomes("critical", lambda: cluster.serf_health()["Status"])
        failed_seconds = time.monotonic() - frozen_at

    print(f"the node is critical after {failed_seconds:.1f} s")
    assert TIMEOUT_SECONDS - HEARTBEAT_SECONDS - 0.5 <= failed_seconds <= TIMEOUT_SECONDS + 3 * TIME_SCALE
    becomes("passing", lambda: cluster.serf_health()["Status"])


def test_agent_is_a_member_without_an_open_port():
    cluster = NatCluster()

    listeners = [line.split()[4] for line in run(*on("edge"), "ss", "-Hltun").splitlines()]
    assert {listener.rpartition(":")[0] for listener in listeners} == {"127.0.0.1"}
    assert f"{ROUTER}:" in run(*on(cluster.upstream.name), "ss", "-Htn", "sport", "8300")
    for agent in *cluster.servers, cluster.edge:
        becomes("alive", lambda: member_status(agent))
        becomes([cluster.observer.address, EDGE], lambda: resolve(agent, "web"))
    assert cluster.lock_holder() == cluster.session

    fired_at = time.monotonic()
    cluster.observer.put("event/fire/deploy", "v2")
    [event] = eventually("the event arrives", lambda: cluster.edge.get("event/list?name=deploy"), seconds=10)
    print(f"the event has arrived after {time.monotonic() - fired_at:.1f} s")
    assert base64.b64decode(event["Payload"]) == b"v2"


def test_killed_agent_leaves_dns_at_once_and_fails_later():
    cluster = NatCluster()
    answers = Prober(lambda: resolve(cluster.observer, "web"), 0.01)
    health = Prober(lambda: cluster.serf_health()["Status"], 0.1)

    killed_at = time.monotonic()
    cluster.edge.kill()
    removed_seconds = answers.first([cluster.observer.address], killed_at).ended - killed_at
    answers.stop()
    failed_seconds = health.first("critical", killed_at).ended - killed_at
    health.stop()

    print(f"the instance is out of DNS after {removed_seconds:.2f} s, and critical after {failed_seconds:.1f} s")
    assert removed_seconds <= 1 * TIME_SCALE
    # The last contact may have been a heartbeat before the kill.
    assert TIMEOUT_SECONDS - HEARTBEAT_SECONDS - 0.5 <= failed_seconds <= TIMEOUT_SECONDS + 3 * TIME_SCALE
    eventually("the lock is released", lambda: not cluster.lock_holder(), seconds=5)
    becomes("failed", lambda: member_status(cluster.observer), seconds=10)
