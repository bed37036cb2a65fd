#!/usr/bin/env python3
"""Tests docs/kubernetes.md with a real API server and controller manager. No pod runs: the tests write their status.

Usage: kubernetes [PART…]      default: all but the last

  kinds   each type of Service, the annotations, the states of pods, and two clusters
  ports   250 pods while their Service gets another port
  kills   two replicas of the sync and the API server are killed at random, while pods change
  chart   `helm install`; three servers with the rendered arguments form a cluster, and are replaced one by one
  speed   the first sync of 10,000 endpoints, a restart, and the time from a slice's change to DNS

SEED repeats a run of `kills`.
"""

import base64
import json
import os
import random
import re
import signal
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPSConnection
from itertools import count
from pathlib import Path
from statistics import median
from urllib.request import ProxyHandler, build_opener

import pages
from machines import scratch
from support import HERALD, ROOT, becomes, chosen_parts, eventually, install, isolate, run
from wan import Agent, Prober

HOME = ROOT / "target/peers/kubernetes-1.34.3"
PACKAGES = "kubernetes-server=1.34.3", "kubernetes-client=1.34.3", "kubernetes-helm=4.2", "etcd"
CHART = ROOT / "packaging/helm/herald"
PREFIX = "consul.hashicorp.com/service-"
SERVICES, PODS = "/api/v1/namespaces/default/services", "/api/v1/namespaces/default/pods"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
fetch = lambda url: build_opener(ProxyHandler({})).open(url, timeout=10).read().decode()


def fetch_programs():
    install("bind9-dnsutils", "openssl", "prometheus")
    if not (HOME / "bin/helm").exists():
        run("micromamba", "create", "--yes", "--prefix", HOME, "--channel", "conda-forge", *PACKAGES, timeout=900)


def start(name, *command, **options):
    with open(f"{name}.log", "a") as log:
        process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
    cleanup.callback(lambda: (process.kill(), process.wait()))
    return process


