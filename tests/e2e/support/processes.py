"""Helpers for the programs in this folder, which test a built herald from outside. They need root.

  HERALD             the binary under test; default: target/debug/herald
  HERALD_TIME_SCALE  multiplies the time limits that are set for an optimised binary; default: 1
  --install          installs the program's dependencies and exits; for programs that accept PART arguments
"""

import os
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HERALD = Path(os.environ.get("HERALD", ROOT / "target/debug/herald")).resolve()
TIME_SCALE = float(os.environ.get("HERALD_TIME_SCALE", 1))


def run(*command, **options):
    """Runs a program and returns its output. Fails with that output unless the program exits with 0."""
    options = {"timeout": 300, **options}
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, errors="replace", **options)
    assert done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def install(*packages):
    """Installs missing Debian packages."""
    subprocess.run([ROOT / ".ci/install", *packages], check=True)


def chosen_parts(known, usage):
    """Returns the parts that the command line names. Exits with `usage` if a part is not in `known`."""
    parts = [argument for argument in sys.argv[1:] if argument != "--install"]
    return sys.exit(usage) if set(parts) - set(known) else parts


def fetch_consul():
    """Returns the path of Consul 1.8.7. The first call downloads it."""
    return run(ROOT / ".ci/fetch-consul", ROOT / "target/peers")


def eventually(what, probe, seconds=60):
    """Calls `probe` until it returns a true value, and returns that. Fails after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if last := probe():
                return last
        except (AssertionError, OSError) as error:
            last = error
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}; last seen: {last}"
        time.sleep(0.1)


def becomes(expected, probe, seconds=60):
    """Calls `probe` until it returns `expected`. Fails after `seconds`."""

    def compare():
        assert (found := probe()) == expected, found
        return True

    eventually(repr(expected), compare, seconds)


def isolate(before=lambda: None):
    """Runs this program again in network, mount and process namespaces of its own, with loopback up.

    The kernel kills all processes that the program has started when it exits. `before` runs once, while the
    host's network is still reachable.
    """
    if os.getpid() != 1:
        before()
        if "--install" in sys.argv:
            sys.exit()
        namespaces = ["--net", "--mount-proc", "--pid", "--fork", "--kill-child"]
        os.execvp("unshare", ["unshare", *namespaces, sys.executable, "-u", *sys.argv])
    run("ip", "link", "set", "lo", "up")
