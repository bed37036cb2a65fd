#!/usr/bin/env python3
"""Runs unmodified programs against a cluster that requires TLS and denies by default. Takes four minutes.

Usage: stack [PART…]

  nomad          `nomad setup consul`, and a job whose service and template log in with their workload identities
  vault          Vault's Consul storage, and its Consul secrets engine
  patroni        two PostgreSQL servers: DNS follows a switchover
  traefik        Traefik routes to a service only if its token can read that service
  swap           the first three run on Consul 1.8.7, whose three servers are then replaced with herald
  consul-client  a Consul 1.8.7 client agent with a herald server, and `consul acl`, `login` and `logout` through it
  consul-server  the same through a herald client agent with a Consul 1.8.7 server

Each part has a new cluster with one client agent. Its program connects to the client agent over HTTPS, with a client
certificate. Set HERALD to a Consul binary to see whether a failure is specific to herald.
"""

import base64
import json
import os
import re
import ssl
import subprocess
import sys
import time
import traceback
from contextlib import ExitStack
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from machines import scratch
from support import HERALD, ROOT, becomes, chosen_parts, eventually, fetch_consul, install, isolate, run

PEERS = ROOT / "target/peers"
VERSIONS = {"nomad": "1.11.3", "vault": "2.0.1", "traefik": "3.7.1", "patroni": "4.1.5"}
SERVER, CLIENT = "127.0.0.11", "127.0.0.2"
SERVERS = [SERVER, "127.0.0.12", "127.0.0.13"]
NODES = {**{address: f"s{number}" for number, address in enumerate(SERVERS, 1)}, CLIENT: "c1"}

# The policies that are not on a program's page in docs/.
POLICIES = {
    "dns": """
        node_prefix "" { policy = "read" }
        service_prefix "" { policy = "read" }""",
    "vault-secrets": 'acl = "write"',
}


def certificate(role):
    """Returns the paths of the certificate and the key that `tls cert create` has written for `role`."""
    return f"{work}/dc1-{role}-consul-0.pem", f"{work}/dc1-{role}-consul-0-key.pem"


def page_blocks(program):
    """Returns the blocks of a program's page: its policy, its configuration, and any others."""
    return re.findall(r"^```(?:hcl|yaml)\n(.*?)^```$", (ROOT / f"docs/{program}.md").read_text(), re.M | re.S)


def configuration(program, token):
    """Returns the configuration on a program's page, with the address, the files and the token of this test."""
    text = page_blocks(program)[1].replace("127.0.0.1:8501", f"{CLIENT}:8501").replace("TOKEN", token)
    for name, path in ("ca.pem", CA), ("client.pem", CERT), ("client-key.pem", KEY):
        text = text.replace(f"/etc/herald/{name}", path)
    return text


def write_yaml(name, text, settings):
    """Writes `text` and further top-level settings into a file, and returns its absolute path."""
    Path(name).write_text(text + "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items()))
    return Path(name).resolve()


def home_of(program):
    return PEERS / f"{program}-{VERSIONS[program]}"


def fetch_programs():
    needed = VERSIONS.keys() & {*parts, *(SWAPPED if "swap" in parts else [])}
    install("bind9-dnsutils", "openssl", *(["postgresql", "python3-pip"] if "patroni" in needed else []))
    for name in needed:
        if (home_of(name) / "bin" / name).exists():
            continue
        if name == "patroni":
            # Debian's Python, because the user `postgres` must be able to run it.
            command = "/usr/bin/python3", "-m", "pip", "install", "--target", home_of(name)
            run(*command, f"patroni[consul,psycopg3]=={VERSIONS[name]}", timeout=900)
        else:
            command = "micromamba", "create", "--yes", "--prefix", home_of(name), "--channel", "conda-forge"
            run(*command, f"{name}={VERSIONS[name]}", timeout=900)


def start(name, *command, **options):
    """Starts a program that runs until the part ends. Its output is appended to the log `name`."""
    with open(f"{name}.log", "a") as file:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options)
    cleanup.callback(stop, process)
    return process


def stop(process):
    process.terminate()
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        print(f"killing {process.args[0]}, which has not stopped")
        process.kill()
        process.wait()


def write_json(name, value):
    """Writes a file into the part's directory, and returns its absolute path."""
    Path(name).write_text(json.dumps(value))
    return Path(name).resolve()


