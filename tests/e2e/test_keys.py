#!/usr/bin/env python3
"""Runs unmodified programs that use the KV store and sessions against three servers. Takes three minutes.

Usage: keys [PART…]

  patroni    two PostgreSQL servers: the primary is killed, the replica takes over, DNS follows
  spring     a Spring Boot application reads its settings, and picks up changes
  template   consul-template renders a KV key and a tree, and picks up changes
  locks      Lock and Semaphore of Consul's Go library
  commands   `kv`, `lock`, `watch` and `event` of Consul 1.8.7
  exec       `exec` of Consul 1.8.7

The last four parts run against a server, a herald client agent, and a Consul 1.8.7 client agent. Set HERALD to a Consul
binary to see whether a failure is specific to herald.
"""

import json
import os
import signal
import subprocess
import sys
import time
import traceback
from contextlib import contextmanager
from pathlib import Path
from urllib.request import Request, urlopen

from machines import scratch
from support import HERALD, ROOT, becomes, chosen_parts, eventually, fetch_consul, install, isolate, run

SOURCE, BUILT = ROOT / "tests/peers/keys", ROOT / "target/peers/keys"
TEMPLATE = "github.com/hashicorp/consul-template@v0.41.1"
SERVERS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
CLIENT, CONSUL_CLIENT = "127.0.0.2", "127.0.0.3"
AGENTS = [*SERVERS, CLIENT, CONSUL_CLIENT]
# The address of each database, and of its agent.
PATRONI_AGENTS = {"127.0.1.1": CLIENT, "127.0.1.2": SERVERS[1]}


def build_peers():
    if "patroni" in parts:
        install("bind9-dnsutils", "patroni", "python3-consul", "postgresql")
    if "spring" in parts:
        run("rm", "-rf", BUILT / "jars")
        run("mvn", "-q", "-B", "dependency:copy-dependencies", f"-DoutputDirectory={BUILT}/jars", cwd=SOURCE, timeout=1200)
        run("javac", "-cp", f"{BUILT}/jars/*", "-d", BUILT, SOURCE / "Orders.java")
    if "template" in parts:
        run("go", "install", TEMPLATE, env={**os.environ, "GOBIN": str(BUILT)}, timeout=1200)
    if "locks" in parts:
        run("go", "build", "-buildvcs=false", "-o", BUILT / "locks", ".", cwd=SOURCE, timeout=1200)


def start(name, *command, **options):
    """Starts a program whose output goes to the log `name`."""
    with open(work / f"{name}.log", "w") as file:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options)


def log(name):
    return (work / f"{name}.log").read_text()


@contextmanager
def running(name, *command):
    process = start(name, *command)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(30)


def ask(path, method="GET", body=None):
    """Sends a request to the first server."""
    return json.load(urlopen(Request(f"http://{SERVERS[0]}:8500/v1/{path}", body, method=method), timeout=30))


def put(key, value):
    assert ask(f"kv/{key}", "PUT", value.encode())


def node(address):
    return "n" + address.removeprefix("127.0.").replace(".", "-")


def start_cluster():
    for address in AGENTS:
        role = ["-server", "-bootstrap-expect=3"] if address in SERVERS else []
        flags = f"-node={node(address)}", f"-bind={address}", f"-client={address}", f"-data-dir={work / address}"
        joins = f"-retry-join={SERVERS[0]}", "-retry-interval=1s"
        settings = "-log-level=warn", f"-hcl=disable_remote_exec = {json.dumps('exec' not in parts)}"
        start(node(address), reference if address == CONSUL_CLIENT else HERALD, "agent", *role, *flags, *joins, *settings)
    # A session can be created only once its node's health check passes.
    becomes(len(AGENTS), lambda: len(ask("health/state/passing")))


def start_patroni(address):
    home = work / address
    settings = {
        "scope": "shop",
        "name": node(address),
        "consul": {"host": f"{PATRONI_AGENTS[address]}:8500", "register_service": True, "service_check_interval": "1s"},
        "restapi": {"listen": f"{address}:8008", "connect_address": f"{address}:8008"},
        # The shortest timeouts that Patroni accepts.
        "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5}},
        "postgresql": {
            "listen": f"{address}:5432",
            "connect_address": f"{address}:5432",
            "data_dir": f"{home}/data",
            "pgpass": f"{home}/pgpass",
            "bin_dir": str(max(Path("/usr/lib/postgresql").glob("*/bin"))),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            "parameters": {"unix_socket_directories": str(home)},
            "pg_hba": ["local all all trust", "host all,replication all 127.0.0.0/8 trust"],
        },
    }
    run("install", "-d", "-o", "postgres", home)
    (home / "patroni.yml").write_text(json.dumps(settings))
    return start(f"patroni-{node(address)}", "/usr/bin/patroni", home / "patroni.yml", user="postgres", cwd=home)


