"""Installs a release on a clean Debian with systemd, as docs/install.md and docs/systemd.md say.

RELEASE is the absolute path of the output of packaging/release; default: target/packages. An archive for another
architecture is tried under emulation.
"""

import json
import os
import platform
import re
import socket
from contextlib import contextmanager
from pathlib import Path

import pytest

from support import ROOT, WORK, Agent, Prober, dns, eventually, needs, pages, run
from support.machines import boot
from support.peers import debian

pytestmark = needs("systemd-container", "qemu-user-static", "bind9-dnsutils", "curl", "procps", debian)

RELEASE = Path(os.environ.get("RELEASE", ROOT / "target/packages"))
WEB = "10.0.0.7"


def unpack(archive):
    """Returns the binary of an archive."""
    run("tar", "-xf", archive)
    return WORK / archive.name.removesuffix(".tar.gz") / "herald"


def expect_answer(service, server="127.0.0.1", *flags):
    dig = "dig", f"@{server}", "-p", 8600, "+short", *flags, f"{service}.service.consul"
    eventually(f"{server} answers {service}", lambda: run(*dig) == WEB)


def local_agent():
    """Returns a client of the agent that listens on loopback."""
    return Agent("local", "127.0.0.1")


def register(service):
    local_agent().put("agent/service/register", {"Name": service, "Address": WEB})


def smoke_test(archive):
    """Runs a server from an archive, and reads its SBOM."""
    binary = unpack(archive)
    name = binary.parent.name
    architecture = name.rpartition("-")[2]
    assert "INTERP" not in run("readelf", "-l", binary), "it is not static"
    emulator = [] if architecture == platform.machine() else [f"qemu-{architecture}-static"]
    flags = "-server", "-bootstrap", "-client=0.0.0.0"
    agent = Agent(architecture, "127.0.0.1", *flags, program=binary, wrapper=emulator).start()
    eventually("the agent starts", lambda: run(*emulator, binary, "members"))
    register("web")
    expect_answer("web")
    expect_answer("web", "127.0.0.1", "+tcp")
    assert agent.stop() == 0
    components = json.loads(archive.with_name(f"{name}.cdx.json").read_text())["components"]
    crates = [component["name"] for component in components]
    assert "openraft" in crates
    assert "criterion" not in crates
    missing = re.findall("continuing without.*", agent.read_log())
    print(f"{architecture}: {binary.stat().st_size / 1e6:.1f} MB, {len(crates)} crates", *missing, sep="\n  ")


def test_each_archive_has_a_static_binary_that_answers():
    archives = sorted(RELEASE.glob("*.tar.gz"))
    assert archives
    for archive in archives:
        smoke_test(archive)


@needs("lintian")
def test_lintian_accepts_the_packages():
    packages = list(RELEASE.glob("*.deb"))
    assert packages
    run("lintian", "--allow-root", "--fail-on", "error,warning", *packages)


class Machine:
    """A booted Debian, with the release in /srv/release and the package's next revision in /srv/next."""

    def __init__(self):
        [archive] = RELEASE.glob(f"*-{platform.machine()}.tar.gz")
        self.binary = unpack(archive)
        self.shell = boot(WORK / "machine", RELEASE)
        run(ROOT / "packaging/release", WORK / "machine/srv/next", self.binary, env={**os.environ, "REVISION": "2"})

    def run(self, text, status=0):
        """Runs shell text, which must exit with `status`."""
        result = self.shell.execute(text)
        assert result.status == status, f"{text}\n{result.output}\n{self.shell.execute('journalctl -n 25').output}"
        return result.output.strip()

    def unit(self, field):
        return self.run(f"systemctl show herald --value -p {field}")


@pytest.fixture
def machine():
    return Machine()


@contextmanager
def no_query_is_lost(machine, title):
    """Sends queries from a new port each time, without retries, while the agent is replaced."""
    query = dns.encode_query("web.service.consul", recursive=True)
    before = machine.unit("MainPID")

    def is_answered():
        return socket.inet_aton(WEB) in dns.exchange(("127.0.0.1", 8600), query, seconds=5)

    def is_replaced():
        return machine.unit("MainPID") not in (before, "0") and machine.unit("SubState") == "running"

    def count():
        return sum(len(prober.samples) for prober in probers)

    probers = [Prober(is_answered, 0.005) for _ in range(4)]
    yield
    eventually("another agent runs", is_replaced)
    so_far = count()
    eventually("it is asked too", lambda: count() > so_far + 200)
    samples = [sample for prober in probers for sample in prober.stop()]
    failures = [sample for sample in samples if sample.outcome is not True]
    longest = max(sample.seconds for sample in samples)
    print(f"{title}: {len(failures)} of {len(samples)} queries failed, the longest took {longest:.2f} s")
    assert not failures[:3]
    # systemd refuses a sixth start within ten seconds.
    machine.run("systemctl reset-failed herald")


def drain_a_unit(machine):
    """A unit is drained at its stop, and answered again after its start."""
    machine.run(
        "printf '[Service]\\nExecStart=sleep infinity\\n' >/etc/systemd/system/web.service; systemctl start web"
    )
    [block] = pages.blocks("docs/draining.md", __file__)
    machine.shell.run(block)


def restart_upgrade_and_crash(machine):
    register("kept")
    stored = machine.unit("NFileDescriptorStore")
    with no_query_is_lost(machine, "restart"):
        machine.run("systemctl restart herald")
    with no_query_is_lost(machine, "upgrade"):
        machine.run("apt-get install -y /srv/next/*.deb")
    assert machine.run("dpkg-query -W herald").endswith("-2")
    # After a crash, the next agent answers the query that has waited.
    machine.run("systemctl kill -s KILL herald")
    assert run("dig", "@127.0.0.1", "-p", 8600, "+short", "+tries=1", "kept.service.consul") == WEB
    assert machine.unit("NFileDescriptorStore") == stored != "0"