def request(method, url, body=None, headers={}):
    """Returns the status and the text of the response. Sends `body` as JSON unless it is bytes."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    try:
        response = urlopen(Request(url, data, headers, method=method), timeout=30, context=tls)
    except HTTPError as error:
        response = error
    return response.status, response.read().decode()


def parsed(response):
    """Returns the JSON body of a successful response, or None if it has no body."""
    status, text = response
    assert status in (200, 204), response
    return json.loads(text) if text else None


def names(rows, field="Name"):
    return sorted(row[field] for row in rows)


def serve(directory, port):
    """Starts a web server whose only page has the name of `directory` as its text."""
    Path(directory).mkdir()
    Path(directory, "index.html").write_text(directory)
    start(directory, sys.executable, "-m", "http.server", "--directory", directory, str(port))


class Cluster:
    """Servers and a client agent. Until `set_up` has run, it has no tokens."""

    def __init__(self, server=HERALD, client=HERALD, servers=1, **acl):
        self.servers = SERVERS[:servers]
        self.programs = {**dict.fromkeys(self.servers, server), CLIENT: client}
        self.management, self.secrets, self.processes, self.has_dns_token = None, [], {}, False
        for address, program in self.programs.items():
            node = NODES[address]
            cert, key = certificate("client" if address == CLIENT else "server")
            settings = {
                **({} if address == CLIENT else {"server": True, "bootstrap_expect": servers}),
                "retry_join": [other for other in self.servers if other != address],
                "retry_interval": "1s",
                "node_meta": {"rack": node},
                "performance": {"raft_multiplier": 1, "leave_drain_time": "1ms"},
                "ports": {"http": -1, "https": 8501},
                "acl": {"enabled": True, "default_policy": "deny", **acl},
                # Consul 1.8.7 has no `tls` block.
                "ca_file": CA,
                "cert_file": cert,
                "key_file": key,
                "verify_incoming": True,
                "verify_outgoing": True,
                "verify_server_hostname": True,
            }
            write_json(f"{node}.json", settings)
            self.start_agent(address, program)
        eventually("the client agent reaches a leader", lambda: self.api("GET", "status/leader"))

    def start_agent(self, address, program):
        node = NODES[address]
        flags = f"-node={node}", f"-bind={address}", f"-client={address}", f"-data-dir={node}", "-log-level=debug"
        self.processes[address] = start(node, program, "agent", *flags, f"-config-file={node}.json")

    def set_up(self, management=None):
        """Bootstraps the ACL system unless its `management` token is given, and gives each agent its token."""
        # Consul refuses to bootstrap for a moment after the election.
        self.management = management or eventually("bootstrap", lambda: self.api("PUT", "acl/bootstrap"))["SecretID"]
        self.secrets.append(self.management)
        # Just after it joins, a Consul 1.8.7 client agent resolves tokens with the legacy ACL API, which herald lacks.
        eventually("the client agent accepts tokens", lambda: self.api("GET", "agent/self"))
        # Each Consul server leaves the legacy ACL mode by itself, and then says so in its tag.
        becomes({"1"}, lambda: {it["Tags"]["acls"] for it in self.api("GET", "agent/members") if it["Tags"]["role"] == "consul"})
        for address in self.programs:
            token = self.token(NodeIdentities=[{"NodeName": NODES[address], "Datacenter": "dc1"}])
            self.api("PUT", "agent/token/agent", {"Token": token}, address=address)
        becomes(["passing"], lambda: [check["Status"] for check in self.api("GET", "health/node/c1")])
        # Only the agent itself sends its node's metadata, so that shows that its token works.
        becomes(["c1"], lambda: names(self.api("GET", "catalog/nodes?node-meta=rack:c1"), "Node"))
        return self

    def request(self, method, path, body=None, token=None, address=CLIENT):
        """Sends a request with `token`. The default is the management token, and "" is no token."""
        token = self.management if token is None else token
        return request(method, f"https://{address}:8501/v1/{path}", body, {"X-Consul-Token": token} if token else {})

    def api(self, *arguments, **options):
        return parsed(self.request(*arguments, **options))

    def refuses(self, reason, *arguments, **options):
        status, text = self.request(*arguments, **options)
        assert status == 403 and reason in text, (arguments, status, text)
        return True

    def token(self, **fields):
        """Creates a token, and returns its secret."""
        self.secrets.append(self.api("PUT", "acl/token", fields)["SecretID"])
        return self.secrets[-1]

    def token_for(self, name, rules=None):
        """Creates a policy, by default that of POLICIES or of a page. Returns the secret of a token that has only it."""
        self.api("PUT", "acl/policy", {"Name": name, "Rules": rules or POLICIES.get(name) or page_blocks(name)[0]})
        return self.token(Policies=[{"Name": name}])

    def allow_dns(self):
        """Gives the client agent a token for DNS, which finds nothing until then."""
        if self.has_dns_token:
            return
        self.has_dns_token = True
        eventually("the server is in the catalog", lambda: self.api("GET", "catalog/service/consul"))
        assert resolve("consul") == []
        # Consul 1.8.7 has no DNS token, and uses the token for requests that have none.
        kind = "default" if self.programs[CLIENT].samefile(CONSUL) else "dns"
        self.api("PUT", f"agent/token/{kind}", {"Token": self.token_for("dns")})
        becomes(self.servers, lambda: sorted(resolve("consul")))

    def holder(self, key):
        """Returns the session that holds the lock `key`."""
        return self.api("GET", f"kv/{key}")[0]["Session"]

    def statuses(self, service):
        """Returns the statuses that the catalog has for the checks of `service`."""
        return [check["Status"] for check in self.api("GET", f"health/checks/{service}")]

    def environment(self):
        """Returns the environment in which a command connects to the client agent with the management token."""
        variables = {"HTTP_ADDR": f"https://{CLIENT}:8501", "CACERT": CA, "CLIENT_CERT": CERT, "CLIENT_KEY": KEY}
        variables["HTTP_TOKEN"] = self.management or ""
        return {**os.environ, **{f"CONSUL_{name}": value for name, value in variables.items()}}

    def assert_no_secret_is_logged(self):
        for node in map(NODES.get, self.programs):
            text = Path(f"{node}.log").read_text()
            assert not [secret for secret in self.secrets if secret in text], f"the log of {node} has a secret"


def resolve(name):
    return run("dig", "+short", "-p8600", f"@{CLIENT}", f"{name}.service.consul").split()


def nomad(cluster):
    program, url = home_of("nomad") / "bin/nomad", "https://127.0.0.1:4646"
    cert, key = certificate("client")
    settings = {
        "data_dir": str(Path("nomad").resolve()),
        "bind_addr": "127.0.0.1",
        "advertise": dict.fromkeys(["http", "rpc", "serf"], "127.0.0.1"),
        "disable_update_check": True,
        # The server then fetches Nomad's signing keys over HTTPS.
        "tls": {"http": True, "ca_file": CA, "cert_file": cert, "key_file": key},
        "server": {"enabled": True, "bootstrap_expect": 1},
        "client": {
            "enabled": True,
            "network_interface": "lo",
            "cpu_total_compute": 1000,
            # The probe for AWS stops Nomad if AWS_CA_BUNDLE is set.
            "options": {"driver.allowlist": "raw_exec", "fingerprint.denylist": "env_aws"},
        },
        "plugin": {"raw_exec": {"config": {"enabled": True}}},
    }
    Path("consul.hcl").write_text(configuration("nomad", cluster.token_for("nomad")))
    # Nomad would otherwise create cgroups on this machine, which outlive the test.
    if os.path.ismount("/sys/fs/cgroup"):
        run("umount", "--lazy", "/sys/fs/cgroup")
    start("nomad", program, "agent", f"-config={write_json('nomad.json', settings)}", "-config=consul.hcl")
    jwks = f"{url}/.well-known/jwks.json"
    eventually("Nomad has a signing key", lambda: parsed(request("GET", jwks))["keys"])

    def command(*arguments, **options):
        return run(program, *arguments, env={**cluster.environment(), "NOMAD_ADDR": url, "NOMAD_CACERT": CA}, **options)

    def acl_objects():
        kinds = "auth-methods", "binding-rules", "policies", "roles"
        return {kind: sorted(cluster.api("GET", f"acl/{kind}"), key=lambda row: row["CreateIndex"]) for kind in kinds}

    def logins():
        return sorted(token["Description"] for token in cluster.api("GET", "acl/tokens") if token.get("AuthMethod"))

    cluster.allow_dns()
    before = acl_objects()
    setup = "setup", "consul", "-y", f"-jwks-url={jwks}", f"-jwks-ca-file={CA}"
    command(*setup)
    created = acl_objects()
    assert [len(created[kind]) - len(before[kind]) for kind in created] == [1, 2, 1, 1], created
    command(*setup)
    assert acl_objects() == created

    cluster.api("PUT", "kv/shop/title", b"Shop")
    cluster.api("PUT", "agent/service/register", {"Name": "db", "Address": "127.0.1.1", "Port": 5432})
    becomes(["ready"], lambda: [node["Status"] for node in parsed(request("GET", f"{url}/v1/nodes"))])
    # This waits for the deployment, which succeeds once Nomad has read from the agent that the check passes.
    command("job", "run", "-", input=page_blocks("nomad")[2].replace("/usr/bin/python3", sys.executable), timeout=90)
    becomes((200, "Shop 127.0.1.1:5432"), lambda: request("GET", "http://127.0.0.1:8080"))
    cluster.api("PUT", "kv/shop/title", b"Sale")
    becomes((200, "Sale 127.0.1.1:5432"), lambda: request("GET", "http://127.0.0.1:8080"))
    service, task = logins()
    assert "nomad_service_shop" in service and "nomad_task_page" in task, (service, task)

    becomes(["passing"], lambda: cluster.statuses("shop"))
    becomes(["127.0.0.1"], lambda: resolve("shop"))
    becomes(["127.0.0.1"], lambda: resolve("http.nomad"))

    def tasks():
        allocations = parsed(request("GET", f"{url}/v1/job/shop/allocations"))
        states = {it["ID"]: it["TaskStates"]["page"] for it in allocations}
        return {name: (it["State"], it["StartedAt"], it["Restarts"]) for name, it in states.items()}

    added = [row["CreateIndex"] for kind in created for row in created[kind] if row not in before[kind]]
    yield lambda: (tasks(), logins(), resolve("shop"))
    # After a swap, the built-in policies are herald's.
    before = {kind: [row for row in rows if row["CreateIndex"] not in added] for kind, rows in acl_objects().items()}
    cluster.api("PUT", "kv/shop/title", b"Closed")
    becomes((200, "Closed 127.0.1.1:5432"), lambda: request("GET", "http://127.0.0.1:8080"))
    command("job", "stop", "shop", timeout=90)
    becomes([], logins)
    becomes([], lambda: cluster.api("GET", "catalog/service/shop"))
    becomes([], lambda: resolve("shop"))
    command(*setup, "-destroy")
    assert acl_objects() == before


def vault(cluster):
    url, headers = "http://127.0.0.1:8200", {}
    Path("storage.hcl").write_text(configuration("vault", cluster.token_for("vault")))
    settings = {
        "listener": {"tcp": {"address": "127.0.0.1:8200", "tls_disable": True}},
        "api_addr": url,
        "disable_mlock": True,
    }

    def api(method, path, body=None):
        return parsed(request(method, f"{url}/v1/{path}", body, headers))

    def start_vault():
        config = write_json("vault.json", settings)
        process = start("vault", home_of("vault") / "bin/vault", "server", f"-config={config}", "-config=storage.hcl")
        eventually("Vault starts", lambda: api("GET", "sys/seal-status"))
        return process

    def unseal():
        api("PUT", "sys/unseal", {"key": keys["keys"][0]})
        eventually("Vault holds its lock", lambda: api("GET", "sys/health"))
        becomes(["127.0.0.1"], lambda: resolve("active.vault"))

    cluster.allow_dns()
    process = start_vault()
    keys = api("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    headers["X-Vault-Token"] = keys["root_token"]
    unseal()
    api("POST", "sys/mounts/secret", {"type": "kv"})
    api("PUT", "secret/shop", {"colour": "green"})
    assert api("GET", "secret/shop")["data"] == {"colour": "green"}
    # The time at which Vault became active changes if it loses its lock, however briefly.
    yield lambda: (api("GET", "sys/leader")["active_time"], cluster.holder("vault/core/lock"), resolve("active.vault"))
    api("PUT", "secret/shop", {"colour": "green"})
    stop(process)
    becomes([], lambda: cluster.api("GET", "catalog/service/vault"))
    start_vault()
    unseal()
    assert api("GET", "secret/shop")["data"] == {"colour": "green"}
    assert api("LIST", "secret")["data"] == {"keys": ["shop"]}

    paths = {"ca_cert": CA, "client_cert": CERT, "client_key": KEY}
    files = {name: Path(path).read_text() for name, path in paths.items()}
    api("POST", "sys/mounts/consul", {"type": "consul"})
    api("POST", "consul/config/access", {"address": f"{CLIENT}:8501", "scheme": "https", **files, "token": cluster.token_for("vault-secrets")})
    cluster.api("PUT", "acl/policy", {"Name": "shop", "Rules": 'key_prefix "shop/" { policy = "write" }'})
    api("POST", "consul/roles/shop", {"consul_policies": ["shop"], "service_identities": ["shop:dc1"]})

    def revoke(lease):
        api("PUT", "sys/leases/revoke", {"lease_id": lease["lease_id"], "sync": True})
        assert request("PUT", f"{url}/v1/sys/leases/lookup", {"lease_id": lease["lease_id"]}, headers)[0] == 400

    lease = api("GET", "consul/creds/shop")
    token = lease["data"]["token"]
    assert cluster.api("PUT", "kv/shop/title", b"Shop", token)
    cluster.api("PUT", "agent/service/register", {"Name": "shop"}, token)
    cluster.refuses("Permission denied", "GET", "kv/vault/core/keyring", token=token)
    revoke(lease)
    cluster.refuses("ACL not found", "PUT", "kv/shop/title", b"Sale", token)

    # Vault would keep this lease for ever if deleting an unknown token were an error.
    lease = api("GET", "consul/creds/shop")
    cluster.api("DELETE", f"acl/token/{lease['data']['accessor']}")
    revoke(lease)


def patroni(cluster):
    first, second = "127.0.1.1", "127.0.1.2"
    members = {first: "pg1", second: "pg2"}
    # The user `postgres` may have no access to the repository's directory.
    library = Path("library").resolve()
    library.mkdir()
    run("mount", "--bind", home_of("patroni"), library)
    environment = {**os.environ, "PYTHONPATH": str(library)}
    common = configuration("patroni", cluster.token_for("patroni"))

    def start_member(address):
        home = Path(members[address]).resolve()
        settings = {
            "name": members[address],
            "restapi": {"listen": f"{address}:8008", "connect_address": f"{address}:8008"},
            "bootstrap": {"dcs": {"loop_wait": 1}},
            "postgresql": postgresql_settings(address, home),
        }
        run("install", "-d", "-o", "postgres", home)
        command = library / "bin/patroni", write_yaml(home / "patroni.yml", common, settings)
        return start(members[address], *command, user="postgres", cwd=home, env=environment)

    def sql(role, statement):
        addresses = resolve(f"{role}.orders")
        assert len(addresses) == 1, addresses
        return run("psql", "-h", addresses[0], "-U", "postgres", "-XAtc", statement)

    cluster.allow_dns()
    process = start_member(first)
    becomes([first], lambda: resolve("primary.orders"))
    sql("primary", "create table orders as select 1 as number")
    start_member(second)
    becomes("1", lambda: sql("replica", "select number from orders"))
    started = "select pg_postmaster_start_time()"
    yield lambda: (resolve("primary.orders"), sql("primary", started), cluster.holder("service/orders/leader"))

    switchover = "switchover", "--leader=pg1", "--candidate=pg2", "--force"
    output = run(library / "bin/patronictl", "-c", "pg1/patroni.yml", *switchover, env=environment)
    assert "Successfully switched over" in output, output
    becomes(([second], [first]), lambda: (resolve("primary.orders"), resolve("replica.orders")))
    sql("primary", "insert into orders values (2)")
    becomes("3", lambda: sql("replica", "select sum(number) from orders"))

    stop(process)
    becomes(["orders/pg2"], lambda: [row["ServiceID"] for row in cluster.api("GET", "catalog/service/orders")])


def postgresql_settings(address, home):
    return {
        "listen": f"{address}:5432",
        "connect_address": f"{address}:5432",
        "data_dir": f"{home}/data",
        "pgpass": f"{home}/pgpass",
        "bin_dir": str(max(Path("/usr/lib/postgresql").glob("*/bin"))),
        "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
        "parameters": {"unix_socket_directories": str(home)},
        "pg_hba": ["local all all trust", "host all,replication all 127.0.0.0/8 trust"],
    }


def traefik(cluster):
    def start_traefik(name, port, token):
        """Starts Traefik, and returns the names of the services that it has found in the catalog at first."""
        settings = {
            "global": {"checkNewVersion": False},
            "log": {"level": "DEBUG", "format": "json"},
            "entryPoints": {"web": {"address": f"127.0.0.1:{port}"}},
        }
        config = write_yaml(f"{name}.yml", configuration("traefik", token), settings)
        start(name, home_of("traefik") / "bin/traefik", f"--configFile={config}")

        def configurations():
            lines = Path(f"{name}.log").read_text().split("\n")[:-1]
            rows = [json.loads(line) for line in lines if line.startswith("{")]
            return [row["config"] for row in rows if row.get("providerName") == "consulcatalog" and "config" in row]

        return list(eventually("Traefik has read the catalog", configurations)[0]["http"].get("services", {}))

    def page(port, host):
        return request("GET", f"http://127.0.0.1:{port}", headers={"Host": host})

    for name, port in ("web", 8081), ("admin", 8082):
        serve(name, port)
        check = {"TTL": "1h", "Status": "passing"}
        service = {"Name": name, "Address": "127.0.0.1", "Port": port, "Check": check}
        cluster.api("PUT", "agent/service/register", service)
        becomes(["passing"], lambda: cluster.statuses(name))

    assert start_traefik("traefik", 80, cluster.token_for("traefik")) == ["web"]
    becomes((200, "web"), lambda: page(80, "web"))
    assert page(80, "admin")[0] == 404
    # An instance is visible only to a token that can also read its node.
    weak = cluster.token_for("no-nodes", 'service_prefix "" { policy = "read" }')
    assert start_traefik("traefik-weak", 81, weak) == []
    becomes(404, lambda: page(81, "web")[0])

    # With `watch`, Traefik does not poll: it learns of these changes from blocking queries, whose results are filtered.
    cluster.api("PUT", "agent/check/fail/service:web")
    becomes(404, lambda: page(80, "web")[0])
    cluster.api("PUT", "agent/check/pass/service:web")
    becomes((200, "web"), lambda: page(80, "web"))


def signed_jwt(claims):
    """Returns a JWT that is signed with the RSA key in jwt.key."""

    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "typ": "JWT"}, claims))
    run("openssl", "dgst", "-sha256", "-sign", "jwt.key", "-out", "jwt.signature", input=text)
    return f"{text}.{encode(Path('jwt.signature').read_bytes())}"


class Commands:
    """Runs Consul's commands against the client agent, which sends their requests to the server over RPC."""

    def __init__(self, cluster):
        self.cluster = cluster

    def run(self, *arguments):
        return run(CONSUL, *arguments, env=self.cluster.environment())

    def acl(self, *arguments):
        return json.loads(self.run("acl", *arguments, "-format=json"))

    def fails(self, reason, *arguments):
        options = {"env": self.cluster.environment(), "capture_output": True, "text": True, "timeout": 60}
        done = subprocess.run([CONSUL, *arguments], **options)
        assert done.returncode != 0 and reason in done.stdout + done.stderr, done


