"""Drives an agent through python-consul or py-consul, whichever is on PYTHONPATH.

Usage: consul_client.py HOST PORT. Exits with status 0 and a line "N groups passed" if each call of
the client returned what its users rely on. Only the calls in ABSENT may be skipped. The agent must
be new and have a gossip encryption key; it leaves at the end.
"""

import base64
import inspect
import sys
import threading
import time

import consul

HOST, PORT = sys.argv[1], int(sys.argv[2])
c = consul.Consul(host=HOST, port=PORT)
NODE = c.agent.self()["Config"]["NodeName"]
IS_PY_CONSUL = hasattr(c.agent, "leave")

# The features that herald does not have, and the name prefixes of their calls.
ABSENT = {
    "access control": ("acl.", "agent.token."),
    "service mesh": (
        "agent.connect.",
        "catalog.connect",
        "catalog.gateway_services",
        "config.",
        "connect.",
        "discovery_chain.",
        "health.connect",
        "health.ingress",
    ),
}
uncalled = set()


def track(part, prefix=""):
    """Adds each public method under `part` to `uncalled`, and wraps it so that calling it removes it again."""

    def tracked(name, call):
        uncalled.add(name)
        return lambda *arguments, **named: uncalled.discard(name) or call(*arguments, **named)

    for name, member in inspect.getmembers(part):
        if name.startswith("_") or member is c or member is c.http:
            continue
        if inspect.ismethod(member):
            # The client's own methods only prepare requests.
            if part is not c:
                setattr(part, name, tracked(prefix + name, member))
        elif type(member).__module__.startswith("consul."):
            track(member, prefix + name + ".")


def eventually(probe):
    deadline = time.monotonic() + 30
    while not (found := probe()):
        assert time.monotonic() < deadline, inspect.getsource(probe)
        time.sleep(0.02)
    return found


def woken_by(change, read):
    """Returns the result of a blocking query when `change` is called during its wait."""
    index, _ = read()
    changing = threading.Timer(0.1, change)
    changing.start()
    start = time.monotonic()
    woken, found = read(index=index, wait="50s")
    changing.join()
    assert time.monotonic() - start < 40
    assert woken != index
    return found


def raises(error, call, *arguments, **named):
    try:
        call(*arguments, **named)
    except error:
        return
    raise AssertionError(f"{call!r} did not raise {error!r}")


def instances(name, **named):
    _, found = c.health.service(name, **named)
    return sorted(entry["Service"]["ID"] for entry in found)


def agent():
    eventually(lambda: instances("consul", passing=True) and c.health.node(NODE)[1])
    me = c.agent.self()
    assert me["Config"]["Datacenter"] == "dc1", me["Config"]
    assert me["Member"]["Name"] == NODE
    assert [member["Name"] for member in c.agent.members()] == [NODE]
    assert c.agent.services() == {}
    assert c.agent.checks() == {}


def status():
    leader = c.status.leader()
    host, port = leader.rsplit(":", 1)
    assert host, leader
    assert int(port) > 0, leader
    assert c.status.peers() == [leader]
    [server] = c.operator.raft_config()["Servers"]
    assert (server["Node"], server["Address"], server["Leader"]) == (NODE, leader, True), server


def service():
    assert c.agent.service.register(
        "web",
        service_id="web-1",
        address="10.0.0.1",
        port=80,
        tags=["v1", "blue"],
        check=consul.Check.ttl("60s"),
    )
    registered = c.agent.services()["web-1"]
    assert registered["Service"] == "web", registered
    assert registered["Port"] == 80, registered
    assert registered["Tags"] == ["v1", "blue"]
    assert c.agent.checks()["service:web-1"]["Status"] == "critical"
    assert instances("web") == ["web-1"]
    assert instances("web", passing=True) == []


