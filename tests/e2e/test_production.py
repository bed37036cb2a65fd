"""Runs docs/production.md as typed, on five Debian systems with systemd and the package."""

import itertools
import os
import re
import signal
import threading
import time
import uuid
from pathlib import Path

import pytest

from support import HERALD, ROOT, WORK, Prober, dns, eventually, needs, pages, run
from support.machines import boot_in_place
from support.peers import debian
from support.processes import ip
from support.sandbox import CLONE_NEWNET, LIBC

ADDRESSES = {"s1": "10.0.0.1", "s2": "10.0.0.2", "s3": "10.0.0.3", "c1": "10.0.0.11", "c2": "10.0.0.12"}
# A reader repeats these until the cluster has caught up. Any other command must succeed the first time.
OBSERVATIONS = "dig ", "promtool ", "herald doctor"


def image():
    return debian("openssh-server", "dnsmasq", "prometheus", "age")


pytestmark = needs("systemd-container", "procps", image)


def mount_overlay(name, *lower):
    root = WORK / name
    for directory in "upper", "work", "root":
        (root / directory).mkdir(parents=True)
    options = f"lowerdir={':'.join(map(str, lower))},upperdir={root}/upper,workdir={root}/work"
    run("mount", "-t", "overlay", "-o", options, "overlay", root / "root")
    return root / "root"


