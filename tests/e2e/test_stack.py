"""Runs unmodified Nomad, Vault, Patroni and Traefik against a cluster that requires TLS and denies by default.

Each has the policy and the configuration of its page in docs/. Set HERALD to a Consul binary to see whether a failure
is specific to herald.
"""

import json
import os
import sys
import time
from pathlib import Path

import pytest

from support import HERALD, PEERS, WORK, becomes, eventually, http, needs, pages, postgres, read_log, run, start, stop
from support.agent import stop_all
from support.peers import fetch_from_conda
from support.secured import CA, CLIENT, SecuredCluster, certificate_files

pytestmark = needs("bind9-dnsutils")

VERSIONS = {"nomad": "1.11.3", "vault": "2.0.1", "traefik": "3.7.1", "patroni": "4.1.5"}


def home_of(program):
    return PEERS / f"{program}-{VERSIONS[program]}"


def binary_of(program):
    return home_of(program) / "bin" / program


def from_conda(program):
    return lambda: fetch_from_conda(binary_of(program), f"{program}={VERSIONS[program]}")


def fetch_patroni():
    if not binary_of("patroni").exists():
        # Debian's Python, because the user `postgres` must be able to run it.
        command = "/usr/bin/python3", "-m", "pip", "install", "--target", home_of("patroni")
        run(*command, f"patroni[consul,psycopg3]=={VERSIONS['patroni']}", timeout=900)


PATRONI_PEERS = "postgresql", "python3-pip", fetch_patroni


def page_snippets(program):
    """Returns the blocks of a program's page: its policy, its configuration, and any others."""
    return pages.snippets(f"docs/{program}.md", "hcl|yaml")


def configuration(cluster, program, token=None):
    """Returns the configuration on a program's page for this cluster. The default token has the page's policy."""
    policy, text, *_ = page_snippets(program)
    text = text.replace("127.0.0.1:8501", f"{CLIENT}:8501").replace(
        "TOKEN", token or cluster.token_for(program, policy)
    )
    for name, path in ("ca.pem", CA), ("client.pem", cluster.tls.certificate), ("client-key.pem", cluster.tls.key):
        text = text.replace(f"/etc/herald/{name}", path)
    return text


