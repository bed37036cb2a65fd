#!/usr/bin/env python3
"""Replaces three instances, one each minute, under load from gRPC clients in Go and Java. Takes four minutes.

Instances of the service `drained` shut down gracefully, and no call may fail. Instances of `killed` are killed
and then deregistered, for comparison. The clients resolve through a client agent that has no instance.
"""

import subprocess
import time
from collections import Counter

from machines import scratch
from support import HERALD, ROOT, eventually, install, isolate, run

SOURCE, BUILT = ROOT / "tests/peers/grpc", ROOT / "target/peers/grpc"
PORT = 50051
# gRPC for Go queries DNS at most every 30 s.
PAUSE = 60
RESOLVER, HOST = "127.0.0.1", "127.0.0.2"
SERVERS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
NETWORKS = {"drained": "127.0.1", "killed": "127.0.2"}
CLIENTS = {"Go": [BUILT / "grpc", "call"], "Java": ["java", "-cp", f"{BUILT}/jars/*", SOURCE / "Client.java"]}


def build_peers():
    run("go", "build", "-buildvcs=false", "-o", BUILT / "grpc", ".", cwd=SOURCE, timeout=1200)
    run("mvn", "-q", "-B", "dependency:copy-dependencies", f"-DoutputDirectory={BUILT}/jars", cwd=SOURCE, timeout=1200)


def start_cluster():
    for address in *SERVERS, RESOLVER, HOST:
        role = ["-server", "-bootstrap-expect=3"] if address in SERVERS else []
        flags = f"-node=n{address[8:]}", f"-bind={address}", f"-client={address}", f"-data-dir={work / address}"
        joins = f"-retry-join={SERVERS[0]}", "-retry-interval=1s"
        subprocess.Popen([HERALD, "agent", *role, *flags, *joins, "-dns-port=53"], stdout=subprocess.DEVNULL)
    (work / "resolv.conf").write_text(f"nameserver {RESOLVER}\n")
    run("mount", "--bind", work / "resolv.conf", "/etc/resolv.conf")
    eventually("the servers are found", lambda: len(answers("consul")) == 3)


def answers(service):
    return run("dig", "+short", f"{service}.service.consul").split()


def services(command, *arguments):
    return run(HERALD, "services", command, f"-http-addr={HOST}:8500", *arguments)


def start_instance(service, address):
    instances[address] = subprocess.Popen([BUILT / "grpc", "serve", f"{address}:{PORT}"])
    eventually("it listens", lambda: run("ss", "-Hltn", "src", f"{address}:{PORT}"))
    eventually("it is taken", lambda: services("register", f"-name={service}", f"-id={address}", f"-address={address}"))
    eventually("it is answered", lambda: address in answers(service))


def stop_instance(service, address):
    if service == "drained":
        began = time.monotonic()
        print(services("drain", "-wait=10s", address), f"after {time.monotonic() - began:.2f} s")
        assert address not in answers(service)
        instances[address].terminate()
    else:
        instances[address].kill()
    instances[address].wait()
    services("deregister", f"-id={address}")


def start_client(language, service):
    with open(work / f"{language}-{service}", "w") as log:
        command = *CLIENTS[language], f"dns:///{service}.service.consul:{PORT}"
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log)


def calls(language, service):
    return Counter((work / f"{language}-{service}").read_text().split("\n")[:-1])


instances = {}
install("bind9-dnsutils")
isolate(before=build_peers)
work = scratch()
start_cluster()
for service, network in NETWORKS.items():
    for number in 1, 2, 3:
        start_instance(service, f"{network}.{number}")
clients = {(language, service): start_client(language, service) for service in NETWORKS for language in CLIENTS}
for client in clients:
    eventually(f"{client} calls all three", lambda: len(calls(*client)) >= 3, seconds=180)

for number in 1, 2, 3:
    time.sleep(PAUSE)
    for service, network in NETWORKS.items():
        start_instance(service, f"{network}.{number + 3}")
        stop_instance(service, f"{network}.{number}")
for language in CLIENTS:
    eventually(f"{language} calls the last instance", lambda: calls(language, "drained")[f"{NETWORKS['drained']}.6"] > 300)

for client, process in clients.items():
    process.communicate()
    seen = calls(*client)
    failures = Counter({line: count for line, count in seen.items() if line.startswith("failed")})
    print("{}, {}:".format(*client), f"{failures.total()} of {seen.total()} calls failed; {len(seen - failures)} instances answered")
    assert client[1] == "killed" or not failures, failures
