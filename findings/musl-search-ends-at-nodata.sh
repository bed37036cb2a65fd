#!/usr/bin/env bash
# musl 1.2.3 ends the search list at a name that exists without addresses. glibc 2.36 goes on to the next domain.
#
# With `search first.test second.test`, dnsmasq has only a TXT record for web.first.test, and an address for
# web.second.test. Seen: glibc resolves `web` to 192.0.2.1, and musl fails. Without the TXT record, both resolve it.
#
# Where it matters: a name server that answers NOERROR for names that mean nothing hides all later search domains
# from programs on Alpine, while those on Debian find them.
#
# Needs Debian 12's archive on x86-64, gcc, iproute2, the libraries of dnsmasq, and root.
# Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
apt-get download -q musl-dev=1.2.3-1 dnsmasq-base=2.90-4~deb12u2 >download.log 2>&1 || { cat download.log; exit 1; }
for package in *.deb; do dpkg -x "$package" root; done

cat >resolve.c <<'C'
#include <netdb.h>
#include <stdio.h>

int main(void) {
    struct addrinfo *found;
    return puts(getaddrinfo("web", 0, 0, &found) ? "fails" : "resolves") < 0;
}
C
musl=root/usr/lib/x86_64-linux-musl
gcc -o glibc resolve.c
gcc -o musl -static -nostdinc -nostdlib -isystem root/usr/include/x86_64-linux-musl $musl/crt1.o resolve.c $musl/libc.a
printf 'nameserver 127.0.0.1\nsearch first.test second.test\n' >resolv.conf

# Prints what both programs make of `web`. The arguments go to dnsmasq, which returns once it listens.
both() {
    unshare --net --mount --pid --fork sh -ec '
        ip link set lo up
        mount --bind resolv.conf /etc/resolv.conf
        root/usr/sbin/dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --local=/#/ \
            --host-record=web.second.test,192.0.2.1 "$@"
        echo "glibc $(./glibc), musl $(./musl)"' sh "$@"
}
missing=$(both) empty=$(both --txt-record=web.first.test,text)
echo "after NXDOMAIN: $missing"
echo "after NOERROR without records: $empty"
[[ $missing == "glibc resolves, musl resolves" && $empty == "glibc resolves, musl fails" ]] || { echo "CHANGED"; exit 1; }