class Kubernetes:
    """A control plane with the node k1. Calling it makes a request as its administrator."""

    def __init__(self):
        run("openssl", "genrsa", "-out", "sa.key", 2048)
        Path("tokens.csv").write_text("admin,admin,1,system:masters\nfirst,admin,1,system:masters\n")
        Path("token").write_text("first\n")
        start("etcd", "etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        self.start_api_server()
        for arguments in "set-cluster k --server=https://127.0.0.1:6443 --certificate-authority=certs/apiserver.crt", "set-credentials k --token=admin", "set-context k --cluster=k --user=k", "use-context k":
            run("kubectl", "config", *arguments.split())
        self.start_controllers()
        eventually("there is a namespace", lambda: self("GET", "/api/v1/namespaces/default"))
        self("POST", "/api/v1/nodes", {"metadata": {"name": "k1"}, "status": {"addresses": [{"type": "InternalIP", "address": "10.50.0.1"}]}})

    def start_api_server(self):
        flags = """--etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --bind-address=127.0.0.1 --advertise-address=10.99.0.1
            --token-auth-file=tokens.csv --authorization-mode=RBAC --service-account-key-file=sa.key --service-account-issuer=https://t
            --service-account-signing-key-file=sa.key --service-cluster-ip-range=10.96.0.0/16 --disable-admission-plugins=ServiceAccount"""
        self.process = start("apiserver", "kube-apiserver", *flags.split())
        eventually("the API server has a certificate", lambda: Path("certs/apiserver.key").exists())
        self.tls = ssl.create_default_context(cafile="certs/apiserver.crt")
        eventually("the API server is ready", lambda: self("GET", "/readyz") == "ok", 120)

    def start_controllers(self):
        flags = "--controllers=endpointslice,endpointslicemirroring,endpoint,statefulset", "--kube-api-qps=500"
        self.controllers = start("controllers", "kube-controller-manager", "--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0", *flags)

    def restart(self):
        """Kills the API server and the controllers, and starts them again."""
        # The controllers back off while it is away, and may then need more than a minute to catch up.
        for process in self.process, self.controllers:
            process.kill(), process.wait()
        self.start_api_server()
        self.start_controllers()

    def __call__(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection = HTTPSConnection("127.0.0.1", 6443, context=self.tls, timeout=60)
        with ExitStack() as stack:
            stack.callback(connection.close)
            connection.request(method, path, body and json.dumps(body), {"Authorization": "Bearer admin", "Content-Type": kind})
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status < 300, (method, path, response.status, text)
        return json.loads(text) if text.startswith("{") else text

    def service(self, name, annotations={}, **spec):
        annotations = {PREFIX + key: value for key, value in {"sync": "true", **annotations}.items()}
        spec = {"selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}], **spec}
        return self("POST", SERVICES, {"metadata": {"name": name, "annotations": annotations}, "spec": spec})

    def pod(self, name, ip, port=8080, is_ready=True):
        container = {"name": "c", "image": "none", "ports": [{"name": "http", "containerPort": port}]}
        self("POST", PODS, {"metadata": {"name": name, "labels": {"app": "web"}}, "spec": {"nodeName": "k1", "containers": [container]}})
        self.set_ready(name, is_ready, phase="Running", podIP=ip, podIPs=[{"ip": ip}])

    def set_ready(self, name, is_ready, **status):
        self("PATCH", f"{PODS}/{name}/status", {"status": {"conditions": [{"type": "Ready", "status": str(is_ready)}], **status}})


class Herald:
    dns_port, name, binary = 8600, "herald", HERALD
    lookup, request, call, get, put, command = (getattr(Agent, it) for it in "lookup request call get put command".split())

    def __init__(self, address=None):
        self.address = address or "127.0.0.1"
        if not address:
            start("herald", HERALD, "agent", "-server", "-bootstrap", "-data-dir=data", "-bind=127.0.0.1")
            eventually("herald has started", lambda: self.get("catalog/service/consul"))

    def instances(self, service):
        """Returns the status of each instance, by its address and port."""
        rows = self.get(f"health/service/{service}")
        return {f"{it['Service']['Address']}:{it['Service']['Port']}": it["Checks"][0]["Status"] for it in rows}

    def index(self):
        return self.request("GET", "health/node/k8s-sync-one").headers["X-Consul-Index"]


API_FLAGS = "-api=https://127.0.0.1:6443", "-api-ca-file=certs/apiserver.crt", "-api-token-file=token"


def start_sync(*flags, cluster="one"):
    return start("sync", HERALD, "sync", "kubernetes", f"-cluster={cluster}", *API_FLAGS, *flags)


def stop(process):
    process.terminate()
    assert process.wait(40) == 0


def kinds():
    kube, herald, sync = Kubernetes(), Herald(), start_sync("-metrics-addr=127.0.0.1:9102")
    expect = lambda service, expected: becomes(expected, lambda: herald.instances(service))
    kube.pod("a", "10.1.0.1"), kube.pod("b", "10.1.0.2", port=9090), kube.pod("c", "10.1.0.3", is_ready=False)
    pods = {"10.1.0.1:8080": "passing", "10.1.0.2:9090": "passing", "10.1.0.3:8080": "critical"}
    kube.service("unasked", {"sync": "false"})
    kube.service("web", {"name": "shop", "tags": r"v1,a\,b", "meta-dns-ttl": "5s", "meta-dns-min-healthy": "100%", "weight": "7"})
    kube.service("headless", clusterIP="None", publishNotReadyAddresses=True)
    kube.service("nodes", type="NodePort", ports=[{"name": "http", "port": 80, "targetPort": "http", "nodePort": 30080}])
    kube.service("balanced", type="LoadBalancer")
    kube("PATCH", f"{SERVICES}/balanced/status", {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"hostname": "lb.example"}]}}})
    kube.service("outside", type="ExternalName", externalName="db.example", selector=None, ports=None)
    kube.service("empty", selector={"app": "none"}, clusterIP="None", ports=None)
    kube.service("bad", {"sync": "1", "weight": "heavy"})
    kube.service("refused", {"name": "consul"})
    expect("shop", pods)
    expect("headless-default", {**pods, "10.1.0.3:8080": "warning"})
    expect("nodes-default", {"10.50.0.1:30080": "passing"})
    expect("balanced-default", {"192.0.2.1:80": "passing", "lb.example:80": "passing"})
    becomes(["db.example"], lambda: herald.lookup("outside-default.service.consul").values)
    service = herald.get("health/service/shop")[0]["Service"]
    assert (service["ID"], service["Tags"], service["Weights"]["Passing"]) == ("default:web:10.1.0.1:8080", ["k8s", "v1", "a,b"], 7), service
    assert herald.lookup("shop.service.consul").records[0].ttl == 5
    assert service["Ports"] == [{"Name": "http", "Port": 8080, "Default": True}], service
    expect("bad-default", pods)
    eventually("the warning", lambda: 'service-weight is "heavy"' in Path("sync.log").read_text())
    eventually("the reason is shown", lambda: "managed by the servers" in str(herald.get("health/service/herald-skipped")))
    assert "from kubernetes" in herald.command("explain", "shop.service.consul") and "unasked-default" not in herald.get("catalog/services")
    assert "herald_sync_active 1" in (metrics := fetch("http://127.0.0.1:9102/metrics")) and "herald_sync_list_age_seconds" in metrics

    # A pod that is deleted is critical at once, even where it is published as ready. Then a new one gets its address.
    kube("DELETE", f"{PODS}/a")
    expect("headless-default", {**pods, "10.1.0.1:8080": "critical", "10.1.0.3:8080": "warning"})
    # The guard keeps neither it nor the pod that was never ready.
    addresses = lambda: sorted(herald.lookup("shop.service.consul").values)
    becomes(["10.1.0.2"], addresses)
    kube.pod("a2", "10.1.0.1")
    expect("shop", pods)
    becomes(["10.1.0.1", "10.1.0.2"], addresses)
    kube("DELETE", f"{PODS}/a?gracePeriodSeconds=0")

    # Another cluster has the same Services, and neither touches the entries of the other.
    other = start_sync(cluster="two")
    becomes(6, lambda: len(herald.get("catalog/service/shop")))
    stop(other)
    run(HERALD, "sync", "kubernetes", "-cluster=two", "-purge")
    assert {it["Node"] for it in herald.get("catalog/service/shop")} == {"k8s-sync-one"}

    # What is removed by hand, or lost in a restore, comes back.
    herald.put("catalog/deregister", {"Node": "k8s-sync-one"})
    expect("shop", pods)
    expect("nodes-default", {"10.50.0.1:30080": "passing"})

    # Kubernetes keeps the slices of these two.
    kube("PATCH", f"{SERVICES}/web", {"spec": {"type": "ExternalName", "externalName": "shop.example"}})
    expect("shop", {"shop.example:80": "passing"})
    kube("PATCH", f"{SERVICES}/headless", {"spec": {"selector": None}})
    eventually("the warning", lambda: "default/headless has lost its selector" in Path("sync.log").read_text())
    kube("DELETE", "/api/v1/namespaces/default/endpoints/headless")
    expect("headless-default", {})

    # After a restart of the API server the watches are too old, and the token has been replaced.
    before = herald.index()
    Path("tokens.csv").write_text("admin,admin,1,system:masters\nsecond,admin,1,system:masters\n")
    Path("token").write_text("second\n")
    kube.restart()
    assert herald.index() == before
    kube("DELETE", f"{SERVICES}/refused")
    expect("herald-skipped", {})

    # A standby that can no longer read Kubernetes takes the lock, but must not write its outdated copy.
    Path("other").write_text("second\n")
    standby = start_sync("-api-token-file=other")
    eventually("it stands by", lambda: "stands by" in Path("sync.log").read_text())
    standby.send_signal(signal.SIGSTOP)
    kube.restart()
    Path("other").write_text("revoked\n")
    kube.service("late")
    expect("late-default", pods)
    stop(sync)
    standby.send_signal(signal.SIGCONT)
    eventually("it gives up the lock", lambda: re.search("cannot be read|session", Path("sync.log").read_text()))
    assert herald.instances("late-default") == pods


