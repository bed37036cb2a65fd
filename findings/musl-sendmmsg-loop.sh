#!/usr/bin/env bash
# On x86-64, musl's `sendmmsg` makes one system call for each message. glibc's makes one for all.
#
# The function exists to save system calls, and its result is the same with both libraries, so only a trace
# shows the difference.
#
# Where it matters: a UDP server that sends in batches loses that gain when it is linked statically with musl.
#
# Needs Debian 12's archive on x86-64, and gcc. Exits with 1 if the behaviour has changed.
set -euo pipefail

version=1.2.3-1
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
apt-get download -q "musl-dev=$version" strace=6.1-0.1 libunwind8 >download.log 2>&1 || { cat download.log; exit 1; }
for package in *.deb; do dpkg -x "$package" root; done

cat >send.c <<'C'
#define _GNU_SOURCE
#include <sys/socket.h>

int main(void) {
    int pair[2];
    struct iovec octet = {"x", 1};
    struct mmsghdr batch[8] = {0};
    for (int i = 0; i < 8; i++) {
        batch[i].msg_hdr.msg_iov = &octet;
        batch[i].msg_hdr.msg_iovlen = 1;
    }
    return socketpair(AF_UNIX, SOCK_DGRAM, 0, pair) || sendmmsg(pair[0], batch, 8, 0) != 8;
}
C
musl=root/usr/lib/x86_64-linux-musl
gcc -o glibc send.c
gcc -o musl -static -nostdinc -nostdlib -isystem root/usr/include/x86_64-linux-musl $musl/crt1.o send.c $musl/libc.a

calls() {
    LD_LIBRARY_PATH=root/usr/lib/x86_64-linux-gnu root/usr/bin/strace -qq -e sendmsg,sendmmsg -o trace "./$1"
    cut -d'(' -f1 trace | uniq -c | xargs
}
echo "$(getconf GNU_LIBC_VERSION): $(calls glibc)"
echo "musl $version: $(calls musl)"
[[ $(calls glibc) == "1 sendmmsg" && $(calls musl) == "8 sendmsg" ]] || { echo "CHANGED"; exit 1; }