def change_configuration(machine):
    """A bad file fails the reload, and a restart takes other addresses and workers."""
    machine.run("echo 'no_such_key = 1' >/etc/herald.d/change.hcl; systemctl reload herald", status=1)
    expect_answer("web")
    # The agent must close stored sockets that no longer match its configuration. They would conflict with the
    # wildcard address, and a socket without a worker would lose queries.
    for workers in 4, 1:
        text = f'client_addr = "0.0.0.0"\ndns_config {{ workers = {workers} }}'
        machine.run(f"echo '{text}' >/etc/herald.d/change.hcl; systemctl reset-failed herald; systemctl restart herald")
        expect_answer("web", "127.0.0.2")
        # DNS has a listener and a socket per worker for each family, and HTTP one listener.
        families = 2 if Path("/proc/net/if_inet6").exists() else 1
        assert machine.unit("NFileDescriptorStore") == str(families * (workers + 1) + 1)
    machine.run("rm /etc/herald.d/change.hcl; systemctl reset-failed herald")


def remove_and_install_again(machine):
    machine.run("apt-get remove -y herald")
    assert run("ss", "-Hlntu") == ""
    machine.run("rm /etc/herald.d/dns.hcl; apt-get install -y /srv/next/*.deb; systemctl is-enabled herald")
    expect_answer("kept")


def purge(machine):
    """A purge leaves no file and no socket."""
    machine.run("rm /etc/herald.d/{web,cluster}.hcl; apt-get purge -y herald")
    left = machine.run("find /etc /usr /var -name '*herald*'")
    assert left == ""
    assert run("ss", "-Hlntu", "src", "127.0.0.1") == ""


def test_archive_answers_by_hand_and_as_a_unit(machine):
    by_hand, _ = pages.blocks("docs/install.md", __file__)
    *_, as_unit = pages.blocks("docs/systemd.md", __file__)
    machine.shell.run_timed("first answer from an archive", by_hand)
    machine.run("kill $!; wait; rm /usr/local/bin/herald; hash -r")
    machine.run("cd herald-*-linux-$(uname -m)")
    machine.shell.run_timed("first answer from the unit of an archive", as_unit)


def test_package_of_a_server_keeps_answers_and_data_from_installation_to_purge(machine):
    _, installation = pages.blocks("docs/install.md", __file__)
    add_service, port_53, join_cluster, _ = pages.blocks("docs/systemd.md", __file__)
    machine.shell.run_timed("first answer from the package", installation)
    # The other pages are written for callers without a token, and for one HTTP listener.
    settings = 'acl { default_policy = "allow" } ports { https = -1 }'
    machine.run(f"echo '{settings}' >/etc/herald.d/cluster.hcl; systemctl restart herald")
    assert machine.run("systemd-analyze verify --man=no herald.service") == ""
    print(machine.run("systemd-analyze security --threshold=20 herald").splitlines()[-1])
    machine.shell.run(add_service)
    drain_a_unit(machine)
    restart_upgrade_and_crash(machine)
    change_configuration(machine)
    machine.shell.run(port_53)
    remove_and_install_again(machine)
    run("ip", "address", "add", "10.0.0.1/32", "dev", "lo")
    machine.shell.run_timed("start of one server of three", join_cluster)
    purge(machine)


def restart_under_a_lock(machine, server):
    """A lock held through the client agent survives restarts, even without the package's configuration."""

    def state():
        # Read the key first: it is missing until the lock is held, and by then the session exists.
        lock = server.get("kv/job/.lock")
        sessions = [session["ID"] for session in server.get("session/list")]
        return [lock, sessions, server.get("catalog/service/web")]

    machine.run("""cp /etc/herald.d/herald.hcl /root; echo 'data_dir = "/var/lib/herald"' >/etc/herald.d/herald.hcl""")
    machine.run("systemctl restart herald; systemd-run --unit holder herald lock -child-exit-code job sleep infinity")
    before = eventually("the lock is held", state)
    for number in range(10):
        machine.run("systemctl reset-failed herald")
        machine.run("systemctl restart herald" if number else "apt-get install -y --reinstall /srv/next/*.deb")
        eventually("the holder reads again", lambda: local_agent().metric("herald_http_blocking_queries ") == 1)
        assert state() == before
    machine.run("systemctl is-active holder && systemctl stop holder && mv /root/herald.hcl /etc/herald.d")


def test_package_of_a_prepared_client_agent_keeps_answers_and_locks(machine):
    server = Agent("other", "127.0.0.2", "-server", "-bootstrap", program=machine.binary).start()
    eventually("the server starts", lambda: server.command("members", "-status=alive"))
    machine.run("mkdir /etc/herald.d")
    machine.run("""echo 'bind_addr = "127.0.0.1", retry_join = ["127.0.0.2"]' >/etc/herald.d/cluster.hcl""")
    machine.run(f"""echo 'service {{ name = "web", address = "{WEB}" }}' >/etc/herald.d/web.hcl""")
    machine.run("apt-get install -y /srv/next/*.deb")
    expect_answer("web")
    with no_query_is_lost(machine, "restart of a client agent"):
        machine.run("systemctl restart herald")
    restart_under_a_lock(machine, server)
    purge(machine)
    eventually("the stopped client has left", lambda: server.command("members", "-status=left"))