def ports():
    kube, herald, _ = Kubernetes(), Herald(), start_sync()
    kube.service("web")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: kube.pod(f"p{number}", f"10.1.0.{number}"), range(1, 251)))
    in_dns = lambda: len(herald.lookup("web-default.service.consul", tcp=True).values)
    becomes(250, in_dns)
    slices = lambda: kube("GET", f"{SLICES}?labelSelector=kubernetes.io/service-name=web")["items"]
    prober, spec = Prober(in_dns, 0.005), [{"name": "http", "port": 80, "targetPort": "http"}]
    for number in 1, 2, 3:
        spec.append({"name": f"more{number}", "port": 80 + number})
        kube("PATCH", f"{SERVICES}/web", {"spec": {"ports": spec}})
        becomes([len(spec)] * 250, lambda: [len(it["ports"]) for it in slices() for _ in it["endpoints"] or []])
    names = {it["metadata"]["name"] for it in slices()}
    kube("DELETE", f"{SLICES}/{min(names)}")
    becomes(250, lambda: sum(len(it["endpoints"]) for it in slices()))
    # A pod that is really gone shows that every delayed removal has had its time.
    kube("DELETE", f"{PODS}/p1?gracePeriodSeconds=0")
    deleted_at = time.monotonic()
    becomes(249, lambda: len(herald.instances("web-default")))
    samples = prober.stop()
    assert {it.outcome for it in samples if it.ended < deleted_at} == {250} and min(it.outcome for it in samples) >= 249
    print(f"no ready pod was missing from any of {len(samples)} answers")