def policies_roles_and_tokens(cluster, consul):
    rules = 'key_prefix "shop/" { policy = "read" }'
    policy = consul.acl("policy", "create", "-name=shop", f"-rules={rules}", "-valid-datacenter=dc1")
    assert (policy["Rules"], policy["Datacenters"]) == (rules, ["dc1"]), policy
    assert consul.acl("policy", "read", "-name=shop") == policy
    assert {"global-management", "shop"} <= set(names(consul.acl("policy", "list")))
    consul.fails("already exists", "acl", "policy", "create", "-name=shop", f"-rules={rules}")

    role = consul.acl("role", "create", "-name=shop", "-policy-name=shop", "-service-identity=shop:dc1")
    assert role["Policies"] == [{"ID": policy["ID"], "Name": "shop"}], role
    assert role["ServiceIdentities"] == [{"ServiceName": "shop", "Datacenters": ["dc1"]}], role
    assert consul.acl("role", "read", "-name=shop") == consul.acl("role", "read", f"-id={role['ID']}") == role
    assert consul.acl("role", "update", f"-id={role['ID']}", "-description=Shop")["Policies"] == role["Policies"]
    assert names(consul.acl("role", "list"), "Description") == ["Shop"]

    token = consul.acl("token", "create", "-role-name=shop", "-expires-ttl=1h")
    secret, accessor = token["SecretID"], f"-id={token['AccessorID']}"
    assert token["ExpirationTime"] > token["CreateTime"] and names(token["Roles"]) == ["shop"], token
    assert consul.acl("token", "read", accessor) == consul.acl("token", "read", "-self", f"-token={secret}") == token
    assert consul.acl("token", "update", accessor, "-merge-roles", "-description=Shop")["Roles"] == token["Roles"]
    clone = consul.acl("token", "clone", accessor)
    assert clone["SecretID"] != secret and clone["Roles"] == token["Roles"], clone
    assert {token["AccessorID"], clone["AccessorID"]} <= set(names(consul.acl("token", "list"), "AccessorID"))
    consul.fails("Permission denied", "acl", "token", "list", f"-token={secret}")

    # The server decides on the key. The client agent decides on the service, so it has to resolve the role.
    put = "kv", "put", f"-token={secret}", "shop/title", "Shop"
    consul.fails("Permission denied", *put)
    consul.acl("policy", "update", "-name=shop", f"-rules={rules.replace('read', 'write')}")
    consul.run(*put)
    consul.run("services", "register", f"-token={secret}", "-name=shop")
    consul.run("services", "deregister", f"-token={secret}", "-id=shop")

    consul.run("acl", "policy", "delete", "-name=shop")
    consul.fails("Permission denied", *put)
    consul.run("acl", "role", "delete", "-name=shop")
    register = "PUT", "agent/service/register", {"Name": "shop"}, secret
    eventually("the client agent forgets the role", lambda: cluster.refuses("Permission denied", *register))
    consul.run("acl", "token", "delete", accessor)
    consul.fails("ACL not found", *put)
    eventually("the client agent forgets the token", lambda: cluster.refuses("ACL not found", *register))