def ttl():
    for call, state in [
        (c.agent.check.ttl_warn, "warning"),
        (c.agent.check.ttl_fail, "critical"),
        (c.agent.check.ttl_pass, "passing"),
    ]:
        assert call("service:web-1", "as told")
        check = c.agent.checks()["service:web-1"]
        assert (check["Status"], check["Output"]) == (state, "as told"), check
    assert instances("web", passing=True) == ["web-1"]
    assert instances("web", passing=True, tag="v1") == ["web-1"]
    assert instances("web", tag="green") == []
    # These clients return False for a 404, and raise an exception for other errors.
    assert c.agent.check.ttl_pass("service:nobody") is False
    raises(consul.ConsulException, c.health.service, "web", index="-1")


def checks():
    assert c.agent.check.register("disk", check=consul.Check.ttl("60s"))
    assert c.agent.check.register("extra", check=consul.Check.ttl("60s"), check_id="web-extra", service_id="web-1")
    assert c.agent.check.ttl_pass("web-extra")
    _, of_service = c.health.checks("web")
    assert {check["CheckID"] for check in of_service} == {"service:web-1", "web-extra"}
    assert c.agent.check.ttl_pass("disk")
    _, of_node = c.health.node(NODE)
    assert {"disk", "serfHealth"} <= {check["CheckID"] for check in of_node}
    _, passing = c.health.state("passing")
    assert {"disk", "web-extra"} <= {check["CheckID"] for check in passing}
    assert c.agent.check.deregister("disk")
    assert c.agent.check.deregister("web-extra")
    assert set(c.agent.checks()) == {"service:web-1"}


def blocking():
    index, before = c.health.service("web", passing=True)
    assert int(index) > 0
    assert len(before) == 1
    # Nothing changes: the same index comes back after the wait.
    start = time.monotonic()
    again, _ = c.health.service("web", passing=True, index=index, wait="1s")
    assert again == index, (again, index)
    assert time.monotonic() - start >= 1
    # A change wakes the query long before its timeout.
    failing = threading.Timer(0.3, lambda: c.agent.check.ttl_fail("service:web-1", "down"))
    failing.start()
    start = time.monotonic()
    woken, after = c.health.service("web", passing=True, index=index, wait="50s")
    failing.join()
    assert time.monotonic() - start < 40
    assert int(woken) > int(index), (woken, index)
    assert after == [], after
    assert c.agent.check.ttl_pass("service:web-1")


def maintenance():
    assert c.agent.service.maintenance("web-1", True, "repair")
    assert instances("web", passing=True) == []
    notes = c.agent.checks()["_service_maintenance:web-1"]["Notes"]
    assert notes == "repair", notes
    assert c.agent.service.maintenance("web-1", False)
    assert c.agent.maintenance(True, "whole node")
    assert instances("web", passing=True) == []
    assert c.agent.maintenance(False)
    assert instances("web", passing=True) == ["web-1"]


def catalog():
    assert (
        c.catalog.register(
            "away",
            "10.9.9.9",
            service={"Service": "db", "ID": "db-1", "Port": 5432, "Tags": ["primary"]},
            check={"Node": "away", "CheckID": "db", "Name": "db", "Status": "passing", "ServiceID": "db-1"},
        )
        is True
    )
    assert c.catalog.datacenters() == ["dc1"]
    _, nodes = c.catalog.nodes()
    assert [node["Node"] for node in nodes] == sorted(["away", NODE])
    _, services = c.catalog.services()
    assert services["db"] == ["primary"]
    assert sorted(services["web"]) == ["blue", "v1"]
    _, rows = c.catalog.service("db", tag="primary")
    assert [(row["Node"], row["ServicePort"]) for row in rows] == [("away", 5432)]
    _, node = c.catalog.node("away")
    assert list(node["Services"]) == ["db-1"]
    assert instances("db", passing=True) == ["db-1"]
    assert c.catalog.deregister("away", check_id="db")
    assert c.catalog.deregister("away", service_id="db-1")
    assert instances("db") == []
    assert c.catalog.deregister("away")
    index, node = c.catalog.node("away")
    assert node is None
    assert int(index) > 0


def rename_and_deregister():
    assert c.agent.service.register("api", service_id="web-1", port=81)
    assert instances("web") == []
    assert instances("api") == ["web-1"]
    assert c.agent.service.deregister("web-1")
    assert c.agent.services() == {}
    assert c.agent.checks() == {}
    assert instances("api") == []