def write_yaml(name, text, settings):
    """Writes `text` and further top-level settings into a file."""
    Path(name).write_text(text + "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items()))


@pytest.fixture
def cluster():
    """A cluster of herald agents. No token's secret may appear in their logs."""
    started = SecuredCluster().set_up()
    yield started
    started.assert_no_secret_is_logged()


# Nomad, Vault and Patroni each have three phases, so that the servers can be swapped while they run. The constructor
# starts the program, `state` returns what a swap must not change, and `finish` has the remaining checks.


class Nomad:
    """`nomad setup consul`, and a job whose service and template log in with their workload identities."""

    URL = "https://127.0.0.1:4646"
    JWKS = f"{URL}/.well-known/jwks.json"
    SETUP = "setup", "consul", "-y", f"-jwks-url={JWKS}", f"-jwks-ca-file={CA}"

    def __init__(self, cluster):
        self.cluster = cluster
        self.client = cluster.client
        self.start_agent()
        cluster.allow_dns()
        before = self.acl_objects()
        self.command(*self.SETUP)
        created = self.acl_objects()
        assert [len(created[kind]) - len(before[kind]) for kind in created] == [1, 2, 1, 1], created
        self.command(*self.SETUP)
        assert self.acl_objects() == created
        self.added = [row["CreateIndex"] for kind in created for row in created[kind] if row not in before[kind]]
        self.run_job()

    def start_agent(self):
        settings = {
            "data_dir": f"{WORK}/nomad",
            "bind_addr": "127.0.0.1",
            "advertise": dict.fromkeys(["http", "rpc", "serf"], "127.0.0.1"),
            "disable_update_check": True,
            # The server then fetches Nomad's signing keys over HTTPS.
            "tls": {"http": True, **certificate_files("client")},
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
        Path("nomad.json").write_text(json.dumps(settings))
        Path("consul.hcl").write_text(configuration(self.cluster, "nomad"))
        # Nomad would otherwise create cgroups on this machine, which outlive the test.
        if os.path.ismount("/sys/fs/cgroup"):
            run("umount", "--lazy", "/sys/fs/cgroup")
        start("nomad", binary_of("nomad"), "agent", "-config=nomad.json", "-config=consul.hcl")
        eventually("Nomad has a signing key", lambda: self.get(self.JWKS)["keys"])

    def get(self, url):
        return http.request("GET", url, tls=self.cluster.tls.context).json()

    def command(self, *arguments, **options):
        environment = {**self.client.environment(), "NOMAD_ADDR": self.URL, "NOMAD_CACERT": CA}
        return run(binary_of("nomad"), *arguments, env=environment, **options)

    def acl_objects(self):
        kinds = "auth-methods", "binding-rules", "policies", "roles"
        return {kind: sorted(self.client.get(f"acl/{kind}"), key=lambda row: row["CreateIndex"]) for kind in kinds}

    def logins(self):
        return sorted(token["Description"] for token in self.client.get("acl/tokens") if token.get("AuthMethod"))

    def expect_title(self, title):
        becomes(f"{title} 127.0.1.1:5432", lambda: http.fetch("http://127.0.0.1:8080"))

    def run_job(self):
        self.client.put("kv/shop/title", "Shop")
        self.client.put("agent/service/register", {"Name": "db", "Address": "127.0.1.1", "Port": 5432})
        becomes(["ready"], lambda: [node["Status"] for node in self.get(f"{self.URL}/v1/nodes")])
        # This waits for the deployment, which succeeds once Nomad has read from the agent that the check passes.
        job = page_snippets("nomad")[2].replace("/usr/bin/python3", sys.executable)
        self.command("job", "run", "-", input=job, timeout=90)
        self.expect_title("Shop")
        self.client.put("kv/shop/title", "Sale")
        self.expect_title("Sale")
        service, task = self.logins()
        assert "nomad_service_shop" in service
        assert "nomad_task_page" in task
        becomes(["passing"], lambda: self.cluster.statuses("shop"))
        becomes(["127.0.0.1"], lambda: self.cluster.resolve("shop"))
        becomes(["127.0.0.1"], lambda: self.cluster.resolve("http.nomad"))

    def state(self):
        tasks = {}
        for allocation in self.get(f"{self.URL}/v1/job/shop/allocations"):
            task = allocation["TaskStates"]["page"]
            tasks[allocation["ID"]] = task["State"], task["StartedAt"], task["Restarts"]
        return tasks, self.logins(), self.cluster.resolve("shop")

    def finish(self):
        # After a swap, the built-in policies are herald's.
        others = {
            kind: [row for row in rows if row["CreateIndex"] not in self.added]
            for kind, rows in self.acl_objects().items()
        }
        self.client.put("kv/shop/title", "Closed")
        self.expect_title("Closed")
        self.command("job", "stop", "shop", timeout=90)
        becomes([], self.logins)
        becomes([], lambda: self.client.get("catalog/service/shop"))
        becomes([], lambda: self.cluster.resolve("shop"))
        self.command(*self.SETUP, "-destroy")
        assert self.acl_objects() == others


class Vault:
    """Vault's Consul storage, and its Consul secrets engine."""

    URL = "http://127.0.0.1:8200"

    def __init__(self, cluster):
        self.cluster = cluster
        self.client = cluster.client
        self.headers = {}
        listener = {"tcp": {"address": "127.0.0.1:8200", "tls_disable": True}}
        Path("vault.json").write_text(json.dumps({"listener": listener, "api_addr": self.URL, "disable_mlock": True}))
        Path("storage.hcl").write_text(configuration(cluster, "vault"))
        cluster.allow_dns()
        self.start()
        keys = self.call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self.headers["X-Vault-Token"] = keys["root_token"]
        self.key = keys["keys"][0]
        self.unseal()
        self.call("POST", "sys/mounts/secret", {"type": "kv"})
        self.call("PUT", "secret/shop", {"colour": "green"})
        assert self.call("GET", "secret/shop")["data"] == {"colour": "green"}

    def request(self, method, path, body=None):
        return http.request(method, f"{self.URL}/v1/{path}", body, self.headers)

    def call(self, method, path, body=None):
        return self.request(method, path, body).json()

    def start(self):
        self.process = start("vault", binary_of("vault"), "server", "-config=vault.json", "-config=storage.hcl")
        eventually("Vault starts", lambda: self.call("GET", "sys/seal-status"))

    def unseal(self):
        self.call("PUT", "sys/unseal", {"key": self.key})
        eventually("Vault holds its lock", lambda: self.call("GET", "sys/health"))
        becomes(["127.0.0.1"], lambda: self.cluster.resolve("active.vault"))

    def state(self):
        # The time at which Vault became active changes if it loses its lock, however briefly.
        active_time = self.call("GET", "sys/leader")["active_time"]
        return active_time, self.cluster.holder("vault/core/lock"), self.cluster.resolve("active.vault")

    def finish(self):
        self.call("PUT", "secret/shop", {"colour": "green"})
        stop(self.process)
        becomes([], lambda: self.client.get("catalog/service/vault"))
        self.start()
        self.unseal()
        assert self.call("GET", "secret/shop")["data"] == {"colour": "green"}
        assert self.call("LIST", "secret")["data"] == {"keys": ["shop"]}
        self.use_secrets_engine()

    def use_secrets_engine(self):
        access = {
            "address": f"{CLIENT}:8501",
            "scheme": "https",
            "ca_cert": Path(CA).read_text(),
            "client_cert": Path(self.cluster.tls.certificate).read_text(),
            "client_key": Path(self.cluster.tls.key).read_text(),
            "token": self.cluster.token_for("vault-secrets", 'acl = "write"'),
        }
        self.call("POST", "sys/mounts/consul", {"type": "consul"})
        self.call("POST", "consul/config/access", access)
        self.client.put("acl/policy", {"Name": "shop", "Rules": 'key_prefix "shop/" { policy = "write" }'})
        self.call("POST", "consul/roles/shop", {"consul_policies": ["shop"], "service_identities": ["shop:dc1"]})

        lease = self.call("GET", "consul/creds/shop")
        token = lease["data"]["token"]
        assert self.client.put("kv/shop/title", "Shop", token=token)
        self.client.put("agent/service/register", {"Name": "shop"}, token=token)
        assert self.cluster.refuses("Permission denied", "GET", "kv/vault/core/keyring", token=token)
        self.revoke(lease)
        assert self.cluster.refuses("ACL not found", "PUT", "kv/shop/title", "Sale", token=token)

        # Vault would keep this lease for ever if deleting an unknown token were an error.
        lease = self.call("GET", "consul/creds/shop")
        self.client.call("DELETE", f"acl/token/{lease['data']['accessor']}")
        self.revoke(lease)

    def revoke(self, lease):
        self.call("PUT", "sys/leases/revoke", {"lease_id": lease["lease_id"], "sync": True})
        assert self.request("PUT", "sys/leases/lookup", {"lease_id": lease["lease_id"]}).status == 400


class Patroni:
    """Two PostgreSQL servers, whose switchover DNS follows."""

    FIRST = "127.0.1.1"
    SECOND = "127.0.1.2"
    # The user `postgres` may have no access to the repository's directory, so Patroni is mounted here.
    LIBRARY = WORK / "library"

    def __init__(self, cluster):
        self.cluster = cluster
        self.LIBRARY.mkdir()
        run("mount", "--bind", home_of("patroni"), self.LIBRARY)
        self.environment = {**os.environ, "PYTHONPATH": str(self.LIBRARY)}
        self.configuration = configuration(cluster, "patroni")
        cluster.allow_dns()
        self.first = self.start_member("pg1", self.FIRST)
        becomes([self.FIRST], lambda: self.addresses("primary"))
        self.sql("primary", "create table orders as select 1 as number")
        self.start_member("pg2", self.SECOND)
        becomes("1", lambda: self.sql("replica", "select number from orders"))

    def start_member(self, name, address):
        settings = {**postgres.member_settings(name, address), "bootstrap": {"dcs": {"loop_wait": 1}}}
        file = WORK / name / "patroni.yml"
        write_yaml(file, self.configuration, settings)
        return start(name, self.LIBRARY / "bin/patroni", file, user="postgres", cwd=name, env=self.environment)

    def addresses(self, role):
        return self.cluster.resolve(f"{role}.orders")

    def sql(self, role, statement):
        return postgres.sql(self.addresses(role), statement)

    def state(self):
        started = self.sql("primary", "select pg_postmaster_start_time()")
        return self.addresses("primary"), started, self.cluster.holder("service/orders/leader")

    def finish(self):
        switchover = "switchover", "--leader=pg1", "--candidate=pg2", "--force"
        output = run(self.LIBRARY / "bin/patronictl", "-c", "pg1/patroni.yml", *switchover, env=self.environment)
        assert "Successfully switched over" in output
        becomes(([self.SECOND], [self.FIRST]), lambda: (self.addresses("primary"), self.addresses("replica")))
        self.sql("primary", "insert into orders values (2)")
        becomes("3", lambda: self.sql("replica", "select sum(number) from orders"))
        stop(self.first)
        becomes(["orders/pg2"], lambda: [row["ServiceID"] for row in self.cluster.client.get("catalog/service/orders")])


@needs(from_conda("nomad"))
def test_nomad_runs_a_job_with_workload_identities(cluster):
    Nomad(cluster).finish()


@needs(from_conda("vault"))
def test_vault_stores_its_data_and_issues_tokens(cluster):
    Vault(cluster).finish()


@needs(*PATRONI_PEERS)
def test_dns_follows_a_switchover_of_patroni(cluster):
    Patroni(cluster).finish()


@needs(*PATRONI_PEERS, from_conda("vault"), from_conda("nomad"))
def test_patroni_vault_and_nomad_do_not_notice_a_swap_of_consuls_servers(consul):
    cluster = SecuredCluster(consul, consul, servers=3, enable_token_persistence=True).set_up()
    programs = [Patroni(cluster), Vault(cluster), Nomad(cluster)]
    before = [program.state() for program in programs]
    stop_all(*cluster.servers)
    time.sleep(4)
    for server in cluster.servers:
        server.start(program=HERALD)
    eventually("herald answers", lambda: cluster.client.get("kv/shop/title"))
    # This outlasts the TTLs of both sessions, and the client agent's cache of tokens.
    deadline = time.monotonic() + 40
    while time.monotonic() < deadline:
        assert [program.state() for program in programs] == before
        time.sleep(1)
    print("unchanged:", *before, sep="\n  ")
    # Nomad has started last, and expects the policies as they were then.
    for program in reversed(programs):
        program.finish()
    cluster.assert_no_secret_is_logged()


def start_traefik(cluster, name, port, token=None):
    """Starts Traefik, and returns the names of the services that it has found in the catalog at first."""
    settings = {
        "global": {"checkNewVersion": False},
        "log": {"level": "DEBUG", "format": "json"},
        "entryPoints": {"web": {"address": f"127.0.0.1:{port}"}},
    }
    write_yaml(f"{name}.yml", configuration(cluster, "traefik", token), settings)
    start(name, binary_of("traefik"), f"--configFile={WORK}/{name}.yml")

    def logged_configurations():
        rows = [json.loads(line) for line in read_log(name).split("\n")[:-1] if line.startswith("{")]
        return [row["config"] for row in rows if row.get("providerName") == "consulcatalog" and "config" in row]

    first = eventually("Traefik has read the catalog", logged_configurations)[0]
    return list(first["http"].get("services", {}))


@needs(from_conda("traefik"))
def test_traefik_routes_only_to_services_that_its_token_can_read(cluster):
    def page(port, host):
        """Returns the text, or the status if that is not 200."""
        reply = http.request("GET", f"http://127.0.0.1:{port}", headers={"Host": host})
        return reply.text if reply.status == 200 else reply.status

    for name, port in ("web", 8081), ("admin", 8082):
        http.Server("127.0.0.1", port, lambda _, name=name: (200, name))
        service = {"Name": name, "Address": "127.0.0.1", "Port": port, "Check": {"TTL": "1h", "Status": "passing"}}
        cluster.client.put("agent/service/register", service)
        becomes(["passing"], lambda: cluster.statuses(name))

    assert start_traefik(cluster, "traefik", 80) == ["web"]
    becomes("web", lambda: page(80, "web"))
    assert page(80, "admin") == 404
    # An instance is visible only to a token that can also read its node.
    weak = cluster.token_for("no-nodes", 'service_prefix "" { policy = "read" }')
    assert start_traefik(cluster, "traefik-weak", 81, weak) == []
    becomes(404, lambda: page(81, "web"))

    # With `watch`, Traefik does not poll: it learns of these changes from blocking queries, whose results are filtered.
    cluster.client.put("agent/check/fail/service:web")
    becomes(404, lambda: page(80, "web"))
    cluster.client.put("agent/check/pass/service:web")
    becomes("web", lambda: page(80, "web"))