def logins(cluster, consul):
    run("openssl", "genrsa", "-out", "jwt.key", 2048)
    config = {
        "JWTValidationPubKeys": [run("openssl", "rsa", "-in", "jwt.key", "-pubout")],
        "BoundAudiences": ["herald"],
        "ClaimMappings": {"sub": "name"},
    }
    flags = "-name=ci", "-type=jwt", "-max-token-ttl=5m", f"-config={json.dumps(config)}"
    method = consul.acl("auth-method", "create", *flags)
    assert (method["Config"], method["MaxTokenTTL"]) == (config, "5m0s"), method
    assert consul.acl("auth-method", "read", "-name=ci") == method
    assert consul.acl("auth-method", "update", "-name=ci", "-description=CI")["Config"] == config
    assert names(consul.acl("auth-method", "list")) == ["ci"]
    binding = "-method=ci", "-bind-type=service", "-bind-name=ci-${value.name}", "-selector=value.name != guest"
    rule = consul.acl("binding-rule", "create", *binding)
    assert consul.acl("binding-rule", "read", f"-id={rule['ID']}") == rule
    assert consul.acl("binding-rule", "list", "-method=ci") == [rule]
    assert consul.acl("binding-rule", "update", f"-id={rule['ID']}", "-description=CI")["Selector"] == rule["Selector"]

    def login(subject, audience="herald"):
        now = int(time.time())
        Path("jwt").write_text(signed_jwt({"sub": subject, "aud": audience, "iat": now, "exp": now + 600}))
        return "login", "-method=ci", "-bearer-token-file=jwt", "-token-sink-file=token", "-meta=job=7"

    consul.fails("Permission denied", *login("guest"))
    consul.fails("aud", *login("build", audience="other"))
    consul.run(*login("build"))
    secret = Path("token").read_text()
    cluster.secrets.append(secret)
    token = consul.acl("token", "read", "-self", f"-token={secret}")
    assert token["AuthMethod"] == "ci" and token["Local"] and token["Description"].endswith('{"job":"7"}'), token
    assert names(token["ServiceIdentities"], "ServiceName") == ["ci-build"] and "ExpirationTime" in token, token
    consul.run("services", "register", f"-token={secret}", "-name=ci-build")
    eventually("the service is in the catalog", lambda: cluster.api("GET", "catalog/service/ci-build"))
    consul.fails("Permission denied", "logout")
    consul.run("logout", f"-token={secret}")
    consul.fails("ACL not found", "acl", "token", "read", "-self", f"-token={secret}")

    consul.run("acl", "binding-rule", "delete", f"-id={rule['ID']}")
    consul.fails("Permission denied", *login("build"))
    consul.run("acl", "auth-method", "delete", "-name=ci")
    consul.fails("ACL not found", *login("build"))


