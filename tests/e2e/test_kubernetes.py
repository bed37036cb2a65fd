"""Tests docs/kubernetes.md: the sync and the Helm chart, against the control plane of `support.kubernetes`."""

import base64
import json
import os
import random
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from statistics import median

import pytest

from support import (
    HERALD,
    ROOT,
    Agent,
    Prober,
    attempt,
    becomes,
    eventually,
    examples,
    http,
    needs,
    pages,
    read_log,
    run,
    start,
    stop,
)
from support.kubernetes import API_FLAGS, CA, PODS, SERVICES, SLICES, Kubernetes, fetch_kubernetes
from support.processes import memory_mb, replace_file

pytestmark = needs("openssl", fetch_kubernetes)

CHART = ROOT / "packaging/helm/herald"
SYNCED_NODE = "health/node/k8s-sync-one"
THREE_PODS = {"10.1.0.1:8080": "passing", "10.1.0.2:9090": "passing", "10.1.0.3:8080": "critical"}


@pytest.fixture
def kube():
    return Kubernetes()


@pytest.fixture
def server():
    agent = Agent("herald", "127.0.0.1", "-server", "-bootstrap").start()
    eventually("herald has started", lambda: agent.get("catalog/service/consul"))
    return agent


def start_sync(*flags, cluster="one"):
    return start("sync", HERALD, "sync", "kubernetes", f"-cluster={cluster}", *API_FLAGS, *flags)


def stop_cleanly(process):
    assert stop(process, 40) == 0


def instances(server, service):
    """Returns the status of each instance, by its address and port."""
    rows = server.get(f"health/service/{service}")
    return {f"{row['Service']['Address']}:{row['Service']['Port']}": row["Checks"][0]["Status"] for row in rows}


def expect_instances(server, service, expected):
    becomes(expected, lambda: instances(server, service))


def expect_in_log(text):
    eventually(text, lambda: text in read_log("sync"))


def test_sync_follows_each_kind_of_service_through_changes_and_restarts(kube, server):
    """The steps share one control plane, because it takes long to start."""
    sync = start_sync("-metrics-addr=127.0.0.1:9102")
    add_each_kind_of_service(kube)
    expect_each_kind_of_service(server)
    replace_a_pod(kube, server)
    sync_a_second_cluster(server)
    change_the_kinds(kube, server)

    # After a restart of the API server the watches are too old, and the token has been replaced.
    before = server.index(SYNCED_NODE)
    kube.set_sync_token("second")
    kube.restart()
    assert server.index(SYNCED_NODE) == before
    kube.call("DELETE", f"{SERVICES}/refused")
    expect_instances(server, "herald-skipped", {})

    hand_over_to_outdated_standby(kube, server, sync)


def add_each_kind_of_service(kube):
    kube.add_pod("a", "10.1.0.1")
    kube.add_pod("b", "10.1.0.2", port=9090)
    kube.add_pod("c", "10.1.0.3", is_ready=False)
    kube.add_service("unasked", {"sync": "false"})
    meta = {"meta-dns-ttl": "5s", "meta-dns-min-healthy": "100%"}
    kube.add_service("web", {"name": "shop", "tags": r"v1,a\,b", "weight": "7", **meta})
    kube.add_service("headless", clusterIP="None", publishNotReadyAddresses=True)
    node_port = {"name": "http", "port": 80, "targetPort": "http", "nodePort": 30080}
    kube.add_service("nodes", type="NodePort", ports=[node_port])
    kube.add_service("balanced", type="LoadBalancer")
    ingress = [{"ip": "192.0.2.1"}, {"hostname": "lb.example"}]
    kube.call("PATCH", f"{SERVICES}/balanced/status", {"status": {"loadBalancer": {"ingress": ingress}}})
    kube.add_service("outside", type="ExternalName", externalName="db.example", selector=None, ports=None)
    kube.add_service("empty", selector={"app": "none"}, clusterIP="None", ports=None)
    kube.add_service("bad", {"sync": "1", "weight": "heavy"})
    kube.add_service("refused", {"name": "consul"})


