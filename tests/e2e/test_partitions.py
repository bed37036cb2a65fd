"""Measures for how long two `consul lock` commands both run their program after a partition.

Each test has three servers and a client agent in network namespaces, with the default timers. It runs with herald,
with Consul 1.8.7, and with the herald binary in BEFORE, if that is set. Only herald's results are checked.
"""

import json
import re
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from support import BEFORE, HERALD, TIME_SCALE, Agent, becomes, eventually, needs, run, start
from support.processes import ip

pytestmark = [pytest.mark.concurrent(4), needs("curl", "nftables")]

SERVERS = 1, 2, 3
CLIENT = 4
# How long to wait for a holder to notice the partition, in seconds.
PATIENCE = 75


@dataclass
class Case:
    holder_uses_client: bool
    # With the lock's key deleted at once, no lock-delay hides the holder's lag.
    deletes_key: bool
    # The longest overlap allowed for herald, in seconds.
    limit: float


CASES = {
    # The holder's follower is cut off. Its session ends when gossip declares that server failed.
    "server": Case(holder_uses_client=False, deletes_key=False, limit=0),
    "server-deleted": Case(holder_uses_client=False, deletes_key=True, limit=2.5 * TIME_SCALE),
    # The server of the holder's client agent is cut off from the other servers.
    "client-deleted": Case(holder_uses_client=True, deletes_key=True, limit=3 * TIME_SCALE),
    # The holder's client agent is cut off.
    "client": Case(holder_uses_client=True, deletes_key=False, limit=0),
}


def on(machine):
    return "ip", "netns", "exec", f"n{machine}"


def start_cluster(program):
    """Starts four machines on a bridge. Machine N has the address 10.0.0.N, and serves HTTP on its loopback."""
    ip("link add bridge0 up type bridge")
    for machine in *SERVERS, CLIENT:
        name = f"n{machine}"
        ip(f"netns add {name}\nlink add {name} master bridge0 up type veth peer name lan netns {name}")
        ip(f"address add 10.0.0.{machine}/24 dev lan\nlink set lo up\nlink set lan up", *on(machine))
        role = ["-server", "-bootstrap-expect=3"] if machine in SERVERS else []
        settings = {"client_addr": "127.0.0.1", "retry_join": ["10.0.0.1"], "retry_interval": "1s"}
        Agent(name, f"10.0.0.{machine}", *role, program=program, settings=settings, wrapper=on(machine)).start()
    # A session can be created only once its node's health check passes.
    becomes(4, lambda: len(ask(CLIENT, "health/state/passing")), seconds=120)


def ask(machine, path, method="GET"):
    return json.loads(run(*on(machine), "curl", "-fsS", "-m10", "-X", method, f"127.0.0.1:8500/v1/{path}"))


def machine_at(address):
    return int(address.split(":")[0].split(".")[-1])


def cut(machine, others):
    """Drops all packets between `machine` and `others`."""
    addresses = ", ".join(f"10.0.0.{other}" for other in others if other != machine)
    rules = f"""table inet cut {{
        chain input {{ type filter hook input priority 0; ip saddr {{ {addresses} }} drop; }}
        chain output {{ type filter hook output priority 0; ip daddr {{ {addresses} }} drop; }}
    }}"""
    run(*on(machine), "nft", "-f", "-", input=rules)


def start_lock(consul, machine, name, *flags):
    """Starts `consul lock` with a program that prints the time ten times a second.

    Returns a function that reads the times printed so far.
    """
    file = Path(f"{name}.times")
    file.touch()
    program = f"while kill -0 $PPID; do date +%s.%N >>{file}; sleep 0.1; done"
    start(name, *on(machine), consul, "lock", *flags, "job", program)
    return lambda: [float(line) for line in file.read_text().split()]


def server_of_client():
    """Finds the server that answers the client agent's reads. The agent's blocking query waits on that server."""

    def bytes_received():
        sockets = run(*on(CLIENT), "ss", "-HOtin", "state", "established", "dport", "8300")
        return {server: int(count) for server, count in re.findall(r"(\S+):8300 .*?bytes_received:(\d+)", sockets)}

    before = bytes_received()
    for _ in range(10):
        ask(CLIENT, "catalog/nodes")
    after = bytes_received()
    return machine_at(max(after, key=lambda server: after[server] - before.get(server, 0)))


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("title", ["herald", "Consul", "before"] if BEFORE else ["herald", "Consul"])
def test_first_holder_stops_in_time_after_a_partition(consul, add_row, title, name):
    case = CASES[name]
    start_cluster({"herald": HERALD, "Consul": consul, "before": BEFORE}[title])
    leader = machine_at(ask(CLIENT, "status/leader"))
    follower = leader % 3 + 1
    holder = CLIENT if case.holder_uses_client else follower
    # That is the default of Go's library.
    flags = ["-monitor-retry=0"] if case.deletes_key else []
    first = start_lock(consul, holder, "first", *flags)
    eventually("the first one holds the lock", lambda: len(first()) >= 30)

    if case.holder_uses_client and case.deletes_key:
        victim = server_of_client()
        cut(victim, SERVERS)
    else:
        victim = holder
        cut(victim, [*SERVERS, CLIENT])
    cut_at = time.time()
    survivor = follower if victim == leader else leader
    if case.deletes_key:
        eventually("the key is deleted", lambda: ask(survivor, "kv/job/.lock", "DELETE"))
    second = start_lock(consul, survivor, "second")
    eventually("the second one holds the lock", second, seconds=PATIENCE)
    eventually("the first one ends", lambda: time.time() > min(first()[-1] + 3, cut_at + PATIENCE), seconds=PATIENCE)

    ended = first()[-1] - cut_at
    began = second()[0] - cut_at
    overlap = max(ended - began, 0)
    more = ">" if ended > PATIENCE - 1 else ""
    cells = [title, name, f"{more}{ended:.1f} s", f"{began:.1f} s", f"{more}{overlap:.1f} s"]
    add_row(["agents", "case", "first ends", "second begins", "overlap"], cells)
    if title == "herald":
        assert overlap <= case.limit
