"""A cluster with 40 services, of which one is down, and a node whose agent is dead. Needs `support.isolate`."""

import json
import random
import re
import subprocess
from urllib.request import Request, urlopen

from support import TIME_SCALE, eventually

SERVERS = {"s1": "127.0.0.11", "s2": "127.0.0.12", "s3": "127.0.0.13"}
CLIENTS = {"app-01": "127.0.0.21", "db-07": "127.0.0.27"}
SERVICES = """api auth billing cart catalog checkout config email export feed fraud gateway geo images import
inventory ledger login mail media metrics notify orders payments pricing profile push queue rates reports
reviews search shipping sms stock storage tax users web""".split()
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


class Agent:
    """One running agent."""

    def __init__(self, binary, work, name, address, *flags, token=""):
        self.name, self.url, self.token = name, f"http://{address}:8500", token
        self.headers = {"X-Consul-Token": token} if token else {}
        own = f"-node={name}", f"-bind={address}", f"-client={address}", f"-data-dir={work / name}"
        # An unplanned election would show on every console page, so a debug binary gets longer Raft timeouts.
        quick = f"-hcl=performance {{ raft_multiplier = {1 if TIME_SCALE == 1 else 3} }}", "-retry-interval=1s"
        with open(work / f"{name}.log", "w") as log:
            self.process = subprocess.Popen([binary, "agent", "-ui", *own, *quick, *flags], stdout=log, stderr=log)

    def get(self, path):
        return json.load(urlopen(Request(f"{self.url}/v1/{path}", headers=self.headers), timeout=30))

    def put(self, path, body=""):
        body = body if isinstance(body, (str, bytes)) else json.dumps(body)
        body = body.encode() if isinstance(body, str) else body
        return json.loads(urlopen(Request(f"{self.url}/v1/{path}", body, self.headers, method="PUT"), timeout=30).read() or "null")

    def kill(self):
        self.process.kill()
        self.process.wait()


def figure(agent, name):
    """Reads one metric."""
    text = urlopen(f"{agent.url}/v1/agent/metrics?format=prometheus", timeout=30).read().decode()
    return float(re.search(rf"^{name} (.*)", text, re.M)[1])


def alone(binary, work, name, address, *flags, token=""):
    """Starts a cluster of one server."""
    agent = Agent(binary, work, name, address, "-server", "-bootstrap", *flags, token=token)
    eventually("the server is in its catalog", lambda: agent.get("health/service/consul"))
    return agent


def instance(service, number, node, status="passing", output="HTTP GET: 200 OK", **fields):
    """Builds the registration of an instance on a node without an agent."""
    name, address = f"{service}-{number}", f"10.20.1.{node}"
    entry = {"ID": name, "Service": service, "Port": 8000 + number, **fields}
    output = output.replace("{}", f"{address}:{entry['Port']}")
    check = {"CheckID": f"service:{name}", "Name": "health", "ServiceID": name, "Status": status, "Output": output}
    return {"Node": f"vm-{node:02}", "Address": address, "NodeMeta": {"zone": "abc"[node % 3]}, "Service": entry, "Check": check}


def start(binary, work):
    """Starts and fills the cluster. Returns its running agents by name."""
    agents = {}
    for name, address in {**SERVERS, **CLIENTS}.items():
        role = ["-server", "-bootstrap-expect=3", f'-hcl=snapshots {{ dir = "{work}/backups" }}'] if name in SERVERS else []
        agents[name] = Agent(binary, work, name, address, *role, f"-retry-join={SERVERS['s1']}")
    first, dying = agents["s1"], agents.pop("db-07")
    eventually("all agents are in the catalog", lambda: len(first.get("health/state/passing")) == 5)
    for agent, services in (dying, ON_DEAD_NODE), (agents["app-01"], ["api", "web"]):
        for service in services:
            agent.put("agent/service/register", {"ID": f"{service}-{agent.name}", "Name": service, "Port": 8080})
    eventually("the agent has registered", lambda: len(first.get("catalog/node/db-07")["Services"]) == len(ON_DEAD_NODE))
    dying.kill()

    draw, failing = random.Random(7), []
    for service in SERVICES:
        count, status, output = FAULTS.get(service, (0, "", ""))
        for number, node in enumerate(draw.sample(range(1, 17), draw.randint(4, 11)), 1):
            tags = ["v2", "canary"] if number == 4 else ["v1"]
            first.put("catalog/register", instance(service, number, node, Tags=tags))
            if number <= count:
                failing.append(instance(service, number, node, status, output, Tags=tags))
    for key, value in KEYS.items():
        first.put(f"kv/{key}", value)
    query = {"Name": "stable-api", "Service": {"Service": "api", "Tags": ["!canary"]}}
    urlopen(f"{first.url}/v1/query", json.dumps(query).encode(), timeout=30)
    session = first.put("session/create", {"Name": "nightly-report", "TTL": "1h"})["ID"]
    first.put(f"kv/shop/locks/report?acquire={session}", "s1")
    eventually("the dead agent has failed", lambda: first.get("health/state/critical"))
    for registration in failing[::-1]:
        first.put("catalog/register", registration)
    return agents