def expect_each_kind_of_service(server):
    expect_instances(server, "shop", THREE_PODS)
    expect_instances(server, "headless-default", {**THREE_PODS, "10.1.0.3:8080": "warning"})
    expect_instances(server, "nodes-default", {"10.50.0.1:30080": "passing"})
    expect_instances(server, "balanced-default", {"192.0.2.1:80": "passing", "lb.example:80": "passing"})
    becomes(["db.example"], lambda: server.lookup("outside-default.service.consul").values)
    service = server.get("health/service/shop")[0]["Service"]
    assert service["ID"] == "default:web:10.1.0.1:8080"
    assert service["Tags"] == ["k8s", "v1", "a,b"]
    assert service["Weights"]["Passing"] == 7
    assert service["Ports"] == [{"Name": "http", "Port": 8080, "Default": True}]
    assert server.lookup("shop.service.consul").records[0].ttl == 5
    expect_instances(server, "bad-default", THREE_PODS)
    expect_in_log('service-weight is "heavy"')
    eventually(
        "the reason is shown", lambda: "managed by the servers" in str(server.get("health/service/herald-skipped"))
    )
    assert "from kubernetes" in server.command("explain", "shop.service.consul")
    assert "unasked-default" not in server.get("catalog/services")
    metrics = http.fetch("http://127.0.0.1:9102/metrics")
    assert "herald_sync_active 1" in metrics
    assert "herald_sync_list_age_seconds" in metrics


def replace_a_pod(kube, server):
    """A deleted pod is critical at once, even where it is published as ready. Then a new one gets its address."""
    kube.call("DELETE", f"{PODS}/a")
    expect_instances(
        server, "headless-default", {**THREE_PODS, "10.1.0.1:8080": "critical", "10.1.0.3:8080": "warning"}
    )
    # The guard keeps neither it nor the pod that was never ready.
    becomes(["10.1.0.2"], lambda: server.lookup("shop.service.consul").values)
    kube.add_pod("a2", "10.1.0.1")
    expect_instances(server, "shop", THREE_PODS)
    becomes(["10.1.0.1", "10.1.0.2"], lambda: server.lookup("shop.service.consul").values)
    kube.remove_pod("a")


def sync_a_second_cluster(server):
    """Another cluster has the same Services, and neither touches the entries of the other."""
    other = start_sync(cluster="two")
    becomes(6, lambda: len(server.get("catalog/service/shop")))
    stop_cleanly(other)
    server.command("sync", "kubernetes", "-cluster=two", "-purge")
    assert {row["Node"] for row in server.get("catalog/service/shop")} == {"k8s-sync-one"}

    # What is removed by hand, or lost in a restore, comes back.
    server.put("catalog/deregister", {"Node": "k8s-sync-one"})
    expect_instances(server, "shop", THREE_PODS)
    expect_instances(server, "nodes-default", {"10.50.0.1:30080": "passing"})


def change_the_kinds(kube, server):
    """Kubernetes keeps the slices after both of these changes."""
    kube.call("PATCH", f"{SERVICES}/web", {"spec": {"type": "ExternalName", "externalName": "shop.example"}})
    expect_instances(server, "shop", {"shop.example:80": "passing"})
    kube.call("PATCH", f"{SERVICES}/headless", {"spec": {"selector": None}})
    expect_in_log("default/headless has lost its selector")
    kube.call("DELETE", "/api/v1/namespaces/default/endpoints/headless")
    expect_instances(server, "headless-default", {})


def hand_over_to_outdated_standby(kube, server, active):
    """A standby that can no longer read Kubernetes takes the lock, but must not write its outdated copy."""
    Path("other").write_text("second\n")
    standby = start_sync("-api-token-file=other")
    expect_in_log("stands by")
    standby.send_signal(signal.SIGSTOP)
    kube.restart()
    Path("other").write_text("revoked\n")
    kube.add_service("late")
    expect_instances(server, "late-default", THREE_PODS)
    stop_cleanly(active)
    standby.send_signal(signal.SIGCONT)
    eventually("it gives up the lock", lambda: re.search("cannot be read|session", read_log("sync")))
    assert instances(server, "late-default") == THREE_PODS


