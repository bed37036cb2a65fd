"""Reads the examples from the help of herald's commands, and runs them in bash as they are shown."""

import re
import signal
from pathlib import Path

from support.processes import attempt, read_log, run, start
from support.waiting import eventually

BASH = "bash", "-euo", "pipefail", "-c"


def commands(parent=""):
    """Returns the names of the commands without subcommands, such as `kv get`, from `parent` down."""
    children = re.findall(r"^    (\S+)", run("herald", *parent.split(), "-h"), re.M)
    if not children:
        return [parent]
    return [name for child in children for name in commands(f"{parent} {child}".strip())]


def read(command):
    """Returns the command line of each example. Fails unless there are one to three."""
    section = run("herald", *command.split(), "-h").partition("\nExamples:\n")[2]
    lines = re.findall(r"^  ([^#].*)", section, re.M)
    assert 1 <= len(lines) <= 3, f"herald {command} has {len(lines)} examples in src/cli/examples.txt"
    return lines


def run_to_end(line, codes=(0,)):
    """Runs an example that must exit with one of `codes`, and returns its standard output."""
    done = attempt(*BASH, line)
    assert done.returncode in codes, f"`{line}` exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def run_until(line, has_worked):
    """Runs an example until `has_worked(output)`, and then interrupts it. It must end without an error."""
    Path("example.log").unlink(missing_ok=True)
    # The background jobs of a script, such as the steps of .ci/run, inherit an ignored SIGINT.
    process = start("example", "env", "--default-signal=INT", *BASH, f"exec {line}")
    eventually(f"`{line}` works", lambda: process.poll() is not None or has_worked(read_log("example")))
    assert process.poll() is None, f"`{line}` has ended by itself"
    process.send_signal(signal.SIGINT)
    assert process.wait(60) in (0, -signal.SIGINT), line
