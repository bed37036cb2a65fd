#!/usr/bin/env bash
# dnsmasq 2.90 removes all records from a forwarded answer that has the TC flag, however small the answer is.
#
# An upstream server answers an A query over UDP with one address, in 42 bytes. Seen: without TC, dnsmasq passes the
# address on. With TC, the client gets the flag and no record, and dnsmasq does not retry over TCP itself.
#
# Where it matters: response rate limiting sets TC on answers above the limit. A server can leave one address in them
# for clients that never use TCP, such as musl before 1.2.4, but behind dnsmasq those clients get nothing.
#
# Needs Debian 12's archive, python3, dig, iproute2, the libraries of dnsmasq, and root.
# Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
apt-get download -q dnsmasq-base=2.90-4~deb12u2 >download.log 2>&1 || { cat download.log; exit 1; }
dpkg -x dnsmasq-base*.deb root

cat >upstream.py <<'PYTHON'
import os, socket

server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 5300))
if os.fork():
    raise SystemExit
while True:
    query, client = server.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    flags = b"\x87\x80" if b"\x03cut" in question else b"\x85\x80"
    address = bytes.fromhex("c00c 0001 0001 00000000 0004 c0000201")
    server.sendto(query[:2] + flags + bytes.fromhex("0001 0001 0000 0000") + question + address, client)
PYTHON

# Each line has the port, the name, the TC flag if it is set, and the number of answer records.
seen=$(unshare --net --pid --fork bash -ec '
    ip link set lo up
    python3 upstream.py
    root/usr/sbin/dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --server=127.0.0.1#5300
    for port in 5300 53; do for name in all cut; do
        echo $port $name $(dig @127.0.0.1 -p $port $name.test +ignore +noedns | grep -oE "\btc\b|ANSWER: [0-9]+")
    done; done')
echo "$seen"
[[ $seen == $'5300 all ANSWER: 1\n5300 cut tc ANSWER: 1\n53 all ANSWER: 1\n53 cut tc ANSWER: 0' ]] || { echo "CHANGED"; exit 1; }
