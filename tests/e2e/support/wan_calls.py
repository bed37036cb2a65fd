"""Cross-datacenter requests. Each function makes `agent` query the datacenter `far`, and asserts the result.

`near` is the datacenter of `agent`. herald and Consul both pass all of `COMMON`, as the local or the remote side.
Only herald passes `HERALD_ONLY`.
"""

import base64
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from support.settings import HERALD
from support.waiting import becomes, eventually

serials = count(1)

READS = [
    "catalog/nodes?",
    "catalog/services?",
    "catalog/service/web?",
    "catalog/service/web?tag=v1",
    "catalog/node/vm1?",
    "catalog/node-services/vm1?",
    "catalog/nodes?node-meta=rack:r2",
    "health/service/web?",
    "health/service/web?passing",
    "health/service/web?filter=Node.Node==vm2",
    "health/checks/web?",
    "health/node/vm1?",
    "health/state/critical?",
    "coordinate/nodes?",
    "status/leader?",
    "status/peers?",
    "operator/raft/configuration?",
    "query?",
    "session/list?",
]


def unique(word):
    return f"{word}{next(serials)}"


def nodes(entries):
    return [entry["Node"]["Node"] for entry in entries]


def eventually_equal(what, first, second, seconds):
    """Waits until two functions return the same value."""

    def agree():
        assert first() == second()
        return True

    eventually(what, agree, seconds)


def fill(far):
    """Registers what the functions below query."""
    far.register("web", 1, Tags=["v1"])
    far.register("web", 2, Tags=["v2"], Address=far.host(102))
    far.register("web", 3, "critical")
    for number in range(11, 51):
        far.register("many", number)
    far.server.call("POST", "query", {"Name": "best", "Service": {"Service": "web", "Tags": ["v1"]}})


def names(agent, near, far):
    domain = f"{far.name}.consul"
    first = far.host(1)
    second = far.host(102)
    by_address = f"{bytes(map(int, second.split('.'))).hex()}.addr.{domain}"
    forms = [
        (f"web.service.{domain}", "A", [first, second]),
        (f"WEB.service.{domain.upper()}", "A", [first, second]),
        (f"web.service.{domain}", "SRV", [f"{by_address}:80", f"vm1.node.{domain}:80"]),
        (f"v1.web.service.{domain}", "A", [first]),
        (f"_web._v1.service.{domain}", "SRV", [f"vm1.node.{domain}:80"]),
        (f"_web._tcp.service.{domain}", "SRV", [f"{by_address}:80", f"vm1.node.{domain}:80"]),
        (f"vm1.node.{domain}", "A", [first]),
        (f"vm1.node.{domain}", "TXT", ["rack=r1"]),
        (by_address, "A", [second]),
        (f"best.query.{domain}", "A", [first]),
        (f"best.query.{domain}", "SRV", [f"vm1.node.{domain}:80"]),
    ]
    missing = f"none.service.{domain}", f"v9.web.service.{domain}", f"none.node.{domain}", f"none.query.{domain}"
    # In the second round, the names are already watched.
    for _ in range(2):
        for name, kind, values in forms:
            answer = agent.lookup(name, kind)
            assert answer.status == "NOERROR", name
            assert answer.values == values, name
        for name in *missing, "web.service.dc9.consul":
            answer = agent.lookup(name)
            assert answer.status == "NXDOMAIN", name
            assert [record.type for record in answer.authority] == ["SOA"], name
    glue = agent.lookup(f"v1.web.service.{domain}", "SRV").additional
    assert [(record.name, record.value) for record in glue if record.type == "A"] == [(f"vm1.node.{domain}", first)]
    for kind in "SOA", "NS":
        foreign = agent.lookup(domain, kind)
        own = agent.lookup(f"{near.name}.consul", kind)
        assert (foreign.status, foreign.values) == (own.status, own.values)
    reverse_name = ".".join([*reversed(first.split(".")), "in-addr.arpa"])
    assert agent.lookup(reverse_name, "PTR").values == []


def sizes(agent, near, far):
    name = f"many.service.{far.name}.consul"
    assert len(agent.lookup(name, edns=False).records) == 3
    assert len(agent.lookup(name).records) == 40
    assert len(agent.lookup(name, "SRV", tcp=True).records) == 40


def changing_name(agent, near, far):
    service = unique("changing")
    name = f"{service}.service.{far.name}.consul"
    assert agent.lookup(name).status == "NXDOMAIN"
    for status, values in ("passing", [far.host(1)]), ("critical", []), ("passing", [far.host(1)]):
        far.register(service, 1, status)
        becomes(values, lambda: agent.lookup(name).values, 5)


