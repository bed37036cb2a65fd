#!/usr/bin/env bash
# HAProxy gives all SRV weights from 1 to 256 the same share of the requests.
#
# It divides the weight of an SRV record by 256 and rounds up, to fit its own range of 0 to 256. So the weights
# 1, 10 and 100 all become 1, although RFC 2782 asks for shares in proportion to them. HAProxy prints no warning,
# and the manual's section on DNS does not mention weights.
#
# Where it matters: a canary with the weight 1 beside an instance with 100 gets half of the traffic.
# Use multiples of 256.
#
# Needs Debian 12's archive and Python 3. Exits with 1 if the behaviour has changed.
set -euo pipefail

version=2.6.12-1+deb12u4
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

missing=$(apt-get install -s --no-install-recommends "haproxy=$version" | awk '$1 == "Inst" && $2 != "haproxy" { print $2 }')
# shellcheck disable=SC2086
apt-get download -q "haproxy=$version" $missing >download.log 2>&1 || { cat download.log; exit 1; }
for package in *.deb; do dpkg -x "$package" root; done
export LD_LIBRARY_PATH=$directory/root/usr/lib/x86_64-linux-gnu:$directory/root/usr/lib
root/usr/sbin/haproxy -v | sed -n 1p

python3 - <<'PYTHON'
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path
from threading import Thread

EXPECTED = {1: 1, 10: 1, 100: 1, 256: 1, 257: 2, 512: 2, 25600: 100}
# Each record has a port of its own, by which its server is found again.
PORTS = {8000 + number: weight for number, weight in enumerate(EXPECTED)}


def record(name, kind, data):
    return name + struct.pack(">HHIH", kind, 1, 0, len(data)) + data


def serve(server):
    targets = {port: b"\5h%d\7example\0" % port for port in PORTS}
    services = [record(b"\xc0\x0c", 33, struct.pack(">3H", 1, PORTS[port], port) + name) for port, name in targets.items()]
    addresses = [record(name, 1, bytes([127, 0, 0, port - 7999])) for port, name in targets.items()]
    while True:
        query, client = server.recvfrom(1500)
        question = query[12 : query.index(0, 12) + 5]
        header = query[:2] + struct.pack(">5H", 0x8400, 1, len(services), 0, len(addresses))
        server.sendto(header + question + b"".join(services + addresses), client)


def weights():
    """Returns HAProxy's weight for each SRV weight."""
    with socket.socket(socket.AF_UNIX) as control:
        if control.connect_ex("control"):
            return {}
        control.sendall(b"show servers state web\n")
        _, names, *rows = control.makefile().read().strip().splitlines()
    servers = [dict(zip(names.split()[1:], row.split())) for row in rows]
    return {PORTS[int(it["srv_port"])]: int(it["srv_uweight"]) for it in servers if int(it["srv_port"])}


server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 0))
Thread(target=serve, args=[server], daemon=True).start()
Path("haproxy.cfg").write_text(f"""global
    stats socket unix@control
resolvers dns
    nameserver one 127.0.0.1:{server.getsockname()[1]}
    accepted_payload_size 1232
listen web
    bind unix@web
    timeout connect 1s
    timeout client 1s
    timeout server 1s
    server-template web {len(PORTS)} _web._tcp.example resolvers dns init-addr none
""")
haproxy = subprocess.Popen(["root/usr/sbin/haproxy", "-db", "-q", "-f", "haproxy.cfg"])
try:
    deadline = time.monotonic() + 20
    while len(seen := weights()) < len(PORTS) and time.monotonic() < deadline:
        time.sleep(0.1)
finally:
    haproxy.kill()
for weight in sorted(seen):
    print(f"SRV weight {weight:5} becomes {seen[weight]}")
sys.exit(seen != EXPECTED)
PYTHON
