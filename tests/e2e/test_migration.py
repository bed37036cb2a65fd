"""Replaces real Consul 1.8.7 servers and client agents with herald."""

import json
import socket
import time
from pathlib import Path

from support import HERALD, Agent, becomes, eventually, needs, pages, run
from support.agent import stop_all
from support.migration import (
    FAST,
    TOKEN,
    count_addresses,
    count_instances,
    datacenter,
    fill_catalog,
    machine,
    register_services,
    single_server,
    start_all,
    watch_recovery,
)


def start_consul_in_shell(agent):
    """Returns a shell on a machine with its own processes and its own /etc/consul.d, on which Consul runs."""
    agent.write_configuration()
    command = "unshare", "--pid", "--fork", "--mount-proc", "--kill-child", "bash"
    shell = pages.Shell(command, cwd=agent.home, env={**agent.environment(), "CONSUL_HTTP_TOKEN": ""})
    assert shell.execute("mkdir etc work && mv consul.d etc") == (0, "")
    assert shell.execute("mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=work none /etc") == (0, "")
    shell.execute("consul agent -config-dir=/etc/consul.d &")
    return shell


@needs("bind9-dnsutils", "procps")
def test_steps_of_the_page_and_the_way_back_keep_services_keys_and_a_lock(consul):
    Path("/run/bin/consul").symlink_to(consul)
    servers, agents = datacenter(**FAST)
    first, second = agents
    shells = {agent: start_consul_in_shell(agent) for agent in servers + agents}
    services = [*register_services(agents), "external"]
    session = first.put("session/create", {"Checks": ["serfHealth", "service:web"]})["ID"]
    assert first.put(f"kv/leader?acquire={session}")
    first.put("catalog/register", {"Node": "far", "Address": "192.0.2.1", "Service": {"Service": "external"}})
    blocks = pages.blocks("docs/migrating.md", __file__)

    def run_next_block(*machines):
        block = blocks.pop(0)
        for agent in machines:
            shells[agent].run(block)

    def expect_services():
        for agent in agents:
            becomes([1, 1, 1], lambda: [count_addresses(agent, service) for service in services])

    def expect_services_and_lock():
        expect_services()
        for agent in agents:
            assert eventually("a read", lambda: agent.get("kv/leader"))[0]["Session"] == session

    run_next_block(servers[0], first)  # Check.
    run_next_block(servers[0])  # Save.
    run_next_block(*servers)  # Stop Consul.
    run_next_block(*servers)  # Start herald.
    run_next_block(servers[0])  # Verify.
    expect_services_and_lock()
    second.put("kv/later", "written under herald")
    run_next_block(first)  # Replace a client agent.
    becomes(["passing"], lambda: [check["Status"] for check in first.get("agent/checks").values()])
    expect_services_and_lock()
    run_next_block(servers[0])  # The way back: export the keys.
    run_next_block(*servers)  # Stop herald.
    for server in servers:
        # Consul rejoins through one random member of this file, so by chance the servers may find only each other.
        (server.data / "serf/local.snapshot").unlink()
        shells[server].execute(f"CLIENT={first.address}")
    run_next_block(*servers)  # Start Consul.
    run_next_block(servers[0])  # Import the keys.
    assert not blocks
    assert eventually("a read", lambda: second.get("kv/later?raw")) == "written under herald"
    expect_services()