def without_empty_fields(value):
    """Also sorts lists. herald and Consul differ in which empty fields they include."""
    if isinstance(value, dict):
        fields = {key: without_empty_fields(field) for key, field in value.items()}
        return {key: field for key, field in fields.items() if field}
    if isinstance(value, list):
        return sorted(map(without_empty_fields, value), key=str)
    return value


def reads(agent, near, far):
    for path in READS:
        eventually_equal(
            f"{path} is the same here and there",
            lambda: without_empty_fields(agent.get(f"{path}&dc={far.name}")),
            lambda: without_empty_fields(far.server.get(path)),
            3,
        )
    for option in "stale", "consistent", "cached", "near=_agent":
        assert nodes(agent.get(f"health/service/web?dc={far.name}&passing&{option}")) == ["vm1", "vm2"]
    here = agent.request("GET", f"catalog/service/web?dc={far.name}")
    there = far.server.request("GET", "catalog/service/web")
    for header in "X-Consul-Index", "X-Consul-KnownLeader":
        assert here.headers[header] == there.headers[header]
    assert agent.get(f"agent/self?dc={far.name}")["Config"]["NodeName"] == agent.name


def distances(agent, near, far):
    origin = far.agents[-1].name
    listed = agent.get("catalog/datacenters")
    assert listed[0] == near.name
    assert far.name in listed
    eventually("a coordinate of that node", lambda: agent.get(f"coordinate/node/{origin}?dc={far.name}"))

    def nearest(asked):
        return [node["Node"] for node in asked.get(f"catalog/nodes?dc={far.name}&near={origin}")]

    # Coordinates can change between the two reads.
    eventually_equal("the same order here and there", lambda: nearest(agent), lambda: nearest(far.server), 3)
    # Consul may list another node before the origin: see findings/consul-near-origin-not-first.sh.
    if far.server.program == HERALD:
        assert nearest(agent)[0] == origin
    ends = f"{near.server.name}.{near.name}", f"{far.server.name}.{far.name}"
    assert "WAN coordinates" in eventually("coordinates of both", lambda: agent.command("rtt", "-wan", *ends))


def registrations(agent, near, far):
    service = unique("remote")
    agent.put("catalog/register", far.instance(service))
    assert len(far.server.get(f"catalog/service/{service}")) == 1
    assert agent.get(f"catalog/service/{service}") == []
    agent.put("catalog/deregister", {"Datacenter": far.name, "Node": "vm1", "ServiceID": service})
    assert far.server.get(f"catalog/service/{service}") == []


def keys(agent, near, far):
    key = unique("key")
    there = f"dc={far.name}"
    assert agent.put(f"kv/{key}/a?{there}", "1") is True
    assert far.server.get(f"kv/{key}/a?raw") == "1"
    assert agent.request("GET", f"kv/{key}/a").status == 404
    assert agent.put(f"kv/{key}/a?{there}&cas=0", "2") is False
    agent.put(f"txn?{there}", [{"KV": {"Verb": "set", "Key": f"{key}/b", "Value": "Mg=="}}])
    results = agent.put(f"txn?{there}", [{"KV": {"Verb": "get", "Key": f"{key}/b"}}])["Results"]
    assert results[0]["KV"]["Value"] == "Mg=="
    assert agent.get(f"kv/{key}/?{there}&keys") == [f"{key}/a", f"{key}/b"]
    assert [entry["Value"] for entry in agent.get(f"kv/{key}/?{there}&recurse")] == ["MQ==", "Mg=="]
    agent.call("DELETE", f"kv/{key}/?{there}&recurse")
    assert agent.request("GET", f"kv/{key}/a?{there}").status == 404


def sessions(agent, near, far):
    key = unique("lock")
    there = f"dc={far.name}"
    node = far.server.name
    session = agent.put(f"session/create?{there}", {"Node": node, "TTL": "60s"})["ID"]
    assert agent.put(f"kv/{key}?{there}&acquire={session}") is True
    assert far.server.get(f"kv/{key}")[0]["Session"] == session
    for method, path in ("GET", f"info/{session}"), ("GET", f"node/{node}"), ("PUT", f"renew/{session}"):
        assert session in [entry["ID"] for entry in agent.call(method, f"session/{path}?{there}")], path
    agent.put(f"session/destroy/{session}?{there}")
    assert not far.server.get(f"session/info/{session}")


