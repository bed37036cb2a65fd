"""What the tests of a move from Consul to herald share."""

import base64
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from support.agent import Agent
from support.waiting import becomes, eventually

SERVERS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
TOKEN = "5f0a7c52-3d1e-4b86-9c47-2e8b6a1d0f93"
FAST = {"performance": {"raft_multiplier": 1}}


def machine(name, address, **settings):
    """Returns an agent that does not run yet. All its settings are in a file, which either program must read."""
    return Agent(name, address, settings=settings, token=TOKEN)


def single_server(**settings):
    return machine("s1", SERVERS[0], server=True, bootstrap=True, **settings)


def three_servers(**settings):
    role = {"server": True, "bootstrap_expect": 3}
    return [machine(f"s{number}", address, **role, **settings) for number, address in enumerate(SERVERS, 1)]


def datacenter(**settings):
    """Returns three servers and two client agents, none of which runs yet."""
    key = base64.b64encode(bytes(32)).decode()
    common = {"retry_join": SERVERS, "retry_interval": "1s", "encrypt": key, **settings}
    return three_servers(**common), [machine(f"c{number}", f"127.0.0.2{number}", **common) for number in (1, 2)]


def start_all(agents, program):
    for agent in agents:
        agent.start(program=program)


def count_addresses(agent, service, seconds=15):
    """Returns the number of A records, or None unless the response code is NOERROR or NXDOMAIN."""
    answer = agent.lookup(f"{service}.service.consul", edns=False, seconds=seconds)
    return len(answer.records) if answer.status in ("NOERROR", "NXDOMAIN") else None


def count_instances(agent, service):
    """Returns the number of healthy instances, or None after an error."""
    reply = agent.request("GET", f"health/service/{service}?passing")
    return len(reply.body) if reply.status == 200 else None


def register_services(agents):
    """Registers one service at each agent, and waits until all agents answer for all. Returns their names."""
    services = ["web", "db"]
    for agent, service in zip(agents, services):
        body = {"Name": service, "Port": 80, "Check": {"TTL": "1h"}}
        becomes(200, lambda: agent.request("PUT", "agent/service/register", body).status)
        agent.put(f"agent/check/pass/service:{service}")
    for agent in agents:
        becomes([1, 1], lambda: [count_instances(agent, service) for service in services])
    # Consul adds a new server as a voter only after some time.
    eventually("all servers vote", lambda: len(agents[0].voters()) == 3)
    return services


def fill_catalog(server, instances):
    """Registers 10 instances on each node and 50 of each service, each with a check. One in ten is critical."""

    def operations(node):
        name = f"node-{node}"
        fields = {"Node": name, "Address": f"10.1.{node // 250}.{node % 250}", "Meta": {"rack": f"r{node % 7}"}}
        yield {"Node": {"Verb": "set", "Node": fields}}
        for number in range(10):
            service = f"service-{node // 50 * 10 + number}"
            fields = {"ID": service, "Service": service, "Port": 8000 + number, "Tags": [f"v{node % 3}"]}
            fields |= {"Meta": {"build": str(node)}, "Weights": {"Passing": 1 + node % 4, "Warning": 1}}
            yield {"Service": {"Verb": "set", "Node": name, "Service": fields}}
            status = {0: "critical", 1: "warning"}.get((node + number) % 10, "passing")
            check = {"Node": name, "CheckID": service, "Name": "alive", "Status": status, "ServiceID": service}
            yield {"Check": {"Verb": "set", "Check": check}}

    # A transaction has at most 64 operations.
    nodes = range(instances // 10)
    for first in nodes[::3]:
        server.put("txn", [operation for node in nodes[first : first + 3] for operation in operations(node)])


class Recovery(NamedTuple):
    # Until each question has had its right answer.
    seconds: float
    # How many answers said that there is no such service.
    denials: int


def watch_recovery(agents, services):
    """Asks each agent for each service over HTTP and DNS every 0.1 s, without waiting for earlier answers.

    Denials are counted for another 5 s after the recovery.
    """
    counts = count_instances, count_addresses
    questions = [partial(count, agent, service) for agent in agents for count in counts for service in services]
    began = time.monotonic()
    recovered = {}
    denials = []

    def ask(question):
        count = question()
        if count:
            recovered.setdefault(question, time.monotonic() - began)
        elif count == 0:
            denials.append(question)

    with ThreadPoolExecutor(1000) as pool:
        while len(recovered) < len(questions) or time.monotonic() - began < max(recovered.values()) + 5:
            assert time.monotonic() - began < 120, f"only these have recovered: {recovered}"
            for question in questions:
                pool.submit(ask, question)
            time.sleep(0.1)
    return Recovery(max(recovered.values()), len(denials))
