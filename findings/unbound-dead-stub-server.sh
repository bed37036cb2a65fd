#!/usr/bin/env bash
# With one of two stub servers down, Unbound sometimes gets the answer from the other and then drops it.
#
# The first server's port is closed, and the second answers at once. Unbound waits for a timeout at the closed
# port, and may draw that server again. When the answer comes at last, the question is older than
# `discard-timeout` (1.9 s), so the client gets no reply at all, not even SERVFAIL.
#
# Where it matters: a second `stub-addr` looks like a spare that costs a moment. A client must also retry.
#
# Needs Debian 12's archive and Python 3. Exits with 1 if the behaviour has changed.
set -euo pipefail

version=1.17.1-2+deb12u4
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

missing=$(apt-get install -s --no-install-recommends "unbound=$version" | awk '$1 == "Inst" && $2 != "unbound" { print $2 }')
# shellcheck disable=SC2086
apt-get download -q "unbound=$version" $missing >download.log 2>&1 || { cat download.log; exit 1; }
for package in *.deb; do dpkg -x "$package" root; done
export LD_LIBRARY_PATH=$directory/root/usr/lib/x86_64-linux-gnu
root/usr/sbin/unbound -V | sed -n 1p

python3 - <<'PYTHON'
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path
from threading import Thread


def bound():
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("127.0.0.1", 0))
    return udp


def free_port():
    with bound() as udp:
        return udp.getsockname()[1]


def serve(server):
    while True:
        query, client = server.recvfrom(1500)
        question = query[12 : query.index(0, 12) + 5]
        address = b"\xc0\x0c" + struct.pack(">HHIH4B", 1, 1, 0, 4, 192, 0, 2, 7)
        server.sendto(query[:2] + struct.pack(">5H", 0x8400, 1, 1, 0, 0) + question + address, client)


def is_answered(port):
    with bound() as client:
        client.settimeout(8)
        client.sendto(struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + b"\3web\7example\0\0\1\0\1", ("127.0.0.1", port))
        try:
            return bool(client.recv(512))
        except TimeoutError:
            return False


good, log = bound(), Path("unbound.log")
Thread(target=serve, args=[good], daemon=True).start()
# Unbound draws its servers at random, and avoids a dead one after a while: each round restarts it.
for start in range(1, 61):
    port = free_port()
    Path("unbound.conf").write_text(f"""server:
        interface: 127.0.0.1@{port}
        do-tcp: no
        username: ""
        chroot: ""
        directory: "."
        pidfile: ""
        use-syslog: no
        verbosity: 4
        do-not-query-localhost: no
    stub-zone:
        name: example.
        stub-addr: 127.0.0.1@{free_port()}
        stub-addr: 127.0.0.1@{good.getsockname()[1]}
    """)
    unbound = subprocess.Popen(["root/usr/sbin/unbound", "-d", "-c", "unbound.conf"], stderr=log.open("w"))
    while "start of service" not in log.read_text():
        assert unbound.poll() is None, log.read_text()
        time.sleep(0.05)
    answered = all(is_answered(port) for _ in range(10))
    unbound.kill()
    unbound.wait()
    if not answered:
        print(f"start {start}: a question gets no reply within 8 s. Unbound's log ends with:")
        lines = [line for line in log.read_text().splitlines() if "response was" in line or "drop reply" in line]
        print(*(line.partition("] unbound")[2].partition(" ")[2] for line in lines[-2:]), sep="\n")
        sys.exit("discard-timeout" not in lines[-1] and "CHANGED: it has another reason")
sys.exit("CHANGED: every question was answered")
PYTHON