def blocking_reads(agent, near, far):
    name = unique("awaited")
    changes = {
        f"health/service/{name}?": lambda number: far.register(name, number),
        f"health/service/{name}?cached": lambda number: far.register(name, number + 2),
        f"kv/{name}?stale": lambda number: far.server.put(f"kv/{name}", number),
    }
    for path, change in changes.items():
        change(1)
        index = far.server.index(path.partition("?")[0])
        blocking = f"{path}&dc={far.name}&index={index}"
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(agent.index, f"{blocking}&wait=30s")
            # By the time this second read times out, the first is blocked in the remote datacenter.
            began = time.monotonic()
            assert agent.index(f"{blocking}&wait=500ms") == index
            assert time.monotonic() - began >= 0.5, f"{path} did not wait"
            assert not waiting.done(), f"{path} did not wait"
            change(2)
            assert int(waiting.result(5)) > int(index), path


def queries(agent, near, far):
    name = unique("query")
    far.register(name)
    found = agent.get(f"query/best/execute?dc={far.name}")
    assert (found["Datacenter"], nodes(found["Nodes"])) == (far.name, ["vm1"])
    for failover, attempts in ({"Datacenters": ["dc9", near.name, far.name]}, [1]), ({"NearestN": 2}, [1, 2]):
        query = agent.call("POST", "query", {"Name": name, "Service": {"Service": name, "Failover": failover}})["ID"]
        found = agent.get(f"query/{name}/execute")
        assert (found["Datacenter"], nodes(found["Nodes"])) == (far.name, ["vm1"])
        assert found["Failovers"] in attempts
        assert agent.lookup(f"{name}.query.consul", "SRV").values == [f"vm1.node.{far.name}.consul:80"]
        agent.call("DELETE", f"query/{query}")
    query = agent.call("POST", f"query?dc={far.name}", {"Name": name, "Service": {"Service": name}})["ID"]
    assert nodes(far.server.get(f"query/{query}/execute")["Nodes"]) == ["vm1"]
    agent.call("DELETE", f"query/{query}?dc={far.name}")


def events(agent, near, far):
    name = unique("event")
    fired = agent.put(f"event/fire/{name}?dc={far.name}", "go")["ID"]
    for other in far.agents:
        [event] = eventually("the event arrives", lambda: other.get(f"event/list?name={name}"), 10)
        assert event["ID"] == fired
        assert base64.b64decode(event["Payload"]) == b"go"
    assert agent.get(f"event/list?name={name}") == []


def commands(agent, near, far):
    key = unique("command")
    there = f"-datacenter={far.name}"
    assert far.name in agent.command("catalog", "datacenters")
    assert far.host(1) in agent.command("catalog", "nodes", there)
    assert "many" in agent.command("catalog", "services", there)
    agent.command("kv", "put", there, key, "one")
    assert agent.command("kv", "get", there, key) == "one"
    assert far.server.get(f"kv/{key}?raw") == "one"
    assert "b25l" in agent.command("watch", there, "-type=key", f"-key={key}")
    agent.command("kv", "delete", there, key)
    peers = agent.command("operator", "raft", "list-peers", there)
    for server in far.servers:
        assert server.address in peers
    assert "No path to datacenter" in agent.refusal("catalog", "nodes", "-datacenter=dc9")


def remote_exec(agent, near, far):
    output = agent.command("exec", f"-datacenter={far.name}", "echo hello")
    for other in far.agents:
        assert f"{other.name}: hello" in output
    assert f"{len(far.agents)} / {len(far.agents)} node" in output


def spellings(agent, near, far):
    assert nodes(agent.get(f"health/service/web?passing&dc={far.name.upper()}")) == ["vm1", "vm2"]
    reply = agent.request("GET", "catalog/nodes?dc=dc9")
    assert (reply.status, reply.text) == (400, "No path to datacenter")


def locks(agent, near, far):
    session = agent.put(f"session/create?dc={far.name}")["ID"]
    assert far.server.get(f"session/info/{session}")[0]["Node"] in [other.name for other in far.agents]
    agent.put(f"session/destroy/{session}?dc={far.name}")
    prefix = unique("locked")
    show = f"{far.server.program} kv get -http-addr={far.server.address}:8500 -keys {prefix}/"
    done = agent.attempt("lock", f"-datacenter={far.name}", prefix, show)
    assert (done.returncode, done.stdout.strip(), done.stderr) == (0, f"{prefix}/.lock", "")


def order(agent, near, far):
    eventually_equal(
        "both lists have one order",
        lambda: agent.get("catalog/datacenters"),
        lambda: [entry["Datacenter"] for entry in agent.get("coordinate/datacenters")],
        30,
    )


COMMON = [
    names,
    sizes,
    changing_name,
    reads,
    registrations,
    keys,
    sessions,
    blocking_reads,
    queries,
    events,
    commands,
    remote_exec,
    distances,
]
HERALD_ONLY = [spellings, locks, order]
