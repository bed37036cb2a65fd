"""An agent of herald or Consul, and the clients for its HTTP API, its DNS port and its command line."""

import json
import os
import signal
import ssl
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from support import dns, http, processes
from support.settings import HERALD


@dataclass
class ClientTls:
    """The files with which a client connects to an HTTPS port that verifies its clients."""

    ca: str
    certificate: str
    key: str

    @cached_property
    def context(self):
        context = ssl.create_default_context(cafile=self.ca)
        context.load_cert_chain(self.certificate, self.key)
        return context


class Agent:
    """An address with an agent's configuration, data and log. They survive restarts, also with another program.

    The agent runs only after `start`. Without that, this is a client of an agent that something else has started.

    `flags` go on the command line, and `settings` into the configuration file. `wrapper` is a command that runs the
    agent, such as nsenter. `label` names the directory and the log, if several agents have the same `name`.
    `token` and `tls` are for the requests and commands of the test, not for the agent itself.
    """

    def __init__(
        self, name, address, *flags, program=HERALD, settings=None, wrapper=(), label=None, token="", tls=None
    ):
        self.name = name
        self.address = address
        self.flags = flags
        self.program = program
        self.settings = settings or {}
        self.wrapper = wrapper
        self.token = token
        self.tls = tls
        self.home = Path(label or name).resolve()
        self.data = self.home / "data"
        self.process = None

    def __repr__(self):
        return f"<{self.name} at {self.address}>"

    def write_configuration(self):
        """Writes the settings into `home`/consul.d. A running agent reads them at its next reload."""
        settings = {
            "node_name": self.name,
            "bind_addr": self.address,
            "client_addr": self.address,
            "disable_update_check": True,
        }
        if "-dev" not in self.flags:
            settings["data_dir"] = str(self.data)
        directory = self.home / "consul.d"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "agent.json").write_text(json.dumps(settings | self.settings))

    def start(self, *flags, program=None, **options):
        """Starts the agent, without waiting for it. `flags` apply to this run, and `program` also to later ones."""
        self.program = program or self.program
        self.write_configuration()
        command = *self.wrapper, self.program, "agent", f"-config-dir={self.home}/consul.d", *self.flags, *flags
        self.process = processes.start(self.home, *command, **options)
        return self

    def stop(self, how=signal.SIGTERM):
        """Sends a signal, and returns the exit status."""
        self.process.send_signal(how)
        return self.process.wait(60)

    def kill(self):
        self.stop(signal.SIGKILL)

    def is_running(self):
        return self.process.poll() is None

    @contextmanager
    def frozen(self):
        """Stops the process during the `with` block."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def read_log(self):
        return processes.read_log(self.home)

    def cpu_seconds(self):
        return processes.cpu_seconds(self.process.pid)

    @property
    def url(self):
        return f"https://{self.address}:8501" if self.tls else f"http://{self.address}:8500"

    def request(self, method, path, body=None, token=None, **options):
        """Sends a request for a path below /v1. `token` replaces the agent's, and "" is no token."""
        token = self.token if token is None else token
        headers = {"X-Consul-Token": token} if token else {}
        context = self.tls.context if self.tls else None
        return http.request(method, f"{self.url}/v1/{path}", body, headers, context, **options)

    def call(self, method, path, body=None, **options):
        """Returns the body of the response. Fails unless its status is 200."""
        reply = self.request(method, path, body, **options)
        if reply.status != 200:
            raise AssertionError(f"{method} {path} at {self.name}: {reply.status} {reply.text}")
        return reply.body

    def get(self, path, **options):
        return self.call("GET", path, **options)

    def put(self, path, body=None, **options):
        return self.call("PUT", path, body, **options)

    def index(self, path):
        """Returns the index for a blocking query on `path`."""
        return self.request("GET", path).headers["X-Consul-Index"]

    def voters(self, stale=False):
        """Returns the names of the voting servers."""
        servers = self.get("operator/raft/configuration" + ("?stale" if stale else ""))["Servers"]
        return sorted(server["Node"] for server in servers if server["Voter"])

    def metric(self, name):
        """Sums the series of the metrics whose names begin with `name`."""
        lines = self.get("agent/metrics?format=prometheus").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

    @property
    def dns_port(self):
        return self.settings.get("ports", {}).get("dns", 8600)

    def lookup(self, name, kind="A", **options):
        return dns.lookup((self.address, self.dns_port), name, kind, **options)

    def environment(self):
        """Returns the environment in which a command talks to this agent."""
        variables = {"CONSUL_HTTP_ADDR": f"{self.address}:8500", "CONSUL_HTTP_TOKEN": self.token}
        if self.tls:
            variables["CONSUL_HTTP_ADDR"] = self.url
            variables["CONSUL_CACERT"] = self.tls.ca
            variables["CONSUL_CLIENT_CERT"] = self.tls.certificate
            variables["CONSUL_CLIENT_KEY"] = self.tls.key
        return {**os.environ, **variables}

    def command(self, *arguments, program=None, **options):
        """Runs a command against the agent, by default with the agent's own binary. Returns its standard output."""
        return processes.run(program or self.program, *arguments, env=self.environment(), **options)

    def attempt(self, *arguments, program=None):
        """Like `command`, but returns the `CompletedProcess` whatever its exit status."""
        return processes.attempt(program or self.program, *arguments, env=self.environment(), timeout=90)

    def refusal(self, *arguments, program=None, code=1):
        """Runs a command that must exit with `code`, and returns all its output."""
        done = self.attempt(*arguments, program=program)
        assert done.returncode == code, done
        return done.stdout + done.stderr


def stop_all(*agents):
    """Stops agents at the same time, so that none of them sees the others fail."""
    for agent in agents:
        agent.process.terminate()
    for agent in agents:
        agent.process.wait(30)