def kill_database(address, its_patroni):
    its_patroni.kill()
    os.kill(int((work / address / "data/postmaster.pid").read_text().split()[0]), signal.SIGKILL)


def holders(role):
    return run("dig", "+short", "-p8600", f"@{CLIENT}", f"{role}.shop.service.consul").split()


def sql(role, statement):
    """Runs a statement on the database that DNS returns for `role`."""
    addresses = holders(role)
    assert len(addresses) == 1, addresses
    return run("psql", "-h", addresses[0], "-U", "postgres", "-XAtc", statement)


def patroni():
    first, second = PATRONI_AGENTS
    primary = start_patroni(first)
    becomes([first], lambda: holders("primary"))
    sql("primary", "create table orders as select 1 as number")
    replica = start_patroni(second)
    becomes([second], lambda: holders("replica"))
    becomes("1", lambda: sql("replica", "select number from orders"))

    kill_database(first, primary)
    killed = time.monotonic()
    becomes([second], lambda: holders("primary"))
    print(f"DNS names the new primary {time.monotonic() - killed:.1f} s after the kill")
    sql("primary", "insert into orders values (2)")
    assert sql("primary", "select sum(number) from orders") == "3"
    assert holders("replica") == []
    # Kill the database, because a clean stop would hang. Debian's python3-consul deregisters with a GET request,
    # which both herald and Consul reject, and Patroni retries forever.
    kill_database(second, replica)


def spring():
    def settings():
        lines = [line for line in log("spring").splitlines() if line.startswith("settings: ")]
        return lines and lines[-1].removeprefix("settings: ")

    put("config/application/greeting", "hello")
    put("config/orders/db/pool", "5")
    flags = "application.name=orders", "profiles.active=prod", f"config.import=consul:{CLIENT}:8500"
    # The application watches its four prefixes one after the other.
    flags += "cloud.consul.config.watch.wait-time=1", "cloud.consul.config.watch.delay=100"
    with running("spring", "java", "-cp", f"{BUILT}:{BUILT}/jars/*", "Orders", *(f"--spring.{flag}" for flag in flags)):
        becomes("hello, 5", settings, seconds=90)
        put("config/orders/db/pool", "20")
        becomes("hello, 20", settings)
        # This is the first key under the prefix of the Spring profile `prod`.
        put("config/orders,prod/greeting", "good day")
        becomes("good day, 20", settings)


def template(prefix):
    source, target = work / f"{prefix}.tpl", work / f"{prefix}.txt"
    source.write_text(
        '{{ key "P/title" }} {{ keyOrDefault "P/port" "80" }}'
        '{{ range tree "P/pool" }} {{ .Key }}={{ .Value }}{{ end }}'.replace("P/", f"{prefix}/")
    )
    put(f"{prefix}/title", "shop")
    put(f"{prefix}/pool/a", "1")
    with running("template", BUILT / "consul-template", "-kill-signal=SIGTERM", f"-template={source}:{target}"):
        becomes("shop 80 a=1", target.read_text)
        put(f"{prefix}/port", "443")
        put(f"{prefix}/pool/deep/b", "2")
        becomes("shop 443 a=1 deep/b=2", target.read_text)
        ask(f"kv/{prefix}/pool/deep?recurse", "DELETE")
        ask(f"kv/{prefix}/port", "DELETE")
        becomes("shop 80 a=1", target.read_text)
    assert "[ERR]" not in log("template") and "[WARN]" not in log("template")


def locks(prefix):
    run(BUILT / "locks", prefix)


def consul(*arguments, **options):
    return run(reference, *arguments, **options)


def refusal(*arguments, code=1):
    done = subprocess.run([reference, *arguments], capture_output=True, text=True, timeout=60)
    assert done.returncode == code, done
    return done.stdout + done.stderr


def kv_command(prefix):
    key = f"{prefix}/a"
    assert consul("kv", "put", "-flags=42", key, "one") == f"Success! Data written to: {key}"
    consul("kv", "put", f"{prefix}/b/c", "-", input="two")
    details = dict(line.split() for line in consul("kv", "get", "-detailed", key).splitlines())
    assert (details["Flags"], details["Session"], details["Value"]) == ("42", "-", "one"), details
    cas = "-cas", f"-modify-index={details['ModifyIndex']}", key
    consul("kv", "put", *cas, "three")
    assert "CAS failed" in refusal("kv", "put", *cas, "four")
    assert "CAS failed" in refusal("kv", "delete", *cas)
    assert consul("kv", "get", "-keys", f"{prefix}/").split() == [key, f"{prefix}/b/"]

    exported = consul("kv", "export", f"{prefix}/")
    consul("kv", "delete", "-recurse", f"{prefix}/")
    assert "No key exists" in refusal("kv", "get", key)
    consul("kv", "import", "-", input=exported)
    assert consul("kv", "get", "-recurse", f"{prefix}/").split() == [f"{key}:three", f"{prefix}/b/c:two"]


