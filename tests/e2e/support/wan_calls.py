"""Cross-datacenter requests. Each function makes `agent` query the remote datacenter `far`, and asserts the result.

herald and Consul both pass all of `COMMON`, as the local or the remote side. Only herald passes `BETTER`.
"""

import base64
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from support import HERALD, eventually
from wan import Record

serials = count(1)


def same(found, expected):
    assert found == expected, f"found {found!r}, expected {expected!r}"
    return True


def contains(text, *words):
    assert all(word in text for word in words), f"not all of {words} are in {text!r}"


def unique(word):
    return f"{word}{next(serials)}"


def nodes(entries):
    return [entry["Node"]["Node"] for entry in entries]


def fill(far):
    """Registers what the functions below query."""
    far.register("web", 1, Tags=["v1"])
    far.register("web", 2, Tags=["v2"], Address=far.host(102))
    far.register("web", 3, "critical")
    for number in range(11, 51):
        far.register("many", number)
    far.server.call("POST", "query", {"Name": "best", "Service": {"Service": "web", "Tags": ["v1"]}})


def names(agent, far):
    domain, first, second = f"{far.name}.consul", far.host(1), far.host(102)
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
            same((name, answer.status, answer.values), (name, "NOERROR", values))
        for name in *missing, "web.service.dc9.consul":
            answer = agent.lookup(name)
            same((name, answer.status, [record.type for record in answer.authority]), (name, "NXDOMAIN", ["SOA"]))
    glue = agent.lookup(f"v1.web.service.{domain}", "SRV").additional
    same([(record.name, record.value) for record in glue if record.type == "A"], [(f"vm1.node.{domain}", first)])
    for kind in "SOA", "NS":
        foreign, own = agent.lookup(domain, kind), agent.lookup(f"{agent.datacenter.name}.consul", kind)
        same((foreign.status, foreign.values), (own.status, own.values))
    same(agent.lookup(".".join([*reversed(first.split(".")), "in-addr.arpa"]), "PTR").values, [])


def sizes(agent, far):
    name = f"many.service.{far.name}.consul"
    answers = agent.lookup(name, edns=False), agent.lookup(name), agent.lookup(name, "SRV", tcp=True)
    same([len(answer.records) for answer in answers], [3, 40, 40])


def changing_name(agent, far):
    service = unique("changing")
    name = f"{service}.service.{far.name}.consul"
    same(agent.lookup(name).status, "NXDOMAIN")
    for status, values in ("passing", [far.host(1)]), ("critical", []), ("passing", [far.host(1)]):
        far.register(service, 1, status)
        eventually(f"the name follows to {status}", lambda: same(agent.lookup(name).values, values), 5)


def reads(agent, far):
    paths = """catalog/nodes? catalog/services? catalog/service/web? catalog/service/web?tag=v1 catalog/node/vm1?
        catalog/node-services/vm1? catalog/nodes?node-meta=rack:r2 health/service/web? health/service/web?passing
        health/service/web?filter=Node.Node==vm2 health/checks/web? health/node/vm1? health/state/critical?
        coordinate/nodes? status/leader? status/peers? operator/raft/configuration? query? session/list?"""

    def essence(value):
        """Omits empty fields: herald and Consul differ in which empty fields they include."""
        if isinstance(value, dict):
            return {key: kept for key, item in value.items() if (kept := essence(item))}
        return sorted(map(essence, value), key=str) if isinstance(value, list) else value

    def agree(path):
        return same(essence(agent.get(f"{path}&dc={far.name}")), essence(far.server.get(path)))

    for path in paths.split():
        eventually(f"{path} is the same here and there", lambda: agree(path), 3)
    for option in "stale", "consistent", "cached", "near=_agent":
        same(nodes(agent.get(f"health/service/web?dc={far.name}&passing&{option}")), ["vm1", "vm2"])
    here, there = agent.request("GET", f"catalog/service/web?dc={far.name}"), far.server.request
    for header in "X-Consul-Index", "X-Consul-KnownLeader":
        same(here.headers[header], there("GET", "catalog/service/web").headers[header])
    same(agent.get(f"agent/self?dc={far.name}")["Config"]["NodeName"], agent.name)


