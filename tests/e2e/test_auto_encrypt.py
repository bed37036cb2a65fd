"""Consul's client agents with `auto_encrypt`, while their servers are replaced with herald."""

import shutil
import socket
import ssl

from support import HERALD, WORK, becomes, eventually, run
from support.agent import stop_all
from support.migration import FAST, SERVERS, TOKEN, machine, start_all, three_servers

ACL = {"enabled": True, "default_policy": "deny"}
COMMON = {
    "ca_file": f"{WORK}/consul-agent-ca.pem",
    "verify_outgoing": True,
    "verify_server_hostname": True,
    "retry_join": SERVERS,
    "retry_interval": "1s",
    **FAST,
}
SERVER = {
    "cert_file": f"{WORK}/dc1-server-consul-0.pem",
    "key_file": f"{WORK}/dc1-server-consul-0-key.pem",
    "verify_incoming": True,
    "auto_encrypt": {"allow_tls": True},
    "acl": {**ACL, "tokens": {"master": TOKEN, "agent": TOKEN}},
}


def node_token(name, agent):
    body = {"NodeIdentities": [{"NodeName": name, "Datacenter": "dc1"}]}
    return eventually("a token", lambda: agent.put("acl/token", body))["SecretID"]


def start_client(number, server, program):
    name = f"c{number}"
    address = f"127.0.0.2{number}"
    names = {"tls": True, "dns_san": [f"{name}.example", "SERVER.dc1.consul", "*.dc1.consul"], "ip_san": [address]}
    acl = {**ACL, "tokens": {"agent": node_token(name, server)}}
    return machine(name, address, acl=acl, ports={"https": 8501}, auto_encrypt=names, **COMMON).start(program=program)


def renew(agent):
    """An agent asks for a new certificate as soon as its token changes."""
    agent.put("agent/token/agent", {"Token": node_token(agent.name, agent)})


def expect_write(agent):
    eventually(f"{agent.name} calls a server", lambda: agent.put(f"kv/{agent.name}", "value"))


def https_certificate(agent, authority, name=None):
    """Returns the certificate of an agent's HTTPS port, which must lead to a root of `authority`."""
    context = ssl.create_default_context(cadata="".join(root["RootCert"] for root in authority["Roots"]))
    with (
        socket.create_connection((agent.address, 8501), 5) as plain,
        context.wrap_socket(plain, server_hostname=name or f"{agent.name}.example") as connection,
    ):
        return connection.getpeercert()


def has_certificate_from_herald(agent, authority):
    """Unlike Consul, herald leaves out the names with which the agent could pose as a server."""
    names = https_certificate(agent, authority)["subjectAltName"]
    assert https_certificate(agent, authority, agent.address)
    assert ("URI", f"spiffe://{authority['TrustDomain']}/agent/client/dc/dc1/id/{agent.name}") in names
    assert {name for kind, name in names if kind == "DNS"} == {"localhost", f"{agent.name}.example"}
    return True


def test_client_agents_keep_working_renew_and_enrol(consul):
    run(consul, "tls", "ca", "create")
    run(consul, "tls", "cert", "create", "-server")
    servers = three_servers(**SERVER, **COMMON)
    server = servers[0]
    start_all(servers, consul)
    becomes(3, lambda: len(server.voters()))
    running = start_client(1, server, consul)
    expect_write(running)
    authority = server.get("connect/ca/roots")
    original = https_certificate(running, authority)
    server.command("snapshot", "save", "consul.snap")
    stop_all(*servers)
    start_all(servers, HERALD)
    expect_write(running)
    assert https_certificate(running, authority) == original, "it works with the certificate from Consul"

    # In one of the rounds, the server that has imported the CA is away, so the others must trust and sign.
    # The restarts also close the connections that the certificate from Consul has opened.
    for away in servers:
        previous = https_certificate(running, authority)
        away.stop()
        expect_write(running)
        renew(running)
        eventually("it renews", lambda: https_certificate(running, authority) != previous)
        assert has_certificate_from_herald(running, authority)
        expect_write(away.start())
    assert running.get("connect/ca/roots")["ActiveRootID"] == authority["ActiveRootID"]

    new = start_client(2, server, consul)
    expect_write(running)
    expect_write(new)
    assert has_certificate_from_herald(new, authority)
    new.stop()
    expect_write(new.start(program=HERALD))
    eventually("herald serves HTTPS as Consul did", lambda: has_certificate_from_herald(new, authority))
    new.stop()

    restore_into_new_cluster(servers, running, consul)


def restore_into_new_cluster(servers, running, consul):
    """A cluster without Consul's state has a CA of its own, which goes on signing. The restore adds Consul's root."""
    stop_all(*servers)
    for server in servers:
        shutil.rmtree(server.data)
    start_all(servers, HERALD)
    fresh = start_client(3, servers[0], consul)
    expect_write(fresh)
    own_authority = fresh.get("connect/ca/roots")
    assert len(own_authority["Roots"]) == 1
    servers[0].command("snapshot", "restore", "consul.snap")
    stop_all(*servers)
    start_all(servers, HERALD)
    for agent in running, fresh:
        becomes(200, lambda: agent.request("PUT", f"agent/join/{servers[0].address}").status)
        expect_write(agent)
    renew(running)
    eventually("it changes to the cluster's root", lambda: https_certificate(running, own_authority))
