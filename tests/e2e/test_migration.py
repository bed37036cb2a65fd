#!/usr/bin/env python3
"""Replaces real Consul 1.8.7 servers and client agents with herald.

Usage: migration [PART…]      default: the first five

  page    the steps of docs/migrating.md and the way back, while a client agent holds a lock
  same    5,000 instances, keys, queries and tokens: HTTP and DNS answer as before, from the directory and the archive
  stale   a server that has missed the last writes is the first to start, and bootstraps alone
  retry   the first sync of a client agent with a server on an empty directory fails
  syslog  `enable_syslog`, which needs a /dev of its own
  encrypt Consul's client agents with `auto_encrypt` keep working, renew and enrol, and herald replaces one
  stolon  the calls with which stolon fails over to another PostgreSQL server work after the swap and after a restore
  swap    measures how long two client agents fail to answer when three servers are replaced
  start   measures the time from Consul's files with 100,000 instances to the first answer

  ROUNDS  how often each measurement is repeated; default: 3
  AGENT   the binary of the client agents in `swap`, such as a later Consul
"""

import base64
import http.client
import json
import os
import shutil
import socket
import ssl
import statistics
import struct
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pages
from machines import scratch
from support import HERALD, ROOT, becomes, chosen_parts, eventually, fetch_consul, install, isolate, run

CONSUL = Path(fetch_consul())
ROUNDS = int(os.environ.get("ROUNDS", 3))
SERVERS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
TOKEN = "5f0a7c52-3d1e-4b86-9c47-2e8b6a1d0f93"
FAST = {"performance": {"raft_multiplier": 1}}


class Machine:
    """An address with an agent's configuration and data directory, on which either program can run."""

    def __init__(self, name, address, **settings):
        self.name, self.address, self.home, self.process = name, address, Path(name).resolve(), None
        self.data = self.home / "data"
        (self.home / "consul.d").mkdir(parents=True)
        common = {"node_name": name, "bind_addr": address, "client_addr": address, "data_dir": str(self.data)}
        (self.home / "consul.d/agent.json").write_text(json.dumps({**common, "disable_update_check": True, **settings}))

    def start(self, program, *flags):
        with open(f"{self.name}.log", "a") as log:
            command = program, "agent", f"-config-dir={self.home}/consul.d", *flags
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        cleanup.callback(self.process.wait)
        cleanup.callback(self.process.kill)
        return self

    def request(self, method, path, body=None, token=TOKEN):
        """Returns the status and the JSON of the response, or its text if that is an error."""
        connection = http.client.HTTPConnection(self.address, 8500, timeout=60)
        with ExitStack() as stack:
            stack.callback(connection.close)
            connection.request(method, f"/v1/{path}", body and json.dumps(body), {"X-Consul-Token": token})
            response = connection.getresponse()
            text = response.read().decode()
        return response.status, json.loads(text or "null") if response.status == 200 else text

    def api(self, *arguments, **options):
        status, body = self.request(*arguments, **options)
        assert status == 200, (arguments[:2], status, body)
        return body

    def count_addresses(self, service, timeout=15):
        """Returns the number of A records, or None unless the response code is NOERROR or NXDOMAIN."""
        name = b"".join(bytes([len(label)]) + label.encode() for label in (service, "service", "consul", ""))
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(timeout)
            client.connect((self.address, 8600))
            client.send(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + name + struct.pack("!2H", 1, 1))
            _, flags, _, answers = struct.unpack("!4H", client.recv(4096)[:8])
        return answers if flags & 15 in (0, 3) else None

    def count_instances(self, service):
        """Returns the number of healthy instances, or None after an error."""
        status, rows = self.request("GET", f"health/service/{service}?passing")
        return len(rows) if status == 200 else None

    def command(self, program, *arguments):
        return run(program, *arguments, env={"CONSUL_HTTP_ADDR": f"{self.address}:8500", "CONSUL_HTTP_TOKEN": TOKEN})


def stop(*machines):
    for machine in machines:
        machine.process.terminate()
    for machine in machines:
        machine.process.wait(30)


def datacenter(**settings):
    """Returns three servers and two client agents, none of which runs yet."""
    common = {"retry_join": SERVERS, "retry_interval": "1s", "encrypt": base64.b64encode(bytes(32)).decode(), **settings}
    servers = [Machine(f"s{number}", it, server=True, bootstrap_expect=3, **common) for number, it in enumerate(SERVERS, 1)]
    return servers, [Machine(f"c{number}", f"127.0.0.2{number}", **common) for number in (1, 2)]