def prepare_image():
    """Returns a system that has the package's file, knows the hosts, and lets root log in on each."""
    root = mount_overlay("image", image())
    run(ROOT / "packaging/release", root / "srv/release", HERALD)
    hosts = {"localhost": "127.0.0.1"} | ADDRESSES
    (root / "etc/hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    script = """ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
        cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
        echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" > /root/.ssh/known_hosts
        systemctl disable prometheus"""
    run("chroot", root, "sh", "-ec", script)
    return root


class Hosts:
    def __init__(self, cgroup):
        self.cgroup = cgroup
        self.image = prepare_image()
        self.numbers = itertools.count()
        self.shells = {}
        self.systemds = {}
        ip("link add lan type bridge\nlink set lan up")
        for name, address in ADDRESSES.items():
            ip(f"""netns add {name}
                link add {name} type veth peer name eth0 netns {name}
                link set {name} master lan up""")
            ip(f"address add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up", *self.on(name))

    @staticmethod
    def on(name):
        return "nsenter", f"--net=/run/netns/{name}"

    def install(self, *names):
        """Cuts the power of these hosts if they run, and gives them new systems with the package."""
        for name in self.systemds.keys() & names:
            os.kill(self.systemds[name], signal.SIGKILL)
        for name in names:
            label = f"{name}-{next(self.numbers)}"
            root = mount_overlay(label, self.image)
            (root / "etc/hostname").write_text(name)
            # Two instances of systemd cannot share a cgroup.
            (self.cgroup / label).mkdir()
            in_cgroup = "sh", "-c", f'echo 0 > {self.cgroup}/{label}/cgroup.procs && exec "$@" --machine={label}', "sh"
            self.shells[name], self.systemds[name] = boot_in_place(root, [*in_cgroup, *self.on(name)])
            self.run(name, "export HOME=/root; cd; dpkg --install /srv/release/*.deb && ! systemctl is-active herald")

    def run(self, name, command):
        status, output = self.shells[name].execute(command)
        assert status == 0, f"{name}$ {command}\n{output}"
        return output

    def follow(self, block):
        """Runs each command on the host that its prompt names. Returns their number."""
        _, *parts = re.split(r"^(\w+)(?=\$ )", block.text, flags=re.M)
        for name, text in zip(parts[::2], parts[1::2], strict=True):
            step = pages.Block(block.place, block.marker, text)
            [(command, shown)] = step.commands()
            began = time.monotonic()
            if command.startswith(OBSERVATIONS):
                self.shells[name].run(step)
            else:
                output = self.run(name, command)
                assert not shown or pages.matches(shown, output), f"{block.place}: {command}\n{output}"
            print(f"{time.monotonic() - began:5.1f} s  {name}$ {command.splitlines()[0][:80]}")
        return len(parts) // 2

    def save_journals(self):
        for name, shell in self.shells.items():
            Path(f"{name}.log").write_text(shell.execute("journalctl -u herald -o cat").output)


@pytest.fixture
def hosts():
    # The host may also have the hierarchies of version 1, which the systems would share.
    run("mount", "-t", "tmpfs", "tmpfs", "/sys/fs/cgroup")
    run("mount", "-t", "cgroup2", "cgroup2", "/sys/fs/cgroup")
    own = Path("/proc/self/cgroup").read_text().rpartition("::/")[2].strip()
    cgroup = Path("/sys/fs/cgroup", own, f"herald-test-{uuid.uuid4().hex}")
    cgroup.mkdir()
    try:
        yield Hosts(cgroup)
    finally:
        (cgroup / "cgroup.kill").write_text("1")
        eventually("the cgroups are empty", lambda: run("find", cgroup, "-type", "d", "-delete") == "")


def look_up_on_c1():
    assert threading.current_thread() is not threading.main_thread()
    with open("/run/netns/c1") as namespace:
        assert LIBC.setns(namespace.fileno(), CLONE_NEWNET) == 0
    answer = dns.lookup(("127.0.0.1", 8600), "web.service.consul", seconds=5)
    return answer.values or answer.status


def walk(hosts):
    set_up, register, doctor, scrape, replace, lock_out, new_ca, back_up, restore = pages.blocks(
        "docs/production.md", __file__
    )
    assert hosts.follow(set_up) <= 10
    hosts.follow(register)
    client = Prober(look_up_on_c1, 0.05)
    agent_of_c1 = hosts.run("c1", "systemctl show herald -p MainPID")
    assert "already set up" in hosts.run("c1", "rm client.secret; herald init -join s1 -secret @client.secret")
    hosts.follow(doctor)
    hosts.follow(scrape)

    hosts.install("s1")
    hosts.follow(replace)
    hosts.follow(lock_out)
    hosts.follow(new_ca)
    # OpenSSL follows the chain to the old CA, which is all that `c2` has.
    hosts.run("c2", "curl -fsS --cacert /var/lib/herald/secure/ca.pem https://s1:8501/v1/status/leader")
    hosts.follow(back_up)
    hosts.install("s1", "s2", "s3")
    hosts.follow(restore)

    assert hosts.run("c1", "systemctl show herald -p MainPID") == agent_of_c1
    assert "c2" not in hosts.run("c1", "herald catalog nodes | cut -d ' ' -f 1")
    samples = client.stop()
    print(f"{len(samples)} lookups, of which the slowest took {max(sample.seconds for sample in samples):.2f} s")
    answers = [answer for answer, _ in itertools.groupby(sample.outcome for sample in samples)]
    assert answers == [[ADDRESSES["c1"], ADDRESSES["c2"]], [ADDRESSES["c1"]]]


def test_walk_does_what_the_page_says(hosts):
    hosts.install(*ADDRESSES)
    try:
        walk(hosts)
    finally:
        hosts.save_journals()


def test_single_server_is_rebuilt_from_snapshots_that_age_can_read(hosts):
    hosts.install("s1")
    hosts.run("s1", "age-keygen -o key && herald init -server -encrypt-to $(age-keygen -y key)")
    hosts.run("s1", "export HERALD_HTTP_TOKEN=$(cat /var/lib/herald/secure/management.token); herald kv put a saved")
    eventually("a scheduled snapshot", lambda: hosts.run("s1", "cp -v /var/lib/herald/snapshots/*.snap scheduled"))
    hosts.run("s1", "age --decrypt -i key scheduled > plain && herald snapshot verify plain")
    hosts.run("s1", "herald snapshot save -encrypt-to $(age-keygen -y key) saved && herald kv put a lost")
    assert "pass -identity" in hosts.run("s1", "! herald snapshot restore saved")
    hosts.run("s1", "herald snapshot restore -identity key saved && test $(herald kv get a) = saved")

    hosts.run("s1", "systemctl stop herald && rm -r /var/lib/herald/*")
    assert "The agent is ready" in hosts.run("s1", "herald init -server -restore saved -identity key")
    assert hosts.run("s1", "herald kv get a") == "saved\n"