def test_examples_in_the_help_sync_and_purge(kube, server):
    # Provide what a pod has.
    account = Path("/run/secrets/kubernetes.io/serviceaccount")
    account.mkdir(parents=True)
    (account / "ca.crt").symlink_to(Path(CA).resolve())
    (account / "token").symlink_to(Path("token").resolve())
    os.environ.update(KUBERNETES_SERVICE_HOST="127.0.0.1", KUBERNETES_SERVICE_PORT="6443")
    kube.add_service("web", {"name": "web"})
    kube.add_pod("a", "10.1.0.1")

    sync, purge = examples.read("sync kubernetes")
    examples.run_until(sync, lambda _: instances(server, "web"))
    examples.run_to_end(purge)
    expect_instances(server, "web", {})


def web_addresses(server):
    return server.lookup("web-default.service.consul", tcp=True).values


def test_no_ready_pod_is_missing_while_its_service_gets_more_ports(kube, server):
    def port_counts():
        """Returns the number of ports of each endpoint."""
        return [len(part["ports"]) for part in kube.slices("web") for _ in part["endpoints"] or []]

    start_sync()
    kube.add_service("web")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: kube.add_pod(f"p{number}", f"10.1.0.{number}"), range(1, 251)))
    becomes(250, lambda: len(web_addresses(server)))
    prober = Prober(lambda: len(web_addresses(server)), 0.005)
    ports = [{"name": "http", "port": 80, "targetPort": "http"}]
    for number in 1, 2, 3:
        ports.append({"name": f"more{number}", "port": 80 + number})
        kube.call("PATCH", f"{SERVICES}/web", {"spec": {"ports": ports}})
        becomes([len(ports)] * 250, port_counts)
    first_slice = min(part["metadata"]["name"] for part in kube.slices("web"))
    kube.call("DELETE", f"{SLICES}/{first_slice}")
    becomes(250, lambda: len(port_counts()))
    # A pod that is really gone shows that every delayed removal has had its time.
    kube.remove_pod("p1")
    deleted_at = time.monotonic()
    becomes(249, lambda: len(instances(server, "web-default")))
    samples = prober.stop()
    assert {sample.outcome for sample in samples if sample.ended < deleted_at} == {250}
    assert min(sample.outcome for sample in samples) >= 249
    print(f"no ready pod was missing from any of {len(samples)} answers")


def test_catalog_equals_the_slices_after_random_kills(kube, server):
    """Kills two replicas of the sync and the API server while pods change. HERALD_SEED repeats a run."""
    seed = int(os.environ.get("HERALD_SEED", str(random.getrandbits(32))))
    print(f"HERALD_SEED={seed}")
    chance = random.Random(seed)
    pods = []
    numbers = count(2)

    def change_a_pod():
        if len(pods) < 5 or chance.random() < 0.4:
            number = next(numbers)
            pods.append(f"p{number}")
            kube.add_pod(pods[-1], f"10.1.0.{number}")
        elif chance.random() < 0.6:
            kube.set_ready(chance.choice(pods), chance.random() < 0.5)
        else:
            kube.remove_pod(pods.pop(chance.randrange(len(pods))))

    def in_slices():
        statuses = {}
        for part in kube.slices("web"):
            for endpoint in part["endpoints"] or []:
                statuses[f"{endpoint['addresses'][0]}:8080"] = (
                    "passing" if endpoint["conditions"]["ready"] else "critical"
                )
        return statuses

    syncs = [start_sync(), start_sync()]
    kube.add_service("web")
    kube.add_pod("stays", "10.1.0.1")
    eventually("the first pod is in DNS", lambda: "10.1.0.1" in web_addresses(server))
    witness = Prober(lambda: "10.1.0.1" in web_addresses(server), 0.02)
    victims = ["api"] * 2 + [0, 1] * 3
    chance.shuffle(victims)
    for victim in victims:
        for _ in range(15):
            change_a_pod()
        if victim == "api":
            kube.restart()
        else:
            syncs[victim].kill()
            syncs[victim] = start_sync()
    becomes(len(pods) + 1, lambda: len(in_slices()))
    becomes(set(), lambda: in_slices().items() ^ instances(server, "web-default").items())
    assert set(witness.outcomes()) == {True}


def read_resource(name):
    return json.loads(run("kubectl", "-n", "herald", "get", name, "-o=json"))