def value(key):
    _, entry = c.kv.get(key)
    return entry and entry["Value"]


def keys():
    index, entry = c.kv.get("app/a b")
    assert entry is None
    assert int(index) > 0
    assert c.kv.put("app/a b", b"\x00\xff", flags=2**64 - 1) is True
    index, entry = c.kv.get("app/a b")
    assert (entry["Value"], entry["Flags"]) == (b"\x00\xff", 2**64 - 1), entry
    assert entry["ModifyIndex"] == int(index)
    assert c.kv.put("app/a b", "late", cas=0) is False
    assert c.kv.put("app/a b", "new", cas=index) is True
    assert c.kv.delete("app/a b", cas=index) is False
    assert c.kv.put("app/db/host", None, cas=0) is True
    _, tree = c.kv.get("app/", recurse=True, consistency="consistent")
    assert [(entry["Key"], entry["Value"]) for entry in tree] == [("app/a b", b"new"), ("app/db/host", None)]
    assert c.kv.get("app/", keys=True, separator="/")[1] == ["app/a b", "app/db/"]

    def read(**named):
        return c.kv.get("app/later", **named)

    assert woken_by(lambda: c.kv.put("app/later", "here"), read)["Value"] == b"here"
    assert woken_by(lambda: c.kv.delete("app/later"), read) is None
    assert c.kv.delete("app/", recurse=True) is True
    assert c.kv.get("app/", recurse=True)[1] is None


def sessions():
    first = c.session.create(name="first", lock_delay=0, ttl=60)
    second = c.session.create(checks=[], lock_delay=0, behavior="delete")
    _, shown = c.session.info(first)
    assert (shown["Name"], shown["Node"], shown["TTL"]) == ("first", NODE, "60s"), shown
    for _, listed in c.session.list(), c.session.node(NODE):
        assert [session["ID"] for session in listed] == sorted([first, second])
    assert c.session.renew(first)["ID"] == first

    assert c.kv.put("lock", "1", acquire=first) is True
    assert c.kv.put("lock", "2", acquire=second) is False
    assert c.kv.put("lock", "2", release=second) is False
    assert c.kv.put("lock", "free", release=first) is True
    assert c.kv.put("lock", "1", acquire=first) is True
    freed = woken_by(lambda: c.session.destroy(first), lambda **named: c.kv.get("lock", **named))
    assert "Session" not in freed, freed
    assert (freed["Value"], freed["LockIndex"]) == (b"1", 2), freed
    assert c.session.info(first)[1] is None
    raises(consul.NotFound, c.session.renew, first)
    raises(consul.ConsulException, c.kv.put, "lock", "1", acquire=first)

    assert c.kv.put("lock", "2", acquire=second) is True
    assert woken_by(lambda: c.session.destroy(second), c.session.list) == []
    assert value("lock") is None


def transactions():
    def step(verb, key, text=b"", **more):
        return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(text).decode(), **more}}

    done = c.txn.put([step("set", "t/a", b"1"), step("cas", "t/b", b"2", Index=0), step("get", "t/a")])
    assert [result["KV"]["Value"] for result in done["Results"]] == [None, None, "MQ=="], done
    failing = [step("delete", "t/a"), step("check-not-exists", "t/b")]
    raises(consul.ConsulException, c.txn.put, failing)
    assert (value("t/a"), value("t/b")) == (b"1", b"2")


def events():
    fired = c.event.fire("deploy", "v1")
    [listed] = eventually(lambda: c.event.list("deploy")[1])
    assert (listed["ID"], listed["Payload"]) == (fired["ID"], b"v1"), listed
    c.event.fire("deploy", "for others", node="^nobody$")
    # python-consul raises a TypeError when this call has `wait`.
    both = woken_by(
        lambda: c.event.fire("deploy", "v2", node=NODE),
        lambda index=None, wait=None: c.event.list("deploy", index=index),
    )
    assert [event["Payload"] for event in both] == [b"v1", b"v2"]


