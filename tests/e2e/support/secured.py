"""A cluster that requires TLS and denies by default. Programs connect to its client agent with a client certificate."""

import os

from support.agent import Agent, ClientTls
from support.processes import run
from support.settings import HERALD, WORK
from support.waiting import becomes, eventually

SERVERS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
CLIENT = "127.0.0.2"
CA = f"{WORK}/consul-agent-ca.pem"
DNS_POLICY = """
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
"""


def certificate_files(role):
    """Returns the settings for the certificate and the key that `tls cert create` has written for `role`."""
    stem = f"{WORK}/dc1-{role}-consul-0"
    return {"ca_file": CA, "cert_file": f"{stem}.pem", "key_file": f"{stem}-key.pem"}


def names(rows, field="Name"):
    return sorted(row[field] for row in rows)


class SecuredCluster:
    """Servers and a client agent. Until `set_up` has run, it has no tokens. `acl` has further settings."""

    def __init__(self, server_program=HERALD, client_program=HERALD, servers=1, **acl):
        run(HERALD, "tls", "ca", "create")
        addresses = [f"-additional-ipaddress={address}" for address in (*SERVERS, CLIENT)]
        for role in "-server", "-client", "-cli":
            run(HERALD, "tls", "cert", "create", role, *addresses)
        self.tls = ClientTls(*certificate_files("cli").values())
        # Patroni reads the key as the user `postgres`.
        os.chmod(self.tls.key, 0o644)

        self.acl = {"enabled": True, "default_policy": "deny", **acl}
        self.addresses = SERVERS[:servers]
        self.secrets = []
        self.has_dns_token = False
        role = {"server": True, "bootstrap_expect": servers, **certificate_files("server")}
        self.servers = [
            self.start_agent(f"s{number}", address, server_program, role)
            for number, address in enumerate(self.addresses, 1)
        ]
        self.client = self.start_agent("c1", CLIENT, client_program, certificate_files("client"))
        self.agents = [*self.servers, self.client]
        eventually("the client agent reaches a leader", lambda: self.client.get("status/leader"))

    def start_agent(self, name, address, program, role):
        settings = {
            **role,
            "log_level": "debug",
            "retry_join": [other for other in self.addresses if other != address],
            "retry_interval": "1s",
            "node_meta": {"rack": name},
            "performance": {"raft_multiplier": 1, "leave_drain_time": "1ms"},
            "ports": {"http": -1, "https": 8501},
            "acl": self.acl,
            # Consul 1.8.7 has no `tls` block.
            "verify_incoming": True,
            "verify_outgoing": True,
            "verify_server_hostname": True,
        }
        return Agent(name, address, program=program, settings=settings, tls=self.tls).start()

    def set_up(self, management=None):
        """Bootstraps the ACL system unless its `management` token is given, and gives each agent its token.

        From then on, the test's requests and commands use the management token.
        """
        client = self.client
        # Consul refuses to bootstrap for a moment after the election.
        management = management or eventually("bootstrap", lambda: client.put("acl/bootstrap"))["SecretID"]
        self.secrets.append(management)
        for agent in self.agents:
            agent.token = management
        # Just after it joins, a Consul 1.8.7 client agent resolves tokens with the legacy ACL API, which herald lacks.
        eventually("the client agent accepts tokens", lambda: client.get("agent/self"))
        # Each Consul server leaves the legacy ACL mode by itself, and then says so in its tag.
        becomes({"1"}, self.acl_modes)
        for agent in self.agents:
            token = self.create_token(NodeIdentities=[{"NodeName": agent.name, "Datacenter": "dc1"}])
            agent.put("agent/token/agent", {"Token": token})
        becomes(["passing"], lambda: [check["Status"] for check in client.get("health/node/c1")])
        # Only the agent itself sends its node's metadata, so that shows that its token works.
        becomes(["c1"], lambda: names(client.get("catalog/nodes?node-meta=rack:c1"), "Node"))
        return self

    def acl_modes(self):
        tags = [member["Tags"] for member in self.client.get("agent/members")]
        return {own["acls"] for own in tags if own["role"] == "consul"}

    def refuses(self, reason, method, path, body=None, *, token):
        reply = self.client.request(method, path, body, token)
        assert reply.status == 403, (path, reply.text)
        assert reason in reply.text, path
        return True

    def create_token(self, **fields):
        """Returns the token's secret."""
        self.secrets.append(self.client.put("acl/token", fields)["SecretID"])
        return self.secrets[-1]

    def token_for(self, name, rules):
        """Creates a policy, and returns the secret of a token that has only that policy."""
        self.client.put("acl/policy", {"Name": name, "Rules": rules})
        return self.create_token(Policies=[{"Name": name}])

    def allow_dns(self):
        """Gives the client agent a token for DNS, which finds nothing until then."""
        if self.has_dns_token:
            return
        self.has_dns_token = True
        eventually("the server is in the catalog", lambda: self.client.get("catalog/service/consul"))
        assert self.resolve("consul") == []
        # Consul 1.8.7 has no DNS token, and uses the token for requests that have none.
        kind = "default" if self.client.program.name == "consul" else "dns"
        self.client.put(f"agent/token/{kind}", {"Token": self.token_for("dns", DNS_POLICY)})
        becomes(self.addresses, lambda: sorted(self.resolve("consul")))

    def resolve(self, service):
        return run("dig", "+short", "-p8600", f"@{CLIENT}", f"{service}.service.consul").split()

    def holder(self, key):
        """Returns the session that holds the lock `key`."""
        return self.client.get(f"kv/{key}")[0]["Session"]

    def statuses(self, service):
        """Returns the statuses that the catalog has for the checks of `service`."""
        return [check["Status"] for check in self.client.get(f"health/checks/{service}")]

    def assert_no_secret_is_logged(self):
        for agent in self.agents:
            log = agent.read_log()
            assert not [secret for secret in self.secrets if secret in log], f"the log of {agent.name} has a secret"
