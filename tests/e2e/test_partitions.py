#!/usr/bin/env python3
"""Measures for how long two `consul lock` commands both run their program after a partition. Takes three minutes.

Usage: partitions [PART…]

  server          the holder uses a follower, which is cut off; its session ends when gossip declares that server failed
  server-deleted  the same, and the lock's key is deleted immediately, so that no lock-delay hides the holder's lag
  client-deleted  the holder uses a client agent, whose server is cut off from the other servers; the key is deleted
  client          the holder uses a client agent, which is cut off

Each part has three servers and a client agent in network namespaces, with the default timers. It runs with herald,
with Consul 1.8.7, and with the herald binary in BEFORE, if that is set. Where the key is deleted,
the command gets -monitor-retry=0, which is the default of Go's library.
"""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from machines import scratch
from support import HERALD, TIME_SCALE, chosen_parts, eventually, fetch_consul, install, isolate, run

SERVERS, CLIENT = (1, 2, 3), 4
# The longest overlap allowed for herald, in seconds.
LIMITS = {"server": 0, "server-deleted": 2.5 * TIME_SCALE, "client-deleted": 3 * TIME_SCALE, "client": 0}
# How long to wait for a holder to notice the partition, in seconds.
PATIENCE = 75


class Cluster:
    """Four machines on a bridge of their own. Machine N has the address 10.0.0.N, and serves HTTP on its loopback."""

    def __init__(self, name, program):
        self.name, self.processes = name, []
        run("ip", "link", "add", name, "up", "type", "bridge")
        for machine in *SERVERS, CLIENT:
            space = f"{name}-{machine}"
            run("ip", "netns", "add", space)
            run("ip", "link", "add", space, "master", name, "up", "type", "veth", "peer", "name", "lan", "netns", space)
            run("ip", "-n", space, "address", "add", f"10.0.0.{machine}/24", "dev", "lan")
            for link in "lo", "lan":
                run("ip", "-n", space, "link", "set", link, "up")
            role = ["-server", "-bootstrap-expect=3"] if machine in SERVERS else []
            flags = f"-node=n{machine}", f"-bind=10.0.0.{machine}", f"-data-dir={work / space}"
            self.start(machine, space, program, "agent", *role, *flags, "-retry-join=10.0.0.1", "-retry-interval=1s")
        # A session can be created only once its node's health check passes.
        eventually("all nodes pass", lambda: len(self.ask(CLIENT, "health/state/passing")) == 4, seconds=120)

    def on(self, machine):
        return "ip", "netns", "exec", f"{self.name}-{machine}"

    def start(self, machine, log, *command):
        with open(work / f"{log}.log", "w") as file:
            command = [*self.on(machine), *map(str, command)]
            self.processes.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file))
        return self.processes[-1]

    def ask(self, machine, path, method="GET"):
        return json.loads(run(*self.on(machine), "curl", "-fsS", "-m10", "-X", method, f"127.0.0.1:8500/v1/{path}"))

    def cut(self, machine, others):
        """Drops all packets between `machine` and `others`."""
        addresses = ", ".join(f"10.0.0.{other}" for other in others if other != machine)
        chains = [
            f"chain {hook} {{ type filter hook {hook} priority 0; ip {side} {{ {addresses} }} drop; }}"
            for hook, side in (("input", "saddr"), ("output", "daddr"))
        ]
        run(*self.on(machine), "nft", "-f", "-", input="\n".join(["table inet cut {", *chains, "}"]))

    def lock(self, machine, role, *flags):
        """Starts `consul lock` with a program that prints the time ten times a second.

        Returns the process and a function that reads the times printed so far.
        """
        file = work / f"{self.name}-{role}.times"
        file.touch()
        program = f"while kill -0 $PPID; do date +%s.%N >>{file}; sleep 0.1; done"
        process = self.start(machine, f"{self.name}-{role}", reference, "lock", *flags, "job", program)
        return process, lambda: list(map(float, file.read_text().split()))

    def server_of_client(self):
        """Finds the server that answers the client agent's reads. The agent's blocking query waits on that server."""

        def received():
            lines = run(*self.on(CLIENT), "ss", "-HOtin", "state", "established", "dport", "8300").splitlines()
            fields = [line.split() for line in lines]
            return {it[3]: int(field.split(":")[1]) for it in fields for field in it if field.startswith("bytes_received:")}

        before = received()
        for _ in range(10):
            self.ask(CLIENT, "catalog/nodes")
        after = received()
        return machine_at(max(after, key=lambda server: after[server] - before.get(server, 0)))


def machine_at(address):
    return int(address.split(":")[0].split(".")[-1])


def measure(name, program, part):
    """Returns the seconds from the partition until the first lock holder stops, and until the second holder starts."""
    cluster, deletes = Cluster(name, program), part.endswith("-deleted")
    leader = machine_at(cluster.ask(CLIENT, "status/leader"))
    agent = CLIENT if part.startswith("client") else leader % 3 + 1
    _, first = cluster.lock(agent, "first", *["-monitor-retry=0"] * deletes)
    eventually("the first one holds the lock", lambda: len(first()) >= 30)
    victim = cluster.server_of_client() if part == "client-deleted" else agent
    other = leader if leader != victim else leader % 3 + 1
    cluster.cut(victim, SERVERS if part == "client-deleted" else [*SERVERS, CLIENT])
    cut = time.time()
    if deletes:
        eventually("the key is deleted", lambda: cluster.ask(other, "kv/job/.lock", "DELETE"))
    _, second = cluster.lock(other, "second")
    eventually("the second one holds the lock", second, seconds=PATIENCE)
    eventually("the first one ends", lambda: time.time() > min(first()[-1] + 3, cut + PATIENCE), seconds=PATIENCE)
    for process in cluster.processes:
        process.kill()
    return first()[-1] - cut, second()[0] - cut


parts, reference = chosen_parts(LIMITS, __doc__) or list(LIMITS), fetch_consul()
isolate(before=lambda: install("curl", "iproute2", "nftables"))
work, failed = scratch(), []
programs = {"herald": HERALD, "Consul": reference, "before": os.environ.get("BEFORE")}
print(f"{'agents':8}{'part':16}{'first ends':>12}{'second begins':>15}{'overlap':>10}")
for title, program in programs.items():
    if not program:
        continue
    with ThreadPoolExecutor(len(parts)) as pool:
        results = list(pool.map(lambda part: measure(f"{title}{parts.index(part)}", program, part), parts))
    for part, (ended, began) in zip(parts, results):
        overlap, more = max(ended - began, 0), ">" * (ended > PATIENCE - 1)
        print(f"{title:8}{part:16}{f'{more}{ended:.1f} s':>12}{f'{began:.1f} s':>15}{f'{more}{overlap:.1f} s':>10}")
        if title == "herald" and overlap > LIMITS[part]:
            failed.append(part)
sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