def agent_endpoints(cluster, consul):
    web = consul.acl("token", "create", "-service-identity=web", "-local")
    assert web["Local"], web
    web, other = web["SecretID"], cluster.token(ServiceIdentities=[{"ServiceName": "other"}])
    register = "PUT", "agent/service/register", {"Name": "web", "Address": "127.0.1.1", "Check": {"TTL": "1h"}}
    for method, path, body, allowed in [
        (*register, web),
        ("PUT", "agent/check/pass/service:web", None, web),
        ("GET", "agent/self", None, cluster.token_for("agent", 'agent "c1" { policy = "read" }')),
    ]:
        cluster.refuses("Permission denied", method, path, body, "")
        cluster.refuses("Permission denied", method, path, body, other)
        cluster.refuses("ACL not found", method, path, body, "00000000-1111-2222-3333-444444444444")
        cluster.api(method, path, body, allowed)
    for path in "agent/services", "agent/members", "catalog/services", "health/service/web":
        assert not cluster.api("GET", path, token=""), path
        eventually(f"{path} shows something to a service's token", lambda: cluster.api("GET", path, token=web))

    # The agent token cannot write a service, so the agent has synced this with the service's token.
    becomes(["passing"], lambda: cluster.statuses("web"))
    cluster.allow_dns()
    becomes(["127.0.1.1"], lambda: resolve("web"))
    cluster.refuses("Permission denied", "PUT", "agent/service/deregister/web", token=other)
    cluster.api("PUT", "agent/service/deregister/web", token=web)
    becomes([], lambda: resolve("web"))


