"""Datacenters in network namespaces of their own, and clients for their agents. Needs `support.isolate`.

Datacenter N owns 10.N.0.0/24. A veth pair connects it to this program; that link is never delayed or cut. Packets for
other datacenters leave by a TUN device, and a relay delays or drops them, so the kernel does not need netem.
"""

import fcntl
import json
import multiprocessing
import os
import random
import select
import socket
import struct
import subprocess
import threading
import time
from collections import deque, namedtuple
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from itertools import count

from support import eventually, run

ROUND_TRIP = 0.040
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
TYPES = {"A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "PTR": 12, "TXT": 16, "AAAA": 28, "SRV": 33, "OPT": 41}
RCODES = "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"
EXTENDED_ERROR = 15
SETTINGS = """
performance { raft_multiplier = 1 }
autopilot { cleanup_dead_servers = false }
disable_remote_exec = false
"""

Reply = namedtuple("Reply", "status body headers")
Record = namedtuple("Record", "name type ttl value")
Sample = namedtuple("Sample", "began ended outcome")


@dataclass
class Answer:
    """A DNS response. `status` is its RCODE and its extended error, if it has one: "SERVFAIL, EDE 22"."""

    status: str
    records: list = field(default_factory=list)
    authority: list = field(default_factory=list)
    additional: list = field(default_factory=list)

    @property
    def values(self):
        return sorted(record.value for record in self.records)


def read_name(message, at):
    """Returns the name at an offset, and the offset after it."""
    labels = []
    while 0 < (size := message[at]) < 0xC0:
        labels.append(message[at + 1 : at + 1 + size].decode())
        at += 1 + size
    if size:
        labels.append(read_name(message, int.from_bytes(message[at : at + 2], "big") & 0x3FFF)[0])
    return ".".join(filter(None, labels)), at + (2 if size else 1)


def read_value(message, kind, at, end):
    """Returns the data of a record as text. For an OPT record, returns the extended DNS error."""
    if kind in ("A", "AAAA"):
        return socket.inet_ntop(socket.AF_INET if kind == "A" else socket.AF_INET6, message[at:end])
    if kind == "SRV":
        return f"{read_name(message, at + 6)[0]}:{int.from_bytes(message[at + 4 : at + 6], 'big')}"
    if kind == "TXT":
        return message[at + 1 : end].decode()
    if kind != "OPT":
        return read_name(message, at)[0]
    while at < end:
        option, size = struct.unpack_from(">HH", message, at)
        if option == EXTENDED_ERROR:
            return f"EDE {struct.unpack_from('>H', message, at + 4)[0]}"
        at += 4 + size


def read_answer(message):
    answer, at = Answer(RCODES[message[3] & 15]), read_name(message, 12)[1] + 4
    sections = answer.records, answer.authority, answer.additional
    for section, records in zip(sections, struct.unpack_from(">3H", message, 6)):
        for _ in range(records):
            name, at = read_name(message, at)
            code, _, ttl, size = struct.unpack_from(">HHIH", message, at)
            kind = next(kind for kind in TYPES if TYPES[kind] == code)
            value = read_value(message, kind, at + 10, at := at + 10 + size)
            if kind != "OPT":
                section.append(Record(name, kind, ttl, value))
            elif value:
                answer.status += f", {value}"
    return answer


class Agent:
    """One agent. Its data and log survive restarts."""

    dns_port = 8600

    def __init__(self, datacenter, binary, name, *flags):
        self.datacenter, self.binary, self.name = datacenter, binary, name
        self.address = f"10.{datacenter.number}.0.{len(datacenter.agents) + 1}"
        self.log = datacenter.work / f"{datacenter.number}-{name}.log"
        self.flags = f"-node={name}", f"-bind={self.address}", f"-client={self.address}", *flags
        self.flags += f"-datacenter={datacenter.name}", f"-data-dir={self.log.with_suffix('')}", f"-hcl={SETTINGS}"
        self.flags += f"-retry-join=10.{datacenter.number}.0.1", "-retry-interval=1s"
        run(*datacenter.inside, "ip", "address", "add", f"{self.address}/24", "dev", "lan")
        datacenter.agents.append(self)
        self.start()

    def start(self):
        command = *self.datacenter.inside, self.binary, "agent", *self.flags
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def request(self, method, path, body=None, seconds=40):
        """Makes one HTTP call. The status of the reply is "timeout" if none has come after `seconds`."""
        connection = HTTPConnection(self.address, 8500, timeout=seconds)
        try:
            connection.request(method, f"/v1/{path}", body if isinstance(body, str | None) else json.dumps(body))
            response = connection.getresponse()
            text = response.read().decode()
        except TimeoutError:
            return Reply("timeout", None, {})
        finally:
            connection.close()
        is_json = text and response.headers.get_content_type() == "application/json"
        return Reply(response.status, json.loads(text) if is_json else text, response.headers)

    def call(self, method, path, body=None):
        reply = self.request(method, path, body)
        assert reply.status == 200, f"{method} {path} at {self.name}: {reply.status} {reply.body}"
        return reply.body

    def get(self, path):
        return self.call("GET", path)

    def put(self, path, body=None):
        return self.call("PUT", path, body)

    def lookup(self, name, kind="A", edns=True, tcp=False, seconds=40, source="", recursive=False):
        """Sends one DNS query, once. The status of the answer is "timeout" if none has come after `seconds`."""
        query = struct.pack(">6H", random.getrandbits(16), recursive << 8, 1, 0, 0, edns)
        query += b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
        query += struct.pack(">xHH", TYPES[kind], 1) + struct.pack(">xHH6x", TYPES["OPT"], 1232) * edns
        with socket.socket(type=socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as channel:
            channel.settimeout(seconds)
            channel.bind((source, 0))
            channel.connect((self.address, self.dns_port))
            channel.send(struct.pack(">H", len(query)) * tcp + query)
            try:
                if not tcp:
                    return read_answer(channel.recv(65535))
                with channel.makefile("rb") as stream:
                    return read_answer(stream.read(int.from_bytes(stream.read(2), "big")))
            except TimeoutError:
                return Answer("timeout")

    def command(self, *arguments, code=0):
        """Runs a CLI command against the agent, using the agent's own binary. Returns all of the command's output."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 60}
        environment = {**os.environ, "CONSUL_HTTP_ADDR": f"{self.address}:8500"}
        done = subprocess.run([self.binary, *arguments], env=environment, **options)
        assert done.returncode == code, f"{arguments} at {self.name} exited with {done.returncode}: {done.stdout}"
        return done.stdout.strip()

    def cpu_seconds(self):
        with open(f"/proc/{self.process.pid}/stat") as stat:
            return sum(map(int, stat.read().rpartition(")")[2].split()[11:13])) / os.sysconf("SC_CLK_TCK")


class Datacenter:
    """A network namespace and the agents in it. Its servers are s1, s2, …; its client agent is c1."""

    numbers = count(1)

    def __init__(self, work, name):
        self.work, self.name, self.number = work, name, next(self.numbers)
        self.agents, self.servers, self.client = [], [], None
        space, near_end, tun = f"site{self.number}", f"lan{self.number}", f"wan{self.number}"
        self.inside = "nsenter", f"--net=/run/netns/{space}"
        self.device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", tun.encode(), IFF_TUN | IFF_NO_PI))
        outside = f"""netns add {space}
            link add {near_end} up type veth peer name lan netns {space}
            address add 10.{self.number}.0.254/24 dev {near_end}
            link set {tun} netns {space}"""
        inside = f"link set lo up\nlink set lan up\nlink set {tun} up\nroute add 10.0.0.0/8 dev {tun}"
        run("ip", "-batch", "-", input=outside)
        run(*self.inside, "ip", "-batch", "-", input=inside)

    def route_directly(self):
        """Lets the namespace reach the others, and this program's addresses in 10.0.0.0/8, without a relay."""
        run(*self.inside, "ip", "route", "replace", "10.0.0.0/8", "via", f"10.{self.number}.0.254", "dev", "lan", "onlink")
        return self

    def start(self, binary, *flags, servers=1, client=False, prefix="s"):
        for number in range(1, servers + 1):
            role = "-server", f"-bootstrap-expect={servers}"
            self.servers.append(Agent(self, binary, f"{prefix}{number}", *role, *flags))
        if client:
            self.client = Agent(self, binary, "c1", *flags)
        self.server = self.servers[0]

    def is_whole(self):
        """Returns whether all servers are voters, and all agents pass their check."""
        voters = [peer for peer in self.server.get("operator/raft/configuration")["Servers"] if peer["Voter"]]
        alive = [check for check in self.server.get("health/state/passing") if check["CheckID"] == "serfHealth"]
        return (len(voters), len(alive)) == (len(self.servers), len(self.agents))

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


def relay(devices, cut, delay):
    """Hands each IPv4 packet to the datacenter of its destination after `delay`, unless either end is cut off."""
    under_way = deque()
    while True:
        patience = max(0, under_way[0][0] - time.monotonic()) if under_way else None
        for device in select.select(devices.values(), [], [], patience)[0]:
            packet = os.read(device, 65535)
            source, destination = packet[13], packet[17]
            if packet[0] >> 4 == 4 and destination in devices and not (cut[source] or cut[destination]):
                under_way.append((time.monotonic() + delay, devices[destination], packet))
        while under_way and under_way[0][0] <= time.monotonic():
            with suppress(OSError):
                os.write(*under_way.popleft()[1:])


class Wan:
    """Datacenters and the relay between them. The end of the `with` block kills their agents."""

    def __init__(self, work, *names, round_trip=ROUND_TRIP):
        self.datacenters = [Datacenter(work, name) for name in names]
        self.cut = multiprocessing.RawArray("b", 256)
        devices = {datacenter.number: datacenter.device for datacenter in self.datacenters}
        self.relay = multiprocessing.get_context("fork").Process(target=relay, args=(devices, self.cut, round_trip / 2))

    def __enter__(self):
        self.relay.start()
        return self

    def __exit__(self, *_):
        for datacenter in self.datacenters:
            for agent in datacenter.agents:
                agent.kill()
        self.relay.kill()
        self.relay.join()


def join(first, *others):
    """Joins one server of each other datacenter to one of the first. Waits until all servers know each other."""
    for datacenter in first, *others:
        eventually(f"{datacenter.name} has started", datacenter.is_whole)
    for datacenter in others:
        datacenter.server.command("join", "-wan", first.server.address)
    servers = [server for datacenter in (first, *others) for server in datacenter.servers]
    for server in servers:
        eventually("all servers have met", lambda: len(server.get("agent/members?wan=1")) == len(servers), 90)


class Prober(threading.Thread):
    """Calls `probe` repeatedly until stopped, and records each outcome with its times."""

    def __init__(self, probe, pause):
        super().__init__(daemon=True)
        self.probe, self.pause, self.samples, self.stopped = probe, pause, [], threading.Event()
        self.start()

    def run(self):
        while not self.stopped.wait(self.pause if self.samples else 0):
            began = time.monotonic()
            try:
                outcome = self.probe()
            except Exception as error:
                outcome = repr(error)
            self.samples.append(Sample(began, time.monotonic(), outcome))

    def first(self, outcome, since):
        """Waits for the first sample with that outcome that ended after `since`."""

        def find():
            found = [sample for sample in self.samples if sample.ended > since and sample.outcome == outcome]
            assert found, self.samples[-1:]
            return found[0]

        return eventually(f"the outcome {outcome}", find, 120)

    def stop(self):
        self.stopped.set()
        self.join()
        return self.samples
