"""Runs tests in network, mount, process and IPC namespaces of their own.

A sandbox has only a loopback interface and an empty /run, so it cannot reach the host's services. The kernel kills
all its processes when it ends. A process cannot move itself into another process namespace, so the tests run in a
forked child, which hands its reports to pytest through a file.
"""

import ctypes
import itertools
import json
import os
import signal
import sys
import tempfile
import traceback

import pytest
from _pytest.runner import runtestprotocol

from support.processes import run
from support.settings import WORK

CLONE_NEWNS = 0x0002_0000
CLONE_NEWIPC = 0x0800_0000
CLONE_NEWPID = 0x2000_0000
CLONE_NEWNET = 0x4000_0000
PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None, use_errno=True)


def run_tests(session):
    """Runs all tests of the session. Only tests with the marker `concurrent` overlap."""
    running = {}

    def finish_one():
        pid, status = os.wait()
        running.pop(pid).report(os.waitstatus_to_exitcode(status))

    for _, tests in itertools.groupby(session.items, sandbox_key):
        sandbox = Sandbox(list(tests))
        while running and len(running) >= min(other.concurrency for other in [sandbox, *running.values()]):
            finish_one()
        if session.shouldfail or session.shouldstop:
            break
        running[fork(sandbox.enter)] = sandbox
    while running:
        finish_one()


def sandbox_key(test):
    return test.path if test.get_closest_marker("shared_sandbox") else test.nodeid


class Sandbox:
    def __init__(self, tests):
        self.tests = tests
        self.config = tests[0].config
        self.reports = tempfile.TemporaryFile("w+")  # noqa: SIM115 - `report` closes it.
        marker = tests[0].get_closest_marker("concurrent")
        self.concurrency = marker.args[0] if marker else 1

    def enter(self):
        unshare(CLONE_NEWNS | CLONE_NEWIPC | CLONE_NEWPID)
        return wait_for(fork(self.act_as_init))

    def act_as_init(self):
        """Runs as process 1, which must reap orphans: Patroni, for one, waits for ever for a zombie PostgreSQL."""
        run("mount", "--make-rprivate", "/")
        run("mount", "-t", "proc", "proc", "/proc")
        run("mount", "-t", "tmpfs", "-o", "size=80%,mode=755", "tmpfs", "/run")
        run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        enter_new_network()
        WORK.mkdir()
        os.chdir(WORK)
        # A proxy or CONSUL_HTTP_ADDR would change what the programs do.
        for name in list(os.environ):
            if name.lower().endswith("_proxy") or name.startswith("CONSUL_"):
                del os.environ[name]
        return wait_for(fork(self.run_tests))

    def run_tests(self):
        # Without this, all sandboxes would capture their output in the same files.
        capture = self.config.pluginmanager.getplugin("capturemanager")
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()
        for test, following in itertools.pairwise([*self.tests, None]):
            for report in runtestprotocol(test, log=False, nextitem=following):
                data = self.config.hook.pytest_report_to_serializable(config=self.config, report=report)
                print(json.dumps(data), file=self.reports, flush=True)
        return 0

    def report(self, exit_code):
        """Passes the results to pytest. A test without a result fails."""
        hook = self.config.hook
        with self.reports as lines:
            lines.seek(0)
            reports = [
                hook.pytest_report_from_serializable(config=self.config, data=json.loads(line)) for line in lines
            ]
        for test in self.tests:
            own = [report for report in reports if report.nodeid == test.nodeid]
            if not own:
                reason = f"the sandbox exited with {exit_code} before the test had ended"
                own = [pytest.TestReport(test.nodeid, test.location, {}, "failed", reason, "call")]
            hook.pytest_runtest_logstart(nodeid=test.nodeid, location=test.location)
            for report in own:
                # JSON has turned the place and the reason of a skip into a list.
                if isinstance(report.longrepr, list):
                    report.longrepr = tuple(report.longrepr)
                hook.pytest_runtest_logreport(report=report)
            hook.pytest_runtest_logfinish(nodeid=test.nodeid, location=test.location)


def fork(function):
    """Runs `function` in a child that dies with this process, and exits with its result. Returns the child's ID."""
    sys.stdout.flush()
    pid = os.fork()
    if pid:
        return pid
    exit_code = 1
    try:
        LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        exit_code = function()
        sys.stdout.flush()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(exit_code)


def wait_for(child):
    """Reaps processes until `child` has ended, and returns its exit code."""
    while True:
        pid, status = os.wait()
        if pid == child:
            return os.waitstatus_to_exitcode(status)


def unshare(flags):
    if LIBC.unshare(flags) != 0:
        raise OSError(ctypes.get_errno(), "cannot create namespaces; these tests need root")


def enter_new_network():
    """Moves this process into an empty network namespace, with loopback up."""
    unshare(CLONE_NEWNET)
    run("ip", "link", "set", "lo", "up")