def read_secret():
    return {key: base64.b64decode(value).decode() for key, value in read_resource("secret/herald")["data"].items()}


def container_of(resource):
    [container] = read_resource(resource)["spec"]["template"]["spec"]["containers"]
    return container


def start_pod(name, resource, address=""):
    """Runs the container of a pod template as the kubelet would, with its volumes in the working directory."""
    container = container_of(resource)
    fields = {"metadata.name": name, "status.podIP": address}
    variables = {}
    for variable in container.get("env", []):
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            variables[variable["name"]] = fields[source["fieldRef"]["fieldPath"]]
        elif "secretKeyRef" in source:
            variables[variable["name"]] = Path("secret", source["secretKeyRef"]["key"]).read_text()
        else:
            variables[variable["name"]] = variable["value"]

    def expand(argument):
        text = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], argument)
        # All pods share one loopback address here, so none may listen on it.
        return text.replace("/consul/data", name).replace("/consul/", "").removesuffix(" 127.0.0.1")

    command = container.get("command") or ["herald", *map(expand, container["args"])]
    flags = API_FLAGS if name == "sync" else ()
    return start(name, *command, *flags, env={**os.environ, **variables})


def publish(addresses):
    """Writes what the cluster's DNS would answer."""
    lines = [f"{address} herald-server.herald.svc herald.herald.svc\n" for address in addresses]
    replace_file("/etc/hosts", "".join(lines))


def start_server_pod(number, address):
    return start_pod(f"herald-server-{number}", "statefulset/herald-server", address)


def expect_ready(address, seconds=60):
    container = container_of("statefulset/herald-server")
    urls = [
        f"http://{address}:8500{container[probe]['httpGet']['path']}" for probe in ("readinessProbe", "livenessProbe")
    ]
    eventually(f"{address} is ready", lambda: all(map(http.fetch, urls)), seconds)


def answers_at(address):
    return Agent("pod", address).lookup("web-default.service.consul", seconds=5).values


@needs("bind9-dnsutils", "prometheus")
def test_chart_forms_a_cluster_whose_servers_are_replaced_without_a_failed_lookup(kube):
    run("promtool", "check", "rules", CHART / "sync.rules.yml")
    run("helm", "lint", "--strict", CHART, "--set=sync.enabled=true,sync.cluster=one,sync.prometheusRule=true")
    for bad in "server.replicas=2", "sever.replicas=3", "sync.enabled=true":
        assert attempt("helm", "template", CHART, f"--set={bad}").returncode != 0, bad
    Path("packaging").symlink_to(ROOT / "packaging")
    shell = pages.Shell()
    installing, registering = pages.blocks("docs/kubernetes.md", __file__)
    shell.run(installing)
    secret = read_secret()
    run("helm", "-n", "herald", "upgrade", "herald", CHART, "--reuse-values")
    assert read_secret() == secret
    becomes(3, lambda: len(read_resource("pods")["items"]))
    Path("secret").mkdir()
    for key, value in secret.items():
        Path("secret", key).write_text(value)

    addresses = [f"127.0.1.{number}" for number in (1, 2, 3)]
    publish(addresses)
    servers = [start_server_pod(number, address) for number, address in enumerate(addresses)]
    for address in addresses:
        expect_ready(address)
    # The job runs again at each upgrade.
    for _ in range(2):
        assert start_pod("tokens", run("kubectl", "-n", "herald", "get", "jobs", "-o=name")).wait(60) == 0
    Path("token").write_text(run("kubectl", "-n", "herald", "create", "token", "herald-sync"))
    start_pod("sync", "deployment/herald-sync")
    spec = {"selector": {"app": "web"}, "ports": [{"port": 8080}]}
    kube.call("POST", SERVICES, {"metadata": {"name": "web"}, "spec": spec})
    kube.add_pod("a", "10.1.0.1")
    shell.run(registering)
    becomes([["10.1.0.1"]] * 3, lambda: [answers_at(address) for address in addresses])
    anonymous = Agent("pod", addresses[0])
    assert anonymous.get("catalog/services") == {}
    assert anonymous.request("PUT", "kv/a", "").status == 403

    Path("client.secret").write_text(run(HERALD, "join-secret", "create", "-data-dir=herald-server-2"))
    joining = f"-retry-join={addresses[1]}", "-retry-interval=1s", "-secret=@client.secret"
    client = Agent("c1", "127.0.2.1", *joining).start()
    eventually("a client agent has joined with the secret", lambda: client.get("status/leader"))

    replace_server_pods(servers, addresses)
    kube.add_pod("b", "10.1.0.2")
    becomes(["10.1.0.1", "10.1.0.2"], lambda: answers_at(addresses[0]), 90)


