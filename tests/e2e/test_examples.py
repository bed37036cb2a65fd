"""Runs the examples in the help of every command.

Each list below has the commands, or parents of commands, that need a certain setup. The examples of all other commands
run against a single server, so those of a new command are tested without a change here.
"""

import json
import os
import re
import shutil
import tempfile
import time
from pathlib import Path

import pytest

from support import Agent, Prober, becomes, eventually, examples, needs, run, start
from support.jwt import signed_jwt
from support.machines import use_private_etc
from support.processes import ip

pytestmark = pytest.mark.concurrent(4)

THREE_SERVERS = ["join", "rtt", "status", "doctor", "force-leave", "operator raft"]
CLOSED_CLUSTER = ["init", "join-secret", "lock-out", "rotate"]
ACLS = ["acl", "login", "logout"]
FREE_PORTS = ["agent", "container", "validate"]
CONSUL = ["migrate"]
# test_kubernetes.py runs these.
KUBERNETES = ["sync kubernetes"]
# tests/cli/demo_cluster.rs runs this example.
CLUSTER_DEMO = "herald demo -cluster"

# The examples that run until they are interrupted, and the output that shows that they work.
STREAMS = {
    r"herald (container )?agent ": r"agent running",
    r"herald catalog changes": r"web",
    r"herald dns tail": r"missing\.service\.consul",
    r"herald monitor": r"DEBUG",
    r"herald status -watch": r"leader",
    r"herald watch .*\.sh": r"script has run",
}
CONFIG_DIR = Path("/etc/herald.d")
DATA_DIR = Path("/var/lib/herald")


class Pending:
    """The commands whose examples a test has yet to run."""

    def __init__(self, parents):
        self.commands = [command for parent in parents for command in examples.commands(parent)]

    def take(self, pattern):
        """Removes the commands that match `pattern`, and returns their examples."""
        matching = [command for command in self.commands if re.fullmatch(pattern, command)]
        self.commands = [command for command in self.commands if command not in matching]
        return [line for command in matching for line in examples.read(command)]

    def run(self, *patterns):
        for pattern in patterns:
            run_all(self.take(pattern))


def run_all(lines):
    for line in lines:
        expected = next((output for pattern, output in STREAMS.items() if re.match(pattern, line)), None)
        if expected:
            examples.run_until(line, re.compile(expected).search)
        elif line != CLUSTER_DEMO:
            examples.run_to_end(line)


@pytest.fixture(autouse=True)
def machine():
    """Provides the addresses, directories and files that the examples name."""
    ip("\n".join(f"address add 10.0.0.{host}/32 dev lo" for host in range(1, 5)))
    use_private_etc()
    run("mount", "-t", "tmpfs", "tmpfs", DATA_DIR.parent)
    reset_machine("local")
    Path("db.hcl").write_text('service { name = "db", port = 5432 }')
    Path("rules.hcl").write_text('key_prefix "app/" { policy = "write" }')
    Path("settings.json").write_text("{}")
    for script in Path("backup.sh"), Path("reload-proxy.sh"):
        script.write_text("#!/bin/sh\necho script has run\n")
        script.chmod(0o755)


def reset_machine(name):
    """Makes the default directories those of a new machine."""
    for directory in CONFIG_DIR, DATA_DIR:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
    settings = {"node_name": name, "bind_addr": "10.0.0.4", "data_dir": str(DATA_DIR)}
    (CONFIG_DIR / "machine.json").write_text(json.dumps(settings))


def start_server(*flags, **settings):
    """Starts the server s1, which commands reach at their default address."""
    return Agent("s1", "10.0.0.1", "-server", *flags, settings={"client_addr": "127.0.0.1 10.0.0.1"} | settings).start()


def wait_for_leader(agent):
    eventually("the server is in the catalog", lambda: agent.get("catalog/service/consul"))


def test_examples_with_three_servers():
    pending = Pending(THREE_SERVERS)
    first = start_server("-bootstrap-expect=3", data_dir=str(DATA_DIR))
    others = [Agent(f"s{host}", f"10.0.0.{host}", "-server", "-bootstrap-expect=3").start() for host in (2, 3)]
    for server in first, *others:
        eventually("the server has started", lambda: server.get("agent/self"))
    pending.run("join")
    client = Agent("c1", "10.0.0.4", "-retry-join=10.0.0.1").start()
    becomes(4, lambda: len(first.get("catalog/nodes")))
    eventually("the cluster is healthy", lambda: first.command("status"))
    pending.run("status")
    for line in pending.take("doctor"):
        # The exit code 2 reports warnings, which are right for a cluster without TLS and backups.
        examples.run_to_end(line, codes=(0, 2))
    pending.run("operator raft transfer-leader")
    eventually("the servers have coordinates", lambda: first.command("rtt", "s1", "s2"))
    removals = pending.take("force-leave|operator raft remove-peer")
    recovery = pending.take("operator raft recover")
    pending.run(".*")

    client.kill()
    others[-1].kill()
    for server in first, others[0]:
        becomes(2, lambda: server.command("members").count("failed"))
    eventually("there is a leader", lambda: first.put("kv/probe", "1"))
    run_all(removals)

    first.kill()
    os.environ["SERVER_ID"] = (DATA_DIR / "node-id").read_text().strip()
    run_all(recovery)