def register_services(agents):
    """Registers one service at each agent, and waits until all agents answer for all. Returns their names."""
    services = ["web", "db"]
    for agent, service in zip(agents, services):
        body = {"Name": service, "Port": 80, "Check": {"TTL": "1h"}}
        eventually("the agent starts", lambda: agent.request("PUT", "agent/service/register", body)[0] == 200)
        agent.api("PUT", f"agent/check/pass/service:{service}")
    for agent in agents:
        becomes([1, 1], lambda: [agent.count_instances(service) for service in services])
    # Consul adds a new server as a voter only after some time.
    becomes(3, lambda: sum(it["Voter"] for it in agents[0].api("GET", "operator/raft/configuration")["Servers"]))
    return services


def page():
    servers, agents = datacenter(**FAST)
    tools = Path("bin").resolve()
    tools.mkdir()
    (tools / "consul").symlink_to(CONSUL)
    (tools / "herald").symlink_to(HERALD)
    shells = {}
    for machine in servers + agents:
        # Each machine has its own processes, and its own /etc/consul.d.
        variables = {"PATH": f"{tools}:{os.environ['PATH']}", "CONSUL_HTTP_ADDR": f"{machine.address}:8500"}
        command = "unshare", "--pid", "--fork", "--mount-proc", "--kill-child", "bash"
        shell = shells[machine] = pages.Shell(command, cwd=machine.home, env=variables)
        cleanup.callback(shell.process.kill)
        overlay = "mkdir etc work && mv consul.d etc && mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=work none /etc"
        assert shell.execute(overlay) == (0, "")
        shell.execute("consul agent -config-dir=/etc/consul.d &")
    services, (first, second) = register_services(agents), agents
    session = first.api("PUT", "session/create", {"Checks": ["serfHealth", "service:web"]})["ID"]
    assert first.api("PUT", f"kv/leader?acquire={session}")
    first.api("PUT", "catalog/register", {"Node": "far", "Address": "192.0.2.1", "Service": {"Service": "external"}})

    def step(*machines):
        block = blocks.pop(0)
        for machine in machines:
            shells[machine].run(block)

    def assert_unchanged():
        for agent in agents:
            becomes([1, 1, 1], lambda: [agent.count_addresses(service) for service in [*services, "external"]])
            assert eventually("a read", lambda: agent.api("GET", "kv/leader"))[0]["Session"] == session

    blocks = pages.blocks(ROOT / "docs/migrating.md", "run by tests/e2e/migration")
    step(servers[0], first)  # Check.
    step(servers[0])  # Save.
    step(*servers)  # Stop Consul.
    step(*servers)  # Start herald.
    step(servers[0])  # Verify.
    assert_unchanged()
    second.api("PUT", "kv/later", "written under herald")
    step(first)  # Replace a client agent.
    becomes(["passing"], lambda: [it["Status"] for it in first.api("GET", "agent/checks").values()])
    assert_unchanged()
    step(servers[0])  # The way back: export the keys.
    step(*servers)  # Stop herald.
    step(*servers)  # Start Consul.
    step(servers[0])  # Import the keys.
    assert not blocks, blocks
    assert eventually("a read", lambda: second.api("GET", "kv/later?raw")) == "written under herald"
    for agent in agents:
        becomes([1, 1, 1], lambda: [agent.count_addresses(service) for service in [*services, "external"]])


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
        server.api("PUT", "txn", [operation for node in nodes[first : first + 3] for operation in operations(node)])