def replace_server_pods(servers, addresses):
    """Replaces each server under load with a pod at a new address, and updates `addresses`."""
    expected = ["10.1.0.1"]
    # The Service herald-dns sends queries to the pods that are ready and not terminating.
    serving = list(addresses)
    prober = Prober(lambda: answers_at(random.choice(serving)), 0.002)
    for number in 2, 1, 0:
        serving.remove(addresses[number])
        # The second of these lookups has begun after the removal.
        prober.first(expected, prober.first(expected, time.monotonic()).ended)
        stop_cleanly(servers[number])
        addresses[number] = f"127.0.1.{11 + number}"
        publish(addresses)
        start_server_pod(number, addresses[number])
        eventually("it listens", lambda: http.fetch(f"http://{addresses[number]}:8500/v1/status/leader"))
        expect_ready(addresses[number], 120)
        serving.append(addresses[number])
    outcomes = prober.outcomes()
    failed = [outcome for outcome in outcomes if outcome != expected]
    print(f"{len(failed)} of {len(outcomes)} lookups failed while the servers were replaced")
    assert not failed


def ten_endpoints(number, is_first_ready=True):
    prefix = f"10.{10 + number // 250}.{number % 250}"
    return [
        {"addresses": [f"{prefix}.{host}"], "conditions": {"ready": is_first_ready or host > 1}}
        for host in range(1, 11)
    ]


@pytest.mark.measurement
def test_10_000_endpoints_are_synced_and_a_restart_rewrites_only_what_has_changed(kube, server):
    def create(number):
        name = f"s{number}"
        kube.add_service(name, selector=None)
        metadata = {"name": name, "labels": {"kubernetes.io/service-name": name}}
        content = {"addressType": "IPv4", "ports": [{"name": "http", "port": 80}], "endpoints": ten_endpoints(number)}
        kube.call("POST", SLICES, {"metadata": metadata, **content})

    def fail_first_endpoint(number):
        kube.call("PATCH", f"{SLICES}/s{number}", {"endpoints": ten_endpoints(number, is_first_ready=False)})

    def size(number):
        return len(server.lookup(f"s{number}-default.service.consul").values)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(create, range(1000)))
    began = time.monotonic()
    sync = start_sync()
    # Services are written in the order of their names.
    while size(999) < 10:
        time.sleep(0.01)
    elapsed = time.monotonic() - began
    assert len(server.get(SYNCED_NODE)) == 10_000
    delays = []
    for number in range(500):
        sent = time.monotonic()
        fail_first_endpoint(number)
        while size(number) == 10:
            time.sleep(0.0005)
        delays.append((time.monotonic() - sent) * 1000)
        time.sleep(0.04)
    peak = memory_mb(sync.pid, "VmHWM")
    print(f"first sync: {elapsed:.2f} s (target 5); peak RSS, also during the changes: {peak:.1f} MB (target 50)")
    print(f"from sending a change to DNS: p50 {median(delays):.1f} ms, p99 {sorted(delays)[494]:.1f} ms (target 100)")

    # The last Service shows when the new process has compared all others.
    stop_cleanly(sync)
    before = int(server.index(SYNCED_NODE))
    fail_first_endpoint(999)
    start_sync()
    becomes(9, lambda: size(999))
    rewritten = [check for check in server.get(SYNCED_NODE) if check["ModifyIndex"] > before]
    # A write that changes nothing keeps the rows' indexes, but takes an entry in the log. So do sessions and the lock.
    entries = int(server.index(SYNCED_NODE)) - before
    print(f"a restart with one change: {len(rewritten)} row changed, {entries} entries in the Raft log")
    assert len(rewritten) == 1
    assert entries < 10
