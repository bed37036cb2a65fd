"""Runs unmodified programs that use the KV store and sessions against three servers.

Most tests run at a server, at a herald client agent, and at a Consul 1.8.7 client agent. Set HERALD to a Consul
binary to see whether a failure is specific to herald.
"""

import json
import os
import signal
import time
from functools import partial
from pathlib import Path

import pytest

from support import HERALD, PEERS, ROOT, Agent, becomes, needs, postgres, read_log, run, start
from support.peers import fetch_jars
from support.processes import running

pytestmark = pytest.mark.shared_sandbox

SOURCE = ROOT / "tests/peers/keys"
BUILT = PEERS / "keys"
TEMPLATE = "github.com/hashicorp/consul-template@v0.41.1"


def build_spring_application():
    run("rm", "-rf", BUILT / "jars")
    fetch_jars(SOURCE, BUILT / "jars")
    run("javac", "-cp", f"{BUILT}/jars/*", "-d", BUILT, SOURCE / "Orders.java")


def build_consul_template():
    run("go", "install", TEMPLATE, env={**os.environ, "GOBIN": str(BUILT)}, timeout=1200)


def build_locks():
    run("go", "build", "-buildvcs=false", "-o", BUILT / "locks", ".", cwd=SOURCE, timeout=1200)


@pytest.fixture(scope="module")
def agents(consul):
    """The servers s1 to s3, and the client agents `client` and `consul-client`, by name."""
    settings = {"retry_join": ["127.0.0.11"], "retry_interval": "1s", "log_level": "warn", "disable_remote_exec": False}
    role = "-server", "-bootstrap-expect=3"
    started = [Agent(f"s{number}", f"127.0.0.1{number}", *role, settings=settings).start() for number in (1, 2, 3)]
    for name, address, program in ("client", "127.0.0.2", HERALD), ("consul-client", "127.0.0.3", consul):
        started.append(Agent(name, address, program=program, settings=settings).start())
    # A session can be created only once its node's health check passes.
    becomes(len(started), lambda: len(started[0].get("health/state/passing")))
    return {agent.name: agent for agent in started}


@pytest.fixture
def server(agents):
    return agents["s1"]


@pytest.fixture(params=["s1", "client", "consul-client"])
def agent(request, agents, monkeypatch):
    """Each kind of agent in turn. The programs that the test starts talk to it."""
    chosen = agents[request.param]
    monkeypatch.setenv("CONSUL_HTTP_ADDR", f"{chosen.address}:8500")
    return chosen


@pytest.fixture
def prefix(request, agent):
    """A prefix of keys that no other test uses."""
    return f"{request.function.__name__}-{agent.name}"


def put(server, key, value):
    assert server.put(f"kv/{key}", value)


def start_patroni(name, address, agent):
    settings = {
        **postgres.member_settings(name, address),
        "scope": "shop",
        "consul": {"host": f"{agent.address}:8500", "register_service": True, "service_check_interval": "1s"},
        # The shortest timeouts that Patroni accepts.
        "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5}},
    }
    Path(name, "patroni.yml").write_text(json.dumps(settings))
    return start(name, "/usr/bin/patroni", "patroni.yml", user="postgres", cwd=name)


def kill_database(name, patroni):
    patroni.kill()
    os.kill(int(Path(name, "data/postmaster.pid").read_text().split()[0]), signal.SIGKILL)


@needs("bind9-dnsutils", "patroni", "python3-consul", "postgresql")
def test_patroni_fails_over_and_dns_follows(agents):
    def holders(role):
        return run("dig", "+short", "-p8600", f"@{agents['client'].address}", f"{role}.shop.service.consul").split()

    def sql(role, statement):
        return postgres.sql(holders(role), statement)

    primary = start_patroni("pg1", "127.0.1.1", agents["client"])
    becomes(["127.0.1.1"], lambda: holders("primary"))
    sql("primary", "create table orders as select 1 as number")
    replica = start_patroni("pg2", "127.0.1.2", agents["s2"])
    becomes(["127.0.1.2"], lambda: holders("replica"))
    becomes("1", lambda: sql("replica", "select number from orders"))

    kill_database("pg1", primary)
    killed = time.monotonic()
    becomes(["127.0.1.2"], lambda: holders("primary"))
    print(f"DNS names the new primary {time.monotonic() - killed:.1f} s after the kill")
    sql("primary", "insert into orders values (2)")
    assert sql("primary", "select sum(number) from orders") == "3"
    assert holders("replica") == []
    # Kill the database, because a clean stop would hang. Debian's python3-consul deregisters with a GET request,
    # which both herald and Consul reject, and Patroni retries forever.
    kill_database("pg2", replica)


@needs(build_spring_application)
def test_spring_application_picks_up_changed_settings(agents, server):
    def settings():
        lines = [line for line in read_log("spring").splitlines() if line.startswith("settings: ")]
        return lines and lines[-1].removeprefix("settings: ")

    put(server, "config/application/greeting", "hello")
    put(server, "config/orders/db/pool", "5")
    flags = "application.name=orders", "profiles.active=prod", f"config.import=consul:{agents['client'].address}:8500"
    # The application watches its four prefixes one after the other.
    flags += "cloud.consul.config.watch.wait-time=1", "cloud.consul.config.watch.delay=100"
    with running("spring", "java", "-cp", f"{BUILT}:{BUILT}/jars/*", "Orders", *(f"--spring.{flag}" for flag in flags)):
        becomes("hello, 5", settings, seconds=90)
        put(server, "config/orders/db/pool", "20")
        becomes("hello, 20", settings)
        # This is the first key under the prefix of the Spring profile `prod`.
        put(server, "config/orders,prod/greeting", "good day")
        becomes("good day, 20", settings)


