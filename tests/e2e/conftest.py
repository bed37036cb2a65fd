"""The fixtures that all end-to-end tests share. `support/__init__.py` explains how the tests run."""

import os
import tempfile
from collections import defaultdict
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

pytest.register_assert_rewrite("support")

from support import HERALD, ROOT, WORK, peers, processes, sandbox, seeded  # noqa: E402
from support.browser import launch_browser  # noqa: E402

LOG_TAIL_LINES = 15


def pytest_addoption(parser):
    parser.addoption("--install", action="store_true", help="install what the selected tests need, and exit")


def pytest_runtestloop(session):
    """Installs the peers while the network is still reachable, and then runs each test in a sandbox."""
    if session.config.option.collectonly or session.testsfailed:
        return None
    peers.install_for(session.items)
    if not session.config.option.install:
        sandbox.run_tests(session)
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Adds the end of each program's log to a failure, because the logs vanish with the sandbox."""
    report = yield
    if report.failed:
        # The segments of a Raft log have the same suffix, but are binary.
        logs = [log for log in sorted(Path().glob("**/*.log")) if not log.stem.isdecimal()]
        for log in logs:
            lines = log.read_text(errors="replace").splitlines()
            report.sections.append((f"the end of {log}", "\n".join(lines[-LOG_TAIL_LINES:])))
    return report


def pytest_terminal_summary(terminalreporter):
    """Prints the tables that tests have filled through `add_row`."""
    tables = defaultdict(list)
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        if report.when == "call":
            for head, row in report.user_properties:
                tables[head].append(row)
    for head, rows in tables.items():
        rule = "|---" * (head.count("|") - 1) + "|"
        terminalreporter.write_line("\n".join(["", head, rule, *rows]))


@pytest.fixture
def add_row(record_property):
    """A function that adds a row to a Markdown table. Rows with the same head form one table, also across tests."""

    def line(cells):
        return f"| {' | '.join(cells)} |"

    return lambda head, cells: record_property(line(head), line(cells))


@pytest.fixture(scope="session", autouse=True)
def herald():
    """The binary under test. It is also on the PATH as `herald`, for the commands of the documents."""
    directory = Path("/run/bin")
    directory.mkdir()
    (directory / "herald").symlink_to(HERALD)
    os.environ["PATH"] = f"{directory}:{os.environ['PATH']}"
    return HERALD


@pytest.fixture(scope="session")
def consul():
    """The binary of Consul 1.8.7."""
    return peers.fetch_consul()


@pytest.fixture(autouse=True)
def cleanup():
    """An `ExitStack` for what must end in an orderly way. After it, all programs that the test started are killed."""
    with processes.killed_afterwards(), ExitStack() as stack:
        yield stack


@pytest.fixture
def directory_on_disk():
    """Makes a directory on a real disk the working directory, for tests that depend on the cost of `fsync`."""
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as path, chdir(path), processes.killed_afterwards():
        yield Path(path)


@pytest.fixture(scope="module")
def browser():
    """Debian's chromium. The test also needs `browser.PACKAGES`."""
    with launch_browser() as launched:
        yield launched


@pytest.fixture(scope="module")
def seeded_agents():
    """The running agents of the cluster of `support.seeded`, by name."""
    return seeded.start_cluster(backups=WORK / "backups")
