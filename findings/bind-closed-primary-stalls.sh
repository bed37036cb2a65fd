#!/usr/bin/env bash
# A BIND secondary stalls for 5 s now and then while its first primary is stopped, although that machine is up.
#
# BIND asks its primaries for the SOA in order, over UDP, whichever of them has sent the NOTIFY. A closed port costs
# nothing as long as ICMP reports it. But Linux sends one such report a second to each address, after a burst of six
# (net.ipv4.icmp_ratelimit; loopback is exempt, so tests on one machine miss it). For each missing report BIND waits 5 s.
#
# Where it matters: a zone that changes more than once a second, during the restart of a primary.
# `server ADDRESS { tcp-only yes; };` cures it, since a TCP reset has no such limit.
#
# Needs root, Debian 12's archive, iproute2 and Python 3. Exits with 1 if the behaviour has changed.
set -euo pipefail

version=1:9.18.49-1~deb12u3
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

pinned=("bind9=$version" "bind9-libs=$version" "bind9-dnsutils=$version")
missing=$(apt-get install -s --no-install-recommends "${pinned[@]}" | awk '$1 == "Inst" && $2 !~ /^bind9/ { print $2 }')
# shellcheck disable=SC2086
apt-get download -q "${pinned[@]}" $missing >download.log 2>&1 || { cat download.log; exit 1; }
for package in *.deb; do dpkg -x "$package" root; done
export LD_LIBRARY_PATH=$directory/root/usr/lib/x86_64-linux-gnu PATH=$directory/root/usr/sbin:$directory/root/usr/bin:$PATH
named -v

unshare --net --pid --fork --kill-child --mount-proc python3 - <<'PYTHON'
import subprocess
import sys
import time
from pathlib import Path


def shell(script, **options):
    return subprocess.run(script, shell=True, check=True, capture_output=True, text=True, **options).stdout.strip()


def named(name, address, rest, zones=()):
    Path(name).mkdir()
    options = f"""directory "{name}"; listen-on {{ {address}; }}; listen-on-v6 {{ none; }}; pid-file none;
        session-keyfile none; recursion no; dnssec-validation no; serial-query-rate 1000; notify-source {address};"""
    Path(f"{name}.conf").write_text(f"options {{ {options} }}; controls {{ }}; {rest}")
    for zone in zones:
        Path(name, zone).write_text("$TTL 0\n@ SOA ns host 1 3600 600 86400 0\n@ NS ns\nns A 127.0.0.1\n")
    subprocess.Popen(["named", "-f", "-c", f"{name}.conf"])


def wait_for(address, name):
    began = time.monotonic()
    while not shell(f"dig +short +tries=1 +time=1 @{address} {name} A | grep -v '^;' || true"):
        assert time.monotonic() < began + 60, f"{address} lacks {name}"
    return time.monotonic() - began


# 10.0.0.2 is a machine on which no name server runs.
idle = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec sleep 600"], stdout=subprocess.PIPE)
idle.stdout.readline()
shell(f"""set -e; ip link set lo up; ip address add 127.0.0.2 dev lo; ip address add 127.0.0.3 dev lo
    ip link add near up type veth peer name far netns {idle.pid}; ip address add 10.0.0.1/24 dev near
    nsenter -t {idle.pid} -n sh -c 'ip link set far up && ip address add 10.0.0.2/24 dev far'""")
secondaries = {"udp": "127.0.0.2", "tcp": "127.0.0.3"}
zones = (f"""zone "{name}" {{ type primary; file "{name}"; allow-update {{ any; }}; notify-delay 0; notify explicit;
    also-notify {{ {address}; }}; }};""" for name, address in secondaries.items())
named("primary", "127.0.0.1", "".join(zones), secondaries)
longest = {}
for name, address in secondaries.items():
    cure = "server 10.0.0.2 { tcp-only yes; };" * (name == "tcp")
    named(name, address, f'{cure} zone "{name}" {{ type secondary; primaries {{ 10.0.0.2; 127.0.0.1; }}; }};')
    wait_for(address, f"ns.{name}")
    delays = []
    for change in range(16):
        shell("nsupdate", input=f"server 127.0.0.1\nzone {name}\nadd h{change}.{name} 0 A 192.0.2.1\nsend\n")
        delays.append(wait_for(address, f"h{change}.{name}"))
    print(f"seconds until each change is answered, SOA over {name.upper()}:", *(f"{delay:.1f}" for delay in delays))
    longest[name] = max(delays)
sys.exit(not (longest["udp"] > 4 and longest["tcp"] < 2))
PYTHON