def kills():
    print("SEED", seed := int(os.environ.get("SEED", random.getrandbits(32))))
    chance, kube, herald = random.Random(seed), Kubernetes(), Herald()
    syncs, names, numbers = [start_sync(), start_sync()], [], count(2)
    kube.service("web"), kube.pod("stays", "10.1.0.1")
    is_there = lambda: "10.1.0.1" in herald.lookup("web-default.service.consul", tcp=True).values
    eventually("the first pod is in DNS", is_there)
    witness = Prober(is_there, 0.02)
    victims = ["api"] * 2 + [0, 1] * 3
    chance.shuffle(victims)
    for victim in victims:
        for _ in range(15):
            if len(names) < 5 or chance.random() < 0.4:
                names.append(f"p{(number := next(numbers))}")
                kube.pod(names[-1], f"10.1.0.{number}")
            elif chance.random() < 0.6:
                kube.set_ready(chance.choice(names), chance.random() < 0.5)
            else:
                kube("DELETE", f"{PODS}/{names.pop(chance.randrange(len(names)))}?gracePeriodSeconds=0")
        if victim == "api":
            kube.restart()
        else:
            syncs[victim].kill()
            syncs[victim] = start_sync()

    def in_slices():
        slices = kube("GET", f"{SLICES}?labelSelector=kubernetes.io/service-name=web")["items"]
        return {f"{it['addresses'][0]}:8080": "passing" if it["conditions"]["ready"] else "critical" for slice in slices for it in slice["endpoints"] or []}

    becomes(len(names) + 1, lambda: len(in_slices()))
    becomes(set(), lambda: in_slices().items() ^ herald.instances("web-default").items())
    assert all(it.outcome is True for it in witness.stop())
    print(f"after {len(victims)} kills, the catalog equals the slices with {len(names) + 1} pods")


