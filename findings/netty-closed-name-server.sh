#!/usr/bin/env bash
# Netty's DNS resolver waits 5 s in every look-up for a name server whose port is closed.
#
# The host answers "port unreachable" at once, and a connected UDP socket learns that in less than a
# millisecond. Netty 4.2.21 does not: it waits its whole time for an answer before it asks the second
# server, again in each lookup, so a stopped first name server makes every new name 5 s slow.
#
# Where it matters: programs that resolve by Netty, with two name servers of which the first is
# stopped or restarted.
#
# Needs a JDK of 17 or later, Maven and Python 3. Exits with 1 if the behaviour has changed.
set -euo pipefail

version=4.2.21.Final
directory=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$directory"' EXIT
cd "$directory"

cat >pom.xml <<POM
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.netty</groupId><artifactId>netty-resolver-dns</artifactId><version>$version</version>
    </dependency>
  </dependencies>
</project>
POM
mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=lib >/dev/null

# A name server that answers every question for an address with 192.0.2.7. It prints its port, one
# that is closed, and how soon a connected socket learns that.
cat >server.py <<'PYTHON'
import socket
import struct
import time

socket_open = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
socket_open.bind(("127.0.0.1", 0))
closed = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
closed.bind(("127.0.0.1", 0))
closed_port = closed.getsockname()[1]
closed.close()

asking = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
asking.connect(("127.0.0.1", closed_port))
asking.settimeout(5)
begin = time.monotonic()
asking.send(b"?")
try:
    asking.recv(1)
except ConnectionRefusedError:
    pass
refused = (time.monotonic() - begin) * 1000
print(socket_open.getsockname()[1], closed_port, f"{refused:.1f}", flush=True)

while True:
    question, sender = socket_open.recvfrom(1500)
    end = 12
    while question[end]:
        end += 1 + question[end]
    end += 5
    is_address = question[end - 4 : end - 2] == b"\x00\x01"
    head = question[:2] + b"\x85\x80" + struct.pack(">4H", 1, is_address, 0, 0)
    record = b"\xc0\x0c" + struct.pack(">HHIH", 1, 1, 0, 4) + bytes([192, 0, 2, 7])
    socket_open.sendto(head + question[12:end] + record * is_address, sender)
PYTHON
mkfifo ports
python3 server.py >ports &
server=$!
read -r open closed refused <ports

cat >LookUp.java <<'JAVA'
import io.netty.channel.MultiThreadIoEventLoopGroup;
import io.netty.channel.nio.NioIoHandler;
import io.netty.channel.socket.nio.NioDatagramChannel;
import io.netty.resolver.dns.DnsNameResolverBuilder;
import io.netty.resolver.dns.SequentialDnsServerAddressStreamProvider;
import java.net.InetSocketAddress;

class LookUp {
    public static void main(String[] ports) throws Exception {
        var servers = new SequentialDnsServerAddressStreamProvider(
            new InetSocketAddress("127.0.0.1", Integer.parseInt(ports[0])),
            new InetSocketAddress("127.0.0.1", Integer.parseInt(ports[1])));
        var group = new MultiThreadIoEventLoopGroup(1, NioIoHandler.newFactory());
        var resolver = new DnsNameResolverBuilder(group.next())
            .datagramChannelType(NioDatagramChannel.class).nameServerProvider(servers).build();
        for (var name : new String[] {"one.example.org", "two.example.org", "three.example.org"}) {
            var begin = System.nanoTime();
            var address = resolver.resolve(name).get().getHostAddress();
            System.out.printf("%d %s %s%n", (System.nanoTime() - begin) / 1_000_000, name, address);
        }
        System.exit(0);
    }
}
JAVA
java -cp 'lib/*' LookUp.java "$closed" "$open" 2>/dev/null >times

echo "Netty $version, $(java -version 2>&1 | sed -n 1p)"
echo "a connected socket learns that the port is closed after $refused ms"
sed 's/^/look-up with that server first, ms: /' times
awk '$1 < 4900 || $3 != "192.0.2.7" { changed = 1 } END { exit changed || NR != 3 }' times ||
    { echo "CHANGED: Netty no longer waits for the closed port"; exit 1; }