def mixed(cluster):
    consul = Commands(cluster)
    cluster.set_up(eventually("bootstrap", lambda: consul.acl("bootstrap"))["SecretID"])
    consul.fails("ACL bootstrap no longer allowed", "acl", "bootstrap")
    policies_roles_and_tokens(cluster, consul)
    logins(cluster, consul)
    agent_endpoints(cluster, consul)


def swap(cluster):
    """Each of these parts yields once while its program runs: a function that returns what a swap must not change."""
    running = [PROGRAMS[name](cluster) for name in SWAPPED]
    probes = [next(part) for part in running]
    before = [probe() for probe in probes]
    for address in cluster.servers:
        cluster.processes[address].terminate()
    for address in cluster.servers:
        cluster.processes[address].wait()
    time.sleep(4)
    for address in cluster.servers:
        cluster.start_agent(address, HERALD)
    eventually("herald answers", lambda: cluster.api("GET", "kv/shop/title"))
    # This outlasts the TTLs of both sessions, and the client agent's cache of tokens.
    deadline = time.monotonic() + 40
    while time.monotonic() < deadline:
        assert (after := [probe() for probe in probes]) == before, (before, after)
        time.sleep(1)
    print("unchanged:", *before, sep="\n  ")
    # Nomad has started last, and expects the policies as they were then.
    for part in reversed(running):
        list(part)