def fill_keys_and_queries(server):
    for number in range(1000):
        server.put(f"kv/app-{number % 10}/key-{number}?flags={number}", {"number": number})
    server.call("DELETE", "kv/app-9/?recurse")
    for number in range(20):
        session = server.put("session/create", {"Node": f"node-{number}", "Checks": [], "TTL": "1h"})["ID"]
        assert server.put(f"kv/locks/{number}?acquire={session}", "held")
        service = {"Service": f"service-{number}", "Tags": ["v1"], "OnlyPassing": True}
        server.call("POST", "query", {"Name": f"query-{number}", "Service": service, "DNS": {"TTL": "9s"}})
    template = {"Name": "any-", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${name.suffix}"}}
    server.call("POST", "query", template)
    # Consul logs this command, and then refuses it.
    invalid = {"Node": "a", "Address": "a", "Check": {"Node": "b", "Name": "c"}}
    assert server.request("PUT", "catalog/register", invalid).status == 500


def create_tokens(server):
    """Returns the tokens. The first has been revoked."""
    # Consul converts a token of its first ACL system, but still revokes it in the old way.
    legacy = server.put("acl/create", {"Type": "management"})["ID"]
    eventually("Consul converts the token", lambda: server.get("acl/token/self", token=legacy)["AccessorID"])
    server.put(f"acl/destroy/{legacy}")
    tokens = [{"AccessorID": None, "SecretID": legacy, "Description": "a revoked token"}]
    for number in range(50):
        rules = f'key_prefix "app-{number % 10}/" {{ policy = "read" }} '
        rules += f'service_prefix "service-{number}" {{ policy = "read" }}'
        policy = server.put("acl/policy", {"Name": f"policy-{number}", "Rules": rules})
        role = server.put("acl/role", {"Name": f"role-{number}", "Policies": [{"ID": policy["ID"]}]})
        links = {"Roles": [{"ID": role["ID"]}]} if number % 2 else {"Policies": [{"ID": policy["ID"]}]}
        tokens.append(server.put("acl/token", {"Description": f"token {number}", **links}))
    return tokens


def normalized(value):
    """Sorts lists, and removes empty fields and the server's own rows, which it registers anew."""
    if isinstance(value, list):
        rows = [normalized(row) for row in value if not (isinstance(row, dict) and row.get("Node") == "s1")]
        return sorted(rows, key=lambda row: json.dumps(row, sort_keys=True))
    if isinstance(value, dict):
        # Only herald says when a session expires. `Index` in the result of a prepared query is a constant.
        fields = {name: normalized(field) for name, field in value.items() if name not in ("ExpiresIn", "Index")}
        return {name: field for name, field in fields.items() if field}
    return value


def answers(server, tokens):
    """Returns the server's answer to each of some hundred HTTP requests and DNS queries."""
    paths = ["catalog/nodes", "catalog/services", "health/state/any", "kv/?recurse", "session/list", "query"]
    paths += [f"{endpoint}/service/service-{number}" for endpoint in ("health", "catalog") for number in range(100)]
    paths += [f"query/{name}-{number}/execute" for name in ("query", "any-service") for number in range(20)]
    paths += ["acl/roles", *(f"acl/token/{token['AccessorID']}" for token in tokens[1:])]
    paths += [f"acl/policy/name/policy-{number}" for number in range(50)]
    found = {path: server.get(path) for path in paths}
    for token in tokens:
        for path in "catalog/services", "kv/?keys", "kv/app-1/key-1":
            reply = server.request("GET", path, token=token["SecretID"])
            found[f"{path} with {token['Description']}"] = reply.body if reply.status == 200 else reply.status
    names = [f"{tag}service-{number}.service" for tag in ("", "v1.") for number in range(100)]
    names += [f"query-{number}.query" for number in range(20)]
    questions = [f"{name}.consul {kind}" for name in names for kind in ("A", "SRV")]
    questions += [f"node-{number}.node.consul A" for number in range(0, 500, 10)]
    dig = "dig", "-p8600", f"@{server.address}", "+tcp", "+noall", "+answer", "-f-"
    for record in run(*dig, input="\n".join(questions)).splitlines():
        name, ttl, _, kind, *data = record.split()
        found.setdefault(f"{name} {kind}", []).append(" ".join([ttl, *data]))
    return {question: normalized(answer) for question, answer in found.items()}


def differences(expected, found, path=""):
    """Yields a line for each place where two JSON values differ."""
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        for number, (old, new) in enumerate(zip(expected, found)):
            yield from differences(old, new, f"{path} {number}")
    elif isinstance(expected, dict) and isinstance(found, dict):
        for name in expected | found:
            yield from differences(expected.get(name), found.get(name), f"{path} {name}")
    elif expected != found:
        yield f"{path}: {str(expected)[:300]} became {str(found)[:300]}"


@needs("bind9-dnsutils")
def test_answers_are_the_same_from_consuls_directory_and_from_its_archive(consul):
    agent_tokens = {"master": TOKEN, "agent": TOKEN, "default": TOKEN}
    server = single_server(acl={"enabled": True, "default_policy": "deny", "tokens": agent_tokens}, **FAST)
    server.start(program=consul)
    eventually("Consul has tokens", lambda: server.get("acl/token/self"))
    fill_catalog(server, 5000)
    # The move then reads a snapshot and the log after it.
    server.command("snapshot", "save", "early.snap")
    fill_keys_and_queries(server)
    tokens = create_tokens(server)
    expected = answers(server, tokens)

    def compare(source):
        found = answers(server, tokens)
        different = list(differences(expected, found))
        examples = "\n".join(different[:: len(different) // 20 + 1])
        assert not examples, f"{len(different)} differences, such as\n{examples}"
        print(f"from the {source}, all {len(found)} answers are the same")

    server.stop()
    server.start(program=HERALD)
    eventually("herald has a leader", lambda: server.get("status/leader"))
    compare("directory")

    server.stop()
    server.start(program=consul)
    eventually("Consul saves an archive", lambda: server.command("snapshot", "save", "consul.snap"))
    server.stop()
    node_id = (server.data / "node-id").read_text()
    server.start(f"-data-dir={server.home}/empty", f"-node-id={node_id}", program=HERALD)
    eventually("herald restores it", lambda: server.command("snapshot", "restore", "consul.snap"))
    becomes(1, lambda: count_instances(server, "consul"))
    compare("archive")


def test_server_that_has_missed_writes_does_not_bootstrap_alone(consul):
    servers, _ = datacenter(**FAST)
    first, second, third = servers
    start_all(servers, consul)
    becomes(3, lambda: len(first.voters()))
    eventually("the first server has a key", lambda: first.put("kv/a", "old") and first.get("kv/a?stale"))
    first.stop()
    eventually("the others change it", lambda: second.put("kv/a", "new"))
    stop_all(second, third)
    first.start("-bootstrap-expect=1", program=HERALD)
    eventually("it waits for them", lambda: "until 2 servers have Consul's state" in first.read_log())
    third.start(program=HERALD)
    assert eventually("a read", lambda: first.get("kv/a?raw")) == "new"


@needs("nftables")
def test_empty_server_denies_no_service_after_the_first_sync_of_an_agent_has_failed(consul):
    agent = machine("c1", "127.0.0.21", service={"name": "web"}).start(program=consul)
    eventually("the agent starts", lambda: agent.get("agent/services"))
    chain = "type filter hook output priority 0; tcp dport 8300 reject with tcp reset;"
    run("nft", f"table inet cut {{ chain out {{ {chain} }}; }}")
    server = single_server(retry_join=[agent.address]).start()
    # The outage outlasts the syncs that the join and the election trigger. Consul's own retry comes 15 to 30 s later.
    time.sleep(7)
    run("nft", "flush ruleset")
    recovery = watch_recovery([server], ["web"])
    assert "connection refused" in agent.read_log(), "no sync has failed"
    assert recovery.denials == 0, recovery


def test_log_goes_to_syslog():
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind("log")
        daemon.settimeout(30)
        script = 'mount -t tmpfs none /dev && mknod /dev/null c 1 3 && ln -s "$PWD/log" /dev && exec "$@"'
        own_dev = "unshare", "--mount", "sh", "-c", script, "sh"
        agent = Agent("n1", "127.0.0.1", "-dev", "-syslog", settings={"syslog_facility": "LOCAL3"}, wrapper=own_dev)
        agent.start()
        message = ""
        while "[INFO]" not in message:
            message = daemon.recv(4096).decode()
    # The priority is 8 times the facility, plus the severity (RFC 5424 §6.2.1).
    assert message.startswith(f"<{8 * 19 + 6}>")
    assert f" herald[{agent.process.pid}]: " in message


class Stolon:
    """Makes the calls of stolon's keepers and sentinel.

    Each keeper holds a key with a session. The sentinel keeps the name of the master in another key, which it
    changes with check-and-set. As the index for that, it takes the header of its read, and not the `ModifyIndex`.
    """

    CLUSTER_DATA = "kv/stolon/cluster/main/clusterdata"
    KEEPERS = "kv/stolon/cluster/main/keepers/info/"

    def __init__(self, server):
        self.server = server
        self.sessions = {}

    def start_keeper(self, name):
        session = {"Behavior": "delete", "TTL": "1h", "LockDelay": "1ms", "Checks": []}
        self.sessions[name] = self.server.put("session/create", session)["ID"]
        assert self.server.put(f"{self.KEEPERS}{name}?acquire={self.sessions[name]}", name)

    def lose_keeper(self, name):
        self.server.put(f"session/destroy/{self.sessions.pop(name)}")

    def read_master(self):
        reply = self.server.request("GET", f"{self.CLUSTER_DATA}?consistent&raw")
        assert reply.status == 200, reply.text
        return reply

    def run_sentinel(self):
        """Runs one round, which writes the key even if the master stays. Returns the master after that."""
        master = self.read_master()
        index = master.headers["X-Consul-Index"]
        alive = [key.rpartition("/")[2] for key in self.server.get(f"{self.KEEPERS}?keys&consistent")]
        wanted = master.text if master.text in alive else alive[0]
        assert self.server.put(f"{self.CLUSTER_DATA}?cas={index}", wanted), f"check-and-set fails at index {index}"
        return self.read_master().text


def test_stolon_fails_over_after_the_swap_and_after_a_restore(consul):
    server = single_server(**FAST).start(program=consul)
    stolon = Stolon(server)
    eventually("Consul takes writes", lambda: server.get("catalog/nodes") and server.put(Stolon.CLUSTER_DATA, "k1"))
    for keeper in "k1", "k2", "k3", "k4":
        stolon.start_keeper(keeper)
    assert stolon.run_sentinel() == "k1"

    server.stop()
    server.start(program=HERALD)
    eventually("herald has the key", stolon.read_master)
    stolon.lose_keeper("k1")
    assert stolon.run_sentinel() == "k2"

    # First, the restore undoes a write of the key. Then it leaves the key as it is.
    for master, successor, is_written in ("k2", "k3", True), ("k3", "k4", False):
        server.command("snapshot", "save", f"{master}.snap")
        if is_written:
            server.put(Stolon.CLUSTER_DATA, "undone")
        server.command("snapshot", "restore", f"{master}.snap")
        assert stolon.read_master().text == master
        stolon.lose_keeper(master)
        assert stolon.run_sentinel() == successor
