"""Provokes faults, and checks that a real Prometheus fires their alerts. test_documents.py has the other alerts."""

import itertools
import json
import re
import socket
from contextlib import suppress
from pathlib import Path

import pytest

from support import HERALD, ROOT, Agent, dns, eventually, needs, run, start
from support.cluster import Cluster
from support.prometheus import ask_prometheus

pytestmark = [needs("prometheus"), pytest.mark.concurrent(3)]

UNKNOWN_TOKEN = "8c0e5a43-7b1d-4f60-9a55-0f2d6c3e1b77"


def monitor(*agents):
    """Scrapes the agents, with the shipped rules. Each alert is pending for seconds instead of minutes."""
    rules = (ROOT / "packaging/monitoring/herald.rules.yml").read_text()
    Path("rules.yml").write_text(re.sub(r"for: (\d+)m", r"for: \1s", rules))
    job = {
        "job_name": "herald",
        "metrics_path": "/v1/agent/metrics",
        "params": {"format": ["prometheus"]},
        "static_configs": [{"targets": [f"{agent.address}:8500" for agent in agents]}],
    }
    settings = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [job],
    }
    Path("prometheus.yml").write_text(json.dumps(settings))
    start("prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data")
    eventually("a scrape", lambda: len(ask_prometheus("query?query=up==1")["result"]) == len(agents))


def expect_alert(name, provoke=None, **labels):
    """Waits until the alert fires with these labels, and keeps calling `provoke` meanwhile."""

    def is_firing():
        if provoke:
            provoke()
        firing = [alert["labels"] for alert in ask_prometheus("alerts")["alerts"] if alert["state"] == "firing"]
        return any(found["alertname"] == name and labels.items() <= found.items() for found in firing)

    eventually(f"{name} fires", is_firing, 90)


def expect_problem(observer, text):
    eventually(f"{observer} shows {text!r}", lambda: text in observer.attempt("status").stdout)


def lone_server(wrapper=(), **settings):
    return Agent("s1", "127.0.0.1", "-server", "-bootstrap", settings=settings, wrapper=wrapper)


def client_agent(**settings):
    return Agent("c1", "127.0.0.9", "-retry-join=127.0.0.1", "-retry-interval=1s", settings=settings)


def mount_small_disk(directory):
    directory.mkdir(parents=True, exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", directory)


def fill_disk(directory):
    with suppress(OSError):
        (directory / "ballast").write_bytes(bytes(32 << 20))


def write_large_value(server):
    with suppress(OSError):
        server.request("PUT", "kv/large", "x" * 400_000)


def test_frequent_elections():
    cluster = Cluster(HERALD, 3)
    monitor(*cluster.servers)
    expect_alert("HeraldLeaderChangesOften", lambda: cluster.servers[0].call("POST", "operator/raft/transfer-leader"))


def test_dead_server_and_its_replacement():
    stabilization = '-hcl=autopilot { server_stabilization_time = "1s" }'
    cluster = Cluster(HERALD, 3, stabilization)
    monitor(*cluster.servers)
    cluster.by_role()[0].kill()
    expect_alert("HeraldServerUnhealthy")

    cluster.add(4, HERALD, "-server", stabilization)
    expect_alert("HeraldServerRemoved")


def test_log_that_cannot_be_written():
    server = lone_server(wrapper=("sh", "-c", 'trap "" XFSZ; ulimit -f 8192; exec "$0" "$@"')).start()
    monitor(server)
    expect_alert("HeraldRaftStopped", lambda: write_large_value(server))


def test_snapshots_that_cannot_be_written():
    server = lone_server(raft_snapshot_threshold=20).start()
    monitor(server)
    snapshots = server.data / "raft/snapshots"
    mount_small_disk(snapshots)
    fill_disk(snapshots)
    numbers = itertools.count()
    expect_alert("HeraldSnapshotsFail", lambda: server.put("kv/a", str(next(numbers))))
    expect_alert("HeraldAgentProblem", kind="raft")
    expect_problem(client_agent().start(), "a snapshot has failed")


@pytest.mark.parametrize(("reserve", "alert"), [(1 << 20, "HeraldDiskLow"), (0, "HeraldDiskFull")])
def test_full_disk_of_a_server(reserve, alert):
    server = lone_server(limits={"disk_reserve_bytes": reserve})
    mount_small_disk(server.data)
    client = client_agent().start()
    monitor(server.start())
    fill_disk(server.data)
    expect_alert(alert, lambda: write_large_value(server))
    expect_problem(client, "s1: new data is rejected")


def test_full_disk_of_a_client_agent_that_is_not_scraped():
    server = lone_server().start()
    client = client_agent(checks=[{"name": "job", "ttl": "1h"}])
    mount_small_disk(client.data)
    client.start()
    monitor(server)
    eventually("the check", lambda: client.get("agent/checks"))

    fill_disk(client.data)
    for letter in "ab":
        client.request("PUT", "agent/check/update/job", {"Status": "passing", "Output": letter * 4_000})

    expect_alert("HeraldAgentProblem", kind="disk")
    expect_problem(server, "c1: its last write of a registration or a check state has failed")
    expect_problem(server, "c1: the disk of its data directory is nearly full")
    (client.data / "ballast").unlink()
    eventually("the problems end", lambda: server.attempt("status").returncode == 0)


def test_tables_near_their_limits():
    server = lone_server(limits={"catalog_max_bytes": 50_000, "kv_max_bytes": 50_000}).start()
    monitor(server)
    for number in range(100):
        server.request("PUT", f"kv/{number}", "x" * 1_000)
        node = {"Node": f"n{number}", "Address": "10.0.0.1", "NodeMeta": {"padding": "x" * 500}}
        server.request("PUT", "catalog/register", node)
    expect_alert("HeraldCatalogNearlyFull")
    expect_alert("HeraldKeysNearlyFull")


def test_client_agent_without_servers():
    client = client_agent().start()
    monitor(client)
    expect_alert("HeraldSyncFailing")
    expect_alert("HeraldDnsFailing", lambda: client.lookup("web.service.consul"))


def test_refused_service():
    lone_server(acl={"enabled": True, "default_policy": "deny"}).start()
    monitor(client_agent(services=[{"name": "web"}]).start())
    expect_alert("HeraldSyncFailing")
    expect_alert("HeraldAgentProblem", kind="permission")


def test_replication_token_that_does_not_exist():
    lone_server(primary_datacenter="dc1", acl={"enabled": True}).start()
    settings = {
        "datacenter": "dc2",
        "primary_datacenter": "dc1",
        "retry_join_wan": ["127.0.0.1"],
        "retry_interval_wan": "1s",
        "acl": {"enabled": True, "tokens": {"replication": UNKNOWN_TOKEN}},
    }
    monitor(Agent("s2", "127.0.0.2", "-server", "-bootstrap", settings=settings).start())
    expect_alert("HeraldAclReplicationFailing")
    expect_alert("HeraldAgentProblem", kind="replication")

    observer = Agent("c2", "127.0.0.9", "-datacenter=dc2", "-retry-join=127.0.0.2").start()
    expect_problem(observer, "s2, the leader: ACL replication fails")


def test_more_queries_than_the_socket_holds():
    server = lone_server().start()
    monitor(server)
    query = dns.encode_query("consul.service.consul")
    with socket.socket(type=socket.SOCK_DGRAM) as sender, server.frozen():
        for _ in range(50_000):
            sender.sendto(query, (server.address, server.dns_port))
    expect_alert("HeraldDnsOverloaded", lambda: server.lookup("consul.service.consul", seconds=1))