def reap_orphans():
    """Continues in a child process, while process 1 reaps orphans. Patroni waits for ever for a zombie PostgreSQL."""
    if child := os.fork():
        while (ended := os.wait())[0] != child:
            pass
        sys.exit(os.waitstatus_to_exitcode(ended[1]))


def create_certificates():
    for arguments in ["ca", "create"], *(["cert", "create", role] for role in ("-server", "-client", "-cli")):
        addresses = [f"-additional-ipaddress={address}" for address in NODES] if "cert" in arguments else []
        run(HERALD, "tls", *arguments, *addresses, cwd=work)
    # Patroni reads the key as the user `postgres`.
    os.chmod(KEY, 0o644)


def attempt(name):
    """Runs a part in a directory of its own, and returns whether it passed. If not, prints the tail of each log."""
    began, passed = time.monotonic(), False
    (work / name).mkdir()
    os.chdir(work / name)
    with cleanup:
        try:
            if name in MIXED:
                # A client agent otherwise caches each of these for 30 s if either side is Consul.
                cluster = Cluster(**MIXED[name], token_ttl="1s", policy_ttl="1s", role_ttl="1s")
                mixed(cluster)
            elif name == "swap":
                cluster = Cluster(CONSUL, CONSUL, servers=3, enable_token_persistence=True).set_up()
                swap(cluster)
            else:
                cluster = Cluster().set_up()
                list(PROGRAMS[name](cluster) or [])
            cluster.assert_no_secret_is_logged()
            passed = True
        except Exception:
            traceback.print_exc()
            for file in sorted(Path().glob("*.log")):
                print(f"--- {file}", *file.read_text().splitlines()[-20:], sep="\n")
    print(f"{name}: {'passed' if passed else 'FAILED'} after {time.monotonic() - began:.1f} s")
    return passed


CONSUL = Path(fetch_consul())
PROGRAMS = {"nomad": nomad, "vault": vault, "patroni": patroni, "traefik": traefik}
MIXED = {"consul-client": {"client": CONSUL}, "consul-server": {"server": CONSUL}}

SWAPPED = "patroni", "vault", "nomad"

known = [*PROGRAMS, "swap", *MIXED]
parts = chosen_parts(known, __doc__) or known
isolate(before=fetch_programs)
reap_orphans()
work, cleanup = scratch(), ExitStack()
CA, (CERT, KEY) = f"{work}/consul-agent-ca.pem", certificate("cli")
create_certificates()
tls = ssl.create_default_context(cafile=CA)
tls.load_cert_chain(CERT, KEY)
failed = [name for name in parts if not attempt(name)]
sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