def test_examples_with_one_server():
    pending = Pending([""])
    for parent in THREE_SERVERS + CLOSED_CLUSTER + ACLS + FREE_PORTS + CONSUL + KUBERNETES:
        pending.take(f"{parent}( .*)?")
    Path("old.key").write_text(run("herald", "keygen"))
    server = start_server("-bootstrap", "-encrypt=@old.key", disable_remote_exec=False)
    wait_for_leader(server)
    # This gives `dns tail` and `monitor` something to print.
    traffic = Prober(lambda: (server.lookup("missing.service.consul"), server.get("agent/services")), 0.2)

    pending.run("services register", "kv put", "snapshot save", "keygen")
    eventually("the service is in the catalog", lambda: server.get("catalog/service/web"))
    removals = pending.take("kv delete|services deregister")
    catalog_removal = pending.take("catalog remove")
    leave = pending.take("leave")
    pending.run(".*")
    traffic.stop()

    run_all(removals)
    server.put(
        "catalog/register", {"Node": "gone", "Address": "10.0.0.9", "Service": {"Service": "web", "ID": "web-1"}}
    )
    becomes(["gone"], lambda: [instance["Node"] for instance in server.get("catalog/service/web")])
    run_all(catalog_removal + leave)


def test_examples_in_a_closed_cluster():
    pending = Pending(CLOSED_CLUSTER)
    create, add_server, add_client = pending.take("init")
    examples.run_to_end(create)

    # That cluster would wait for two more servers, so the other examples get one that does not.
    home = Path("s1").resolve()
    run("herald", "init", "-server", "-node=s1", "-bind=10.0.0.1", f"-data-dir={home}", "-config-dir=s1.d")
    start("s1", "herald", "agent", "-config-dir=s1.d")
    for secret in home.glob("secure/*.secret"):
        shutil.copy(secret, ".")
    for name, line in ("s2", add_server), ("c1", add_client):
        reset_machine(name)
        examples.run_to_end(line)

    run("mount", "--bind", home, DATA_DIR)
    os.environ["SECRET_ID"] = run("herald", "join-secret", "list").splitlines()[1].split()[0]
    pending.run(".*")


@needs("openssl")
def test_examples_with_acls():
    pending = Pending(ACLS)
    server = start_server("-bootstrap", acl={"enabled": True, "default_policy": "allow"})
    wait_for_leader(server)
    [bootstrap] = pending.take("acl bootstrap")
    server.token = re.search(r"SecretID: +(\S+)", examples.run_to_end(bootstrap))[1]
    os.environ["HERALD_HTTP_TOKEN"] = server.token

    token = server.put("acl/token", {"AccessorID": "6a1253d2-1785-44fd-91c2-f8e78c745511"})
    Path("dns.token").write_text(token["SecretID"])
    run("openssl", "genrsa", "-out", "jwt.key", 2048)
    method = {
        "JWTValidationPubKeys": [run("openssl", "rsa", "-in", "jwt.key", "-pubout")],
        "ClaimMappings": {"sub": "service", "team": "team"},
    }
    Path("method.json").write_text(json.dumps(method))
    now = int(time.time())
    Path("jwt").write_text(signed_jwt({"sub": "web", "team": "shop", "exp": now + 3600, "iat": now}))

    pending.run(".* create")
    os.environ["RULE_ID"] = server.get("acl/binding-rules")[0]["ID"]
    # Deleting an auth method deletes its rules too.
    deletions = pending.take("acl binding-rule delete") + pending.take(".* delete")
    pending.run(".*")
    run_all(deletions)


def test_examples_that_start_an_agent():
    # The image has these directories in /consul.
    for variable in "CONSUL_DATA_DIR", "CONSUL_CONFIG_DIR":
        os.environ[variable] = tempfile.mkdtemp(dir=".")
    Pending(FREE_PORTS).run(".*")


def test_examples_with_consul(consul):
    server = Agent("s1", "127.0.0.1", "-server", "-bootstrap", program=consul).start()
    wait_for_leader(server)
    shutil.copytree(server.home / "consul.d", "/etc/consul.d", dirs_exist_ok=True)
    Pending(CONSUL).run(".*")
