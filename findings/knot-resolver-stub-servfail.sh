#!/usr/bin/env bash
# Knot Resolver's `policy.STUB` passes on one server's SERVFAIL and does not ask its other server.
#
# Two name servers stand behind the resolver: one answers, one says SERVFAIL. With `policy.FORWARD` every
# client gets the address, since the resolver turns to the good server. With `policy.STUB` and the same two
# servers, some clients get SERVFAIL.
#
# Where it matters: STUB is the usual choice for a private, unsigned domain, and a second address looks
# like a spare. Use FORWARD with `trust_anchors.set_insecure`.
#
# Needs Debian 12's archive, Python 3 and dig. Exits with 1 if the behaviour has changed.
set -euo pipefail

version=5.6.0-1+deb12u1
directory=$(mktemp -d)
chmod 755 "$directory"
programs=()
trap '[ ${#programs[@]} -eq 0 ] || kill "${programs[@]}"; wait; rm -rf "$directory"' EXIT
cd "$directory"

missing=$(apt-get install -s --no-install-recommends "knot-resolver=$version" |
    awk '$1 == "Inst" && $2 != "knot-resolver" { print $2 }')
# shellcheck disable=SC2086
apt-get download -q "knot-resolver=$version" $missing >download.log 2>&1 || { cat download.log; exit 1; }
for package in *.deb; do dpkg -x "$package" root; done

# Prints the ports of the failing server and of the good one, and one that is free.
cat >servers.py <<'PYTHON'
import socket
import struct
from threading import Thread


def reply(query, good):
    question = query[12 : query.index(0, 12) + 5]
    if not good:
        return query[:2] + struct.pack(">5H", 0x8182, 1, 0, 0, 0) + question
    address = b"\xc0\x0c" + struct.pack(">HHIH4B", 1, 1, 0, 4, 192, 0, 2, 7)
    return query[:2] + struct.pack(">5H", 0x8580, 1, 1, 0, 0) + question + address


def serve_udp(server, good):
    while True:
        query, client = server.recvfrom(1500)
        server.sendto(reply(query, good), client)


def serve_tcp(server, good):
    while True:
        with server.accept()[0] as client:
            while length := client.recv(2, socket.MSG_WAITALL):
                answer = reply(client.recv(int.from_bytes(length, "big"), socket.MSG_WAITALL), good)
                client.sendall(struct.pack(">H", len(answer)) + answer)


ports = []
for good in False, True:
    tcp, udp = socket.create_server(("127.0.0.1", 0)), socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(tcp.getsockname())
    ports.append(tcp.getsockname()[1])
    Thread(target=serve_udp, args=(udp, good)).start()
    Thread(target=serve_tcp, args=(tcp, good)).start()
with socket.create_server(("127.0.0.1", 0)) as free:
    ports.append(free.getsockname()[1])
print(*ports, flush=True)
PYTHON
mkfifo ports
python3 servers.py >ports &
programs+=($!)
read -r failing good port <ports

cat >kresd.conf <<CONF
net.listen('127.0.0.1', $port)
-- These modules would ask the root servers.
for _, name in ipairs({'priming', 'detect_time_skew', 'ta_update'}) do modules.unload(name) end
trust_anchors.set_insecure({'stub.example.', 'forward.example.'})
local servers = {'127.0.0.1@$failing', '127.0.0.1@$good'}
policy.add(policy.suffix(policy.STUB(servers), {todname('stub.example.')}))
policy.add(policy.suffix(policy.FORWARD(servers), {todname('forward.example.')}))
CONF
usr=$directory/root/usr
export LD_LIBRARY_PATH=$usr/lib:$usr/lib/x86_64-linux-gnu
export LUA_PATH="$usr/lib/x86_64-linux-gnu/knot-resolver/?.lua;$usr/lib/knot-resolver/?.lua;$usr/share/lua/5.1/?.lua;;"
export LUA_CPATH="$usr/lib/x86_64-linux-gnu/knot-resolver/?.so;$usr/lib/x86_64-linux-gnu/lua/5.1/?.so;;"
"$usr/sbin/kresd" -n -c kresd.conf . >kresd.log 2>&1 &
programs+=($!)

ask() { env -u LD_LIBRARY_PATH dig +tries=1 +time=5 -p "$port" @127.0.0.1 "$@"; }
for _ in $(seq 100); do
    ask localhost >/dev/null && break
    sleep 0.1
done

"$usr/sbin/kresd" -V
declare -A failed
for policy in stub forward; do
    # shellcheck disable=SC2046
    ask $(seq -f "host%g.$policy.example" 200) >answers || { cat kresd.log; exit 1; }
    failed[$policy]=$(grep -c 'status: SERVFAIL' answers || true)
    echo "$policy: ${failed[$policy]} of 200 questions get SERVFAIL"
done
((failed[stub] > 0 && failed[forward] == 0)) || { echo "CHANGED: the two policies no longer differ so"; exit 1; }
