"""Helpers for the end-to-end tests, which test a built herald from outside, with real peers.

The tests need root. Each runs in a sandbox of its own (see `sandbox`), so it may use any address and port, mount
over any directory, and change the environment. Its working directory is `WORK`.
"""

from support.agent import Agent
from support.peers import needs
from support.processes import attempt, kill, read_log, run, start, stop
from support.settings import BEFORE, HERALD, PEERS, ROOT, TIME_SCALE, WORK
from support.waiting import Prober, becomes, eventually, happens

__all__ = [
    "BEFORE",
    "HERALD",
    "PEERS",
    "ROOT",
    "TIME_SCALE",
    "WORK",
    "Agent",
    "Prober",
    "attempt",
    "becomes",
    "eventually",
    "happens",
    "kill",
    "needs",
    "read_log",
    "run",
    "start",
    "stop",
]
