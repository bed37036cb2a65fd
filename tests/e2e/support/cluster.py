"""A cluster on loopback whose servers a test stops and starts, and a load that records the pauses."""

import itertools
import threading
import time

from support import http
from support.agent import Agent
from support.settings import RAFT_MULTIPLIER
from support.waiting import becomes, eventually


class Cluster:
    """Running servers s1, s2, … at 127.N.0.x, for a number N of the cluster's own."""

    numbers = itertools.count(1)

    def __init__(self, program, count, *flags):
        self.number = next(self.numbers)
        self.prefix = f"127.{self.number}.0"
        role = "-server", f"-bootstrap-expect={count}"
        self.servers = [self.add(host, program, *role, *flags) for host in range(1, count + 1)]
        becomes(count, lambda: len(self.servers[0].get("catalog/service/consul")), 120)

    def add(self, host, program, *flags):
        settings = {
            "performance": {"raft_multiplier": RAFT_MULTIPLIER},
            "retry_join": [f"{self.prefix}.{other}" for other in (1, 2, 3) if other != host],
            "retry_interval": "1s",
        }
        label = f"{self.number}-s{host}"
        return Agent(
            f"s{host}", f"{self.prefix}.{host}", *flags, program=program, settings=settings, label=label
        ).start()

    def running(self):
        return [server for server in self.servers if server.is_running()]

    def by_role(self):
        """Returns the running servers, the leader last."""
        leader = eventually("a leader", lambda: self.running()[0].get("status/leader"))
        return sorted(self.running(), key=lambda server: leader == f"{server.address}:8300")


class Load(threading.Thread):
    """Calls `step` in a loop, and records its failures and the longest time between successes."""

    def __init__(self, step, interval):
        super().__init__(daemon=True)
        self.step = step
        self.interval = interval
        self.count = 0
        self.failures = []
        self.longest_pause = 0.0
        self.stopped = threading.Event()
        self.start()

    def run(self):
        last_success = time.monotonic()
        while not self.stopped.wait(self.interval):
            try:
                self.step()
            except (AssertionError, OSError) as error:
                self.failures.append(error)
                continue
            now = time.monotonic()
            self.longest_pause = max(self.longest_pause, now - last_success)
            last_success = now
            self.count += 1

    def advance(self):
        """Waits for 20 more successes."""
        goal = self.count + 20
        eventually("the load makes progress", lambda: self.count >= goal)

    def finish(self):
        self.advance()
        self.stopped.set()
        self.join()


def start_writer(agent):
    """Returns a load that writes a key over one connection, once it has had its first successes."""
    connection = http.connect(agent.url, seconds=60)
    load = Load(lambda: agent.put("kv/load", "1", connection=connection), 0.002)
    load.advance()
    return load


def assert_resolves(agent, service):
    assert agent.lookup(f"{service}.service.consul", edns=False, seconds=2).records
