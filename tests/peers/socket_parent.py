"""Holds sockets and runs a program with them, as systemd does (sd_listen_fds(3)).

`socket_parent.py HOST LOG PROGRAM` prints the ports of DNS and HTTP. Each line of its input is a JSON
list of arguments. For each line, this script runs PROGRAM with those arguments and prints the process ID.
It prints `ended` when that process exits.
"""

import ctypes
import fcntl
import json
import os
import signal
import socket
import sys

HOST, LOG, PROGRAM = sys.argv[1:]
FIRST = 3
PR_SET_PDEATHSIG = 1


def bind(kind, port=0):
    bound = socket.socket(socket.AF_INET, kind)
    bound.bind((HOST, port))
    if kind == socket.SOCK_STREAM:
        bound.listen(64)
    return bound


def execute(arguments):
    # A test that fails must not leave the program behind.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    # Duplicate the descriptors to high numbers first, so that renumbering one cannot overwrite another.
    away = [fcntl.fcntl(one, fcntl.F_DUPFD_CLOEXEC, 100) for one in SOCKETS]
    for number, descriptor in enumerate(away, FIRST):
        os.dup2(descriptor, number)
    log = os.open(LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(log, 1)
    os.environ["LISTEN_PID"] = str(os.getpid())
    os.environ["LISTEN_FDS"] = str(len(SOCKETS))
    os.environ["LISTEN_FDNAMES"] = "dns:dns:http:stray"
    os.execv(PROGRAM, [PROGRAM, *arguments])


DNS = bind(socket.SOCK_STREAM)
DNS_PORT = DNS.getsockname()[1]
HTTP = bind(socket.SOCK_STREAM)
SOCKETS = [bind(socket.SOCK_DGRAM, DNS_PORT), DNS, HTTP, bind(socket.SOCK_DGRAM)]
print(DNS_PORT, HTTP.getsockname()[1], flush=True)
for line in sys.stdin:
    child = os.fork()
    if child == 0:
        execute(json.loads(line))
    print(child, flush=True)
    os.waitpid(child, 0)
    print("ended", flush=True)
