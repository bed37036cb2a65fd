"""Datacenters in network namespaces of their own.

Datacenter N owns 10.N.0.0/24. A veth pair connects it to the test; that link is never delayed or cut. Packets for
other datacenters leave by a TUN device, and a relay delays or drops them, so the kernel does not need netem.
"""

import fcntl
import multiprocessing
import os
import select
import struct
import time
from collections import deque
from contextlib import contextmanager, suppress
from itertools import count

from support.agent import Agent
from support.processes import ip
from support.settings import HERALD
from support.waiting import becomes, eventually

ROUND_TRIP = 0.040
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
SETTINGS = {
    "performance": {"raft_multiplier": 1},
    "autopilot": {"cleanup_dead_servers": False},
    "disable_remote_exec": False,
    "retry_interval": "1s",
}


class Network:
    """A network namespace. `inside` is the command that runs a program in it."""

    numbers = count(1)

    def __init__(self):
        self.number = next(self.numbers)
        self.prefix = f"10.{self.number}.0"
        # The address from which the test itself connects.
        self.gateway = f"{self.prefix}.254"
        namespace = f"site{self.number}"
        near_end = f"lan{self.number}"
        tun = f"wan{self.number}"
        self.inside = "nsenter", f"--net=/run/netns/{namespace}"
        self.device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", tun.encode(), IFF_TUN | IFF_NO_PI))
        ip(f"""netns add {namespace}
            link add {near_end} up type veth peer name lan netns {namespace}
            address add {self.gateway}/24 dev {near_end}
            link set {tun} netns {namespace}""")
        ip(f"link set lo up\nlink set lan up\nlink set {tun} up\nroute add 10.0.0.0/8 dev {tun}", *self.inside)

    def add_address(self, host):
        address = f"{self.prefix}.{host}"
        ip(f"address add {address}/24 dev lan", *self.inside)
        return address

    def route_directly(self):
        """Lets the namespace reach the others, and the test's addresses in 10.0.0.0/8, without a relay."""
        ip(f"route replace 10.0.0.0/8 via {self.gateway} dev lan onlink", *self.inside)
        return self


class Datacenter(Network):
    """A network and the agents in it. Its servers are s1, s2, …; its client agent is c1."""

    def __init__(self, name):
        super().__init__()
        self.name = name
        self.agents = []
        self.servers = []
        self.client = None

    @property
    def server(self):
        return self.servers[0]

    def start(self, *flags, servers=1, client=False, prefix="s", **options):
        """Starts the agents. `prefix` begins the servers' names, and `options` are those of `add_agent`."""
        for number in range(1, servers + 1):
            role = "-server", f"-bootstrap-expect={servers}"
            self.servers.append(self.add_agent(f"{prefix}{number}", *role, *flags, **options))
        if client:
            self.client = self.add_agent("c1", *flags, **options)

    def add_agent(self, name, *flags, program=HERALD, **settings):
        address = self.add_address(len(self.agents) + 1)
        settings = {**SETTINGS, "datacenter": self.name, "retry_join": [f"{self.prefix}.1"], **settings}
        label = f"{self.number}-{name}"
        agent = Agent(name, address, *flags, program=program, settings=settings, wrapper=self.inside, label=label)
        self.agents.append(agent.start())
        return agent

    def is_whole(self):
        """Returns whether all servers are voters, and all agents pass their check."""
        alive = [check for check in self.server.get("health/state/passing") if check["CheckID"] == "serfHealth"]
        return len(self.server.voters()) == len(self.servers) and len(alive) == len(self.agents)

    def leader(self):
        address = eventually("a leader", lambda: self.server.get("status/leader"))
        return next(server for server in self.servers if address == f"{server.address}:8300")

    def host(self, number):
        """Returns the address of the node vm`number`, which has no agent."""
        return f"172.16.{self.number}.{number}"

    def instance(self, service, number=1, status="passing", **fields):
        """Builds the registration of an instance on the node vm`number`."""
        return {
            "Datacenter": self.name,
            "Node": f"vm{number}",
            "Address": self.host(number),
            "NodeMeta": {"rack": f"r{number}"},
            "Service": {"ID": service, "Service": service, "Port": 80, **fields},
            "Check": {"CheckID": service, "Name": "health", "ServiceID": service, "Status": status},
        }

    def register(self, *arguments, **fields):
        self.server.put("catalog/register", self.instance(*arguments, **fields))


class Wan:
    """Datacenters and the relay between them. The relay runs until the sandbox ends."""

    def __init__(self, *names, round_trip=ROUND_TRIP):
        self.datacenters = [Datacenter(name) for name in names]
        self.is_cut = multiprocessing.RawArray("b", 256)
        multiprocessing.get_context("fork").Process(target=self.relay, args=[round_trip / 2]).start()

    def relay(self, delay):
        """Hands each IPv4 packet to the datacenter of its destination after `delay`, unless either end is cut off."""
        devices = {datacenter.number: datacenter.device for datacenter in self.datacenters}
        in_flight = deque()
        while True:
            timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
            readable, _, _ = select.select(devices.values(), [], [], timeout)
            for device in readable:
                packet = os.read(device, 65535)
                # The second byte of an address is the number of its datacenter.
                source = packet[13]
                destination = packet[17]
                is_routable = packet[0] >> 4 == 4 and destination in devices
                if is_routable and not self.is_cut[source] and not self.is_cut[destination]:
                    in_flight.append((time.monotonic() + delay, devices[destination], packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, device, packet = in_flight.popleft()
                with suppress(OSError):
                    os.write(device, packet)

    @contextmanager
    def cut_off(self, datacenter):
        self.is_cut[datacenter.number] = True
        yield
        self.is_cut[datacenter.number] = False


def join(first, *others):
    """Joins one server of each other datacenter to one of the first. Waits until all servers know each other."""
    for datacenter in first, *others:
        eventually(f"{datacenter.name} has started", datacenter.is_whole)
    for datacenter in others:
        datacenter.server.command("join", "-wan", first.server.address)
    servers = [server for datacenter in (first, *others) for server in datacenter.servers]
    for server in servers:
        becomes(len(servers), lambda: len(server.get("agent/members?wan=1")), 90)


def read_outcome(agent, path):
    """Describes the response to a read, so that an empty list differs from success."""
    reply = agent.request("GET", path)
    return "200, empty" if reply.status == 200 and reply.body == [] else str(reply.status)


def lookup_outcome(agent, name):
    """Describes the answer for a name, so that an empty answer differs from success."""
    answer = agent.lookup(name)
    return "no records" if answer.status.startswith("NOERROR") and not answer.records else answer.status


def duration(seconds):
    return f"{seconds * 1000:.0f} ms" if seconds < 0.9995 else f"{seconds:.1f} s"


def summarize(samples):
    """Formats each outcome with its count and its longest duration."""
    times = {}
    for sample in samples:
        times.setdefault(sample.outcome, []).append(sample.seconds)
    return "; ".join(f"{len(each)} × {outcome} in {duration(max(each))}" for outcome, each in times.items())