@needs(build_consul_template)
def test_consul_template_follows_a_key_and_a_tree(server, prefix):
    source = Path(f"{prefix}.tpl")
    target = Path(f"{prefix}.txt")
    source.write_text(
        '{{ key "P/title" }} {{ keyOrDefault "P/port" "80" }}'
        '{{ range tree "P/pool" }} {{ .Key }}={{ .Value }}{{ end }}'.replace("P/", f"{prefix}/")
    )
    put(server, f"{prefix}/title", "shop")
    put(server, f"{prefix}/pool/a", "1")
    with running("template", BUILT / "consul-template", "-kill-signal=SIGTERM", f"-template={source}:{target}"):
        becomes("shop 80 a=1", target.read_text)
        put(server, f"{prefix}/port", "443")
        put(server, f"{prefix}/pool/deep/b", "2")
        becomes("shop 443 a=1 deep/b=2", target.read_text)
        server.call("DELETE", f"kv/{prefix}/pool/deep?recurse")
        server.call("DELETE", f"kv/{prefix}/port")
        becomes("shop 80 a=1", target.read_text)
    assert "[ERR]" not in read_log("template")
    assert "[WARN]" not in read_log("template")


@needs(build_locks)
def test_lock_and_semaphore_of_the_go_library_work(prefix):
    run(BUILT / "locks", prefix)


@pytest.fixture
def command(agent, consul):
    """Runs a command of Consul, and returns its output."""
    return partial(agent.command, program=consul)


@pytest.fixture
def refusal(agent, consul):
    """Runs a command of Consul that must fail, and returns its output."""
    return partial(agent.refusal, program=consul)


def test_consul_kv_works(command, refusal, prefix):
    key = f"{prefix}/a"
    assert command("kv", "put", "-flags=42", key, "one") == f"Success! Data written to: {key}"
    command("kv", "put", f"{prefix}/b/c", "-", input="two")
    details = dict(line.split() for line in command("kv", "get", "-detailed", key).splitlines())
    assert (details["Flags"], details["Session"], details["Value"]) == ("42", "-", "one"), details
    cas = "-cas", f"-modify-index={details['ModifyIndex']}", key
    command("kv", "put", *cas, "three")
    assert "CAS failed" in refusal("kv", "put", *cas, "four")
    assert "CAS failed" in refusal("kv", "delete", *cas)
    assert command("kv", "get", "-keys", f"{prefix}/").split() == [key, f"{prefix}/b/"]

    exported = command("kv", "export", f"{prefix}/")
    command("kv", "delete", "-recurse", f"{prefix}/")
    assert "No key exists" in refusal("kv", "get", key)
    command("kv", "import", "-", input=exported)
    assert command("kv", "get", "-recurse", f"{prefix}/").split() == [f"{key}:three", f"{prefix}/b/c:two"]


def test_consul_lock_works(server, consul, command, refusal, prefix):
    assert command("lock", prefix, "echo $CONSUL_LOCK_HELD") == "true"
    assert "exit status 7" in refusal("lock", "-child-exit-code", prefix, "exit 7", code=2)
    hold = "echo held; exec sleep 600"
    with running("lock", consul, "lock", prefix, hold) as holder:
        becomes("held\n", lambda: read_log("lock"))
        assert "timeout during lock acquisition" in refusal("lock", "-try=200ms", prefix, "true")
        session = server.get(f"kv/{prefix}/.lock")[0]["Session"]
        server.put(f"session/destroy/{session}")
        holder.wait(30)

    semaphore = "lock", "-n=2", f"{prefix}/slots"
    with running("slot-1", consul, *semaphore, hold):
        with running("slot-2", consul, *semaphore, hold):
            becomes("held\n" * 2, lambda: read_log("slot-1") + read_log("slot-2"))
            assert "timeout during lock acquisition" in refusal("lock", "-try=200ms", *semaphore[1:], "true")
        assert command(*semaphore, "echo free") == "free"


def test_consul_watch_sees_keys_and_events(server, consul, command, prefix):
    def watching(*flags):
        return running("watch", consul, "watch", *flags, "cat")

    def seen():
        return [json.loads(line) for line in read_log("watch").split("\n")[:-1]]

    key = f"{prefix}/key"
    assert command("watch", "-type=key", f"-key={key}") == "null"
    with watching("-type=key", f"-key={key}"):
        becomes([None], seen)
        put(server, key, "1")
        becomes([None, "MQ=="], lambda: [entry and entry["Value"] for entry in seen()])
    with watching("-type=keyprefix", f"-prefix={prefix}/"):
        becomes([1], lambda: list(map(len, seen())))
        put(server, f"{prefix}/other", "2")
        becomes([1, 2], lambda: list(map(len, seen())))
    with watching("-type=event", f"-name={prefix}"):
        becomes([[]], seen)
        fired = command("event", f"-name={prefix}", "1").removeprefix("Event ID: ")
        becomes([(fired, "MQ==")], lambda: [(event["ID"], event["Payload"]) for event in seen()[-1]])


def test_consul_exec_runs_on_all_agents(agents, server, command, refusal):
    output = command("exec", "echo hello")
    for name in agents:
        assert f" {name}: hello" in f" {output}"
    assert "5 / 5 node(s) completed / acknowledged" in output
    output = refusal("exec", "-node=^client$", "exit 3", code=2)
    assert " client: finished with exit code 3" in output
    assert "1 / 1 node(s)" in output
    # Without any key, the status is 404.
    reply = server.request("GET", "kv/_rexec/?keys")
    assert reply.status == 404, reply.text
