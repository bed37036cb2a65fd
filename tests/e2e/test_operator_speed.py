"""Measures a stop of the leader and backups, beside Consul 1.8.7. A missed target does not fail these tests."""

import multiprocessing
import os
import time
from contextlib import suppress
from pathlib import Path
from statistics import median, quantiles
from typing import NamedTuple

import pytest

from support import HERALD, dns, eventually, http
from support.cluster import Cluster, start_writer
from support.processes import memory_mb

pytestmark = [pytest.mark.measurement, pytest.mark.usefixtures("directory_on_disk")]


def in_turn(rounds, measure, subjects):
    """Measures each subject once in each round, because a machine's speed drifts. Returns the results by subject."""
    results = [[] for _ in subjects]
    for _ in range(rounds):
        for subject, own in zip(subjects, results):
            own.append(measure(subject))
    return results


def cells(title, values, target=""):
    return [title, *(f"{value:.3g}" if value < 100 else f"{value:,.0f}" for value in values), target]


class Stop(NamedTuple):
    pause_ms: float
    failed_writes: int


def stop_leader(cluster):
    *others, leader = cluster.by_role()
    loads = [start_writer(server) for server in others * 2]
    leader.stop()
    for load in loads:
        load.finish()
    leader.start()
    eventually("all are healthy voters", lambda: leader.get("operator/autopilot/health")["FailureTolerance"] == 1, 120)
    return Stop(max(load.longest_pause for load in loads) * 1000, sum(len(load.failures) for load in loads))


def test_writes_resume_after_the_leader_is_stopped(consul, add_row):
    results = in_turn(7, stop_leader, [Cluster(HERALD, 3), Cluster(consul, 3)])
    pauses = [[stop.pause_ms for stop in stops] for stops in results]
    failures = [sum(stop.failed_writes for stop in stops) for stops in results]
    head = ["7 stops of the leader under 4 writers", "herald", "Consul 1.8.7", "target"]
    add_row(head, cells("median pause, ms", map(median, pauses)))
    add_row(head, cells("longest pause, ms", map(max, pauses), "≤ 100"))
    add_row(head, cells("failed writes", failures, "0"))


def fill(server, count):
    """Registers `count` instances on 2,000 nodes, and writes as many keys."""
    operations = []
    for number in range(2000):
        node = {"Node": f"n{number}", "Address": f"10.0.{number // 250}.{number % 250 + 1}"}
        operations.append({"Node": {"Verb": "set", "Node": node}})
    for number in range(count):
        service = {
            "ID": f"i{number}",
            "Service": f"service-{number // 10}",
            "Port": 8000 + number % 1000,
            "Tags": ["v1"],
        }
        operations.append({"Service": {"Verb": "set", "Node": f"n{number % 2000}", "Service": service}})
        operations.append(
            {"KV": {"Verb": "set", "Key": f"app/{number // 100}/{number}", "Value": os.urandom(66).hex()}}
        )
    connection = http.connect(server.url, seconds=60)
    for first in range(0, len(operations), 64):
        server.put("txn", operations[first : first + 64], connection=connection)


def probe_dns(server, stopped, results):
    # The probe shares the cores with the work that it observes, and must not measure its own wait for them.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    address = server.address, server.dns_port
    query = dns.encode_query("service-7.service.consul")
    times = []
    while not stopped.wait(0.001):
        began = time.perf_counter()
        with suppress(OSError):
            # Parsing the response would count as latency, so only its number of answers is read.
            assert dns.exchange(address, query, seconds=2)[6:8] != bytes(2)
        times.append(time.perf_counter() - began)
    results.put(quantiles(times, n=100)[98] * 1e6)


def dns_latency_during(server, action):
    """Repeats `action` for 3 s, and returns the 99th percentile of the DNS latency meanwhile, in µs."""
    context = multiprocessing.get_context("fork")
    stopped = context.Event()
    results = context.Queue()
    began = time.monotonic()
    context.Process(target=probe_dns, args=(server, stopped, results)).start()
    while time.monotonic() - began < 3:
        action()
    stopped.set()
    return results.get(timeout=60)


def time_snapshot(server, action):
    began = time.monotonic()
    server.command("snapshot", action, f"{server.home}.snap")
    return time.monotonic() - began


def measure_save(server):
    pid = server.process.pid
    idle_latency = dns_latency_during(server, lambda: time.sleep(0.1))
    before = memory_mb(pid, "VmRSS")
    # This resets the peak.
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    seconds = time_snapshot(server, "save")
    peak = memory_mb(pid, "VmHWM")
    latency = dns_latency_during(server, lambda: time_snapshot(server, "save"))
    return {"seconds": seconds, "rss": before, "peak": peak / before, "idle": idle_latency, "busy": latency}


def test_large_state_is_saved_and_restored(consul, add_row):
    servers = Cluster(HERALD, 1).servers + Cluster(consul, 1).servers
    for server in servers:
        fill(server, 200_000)
    saves = in_turn(9, measure_save, servers)
    restores = in_turn(3, lambda server: time_snapshot(server, "restore"), servers)
    sizes = [Path(f"{server.home}.snap").stat().st_size / 1e6 for server in servers]

    def of_saves(name, merge=median):
        return [merge(save[name] for save in own) for own in saves]

    head = ["200,000 instances and 200,000 keys", "herald", "Consul 1.8.7", "target"]
    add_row(head, cells("save, s", of_saves("seconds"), "≤ 1/3 × Consul"))
    add_row(head, cells("restore, s", map(median, restores), "≤ 1/3 × Consul"))
    add_row(head, cells("file, MB", sizes))
    add_row(head, cells("RSS before a save, MB", of_saves("rss")))
    add_row(head, cells("highest peak during a save, relative to that", of_saves("peak", max), "≤ 1.2"))
    add_row(head, cells("p99 of DNS when idle, µs", of_saves("idle")))
    add_row(head, cells("p99 of DNS during saves, µs", of_saves("busy"), "≤ 1.1 × idle"))
