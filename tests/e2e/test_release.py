#!/usr/bin/env python3
"""Installs a release on a clean Debian with systemd, as docs/install.md and docs/systemd.md say.

Usage: release DIRECTORY      the output of packaging/release

An archive for another architecture is tried under emulation.
"""

import json
import os
import platform
import re
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

from machines import boot, debian, scratch, timed
from pages import blocks
from support import ROOT, eventually, install, isolate, run

MARKER = "run by tests/e2e/release"
QUERY = b"\0\0\1\0\0\1\0\0\0\0\0\0\3web\7service\6consul\0\0\1\0\1"
WEB = "10.0.0.7"
METRICS = "curl -fsS '127.0.0.1:8500/v1/agent/metrics?format=prometheus'"


def inside(text, status=0):
    """Runs shell text on the booted machine."""
    seen, output = shell.execute(text)
    assert seen == status, f"`{text}` exited with {seen}:\n{output}\n{shell.execute('journalctl -n 25')[1]}"
    return output.strip()


def unit(field):
    return inside(f"systemctl show herald --value -p {field}")


def answered(service, server="127.0.0.1", *flags):
    asked = "dig", f"@{server}", "-p", 8600, "+short", *flags, f"{service}.service.consul"
    eventually(f"{server} answers {service}", lambda: run(*asked) == WEB)


def register(service):
    body = json.dumps({"Name": service, "Address": WEB})
    run("curl", "-fsS", "--noproxy", "*", "-X", "PUT", "-d", body, "127.0.0.1:8500/v1/agent/service/register")


@contextmanager
def no_query_is_lost(title):
    """Sends queries from a new port each time, without retries, while the agent is replaced."""
    done, waits, failures, before = threading.Event(), [], [], unit("MainPID")

    def ask():
        while not done.wait(0.005):
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                began = time.monotonic()
                try:
                    client.settimeout(5)
                    client.connect(("127.0.0.1", 8600))
                    client.send(QUERY)
                    answer = client.recv(512)
                    assert socket.inet_aton(WEB) in answer, answer
                except (OSError, AssertionError) as error:
                    failures.append(error)
                waits.append(time.monotonic() - began)

    threads = [threading.Thread(target=ask, daemon=True) for _ in range(4)]
    for thread in threads:
        thread.start()
    yield
    eventually("another agent runs", lambda: unit("MainPID") not in (before, "0") and unit("SubState") == "running")
    so_far = len(waits)
    eventually("it is asked too", lambda: len(waits) > so_far + 200)
    done.set()
    for thread in threads:
        thread.join()
    print(f"{title}: {len(failures)} of {len(waits)} queries failed, the longest took {max(waits):.2f} s")
    assert not failures, failures[:3]
    # systemd refuses a sixth start within ten seconds.
    inside("systemctl reset-failed herald")


def smoke_test(archive):
    """Runs a server from an archive, and reads its SBOM."""
    name = archive.name.removesuffix(".tar.gz")
    machine, binary = name.rpartition("-")[2], work / name / "herald"
    run("tar", "-C", work, "-xf", archive)
    assert "INTERP" not in run("readelf", "-l", binary), "it is not static"
    herald = [binary] if machine == platform.machine() else [f"qemu-{machine}-static", binary]
    flags = "-server", "-bootstrap", "-bind=127.0.0.1", "-client=0.0.0.0", "-data-dir", work / name / "data"
    agent = subprocess.Popen([*herald, "agent", *flags], stdout=subprocess.PIPE, text=True)
    eventually("the agent starts", lambda: run(*herald, "members"))
    register("web")
    answered("web")
    answered("web", "127.0.0.1", "+tcp")
    agent.terminate()
    missing = re.findall("continuing without.*", agent.communicate()[0])
    assert agent.returncode == 0
    crates = [it["name"] for it in json.loads(archive.with_name(f"{name}.cdx.json").read_text())["components"]]
    assert "openraft" in crates and "criterion" not in crates
    print(f"{machine}: {binary.stat().st_size / 1e6:.1f} MB, {len(crates)} crates; answers over UDP and TCP", *missing, sep="\n  ")


def drained_unit():
    inside("printf '[Service]\\nExecStart=sleep infinity\\n' >/etc/systemd/system/web.service; systemctl start web")
    [block] = blocks(ROOT / "docs/draining.md", MARKER)
    shell.run(block)
    print("a unit is drained at its stop, and answered again after its start")


def restarts():
    register("kept")
    stored = unit("NFileDescriptorStore")
    with no_query_is_lost("restart"):
        inside("systemctl restart herald")
    with no_query_is_lost("upgrade"):
        inside("apt-get install -y /srv/next/*.deb")
    assert inside("dpkg-query -W herald").endswith("-2")
    inside("systemctl kill -s KILL herald")
    assert run("dig", "@127.0.0.1", "-p", 8600, "+short", "+tries=1", "kept.service.consul") == WEB
    assert unit("NFileDescriptorStore") == stored != "0"
    print("after a crash, the next agent answers the query that waited")