def fill_other_tables(server):
    """Writes keys, locks, queries and tokens. Returns the tokens."""
    for number in range(1000):
        server.api("PUT", f"kv/app-{number % 10}/key-{number}?flags={number}", {"number": number})
    server.api("DELETE", "kv/app-9/?recurse")
    for number in range(20):
        session = server.api("PUT", "session/create", {"Node": f"node-{number}", "Checks": [], "TTL": "1h"})["ID"]
        assert server.api("PUT", f"kv/locks/{number}?acquire={session}", "held")
        service = {"Service": f"service-{number}", "Tags": ["v1"], "OnlyPassing": True}
        server.api("POST", "query", {"Name": f"query-{number}", "Service": service, "DNS": {"TTL": "9s"}})
    template = {"Name": "any-", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${name.suffix}"}}
    server.api("POST", "query", template)
    # Consul logs this command, and then refuses it.
    assert server.request("PUT", "catalog/register", {"Node": "a", "Address": "a", "Check": {"Node": "b", "Name": "c"}})[0] == 500
    # Consul converts a token of its first ACL system, but still revokes it in the old way.
    legacy = server.api("PUT", "acl/create", {"Type": "management"})["ID"]
    eventually("Consul converts the token", lambda: server.api("GET", "acl/token/self", token=legacy)["AccessorID"])
    server.api("PUT", f"acl/destroy/{legacy}")
    tokens = [{"AccessorID": None, "SecretID": legacy, "Description": "a revoked token"}]
    for number in range(50):
        rules = f'key_prefix "app-{number % 10}/" {{ policy = "read" }} service_prefix "service-{number}" {{ policy = "read" }}'
        policy = server.api("PUT", "acl/policy", {"Name": f"policy-{number}", "Rules": rules})
        role = server.api("PUT", "acl/role", {"Name": f"role-{number}", "Policies": [{"ID": policy["ID"]}]})
        links = {"Roles": [{"ID": role["ID"]}]} if number % 2 else {"Policies": [{"ID": policy["ID"]}]}
        tokens.append(server.api("PUT", "acl/token", {"Description": f"token {number}", **links}))
    return tokens


def normalized(value):
    """Sorts lists, and removes empty fields and the server's own rows, which it registers anew."""
    if isinstance(value, list):
        rows = (normalized(it) for it in value if not (isinstance(it, dict) and it.get("Node") == "s1"))
        return sorted(rows, key=lambda it: json.dumps(it, sort_keys=True))
    if isinstance(value, dict):
        # Only herald says when a session expires. `Index` in the result of a prepared query is a constant.
        return {name: field for name, it in value.items() if (field := normalized(it)) and name not in ("ExpiresIn", "Index")}
    return value


def answers(server, tokens):
    """Returns the server's answer to each of some hundred HTTP requests and DNS queries."""
    paths = ["catalog/nodes", "catalog/services", "health/state/any", "kv/?recurse", "session/list", "query", "acl/roles"]
    paths += [f"{endpoint}/service/service-{number}" for endpoint in ("health", "catalog") for number in range(100)]
    paths += [f"query/{name}-{number}/execute" for name in ("query", "any-service") for number in range(20)]
    paths += [f"acl/token/{it['AccessorID']}" for it in tokens[1:]] + [f"acl/policy/name/policy-{it}" for it in range(50)]
    found = {path: server.api("GET", path) for path in paths}
    for token in tokens:
        for path in "catalog/services", "kv/?keys", "kv/app-1/key-1":
            status, body = server.request("GET", path, token=token["SecretID"])
            found[f"{path} with {token['Description']}"] = body if status == 200 else status
    names = [f"{tag}service-{number}.service" for tag in ("", "v1.") for number in range(100)]
    names += [f"query-{number}.query" for number in range(20)]
    questions = [f"{name}.consul {kind}" for name in names for kind in ("A", "SRV")]
    questions += [f"node-{number}.node.consul A" for number in range(0, 500, 10)]
    records = run("dig", "-p8600", f"@{server.address}", "+tcp", "+noall", "+answer", "-f-", input="\n".join(questions))
    for record in records.splitlines():
        name, ttl, _, kind, *data = record.split()
        found.setdefault(f"{name} {kind}", []).append(" ".join([ttl, *data]))
    return {question: normalized(answer) for question, answer in found.items()}


def differences(expected, found, path=""):
    """Yields a line for each place where two JSON values differ."""
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        expected, found = dict(enumerate(expected)), dict(enumerate(found))
    if isinstance(expected, dict) and isinstance(found, dict):
        for name in expected | found:
            yield from differences(expected.get(name), found.get(name), f"{path} {name}")
    elif expected != found:
        yield f"{path}: {str(expected)[:300]} became {str(found)[:300]}"


def same():
    tokens = {"master": TOKEN, "agent": TOKEN, "default": TOKEN}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    server = Machine("s1", SERVERS[0], server=True, bootstrap=True, acl=acl, **FAST).start(CONSUL)
    eventually("Consul has tokens", lambda: server.api("GET", "acl/token/self"))
    fill_catalog(server, 5000)
    # The move then reads a snapshot and the log after it.
    server.command(CONSUL, "snapshot", "save", "early.snap")
    tokens = fill_other_tables(server)
    expected = answers(server, tokens)

    def compare(source):
        found = answers(server, tokens)
        different = list(differences(expected, found))
        assert not different, f"{len(different)} differences, such as\n" + "\n".join(different[:: len(different) // 20 + 1])
        print(f"from the {source}, all {len(found)} answers are the same")

    stop(server)
    server.start(HERALD)
    eventually("herald has a leader", lambda: server.api("GET", "status/leader"))
    compare("directory")

    stop(server)
    server.start(CONSUL)
    eventually("Consul saves an archive", lambda: server.command(CONSUL, "snapshot", "save", "consul.snap"))
    stop(server)
    server.start(HERALD, f"-data-dir={server.home}/empty", f"-node-id={(server.data / 'node-id').read_text()}")
    eventually("herald restores it", lambda: server.command(HERALD, "snapshot", "restore", "consul.snap"))
    becomes(1, lambda: server.count_instances("consul"))
    compare("archive")


def stale():
    servers, _ = datacenter(**FAST)
    first, second, third = (server.start(CONSUL) for server in servers)
    becomes(3, lambda: sum(it["Voter"] for it in first.api("GET", "operator/raft/configuration")["Servers"]))
    eventually("the first server has a key", lambda: first.api("PUT", "kv/a", "old") and first.api("GET", "kv/a?stale"))
    stop(first)
    eventually("the others change it", lambda: second.api("PUT", "kv/a", "new"))
    stop(second, third)
    first.start(HERALD, "-bootstrap-expect=1")
    eventually("it waits for them", lambda: "until 2 servers have Consul's state" in Path("s1.log").read_text())
    third.start(HERALD)
    assert eventually("a read", lambda: first.api("GET", "kv/a?raw")) == "new"


def https_certificate(agent, roots, name):
    """Returns the certificate of an agent's HTTPS port, which must lead to one of `roots` and be valid for `name`."""
    context = ssl.create_default_context(cadata=roots)
    with socket.create_connection((agent.address, 8501), 5) as plain:
        with context.wrap_socket(plain, server_hostname=name) as connection:
            return connection.getpeercert()


def encrypt():
    run(CONSUL, "tls", "ca", "create")
    run(CONSUL, "tls", "cert", "create", "-server")
    ca, certificate, key = (
        str(Path(f"{stem}.pem").resolve()) for stem in ("consul-agent-ca", "dc1-server-consul-0", "dc1-server-consul-0-key")
    )
    acl = {"enabled": True, "default_policy": "deny"}
    joining = {"retry_join": SERVERS, "retry_interval": "1s"}
    common = {"ca_file": ca, "verify_outgoing": True, "verify_server_hostname": True, **joining, **FAST}
    identity = {"cert_file": certificate, "key_file": key, "verify_incoming": True, "auto_encrypt": {"allow_tls": True}}
    tokens = {"master": TOKEN, "agent": TOKEN}
    role = {"server": True, "bootstrap_expect": 3, "acl": {**acl, "tokens": tokens}, **identity}
    servers = [Machine(f"s{number}", address, **role, **common) for number, address in enumerate(SERVERS, 1)]
    server = servers[0]

    def start_servers(program):
        for machine in servers:
            machine.start(program)

    def node_token(name, agent=server):
        body = {"NodeIdentities": [{"NodeName": name, "Datacenter": "dc1"}]}
        return eventually("a token", lambda: agent.api("PUT", "acl/token", body))["SecretID"]

    def renew(agent):
        # An agent asks for a new certificate as soon as its token changes.
        agent.api("PUT", "agent/token/agent", {"Token": node_token(agent.name, agent)})

    def client(number):
        name, address = f"c{number}", f"127.0.0.2{number}"
        names = {"tls": True, "dns_san": [f"{name}.example", "SERVER.dc1.consul", "*.dc1.consul"], "ip_san": [address]}
        tokens = {"agent": node_token(name)}
        settings = {"ports": {"https": 8501}, "auto_encrypt": names}
        return Machine(name, address, acl={**acl, "tokens": tokens}, **settings, **common)

    def writes(agent):
        eventually(f"{agent.name} calls a server", lambda: agent.api("PUT", f"kv/{agent.name}", "value"))

    def has_certificate_from_herald(agent):
        names = https_certificate(agent, roots, f"{agent.name}.example")["subjectAltName"]
        assert https_certificate(agent, roots, agent.address)
        assert ("URI", f"spiffe://{authority['TrustDomain']}/agent/client/dc/dc1/id/{agent.name}") in names, names
        assert {name for kind, name in names if kind == "DNS"} == {"localhost", f"{agent.name}.example"}, names
        return True

    start_servers(CONSUL)
    becomes(3, lambda: sum(peer["Voter"] for peer in server.api("GET", "operator/raft/configuration")["Servers"]))
    running = client(1).start(CONSUL)
    writes(running)
    authority = server.api("GET", "connect/ca/roots")
    roots = "".join(root["RootCert"] for root in authority["Roots"])
    original = https_certificate(running, roots, "c1.example")
    server.command(CONSUL, "snapshot", "save", "consul.snap")
    stop(*servers)
    start_servers(HERALD)
    writes(running)
    assert https_certificate(running, roots, "c1.example") == original, "it works with the certificate from Consul"

    # In one of the rounds, the server that has imported the CA is away, so the others must trust and sign.
    # The restarts also close the connections that the certificate from Consul has opened.
    for away in servers:
        previous = https_certificate(running, roots, "c1.example")
        stop(away)
        writes(running)
        renew(running)
        eventually("it renews", lambda: https_certificate(running, roots, "c1.example") != previous)
        assert has_certificate_from_herald(running)
        writes(away.start(HERALD))
    assert running.api("GET", "connect/ca/roots")["ActiveRootID"] == authority["ActiveRootID"]

    new = client(2).start(CONSUL)
    writes(running)
    writes(new)
    assert has_certificate_from_herald(new)
    stop(new)
    new.start(HERALD)
    writes(new)
    eventually("herald serves HTTPS as Consul did", lambda: has_certificate_from_herald(new))
    stop(new)

    # A cluster without Consul's state has a CA of its own, which goes on signing. The restore adds Consul's root.
    stop(*servers)
    for machine in servers:
        shutil.rmtree(machine.data)
    start_servers(HERALD)
    fresh = client(3).start(CONSUL)
    writes(fresh)
    [own_root] = fresh.api("GET", "connect/ca/roots")["Roots"]
    server.command(HERALD, "snapshot", "restore", "consul.snap")
    stop(*servers)
    start_servers(HERALD)
    for agent in (running, fresh):
        eventually(f"{agent.name} joins", lambda: agent.request("PUT", f"agent/join/{server.address}")[0] == 200)
        writes(agent)
    renew(running)
    eventually("it changes to the cluster's root", lambda: https_certificate(running, own_root["RootCert"], "c1.example"))


def retry():
    agent = Machine("c1", "127.0.0.21", service={"name": "web"}).start(CONSUL)
    eventually("the agent starts", lambda: agent.api("GET", "agent/services"))
    run("nft", "table inet cut { chain out { type filter hook output priority 0; tcp dport 8300 reject with tcp reset; }; }")
    cleanup.callback(run, "nft", "flush ruleset")
    server = Machine("s1", SERVERS[0], server=True, bootstrap=True, retry_join=[agent.address]).start(HERALD)
    # The outage outlasts the syncs that the join and the election trigger. Consul's own retry comes 15 to 30 s later.
    time.sleep(7)
    run("nft", "flush ruleset")
    seconds, denials = watch([server], ["web"])
    assert "connection refused" in Path("c1.log").read_text(), "no sync has failed"
    assert not denials, f"{denials} answers denied the service, which was back after {seconds:.1f} s"


def syslog():
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind("log")
        daemon.settimeout(30)
        script = 'mount -t tmpfs none /dev && mknod /dev/null c 1 3 && ln -s "$PWD/log" /dev && exec "$@"'
        agent = HERALD, "agent", "-dev", "-syslog", '-hcl=syslog_facility = "LOCAL3"'
        process = subprocess.Popen(["unshare", "--mount", "sh", "-c", script, "sh", *agent], stdout=subprocess.DEVNULL)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        while "[INFO]" not in (message := daemon.recv(4096).decode()):
            pass
        # The priority is 8 times the facility, plus the severity (RFC 5424 §6.2.1).
        assert message.startswith(f"<{8 * 19 + 6}>") and f" herald[{process.pid}]: " in message, message


class Stolon:
    """Makes the calls of stolon's keepers and sentinel.

    Each keeper holds a key with a session. The sentinel keeps the name of the master in another key, which it
    changes with check-and-set. As the index for that, it takes the header of its read, and not the `ModifyIndex`.
    """

    CLUSTER_DATA, KEEPERS = "kv/stolon/cluster/main/clusterdata", "kv/stolon/cluster/main/keepers/info/"

    def __init__(self, server):
        self.server, self.sessions = server, {}

    def start_keeper(self, name):
        session = self.server.api("PUT", "session/create", {"Behavior": "delete", "TTL": "1h", "LockDelay": "1ms", "Checks": []})
        self.sessions[name] = session["ID"]
        assert self.server.api("PUT", f"{self.KEEPERS}{name}?acquire={session['ID']}", name)

    def lose_keeper(self, name):
        self.server.api("PUT", f"session/destroy/{self.sessions.pop(name)}")

    def read_master(self):
        """Returns the master, and the index in the header of the response."""
        with urllib.request.urlopen(f"http://{self.server.address}:8500/v1/{self.CLUSTER_DATA}?consistent&raw") as response:
            return json.load(response), response.headers["X-Consul-Index"]

    def run_sentinel(self):
        """Runs one round, which writes the key even if the master stays. Returns the master after that."""
        master, index = self.read_master()
        alive = [key.rpartition("/")[2] for key in self.server.api("GET", f"{self.KEEPERS}?keys&consistent")]
        wanted = master if master in alive else alive[0]
        assert self.server.api("PUT", f"{self.CLUSTER_DATA}?cas={index}", wanted), f"check-and-set fails with the index {index}"
        return self.read_master()[0]


def stolon():
    server = Machine("s1", SERVERS[0], server=True, bootstrap=True, **FAST).start(CONSUL)
    cluster = Stolon(server)
    eventually("Consul takes writes", lambda: server.api("GET", "catalog/nodes") and server.api("PUT", cluster.CLUSTER_DATA, "k1"))
    for keeper in "k1", "k2", "k3", "k4":
        cluster.start_keeper(keeper)
    assert cluster.run_sentinel() == "k1"

    stop(server)
    server.start(HERALD)
    eventually("herald has the key", cluster.read_master)
    cluster.lose_keeper("k1")
    assert cluster.run_sentinel() == "k2"

    # First, the restore undoes a write of the key. Then it leaves the key as it is.
    for master, successor, is_written in ("k2", "k3", True), ("k3", "k4", False):
        server.command(HERALD, "snapshot", "save", f"{master}.snap")
        if is_written:
            server.api("PUT", cluster.CLUSTER_DATA, "undone")
        server.command(HERALD, "snapshot", "restore", f"{master}.snap")
        assert cluster.read_master()[0] == master
        cluster.lose_keeper(master)
        assert cluster.run_sentinel() == successor


def watch(agents, services):
    """Asks each agent for each service over HTTP and DNS every 0.1 s, without waiting for earlier answers.

    Returns the seconds until each question has had its right answer, and how many answers said that there is
    no such service. Those are counted for another 5 s.
    """
    began, recovered, denials = time.monotonic(), {}, []
    questions = [(ask, name) for it in agents for ask in (it.count_instances, it.count_addresses) for name in services]

    def probe(question):
        ask, service = question
        count = ask(service)
        if count:
            recovered.setdefault(question, time.monotonic() - began)
        elif count == 0:
            denials.append(question)

    with ThreadPoolExecutor(1000) as pool:
        while len(recovered) < len(questions) or time.monotonic() - began < max(recovered.values()) + 5:
            assert time.monotonic() - began < 120, f"only these have recovered: {recovered}"
            for question in questions:
                pool.submit(probe, question)
            time.sleep(0.1)
    return max(recovered.values()), len(denials)


def swap_once(successor, pause):
    """Returns the results of `watch` for the swap. After herald on Consul's directory, also for the way back."""
    servers, agents = datacenter()
    for server in servers:
        server.start(CONSUL)
    for agent in agents:
        agent.start(os.environ.get("AGENT", CONSUL))
    services = register_services(agents)

    def replace(program, *flags):
        stop(*servers)
        time.sleep(pause)
        for server in servers:
            server.start(program, *(flag.format(server.home) for flag in flags))
        seconds, denials = watch(agents, services)
        assert program == CONSUL or not denials, f"{denials} answers denied a service; all were back after {seconds:.1f} s"
        return seconds, denials

    if successor == "Consul on its own data":
        return {successor: replace(CONSUL)}
    if successor == "herald on an empty directory":
        # Without Consul's list of members, the servers know no agent.
        return {successor: replace(HERALD, "-data-dir={}/empty", f"-retry-join={agents[0].address}")}
    return {successor: replace(HERALD), "the way back": replace(CONSUL)}


def swap():
    """Each run has a network namespace of its own, so that the long pauses overlap."""
    pauses, results = (0.2, 4, 30), {}
    successors = "Consul on its own data", "herald on Consul's directory", "herald on an empty directory"

    def attempt(case):
        command = "unshare", "--net", sys.executable, program_path, "--swap", *map(str, case)
        return case[2], json.loads(run(*command, timeout=600))

    with ThreadPoolExecutor(3) as pool:
        cases = [(number, successor, pause) for number in range(ROUNDS) for pause in pauses for successor in successors]
        for pause, measured in pool.map(attempt, cases):
            for name, result in measured.items():
                results.setdefault(name, {}).setdefault(pause, []).append(result)
    print("| new servers |", *(f"pause {pause} s |" for pause in pauses), '"no such service" |\n|---|--:|--:|--:|--:|')
    for name, row in results.items():
        cells = (f"{summary([seconds for seconds, _ in row[pause]])} |" for pause in pauses)
        denials = sum(count for runs in row.values() for _, count in runs)
        print(f"| {name} |", *cells, denials, "|")


def summary(seconds):
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


def start():
    server = Machine("s1", SERVERS[0], server=True, bootstrap=True, **FAST).start(CONSUL)
    eventually("Consul has a leader", lambda: server.api("GET", "status/leader"))
    fill_catalog(server, 100_000)
    for source in "log", "snapshot":
        if source == "snapshot":
            server.start(CONSUL)
            eventually("Consul takes a snapshot", lambda: server.command(CONSUL, "snapshot", "save", "consul.snap"), 300)
        stop(server)
        seconds = {CONSUL: [], HERALD: []}
        for program in [CONSUL, HERALD] * ROUNDS:
            copy = shutil.copytree(server.data, server.home / "copy")
            began = time.monotonic()
            server.start(program, f"-data-dir={copy}")
            while True:
                assert time.monotonic() - began < 300, "no answer"
                try:
                    # This service was written last. Consul answers while it is still replaying its log.
                    if server.count_addresses("service-1999", timeout=0.02) and server.count_instances("service-1999") == 40:
                        break
                except OSError:
                    pass
                time.sleep(0.01)
            seconds[program].append(time.monotonic() - began)
            stop(server)
            shutil.rmtree(copy)
        ratio = statistics.median(seconds[HERALD]) / statistics.median(seconds[CONSUL])
        print(f"from the {source}: herald {summary(seconds[HERALD])}, Consul {summary(seconds[CONSUL])}, ratio {ratio:.2f}")


def attempt(directory, part, *arguments):
    """Runs `part` in a new directory. If it fails, prints the tail of each log."""
    directory.mkdir()
    os.chdir(directory)
    with cleanup:
        try:
            return part(*arguments)
        except BaseException:
            for file in sorted(Path().glob("*.log")):
                print(f"--- {file}", *file.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise


PARTS = {part.__name__: part for part in (page, same, stale, retry, syslog, encrypt, stolon, swap, start)}
cleanup, program_path = ExitStack(), Path(__file__).resolve()
if sys.argv[1:2] == ["--swap"]:
    run("ip", "link", "set", "lo", "up")
    print(json.dumps(attempt(Path("-".join(sys.argv[2:])).resolve(), swap_once, sys.argv[3], float(sys.argv[4]))))
    sys.exit()
parts = chosen_parts(PARTS, __doc__) or list(PARTS)[:5]
isolate(before=lambda: install("bind9-dnsutils", "nftables", "procps"))
work = scratch()
for name in parts:
    began = time.monotonic()
    attempt(work / name, PARTS[name])
    print(f"{name}: passed after {time.monotonic() - began:.1f} s")