def distances(agent, far):
    own, last = agent.datacenter.name, far.agents[-1].name
    listed = agent.get("catalog/datacenters")
    assert listed[0] == own and far.name in listed, listed
    eventually("a coordinate of that node", lambda: agent.get(f"coordinate/node/{last}?dc={far.name}"))
    nearest = lambda asked: [node["Node"] for node in asked.get(f"catalog/nodes?dc={far.name}&near={last}")]
    # Coordinates can change between the two reads.
    eventually("the same order here and there", lambda: same(nearest(agent), nearest(far.server)), 3)
    # Consul may list another node before the origin: see findings/consul-near-origin-not-first.sh.
    if far.server.binary == HERALD:
        same(nearest(agent)[0], last)
    ends = f"{agent.datacenter.server.name}.{own}", f"{far.server.name}.{far.name}"
    contains(eventually("coordinates of both", lambda: agent.command("rtt", "-wan", *ends)), "WAN coordinates")


def registrations(agent, far):
    service = unique("remote")
    agent.put("catalog/register", far.instance(service))
    same((len(far.server.get(f"catalog/service/{service}")), agent.get(f"catalog/service/{service}")), (1, []))
    agent.put("catalog/deregister", {"Datacenter": far.name, "Node": "vm1", "ServiceID": service})
    same(far.server.get(f"catalog/service/{service}"), [])


def keys(agent, far):
    key, there = unique("key"), f"dc={far.name}"
    same(agent.put(f"kv/{key}/a?{there}", "1"), True)
    same((far.server.get(f"kv/{key}/a?raw"), agent.request("GET", f"kv/{key}/a").status), ("1", 404))
    same(agent.put(f"kv/{key}/a?{there}&cas=0", "2"), False)
    agent.put(f"txn?{there}", [{"KV": {"Verb": "set", "Key": f"{key}/b", "Value": "Mg=="}}])
    same(agent.put(f"txn?{there}", [{"KV": {"Verb": "get", "Key": f"{key}/b"}}])["Results"][0]["KV"]["Value"], "Mg==")
    same(agent.get(f"kv/{key}/?{there}&keys"), [f"{key}/a", f"{key}/b"])
    same([entry["Value"] for entry in agent.get(f"kv/{key}/?{there}&recurse")], ["MQ==", "Mg=="])
    agent.call("DELETE", f"kv/{key}/?{there}&recurse")
    same(agent.request("GET", f"kv/{key}/a?{there}").status, 404)


def sessions(agent, far):
    key, there, node = unique("lock"), f"dc={far.name}", far.server.name
    session = agent.put(f"session/create?{there}", {"Node": node, "TTL": "60s"})["ID"]
    same(agent.put(f"kv/{key}?{there}&acquire={session}"), True)
    same(far.server.get(f"kv/{key}")[0]["Session"], session)
    for method, path in ("GET", f"info/{session}"), ("GET", f"node/{node}"), ("PUT", f"renew/{session}"):
        assert session in [entry["ID"] for entry in agent.call(method, f"session/{path}?{there}")], path
    agent.put(f"session/destroy/{session}?{there}")
    assert not far.server.get(f"session/info/{session}")


def blocking_reads(agent, far):
    name = unique("awaited")
    changes = {
        f"health/service/{name}?": lambda number: far.register(name, number),
        f"health/service/{name}?cached": lambda number: far.register(name, number + 2),
        f"kv/{name}?stale": lambda number: far.server.put(f"kv/{name}", number),
    }
    for path, change in changes.items():
        change(1)
        index = far.server.request("GET", path.partition("?")[0]).headers["X-Consul-Index"]
        path += f"&dc={far.name}&index={index}"
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(agent.request, "GET", f"{path}&wait=30s")
            # By the time this second read times out, the first is blocked in the remote datacenter.
            began = time.monotonic()
            same(agent.request("GET", f"{path}&wait=500ms").headers["X-Consul-Index"], index)
            assert time.monotonic() - began >= 0.5 and not waiting.done(), f"{path} did not wait"
            change(2)
            assert int(waiting.result(5).headers["X-Consul-Index"]) > int(index), waiting.result()


def queries(agent, far):
    name, own = unique("query"), agent.datacenter
    far.register(name)
    found = agent.get(f"query/best/execute?dc={far.name}")
    same((found["Datacenter"], nodes(found["Nodes"])), (far.name, ["vm1"]))
    for failover in {"Datacenters": ["dc9", own.name, far.name]}, {"NearestN": 2}:
        query = agent.call("POST", "query", {"Name": name, "Service": {"Service": name, "Failover": failover}})["ID"]
        found = agent.get(f"query/{name}/execute")
        same((found["Datacenter"], nodes(found["Nodes"])), (far.name, ["vm1"]))
        assert found["Failovers"] in ((1, 2) if "NearestN" in failover else (1,)), found
        same(agent.lookup(f"{name}.query.consul", "SRV").values, [f"vm1.node.{far.name}.consul:80"])
        agent.call("DELETE", f"query/{query}")
    query = agent.call("POST", f"query?dc={far.name}", {"Name": name, "Service": {"Service": name}})["ID"]
    same(nodes(far.server.get(f"query/{query}/execute")["Nodes"]), ["vm1"])
    agent.call("DELETE", f"query/{query}?dc={far.name}")