def lock_command(prefix):
    assert consul("lock", prefix, "echo $CONSUL_LOCK_HELD") == "true"
    assert "exit status 7" in refusal("lock", "-child-exit-code", prefix, "exit 7", code=2)
    hold = "echo held; exec sleep 600"
    with running("lock", reference, "lock", prefix, hold) as holder:
        becomes("held\n", lambda: log("lock"))
        assert "timeout during lock acquisition" in refusal("lock", "-try=200ms", prefix, "true")
        ask(f"session/destroy/{ask(f'kv/{prefix}/.lock')[0]['Session']}", "PUT")
        holder.wait(30)

    semaphore = "lock", "-n=2", f"{prefix}/slots"
    with running("slot-1", reference, *semaphore, hold):
        with running("slot-2", reference, *semaphore, hold):
            becomes("held\n" * 2, lambda: log("slot-1") + log("slot-2"))
            assert "timeout during lock acquisition" in refusal("lock", "-try=200ms", *semaphore[1:], "true")
        assert consul(*semaphore, "echo free") == "free"


def watch_command(prefix):
    def watching(*flags):
        return running("watch", reference, "watch", *flags, "cat")

    def seen():
        return [json.loads(line) for line in log("watch").split("\n")[:-1]]

    key = f"{prefix}/key"
    assert consul("watch", "-type=key", f"-key={key}") == "null"
    with watching("-type=key", f"-key={key}"):
        becomes([None], seen)
        put(key, "1")
        becomes([None, "MQ=="], lambda: [entry and entry["Value"] for entry in seen()])
    with watching("-type=keyprefix", f"-prefix={prefix}/"):
        becomes([1], lambda: list(map(len, seen())))
        put(f"{prefix}/other", "2")
        becomes([1, 2], lambda: list(map(len, seen())))
    with watching("-type=event", f"-name={prefix}"):
        becomes([[]], seen)
        fired = consul("event", f"-name={prefix}", "1").removeprefix("Event ID: ")
        becomes([(fired, "MQ==")], lambda: [(event["ID"], event["Payload"]) for event in seen()[-1]])


def commands(prefix):
    for command in kv_command, lock_command, watch_command:
        command(f"{prefix}-{command.__name__}")


def exec_(_):
    output = consul("exec", "echo hello")
    for address in AGENTS:
        assert f"{node(address)}: hello" in output, output
    assert "5 / 5 node(s) completed / acknowledged" in output, output
    output = refusal("exec", f"-node=^{node(CLIENT)}$", "exit 3", code=2)
    assert f"{node(CLIENT)}: finished with exit code 3" in output and "1 / 1 node(s)" in output, output
    assert not [key for key in ask("kv/?keys") if key.startswith("_rexec/")]


def attempt(title, part, *arguments):
    """Runs a part. On failure, prints the tail of each log that has grown meanwhile."""
    began = time.time()
    try:
        part(*arguments)
    except Exception:
        traceback.print_exc()
        for file in sorted(work.glob("*.log")):
            if file.stat().st_mtime >= began:
                print(f"--- {file.name}", *file.read_text().splitlines()[-12:], sep="\n")
        failed.append(title)
    print(f"{title}: {'FAILED' if title in failed else 'passed'} after {time.time() - began:.1f} s")


ONCE = {"patroni": patroni, "spring": spring}
AT_EACH_AGENT = {"template": template, "locks": locks, "commands": commands, "exec": exec_}

known = [*ONCE, *AT_EACH_AGENT]
parts, failed, reference = chosen_parts(known, __doc__) or known, [], fetch_consul()
isolate(before=build_peers)
work = scratch()
start_cluster()
for name in parts:
    if name in ONCE:
        attempt(name, ONCE[name])
        continue
    for title, address in ("a server", SERVERS[0]), ("a client agent", CLIENT), ("Consul's client agent", CONSUL_CLIENT):
        os.environ["CONSUL_HTTP_ADDR"] = f"{address}:8500"
        attempt(f"{name} at {title}", AT_EACH_AGENT[name], f"{name}-{node(address)}")
    del os.environ["CONSUL_HTTP_ADDR"]
sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