def queries():
    def found(name, **named):
        return sorted(row["Service"]["ID"] for row in c.query.execute(name, **named)["Nodes"])

    for tag in "primary", "replica":
        assert c.catalog.register("away", "10.9.9.9", service={"Service": "db", "ID": tag, "Tags": [tag]})
    # These clients create every prepared query as a template.
    query = c.query.create("db", name="db-", tags=["${name.suffix}"], ttl="5s")["ID"]
    [stored] = c.query.get(query)
    assert (stored["Name"], stored["DNS"]["TTL"]) == ("db-", "5s"), stored
    assert c.query.list() == [stored]
    assert c.query.explain("db-replica")["Query"]["Service"]["Tags"] == ["replica"]
    assert found("db-primary") == ["primary"]
    assert c.query.update(query, "db", name="db-")
    assert found("db-primary") == ["primary", "replica"]
    assert len(found("db-", limit=1, near="_agent")) == 1
    assert c.query.delete(query)
    assert c.query.list() == []


def coordinates():
    [datacenter] = c.coordinate.datacenters()
    assert datacenter["Datacenter"] == "dc1", datacenter
    assert {row["Node"] for row in c.coordinate.nodes()[1]} <= {NODE}
    if IS_PY_CONSUL:
        place = {"Vec": [0.5] * 8, "Error": 1.5, "Adjustment": 0, "Height": 0.25}
        assert c.coordinate.update("away", place)
        eventually(lambda: [row for row in c.coordinate.nodes()[1] if row["Node"] == "away"])
        assert c.coordinate.node("away")[1][0]["Coord"] == place


def operation():
    if not IS_PY_CONSUL:
        return
    assert c.agent.service.register("cache", port=6379, meta={"version": "7"})
    assert c.agent.service_definition("cache")["Meta"] == {"version": "7"}
    assert "Gauges" in c.agent.metrics()
    # This call returns when the log ends, so only an error can be tested.
    raises(consul.ConsulException, c.agent.monitor, "loud")
    raises(consul.ConsulException, c.operator.raft_remove_peer, address="10.9.9.9:8300")

    [old] = c.operator.keyring_list()[0]["Keys"]
    new = base64.b64encode(bytes(range(32))).decode()
    assert c.operator.keyring_install(new)
    assert c.operator.keyring_use(new)
    assert c.operator.keyring_remove(old)
    assert all(pool["Keys"] == {new: 1} for pool in c.operator.keyring_list())
    assert c.agent.reload()


def servers():
    if not IS_PY_CONSUL:
        return
    assert c.operator.update_autopilot_configuration(max_trailing_logs=99)
    saved = c.snapshot.save()
    assert c.operator.update_autopilot_configuration(max_trailing_logs=100)
    assert c.snapshot.restore(saved)
    assert c.operator.autopilot_configuration()["MaxTrailingLogs"] == 99
    assert c.operator.autopilot_health()["Healthy"]
    assert c.operator.usage()["Usage"]["dc1"]["Nodes"] >= 1
    # There is no other server to hand over to.
    raises(consul.ConsulException, c.operator.raft_transfer_leader)


def membership():
    address = "{Addr}:{Port}".format(**c.agent.self()["Member"])
    if not IS_PY_CONSUL:
        # python-consul sends these as GET, which Consul rejects too.
        raises(consul.base.ClientError, c.agent.join, address)
        raises(consul.base.ClientError, c.agent.force_leave, NODE)
        return
    assert c.agent.join(address)
    assert c.agent.force_leave(NODE)
    assert c.agent.leave()


GROUPS = [
    agent,
    status,
    service,
    ttl,
    checks,
    blocking,
    maintenance,
    catalog,
    rename_and_deregister,
    keys,
    sessions,
    transactions,
    events,
    queries,
    coordinates,
    operation,
    servers,
    membership,
]
track(c)
for group in GROUPS:
    group()
left_out = sorted(name for name in uncalled if not name.startswith(sum(ABSENT.values(), ())))
assert not left_out, left_out
print(f"{len(GROUPS)} groups passed")