def events(agent, far):
    name = unique("event")
    fired = agent.put(f"event/fire/{name}?dc={far.name}", "go")["ID"]
    for other in far.agents:
        [event] = eventually("the event arrives", lambda: other.get(f"event/list?name={name}"), 10)
        same((event["ID"], base64.b64decode(event["Payload"])), (fired, b"go"))
    same(agent.get(f"event/list?name={name}"), [])


def commands(agent, far):
    key, there = unique("command"), f"-datacenter={far.name}"
    contains(agent.command("catalog", "datacenters"), far.name)
    contains(agent.command("catalog", "nodes", there), far.host(1))
    contains(agent.command("catalog", "services", there), "many")
    agent.command("kv", "put", there, key, "one")
    same((agent.command("kv", "get", there, key), far.server.get(f"kv/{key}?raw")), ("one", "one"))
    contains(agent.command("watch", there, "-type=key", f"-key={key}"), "b25l")
    agent.command("kv", "delete", there, key)
    contains(agent.command("operator", "raft", "list-peers", there), *(server.address for server in far.servers))
    contains(agent.command("catalog", "nodes", "-datacenter=dc9", code=1), "No path to datacenter")


def remote_exec(agent, far):
    output = agent.command("exec", f"-datacenter={far.name}", "echo hello")
    contains(output, *(f"{other.name}: hello" for other in far.agents), f"{len(far.agents)} / {len(far.agents)} node")


def spellings(agent, far):
    same(nodes(agent.get(f"health/service/web?passing&dc={far.name.upper()}")), ["vm1", "vm2"])
    same(agent.request("GET", "catalog/nodes?dc=dc9")[:2], (400, "No path to datacenter"))


def locks(agent, far):
    session = agent.put(f"session/create?dc={far.name}")["ID"]
    assert far.server.get(f"session/info/{session}")[0]["Node"] in [other.name for other in far.agents]
    agent.put(f"session/destroy/{session}?dc={far.name}")
    prefix = unique("locked")
    show = f"{far.server.binary} kv get -http-addr={far.server.address}:8500 -keys {prefix}/"
    same(agent.command("lock", f"-datacenter={far.name}", prefix, show), f"{prefix}/.lock")


def order(agent, _):
    def agree():
        listed = agent.get("catalog/datacenters")
        return same([entry["Datacenter"] for entry in agent.get("coordinate/datacenters")], listed)

    eventually("both lists have one order", agree, 30)


def translation(agent, far):
    """Needs `translate_wan_addrs` and a `service_ttl` of 7 s at `agent`, and neither at `far`."""
    tagged = {"wan": {"Address": "198.51.100.2", "Port": 9081}}
    service = {"Name": "outer", "Address": far.host(200), "Port": 81, "TaggedAddresses": tagged}
    far.server.put("agent/service/register", service)
    far.server.put("catalog/register", {**far.instance("plain", 4), "TaggedAddresses": {"wan": "198.51.100.4"}})
    eventually("the service is in the catalog", lambda: far.server.get("catalog/service/outer"))
    reply, name = agent.request("GET", f"health/service/outer?dc={far.name}"), f"outer.service.{far.name}.consul"
    same(reply.headers["X-Consul-Translate-Addresses"], "true")
    same((reply.body[0]["Service"]["Address"], reply.body[0]["Service"]["Port"]), ("198.51.100.2", 9081))
    same(agent.get(f"catalog/service/plain?dc={far.name}")[0]["Address"], "198.51.100.4")
    for _ in range(2):
        same(agent.lookup(name).records, [Record(name, "A", 7, "198.51.100.2")])
        same(agent.lookup(name, "SRV").values, [f"c6336402.addr.{far.name}.consul:9081"])
        for form in "plain.service", "vm4.node":
            same(agent.lookup(f"{form}.{far.name}.consul").values, ["198.51.100.4"])
    same(far.server.lookup(name).values, [far.host(200)])


COMMON = [names, sizes, changing_name, reads, registrations, keys, sessions, blocking_reads, queries, events]
COMMON += [commands, remote_exec, distances]
BETTER = [spellings, locks, order]
