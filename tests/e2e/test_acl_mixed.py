"""`consul acl`, `login` and `logout` in a cluster that mixes herald and Consul 1.8.7, and requires TLS."""

import json
import time
from pathlib import Path

import pytest

from support import HERALD, becomes, eventually, needs, run
from support.jwt import signed_jwt
from support.secured import SecuredCluster, names

pytestmark = needs("bind9-dnsutils", "openssl")


class Commands:
    """Runs Consul's commands against the client agent, which sends their requests to the server over RPC."""

    def __init__(self, program, agent):
        self.program = program
        self.agent = agent

    def run(self, *arguments):
        return self.agent.command(*arguments, program=self.program)

    def acl(self, *arguments):
        return json.loads(self.run("acl", *arguments, "-format=json"))

    def fails(self, reason, *arguments):
        done = self.agent.attempt(*arguments, program=self.program)
        assert done.returncode != 0, done
        assert reason in done.stdout + done.stderr


@pytest.fixture(params=["Consul's client agent", "Consul's server"])
def cluster(request, consul):
    """A bootstrapped cluster in which the other agent is herald. No token's secret may appear in the logs."""
    server, client = (consul, HERALD) if request.param == "Consul's server" else (HERALD, consul)
    # A client agent otherwise caches each of these for 30 s if either side is Consul.
    started = SecuredCluster(server, client, token_ttl="1s", policy_ttl="1s", role_ttl="1s")
    commands = Commands(consul, started.client)
    started.set_up(eventually("bootstrap", lambda: commands.acl("bootstrap"))["SecretID"])
    commands.fails("ACL bootstrap no longer allowed", "acl", "bootstrap")
    yield started
    started.assert_no_secret_is_logged()


@pytest.fixture
def commands(cluster, consul):
    return Commands(consul, cluster.client)


def test_policies_roles_and_tokens_are_managed_and_enforced(cluster, commands):
    rules = 'key_prefix "shop/" { policy = "read" }'
    policy = commands.acl("policy", "create", "-name=shop", f"-rules={rules}", "-valid-datacenter=dc1")
    assert (policy["Rules"], policy["Datacenters"]) == (rules, ["dc1"]), policy
    assert commands.acl("policy", "read", "-name=shop") == policy
    assert {"global-management", "shop"} <= set(names(commands.acl("policy", "list")))
    commands.fails("already exists", "acl", "policy", "create", "-name=shop", f"-rules={rules}")

    role = commands.acl("role", "create", "-name=shop", "-policy-name=shop", "-service-identity=shop:dc1")
    assert role["Policies"] == [{"ID": policy["ID"], "Name": "shop"}], role
    assert role["ServiceIdentities"] == [{"ServiceName": "shop", "Datacenters": ["dc1"]}], role
    assert commands.acl("role", "read", "-name=shop") == commands.acl("role", "read", f"-id={role['ID']}") == role
    assert commands.acl("role", "update", f"-id={role['ID']}", "-description=Shop")["Policies"] == role["Policies"]
    assert names(commands.acl("role", "list"), "Description") == ["Shop"]

    token = commands.acl("token", "create", "-role-name=shop", "-expires-ttl=1h")
    secret = token["SecretID"]
    accessor = f"-id={token['AccessorID']}"
    assert token["ExpirationTime"] > token["CreateTime"]
    assert names(token["Roles"]) == ["shop"]
    assert (
        commands.acl("token", "read", accessor) == commands.acl("token", "read", "-self", f"-token={secret}") == token
    )
    assert commands.acl("token", "update", accessor, "-merge-roles", "-description=Shop")["Roles"] == token["Roles"]
    clone = commands.acl("token", "clone", accessor)
    assert clone["SecretID"] != secret
    assert clone["Roles"] == token["Roles"]
    assert {token["AccessorID"], clone["AccessorID"]} <= set(names(commands.acl("token", "list"), "AccessorID"))
    commands.fails("Permission denied", "acl", "token", "list", f"-token={secret}")

    # The server decides on the key. The client agent decides on the service, so it has to resolve the role.
    put = "kv", "put", f"-token={secret}", "shop/title", "Shop"
    commands.fails("Permission denied", *put)
    commands.acl("policy", "update", "-name=shop", f"-rules={rules.replace('read', 'write')}")
    commands.run(*put)
    commands.run("services", "register", f"-token={secret}", "-name=shop")
    commands.run("services", "deregister", f"-token={secret}", "-id=shop")

    commands.run("acl", "policy", "delete", "-name=shop")
    commands.fails("Permission denied", *put)
    commands.run("acl", "role", "delete", "-name=shop")
    register = "PUT", "agent/service/register", {"Name": "shop"}
    eventually(
        "the client agent forgets the role", lambda: cluster.refuses("Permission denied", *register, token=secret)
    )
    commands.run("acl", "token", "delete", accessor)
    commands.fails("ACL not found", *put)
    eventually("the client agent forgets the token", lambda: cluster.refuses("ACL not found", *register, token=secret))