def chart():
    kube = Kubernetes()
    run("promtool", "check", "rules", CHART / "sync.rules.yml")
    run("helm", "lint", "--strict", CHART, "--set=sync.enabled=true,sync.cluster=one,sync.prometheusRule=true")
    for bad in "server.replicas=2", "sever.replicas=3", "sync.enabled=true":
        assert subprocess.run(["helm", "template", CHART, f"--set={bad}"], capture_output=True).returncode, bad
    Path("packaging").symlink_to(ROOT / "packaging")
    shell = pages.Shell()
    cleanup.callback(shell.process.kill)
    installing, registering = pages.blocks(ROOT / "docs/kubernetes.md", "run by tests/e2e/kubernetes")
    shell.run(installing)
    read = lambda *name: json.loads(run("kubectl", "-n", "herald", "get", *name, "-o=json"))
    secret = {key: base64.b64decode(value).decode() for key, value in read("secret/herald")["data"].items()}
    run("helm", "-n", "herald", "upgrade", "herald", CHART, "--reuse-values")
    assert {key: base64.b64decode(value).decode() for key, value in read("secret/herald")["data"].items()} == secret
    becomes(3, lambda: len(read("pods")["items"]))
    Path("secret").mkdir()
    for key, value in secret.items():
        Path("secret", key).write_text(value)

    def start_pod(name, resource, ip=""):
        """Runs the container of a pod template as the kubelet would, with its volumes in this directory."""
        [container] = read(resource)["spec"]["template"]["spec"]["containers"]
        fields, variables = {"metadata.name": name, "status.podIP": ip}, {}
        for it in container.get("env", []):
            source = it.get("valueFrom", {})
            variables[it["name"]] = it.get("value") or fields.get(source.get("fieldRef", {}).get("fieldPath")) or secret[source["secretKeyRef"]["key"]]
        expand = lambda text: re.sub(r"\$\((\w+)\)", lambda it: variables[it[1]], text).replace("/consul/data", name).replace("/consul/", "").removesuffix(" 127.0.0.1")
        command = container.get("command") or ["herald", *map(expand, container["args"]), *API_FLAGS * ("sync" in name)]
        return start(name, *command, env={**os.environ, **variables})

    def publish(addresses):
        """Writes what the cluster's DNS would answer."""
        Path("hosts").write_text("".join(f"{it} herald-server.herald.svc herald.herald.svc\n" for it in addresses))

    addresses = [f"127.0.1.{number}" for number in (1, 2, 3)]
    publish(addresses), run("mount", "--bind", "hosts", "/etc/hosts")
    cleanup.callback(run, "umount", "/etc/hosts")
    servers = [start_pod(f"herald-server-{number}", "statefulset/herald-server", ip) for number, ip in enumerate(addresses)]
    probes = read("statefulset/herald-server")["spec"]["template"]["spec"]["containers"][0]
    is_ready = lambda ip: all(fetch(f"http://{ip}:8500{probes[it]['httpGet']['path']}") for it in ("readinessProbe", "livenessProbe"))
    eventually("all are ready", lambda: all(map(is_ready, addresses)))
    for _ in range(2):
        assert start_pod("tokens", run("kubectl", "-n", "herald", "get", "jobs", "-o=name")).wait(60) == 0
    Path("token").write_text(run("kubectl", "-n", "herald", "create", "token", "herald-sync"))
    start_pod("sync", "deployment/herald-sync")
    kube("POST", SERVICES, {"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 8080}]}})
    kube.pod("a", "10.1.0.1")
    shell.run(registering)
    answers = lambda ip: Herald(ip).lookup("web-default.service.consul", seconds=5).values
    becomes([["10.1.0.1"]] * 3, lambda: list(map(answers, addresses)))
    assert Herald(addresses[0]).get("catalog/services") == {} and Herald(addresses[0]).request("PUT", "kv/a", "").status == 403

    place = "-node=c1", "-bind=127.0.2.1", "-client=127.0.2.1", "-data-dir=c1", f"-retry-join={addresses[1]}", "-retry-interval=1s"
    start("client", HERALD, "agent", *place, "-secret=@herald-server-2/secure/client.secret")
    eventually("a client agent has joined with the secret", lambda: Herald("127.0.2.1").get("status/leader"))

    # The Service herald-dns sends queries to the pods that are ready and not terminating. Each new pod has a new address.
    serving = list(addresses)
    prober = Prober(lambda: answers(random.choice(serving)), 0.002)
    for number in 2, 1, 0:
        serving.remove(addresses[number])
        prober.first(["10.1.0.1"], prober.first(["10.1.0.1"], time.monotonic()).ended)
        stop(servers[number])
        addresses[number] = f"127.0.1.{11 + number}"
        publish(addresses)
        start_pod(f"herald-server-{number}", "statefulset/herald-server", addresses[number])
        eventually("it listens", lambda: fetch(f"http://{addresses[number]}:8500/v1/status/leader"))
        eventually("it is ready", lambda: is_ready(addresses[number]), 120)
        serving.append(addresses[number])
    outcomes = [it.outcome for it in prober.stop()]
    print(f"{len(outcomes) - outcomes.count(['10.1.0.1'])} of {len(outcomes)} lookups failed while the servers were replaced")
    assert all(it == ["10.1.0.1"] for it in outcomes)
    kube.pod("b", "10.1.0.2")
    becomes(["10.1.0.1", "10.1.0.2"], lambda: answers(addresses[0]), 90)


def speed():
    kube, herald = Kubernetes(), Herald()

    def endpoints(number, is_first_ready=True):
        return [{"addresses": [f"10.{10 + number // 250}.{number % 250}.{host}"], "conditions": {"ready": is_first_ready or host > 1}} for host in range(1, 11)]

    def create(number):
        kube.service(f"s{number}", selector=None)
        metadata = {"name": f"s{number}", "labels": {"kubernetes.io/service-name": f"s{number}"}}
        kube("POST", SLICES, {"metadata": metadata, "addressType": "IPv4", "ports": [{"name": "http", "port": 80}], "endpoints": endpoints(number)})

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(create, range(1000)))
    size = lambda number: len(herald.lookup(f"s{number}-default.service.consul").values)
    began, sync = time.monotonic(), start_sync()
    # Services are written in the order of their names.
    while size(999) < 10:
        time.sleep(0.01)
    elapsed = time.monotonic() - began
    assert len(herald.get("health/node/k8s-sync-one")) == 10_000
    delays = []
    for number in range(500):
        sent = time.monotonic()
        kube("PATCH", f"{SLICES}/s{number}", {"endpoints": endpoints(number, False)})
        while size(number) == 10:
            time.sleep(0.0005)
        delays.append((time.monotonic() - sent) * 1000)
        time.sleep(0.04)
    peak = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{sync.pid}/status").read_text())[1]) / 1000
    print(f"first sync: {elapsed:.2f} s (target 5); peak RSS, also during the changes: {peak:.1f} MB (target 50)")
    print(f"from sending a slice's change to DNS: p50 {median(delays):.1f} ms, p99 {sorted(delays)[494]:.1f} ms (target 100)")

    # The last Service shows when the new process has compared all others.
    stop(sync)
    before = int(herald.index())
    kube("PATCH", f"{SLICES}/s999", {"endpoints": endpoints(999, False)})
    start_sync()
    becomes(9, lambda: size(999))
    rewritten = [it for it in herald.get("health/node/k8s-sync-one") if it["ModifyIndex"] > before]
    # A write that changes nothing keeps the rows' indexes, but takes an entry in the log. Sessions and the lock take a few.
    entries = int(herald.index()) - before
    print(f"a restart with one change: {len(rewritten)} row changed, {entries} entries in the Raft log")
    assert len(rewritten) == 1 and entries < 10


PARTS = {part.__name__: part for part in (kinds, ports, kills, chart, speed)}

parts = chosen_parts(PARTS, __doc__) or list(PARTS)[:-1]
isolate(before=fetch_programs)
work = scratch()
for name in [it for it in os.environ if it.lower().endswith("_proxy")]:
    del os.environ[name]
os.environ["PATH"] = f"{HERALD.parent}:{HOME}/bin:{os.environ['PATH']}"
for name in parts:
    (work / name).mkdir(), os.chdir(work / name)
    os.environ.update(KUBECONFIG=str(work / name / "kubeconfig"), HOME=str(work / name))
    began = time.monotonic()
    with ExitStack() as cleanup:
        try:
            PARTS[name]()
        except BaseException:
            for log in Path().glob("*.log"):
                print(f"--- {log}", *log.read_text().splitlines()[-6:], sep="\n")
            raise
    print(f"{name}: passed after {time.monotonic() - began:.0f} s")
