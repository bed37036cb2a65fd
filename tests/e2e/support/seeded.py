"""The cluster for the console's tests: 40 services, of which one is down, and a node whose agent is dead."""

import random

from support.agent import Agent
from support.settings import RAFT_MULTIPLIER
from support.waiting import becomes, eventually

SERVERS = {"s1": "127.0.0.11", "s2": "127.0.0.12", "s3": "127.0.0.13"}
CLIENTS = {"app-01": "127.0.0.21", "db-07": "127.0.0.27"}
SERVICES = """api auth billing cart catalog checkout config email export feed fraud gateway geo images import
inventory ledger login mail media metrics notify orders payments pricing profile push queue rates reports
reviews search shipping sms stock storage tax users web""".split()  # noqa: SIM905
# The number of each service's instances that fail, with their status and output.
FAULTS = {
    "payments": (99, "critical", "dial tcp {}: connect: connection refused"),
    "billing": (1, "critical", "dial tcp {}: connect: connection refused"),
    "orders": (2, "critical", "HTTP GET http://{}/health: 503 Service Unavailable"),
    "images": (3, "warning", "disk 91 % full"),
    "media": (2, "warning", "disk 91 % full"),
    "api": (1, "warning", "disk 91 % full"),
}
ON_DEAD_NODE = ["api", "cart", "email", "feed", "search"]
KEYS = {
    "shop/api/config": '{"timeout":"2s","retries":3,"upstreams":["cart","pricing"]}',
    "shop/api/flags": "checkout: new\nsearch: off\n",
    "shop/db/url": "postgres://primary.db.service.consul/shop",
    "motd": "Deployments are frozen until Monday.",
}
# Each page, and a string that it contains once its data has loaded.
PAGES = {
    "": "payments is down",
    "services": "40 of 40 services",
    "services/api": "disk 91 % full",
    "nodes": "Node db-07 does not answer",
    "nodes/db-07": "Agent not live or unreachable",
    "cluster": "1 alive, 1 failed",
    "dns?name=billing.service.consul&type=SRV": "connection refused",
    "doctor": "Fix: ",
    "queries": "stable-api",
    "kv/shop/api/config": '"retries": 3',
    "sessions": "shop/locks/report",
    "history?kind=membership": "Node db-07 failed",
    "search?q=refused": "Failing checks",
    "login": "You are not logged in",
}


def start_agent(name, address, *flags, token=""):
    settings = {"performance": {"raft_multiplier": RAFT_MULTIPLIER}, "retry_interval": "1s"}
    return Agent(name, address, "-ui", *flags, settings=settings, token=token).start()


def start_alone(name, address, *flags, token=""):
    """Starts a cluster of one server."""
    agent = start_agent(name, address, "-server", "-bootstrap", *flags, token=token)
    eventually("the server is in its catalog", lambda: agent.get("health/service/consul"))
    return agent


def instance(service, number, node, status="passing", output="HTTP GET: 200 OK", **fields):
    """Builds the registration of an instance on a node without an agent. `{}` in `output` stands for its address."""
    name = f"{service}-{number}"
    address = f"10.20.1.{node}"
    port = 8000 + number
    return {
        "Node": f"vm-{node:02}",
        "Address": address,
        "NodeMeta": {"zone": "abc"[node % 3]},
        "Service": {"ID": name, "Service": service, "Port": port, **fields},
        "Check": {
            "CheckID": f"service:{name}",
            "Name": "health",
            "ServiceID": name,
            "Status": status,
            "Output": output.replace("{}", f"{address}:{port}"),
        },
    }


def start_cluster(backups):
    """Starts and fills the cluster. Returns its running agents by name."""
    join = f"-retry-join={SERVERS['s1']}"
    role = "-server", "-bootstrap-expect=3", f'-hcl=snapshots {{ dir = "{backups}" }}'
    agents = {name: start_agent(name, address, *role, join) for name, address in SERVERS.items()}
    agents |= {name: start_agent(name, address, join) for name, address in CLIENTS.items()}
    server = agents["s1"]
    dying = agents.pop("db-07")
    becomes(5, lambda: len(server.get("health/state/passing")))
    for agent, services in (dying, ON_DEAD_NODE), (agents["app-01"], ["api", "web"]):
        for service in services:
            agent.put("agent/service/register", {"ID": f"{service}-{agent.name}", "Name": service, "Port": 8080})
    becomes(len(ON_DEAD_NODE), lambda: len(server.get("catalog/node/db-07")["Services"]))
    dying.kill()

    failures = register_services(server)
    for key, value in KEYS.items():
        server.put(f"kv/{key}", value)
    server.call("POST", "query", {"Name": "stable-api", "Service": {"Service": "api", "Tags": ["!canary"]}})
    session = server.put("session/create", {"Name": "nightly-report", "TTL": "1h"})["ID"]
    server.put(f"kv/shop/locks/report?acquire={session}", "s1")
    eventually("the dead agent has failed", lambda: server.get("health/state/critical"))
    for registration in reversed(failures):
        server.put("catalog/register", registration)
    return agents


def register_services(server):
    """Registers all instances as passing. Returns the registrations that make those of `FAULTS` fail."""
    draw = random.Random(7)
    failures = []
    for service in SERVICES:
        count, status, output = FAULTS.get(service, (0, "", ""))
        nodes = draw.sample(range(1, 17), draw.randint(4, 11))
        for number, node in enumerate(nodes, 1):
            tags = ["v2", "canary"] if number == 4 else ["v1"]
            server.put("catalog/register", instance(service, number, node, Tags=tags))
            if number <= count:
                failures.append(instance(service, number, node, status, output, Tags=tags))
    return failures
