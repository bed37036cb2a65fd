"""Measures the move from Consul 1.8.7 to herald.

ROUNDS says how often each measurement is repeated (default: 3). AGENT is the absolute path of the binary for the
client agents during a swap, such as a later Consul.
"""

import multiprocessing
import os
import shutil
import tempfile
import time
from collections import defaultdict
from contextlib import chdir, suppress
from statistics import median

import pytest

from support import HERALD, WORK, eventually
from support.agent import stop_all
from support.migration import (
    FAST,
    count_addresses,
    count_instances,
    datacenter,
    fill_catalog,
    register_services,
    single_server,
    start_all,
    watch_recovery,
)
from support.processes import killed_afterwards
from support.sandbox import enter_new_network

pytestmark = pytest.mark.measurement

ROUNDS = int(os.environ.get("ROUNDS", "3"))
PAUSES = 0.2, 4, 30
CONSUL_AGAIN = "Consul on its own data"
HERALD_ON_DATA = "herald on Consul's directory"
HERALD_EMPTY = "herald on an empty directory"


def summary(seconds):
    return f"{median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


def swap(consul, successor, pause):
    """Returns the recovery by the row of the table. After herald on Consul's directory, also that of the way back."""
    servers, agents = datacenter()
    start_all(servers, consul)
    start_all(agents, os.environ.get("AGENT", consul))
    services = register_services(agents)

    def replace(program, is_empty=False):
        stop_all(*servers)
        time.sleep(pause)
        for server in servers:
            # Without Consul's list of members, the servers know no agent.
            flags = [f"-data-dir={server.home}/empty", f"-retry-join={agents[0].address}"] if is_empty else []
            server.start(*flags, program=program)
        recovery = watch_recovery(agents, services)
        if program == HERALD:
            assert recovery.denials == 0, f"{successor}, after a pause of {pause} s: {recovery}"
        return recovery

    if successor == CONSUL_AGAIN:
        return {successor: replace(consul)}
    if successor == HERALD_EMPTY:
        return {successor: replace(HERALD, is_empty=True)}
    return {successor: replace(HERALD), "the way back": replace(consul)}


def swap_in_own_network(*case):
    enter_new_network()
    with chdir(tempfile.mkdtemp(dir=WORK)), killed_afterwards():
        return swap(*case)


def test_client_agents_deny_no_service_while_the_servers_are_swapped(consul, add_row):
    successors = CONSUL_AGAIN, HERALD_ON_DATA, HERALD_EMPTY
    cases = [(consul, successor, pause) for _ in range(ROUNDS) for pause in PAUSES for successor in successors]
    # Each case has a process and a network of its own, so that the long pauses overlap.
    with multiprocessing.get_context("fork").Pool(3) as pool:
        results = pool.starmap(swap_in_own_network, cases, chunksize=1)
    rows = defaultdict(lambda: defaultdict(list))
    for (_, _, pause), recoveries in zip(cases, results):
        for title, recovery in recoveries.items():
            rows[title][pause].append(recovery)
    head = ["new servers", *(f"pause {pause} s" for pause in PAUSES), '"no such service"']
    for title, row in rows.items():
        cells = [summary([recovery.seconds for recovery in row[pause]]) for pause in PAUSES]
        denials = sum(recovery.denials for recoveries in row.values() for recovery in recoveries)
        add_row(head, [title, *cells, str(denials)])


def time_to_first_answer(server, program):
    """Starts `program` on a copy of the server's data. Polls more often than `eventually`, for precision."""
    # This service was written last. Consul answers while it is still replaying its log.
    service = "service-1999"
    copy = shutil.copytree(server.data, server.home / "copy")
    began = time.monotonic()
    server.start(f"-data-dir={copy}", program=program)
    while True:
        assert time.monotonic() - began < 300, "no answer"
        with suppress(OSError):
            if count_addresses(server, service, seconds=0.02) and count_instances(server, service) == 40:
                break
        time.sleep(0.01)
    seconds = time.monotonic() - began
    server.stop()
    shutil.rmtree(copy)
    return seconds


def test_server_starts_from_consuls_files_with_100_000_instances(consul):
    def compare(source):
        theirs = []
        ours = []
        for _ in range(ROUNDS):
            theirs.append(time_to_first_answer(server, consul))
            ours.append(time_to_first_answer(server, HERALD))
        ratio = median(ours) / median(theirs)
        print(f"from the {source}: herald {summary(ours)}, Consul {summary(theirs)}, ratio {ratio:.2f}")

    server = single_server(**FAST).start(program=consul)
    eventually("Consul has a leader", lambda: server.get("status/leader"))
    fill_catalog(server, 100_000)
    server.stop()
    compare("log")
    server.start(program=consul)
    eventually("Consul takes a snapshot", lambda: server.command("snapshot", "save", "consul.snap"), 300)
    server.stop()
    compare("snapshot")
