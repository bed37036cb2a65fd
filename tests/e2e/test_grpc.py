"""Replaces three instances, one each minute, under load from gRPC clients in Go and Java.

Instances of the service `drained` shut down gracefully, and no call may fail. Instances of `killed` are killed
and then deregistered, for comparison. The clients resolve through a client agent that has no instance.
"""

import subprocess
import time
from collections import Counter
from pathlib import Path

from support import PEERS, ROOT, Agent, becomes, eventually, kill, needs, run, start, stop
from support.peers import fetch_jars
from support.processes import replace_file

SOURCE = ROOT / "tests/peers/grpc"
BUILT = PEERS / "grpc"
PORT = 50051
# gRPC for Go queries DNS at most every 30 s.
PAUSE = 60
NETWORKS = {"drained": "127.0.1", "killed": "127.0.2"}
CLIENTS = {"Go": [BUILT / "grpc", "call"], "Java": ["java", "-cp", f"{BUILT}/jars/*", SOURCE / "Client.java"]}


def build_peers():
    run("go", "build", "-buildvcs=false", "-o", BUILT / "grpc", ".", cwd=SOURCE, timeout=1200)
    fetch_jars(SOURCE, BUILT / "jars")


def start_cluster():
    """Returns the client agent at which the instances register."""

    def start_agent(host, *flags):
        settings = {"retry_join": ["127.0.0.11"], "retry_interval": "1s", "ports": {"dns": 53}}
        return Agent(f"n{host}", f"127.0.0.{host}", *flags, settings=settings).start()

    for host in 11, 12, 13:
        start_agent(host, "-server", "-bootstrap-expect=3")
    resolver = start_agent(1)
    registrar = start_agent(2)
    replace_file("/etc/resolv.conf", f"nameserver {resolver.address}\n")
    becomes(3, lambda: len(answers("consul")))
    return registrar


def answers(service):
    return run("dig", "+short", f"{service}.service.consul").split()


class Instance:
    def __init__(self, agent, service, host):
        self.agent = agent
        self.service = service
        self.address = f"{NETWORKS[service]}.{host}"
        self.process = start(self.address, BUILT / "grpc", "serve", f"{self.address}:{PORT}")
        eventually("it listens", lambda: run("ss", "-Hltn", "src", f"{self.address}:{PORT}"))
        flags = f"-name={service}", f"-id={self.address}", f"-address={self.address}"
        eventually("it is registered", lambda: agent.command("services", "register", *flags))
        eventually("it is answered", lambda: self.address in answers(service))

    def remove(self):
        if self.service == "drained":
            began = time.monotonic()
            output = self.agent.command("services", "drain", "-wait=10s", self.address)
            print(output, f"after {time.monotonic() - began:.2f} s")
            assert self.address not in answers(self.service)
            stop(self.process, seconds=300)
        else:
            kill(self.process)
        self.agent.command("services", "deregister", f"-id={self.address}")


def start_client(language, service):
    """The client calls until its input ends, and prints a line for each call."""
    command = *CLIENTS[language], f"dns:///{service}.service.consul:{PORT}"
    with open(f"{language}-{service}", "w") as calls:
        return start(f"{language}-{service}", *command, stdin=subprocess.PIPE, stdout=calls)


def count_calls(language, service):
    return Counter(Path(f"{language}-{service}").read_text().split("\n")[:-1])


@needs("bind9-dnsutils", build_peers)
def test_no_call_fails_while_drained_instances_are_replaced():
    agent = start_cluster()
    instances = {service: [Instance(agent, service, host) for host in (1, 2, 3)] for service in NETWORKS}
    clients = {(language, service): start_client(language, service) for service in NETWORKS for language in CLIENTS}
    for client in clients:
        eventually(f"{client} calls all three", lambda: len(count_calls(*client)) >= 3, seconds=180)

    for host in 4, 5, 6:
        time.sleep(PAUSE)
        for service in NETWORKS:
            instances[service].append(Instance(agent, service, host))
            instances[service].pop(0).remove()
    last = instances["drained"][-1].address
    for language in CLIENTS:
        eventually(f"{language} calls the last instance", lambda: count_calls(language, "drained")[last] > 300)

    for (language, service), process in clients.items():
        process.communicate()
        calls = count_calls(language, service)
        failures = Counter({line: count for line, count in calls.items() if line.startswith("failed")})
        answered = len(calls - failures)
        print(
            f"{language}, {service}: {failures.total()} of {calls.total()} calls failed; {answered} instances answered"
        )
        if service == "drained":
            assert not failures
