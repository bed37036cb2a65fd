"""Paths, and the settings that come from the environment."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# Where other people's programs are installed.
PEERS = ROOT / "target/peers"
# The working directory of a test. It exists only in the test's sandbox.
WORK = Path("/run/work")

# The binary under test.
HERALD = Path(os.environ.get("HERALD", ROOT / "target/debug/herald")).resolve()
# An earlier herald binary to compare with, or to upgrade from.
BEFORE = Path(os.environ["BEFORE"]).resolve() if os.environ.get("BEFORE") else None
# Multiplies the time limits that are set for an optimised binary.
TIME_SCALE = float(os.environ.get("HERALD_TIME_SCALE", "1"))
# An unplanned election would disturb most tests, so a debug binary gets longer Raft timeouts.
RAFT_MULTIPLIER = 1 if TIME_SCALE == 1 else 3