def test_login_with_a_jwt_follows_the_binding_rules(cluster, commands):
    run("openssl", "genrsa", "-out", "jwt.key", 2048)
    config = {
        "JWTValidationPubKeys": [run("openssl", "rsa", "-in", "jwt.key", "-pubout")],
        "BoundAudiences": ["herald"],
        "ClaimMappings": {"sub": "name"},
    }
    flags = "-name=ci", "-type=jwt", "-max-token-ttl=5m", f"-config={json.dumps(config)}"
    method = commands.acl("auth-method", "create", *flags)
    assert (method["Config"], method["MaxTokenTTL"]) == (config, "5m0s"), method
    assert commands.acl("auth-method", "read", "-name=ci") == method
    assert commands.acl("auth-method", "update", "-name=ci", "-description=CI")["Config"] == config
    assert names(commands.acl("auth-method", "list")) == ["ci"]
    binding = "-method=ci", "-bind-type=service", "-bind-name=ci-${value.name}", "-selector=value.name != guest"
    rule = commands.acl("binding-rule", "create", *binding)
    assert commands.acl("binding-rule", "read", f"-id={rule['ID']}") == rule
    assert commands.acl("binding-rule", "list", "-method=ci") == [rule]
    assert (
        commands.acl("binding-rule", "update", f"-id={rule['ID']}", "-description=CI")["Selector"] == rule["Selector"]
    )

    def login(subject, audience="herald"):
        now = int(time.time())
        Path("jwt").write_text(signed_jwt({"sub": subject, "aud": audience, "iat": now, "exp": now + 600}))
        return "login", "-method=ci", "-bearer-token-file=jwt", "-token-sink-file=token", "-meta=job=7"

    commands.fails("Permission denied", *login("guest"))
    commands.fails("aud", *login("build", audience="other"))
    commands.run(*login("build"))
    secret = Path("token").read_text()
    cluster.secrets.append(secret)
    token = commands.acl("token", "read", "-self", f"-token={secret}")
    assert token["AuthMethod"] == "ci"
    assert token["Local"]
    assert token["Description"].endswith('{"job":"7"}')
    assert names(token["ServiceIdentities"], "ServiceName") == ["ci-build"]
    assert "ExpirationTime" in token
    commands.run("services", "register", f"-token={secret}", "-name=ci-build")
    eventually("the service is in the catalog", lambda: cluster.client.get("catalog/service/ci-build"))
    commands.fails("Permission denied", "logout")
    commands.run("logout", f"-token={secret}")
    commands.fails("ACL not found", "acl", "token", "read", "-self", f"-token={secret}")

    commands.run("acl", "binding-rule", "delete", f"-id={rule['ID']}")
    commands.fails("Permission denied", *login("build"))
    commands.run("acl", "auth-method", "delete", "-name=ci")
    commands.fails("ACL not found", *login("build"))


def test_client_agent_enforces_tokens_on_its_own_endpoints(cluster, commands):
    token = commands.acl("token", "create", "-service-identity=web", "-local")
    assert token["Local"]
    web = token["SecretID"]
    other = cluster.create_token(ServiceIdentities=[{"ServiceName": "other"}])
    register = "PUT", "agent/service/register", {"Name": "web", "Address": "127.0.1.1", "Check": {"TTL": "1h"}}
    for method, path, body, allowed in [
        (*register, web),
        ("PUT", "agent/check/pass/service:web", None, web),
        ("GET", "agent/self", None, cluster.token_for("agent", 'agent "c1" { policy = "read" }')),
    ]:
        cluster.refuses("Permission denied", method, path, body, token="")
        cluster.refuses("Permission denied", method, path, body, token=other)
        cluster.refuses("ACL not found", method, path, body, token="00000000-1111-2222-3333-444444444444")
        cluster.client.call(method, path, body, token=allowed)
    for path in "agent/services", "agent/members", "catalog/services", "health/service/web":
        assert not cluster.client.get(path, token=""), path
        eventually(f"{path} shows something to a service's token", lambda: cluster.client.get(path, token=web))

    # The agent token cannot write a service, so the agent has synced this with the service's token.
    becomes(["passing"], lambda: cluster.statuses("web"))
    cluster.allow_dns()
    becomes(["127.0.1.1"], lambda: cluster.resolve("web"))
    cluster.refuses("Permission denied", "PUT", "agent/service/deregister/web", token=other)
    cluster.client.put("agent/service/deregister/web", token=web)
    becomes([], lambda: cluster.resolve("web"))