def changed_configurations():
    inside("echo 'no_such_key = 1' >/etc/herald.d/change.hcl; systemctl reload herald", status=1)
    answered("web")
    # The agent must close stored sockets that no longer match its configuration. They would conflict with the
    # wildcard address, and a socket without a worker would lose queries.
    for workers in 4, 1:
        text = f'client_addr = "0.0.0.0"\ndns_config {{ workers = {workers} }}'
        inside(f"echo '{text}' >/etc/herald.d/change.hcl; systemctl reset-failed herald; systemctl restart herald")
        answered("web", "127.0.0.2")
        # DNS has a listener and a socket per worker for each family, and HTTP one listener.
        families = 2 if Path("/proc/net/if_inet6").exists() else 1
        assert unit("NFileDescriptorStore") == str(families * (workers + 1) + 1)
    inside("rm /etc/herald.d/change.hcl; systemctl reset-failed herald")
    print("a bad file fails the reload; a restart takes other addresses and workers")


def removal():
    inside("apt-get remove -y herald")
    assert run("ss", "-Hlntu") == ""
    inside("rm /etc/herald.d/dns.hcl; apt-get install -y /srv/next/*.deb; systemctl is-enabled herald")
    answered("kept")
    print("removed and installed again, it has its data")


def purge():
    inside("rm /etc/herald.d/{web,cluster}.hcl; apt-get purge -y herald")
    left = inside("find /etc /usr /var -name '*herald*'")
    assert left == "" and run("ss", "-Hlntu", "src", "127.0.0.1") == "", left
    print("a purge leaves no file and no socket")


def lock_outlasts_restarts():
    """Checks that a lock held through the client agent survives restarts, even without the package's configuration."""
    inside("""cp /etc/herald.d/herald.hcl /root; echo 'data_dir = "/var/lib/herald"' >/etc/herald.d/herald.hcl""")
    inside("systemctl restart herald; systemd-run --unit holder herald lock -child-exit-code job sleep infinity")
    read = lambda path: json.loads(run("curl", "-fsS", "--noproxy", "*", f"127.0.0.2:8500/v1/{path}"))
    state = lambda: [read("kv/job/.lock"), [it["ID"] for it in read("session/list")], read("catalog/service/web")]
    before = eventually("the lock is held", state)
    for number in range(10):
        inside("systemctl reset-failed herald")
        inside("systemctl restart herald" if number else "apt-get install -y --reinstall /srv/next/*.deb")
        eventually("the holder reads again", lambda: "herald_http_blocking_queries 1" in inside(METRICS))
        assert state() == before
    inside("systemctl is-active holder && systemctl stop holder && mv /root/herald.hcl /etc/herald.d")
    print("a lock, its session and a service outlast an upgrade and nine restarts of a client agent")


def prepared_client(binary):
    flags = "-server", "-bootstrap", "-node=other", "-bind=127.0.0.2", "-client=127.0.0.2", "-data-dir", work / "other"
    server = subprocess.Popen([binary, "agent", *flags], stdout=subprocess.DEVNULL)
    members = lambda status: run(binary, "members", "-http-addr=127.0.0.2:8500", f"-status={status}")
    eventually("the server starts", lambda: members("alive"))
    inside("""mkdir /etc/herald.d; echo 'bind_addr = "127.0.0.1", retry_join = ["127.0.0.2"]' >/etc/herald.d/cluster.hcl""")
    inside(f"""echo 'service {{ name = "web", address = "{WEB}" }}' >/etc/herald.d/web.hcl""")
    inside("apt-get install -y /srv/next/*.deb && test ! -e /etc/herald.d/standalone.hcl")
    answered("web")
    with no_query_is_lost("restart of a client agent"):
        inside("systemctl restart herald")
    lock_outlasts_restarts()
    purge()
    eventually("the stopped client has left", lambda: members("left"))
    server.terminate()
    server.wait()


if len(sys.argv) != 2:
    sys.exit(__doc__)
release = Path(sys.argv[1]).resolve()
install("systemd-container", "qemu-user-static", "lintian", "bind9-dnsutils", "curl", "procps")
debian()
isolate()
work = scratch()

for archive in sorted(release.glob("*.tar.gz")):
    smoke_test(archive)
run("lintian", "--allow-root", "--fail-on", "error,warning", *release.glob("*.deb"))
[native] = work.glob(f"*-{platform.machine()}/herald")
shell = boot(work, release)
run(ROOT / "packaging/release", work / "machine/srv/next", native, env={**os.environ, "REVISION": "2"})
from_archive, from_package = blocks(ROOT / "docs/install.md", MARKER)
add_service, port_53, join_cluster, without_package = blocks(ROOT / "docs/systemd.md", MARKER)

timed("first answer from an archive", shell, from_archive)
inside("kill $!; wait; rm /usr/local/bin/herald; hash -r")
timed("first answer from the package", shell, from_package)
assert inside("systemd-analyze verify --man=no herald.service") == ""
print(inside("systemd-analyze security --threshold=20 herald").splitlines()[-1])
shell.run(add_service)
drained_unit()
restarts()
changed_configurations()
shell.run(port_53)
removal()
run("ip", "address", "add", "10.0.0.1/32", "dev", "lo")
timed("start of one server of three", shell, join_cluster)
purge()
prepared_client(native)
inside("cd herald-*-linux-$(uname -m)")
timed("first answer from the unit of an archive", shell, without_package)
