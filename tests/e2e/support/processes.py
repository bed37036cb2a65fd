"""Runs programs, in the foreground and in the background."""

import os
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

_started = []


def attempt(*command, timeout=300, **options):
    """Runs a program, and returns its `CompletedProcess` whatever its exit status."""
    arguments = [str(argument) for argument in command]
    options = {"capture_output": True, "text": True, "errors": "replace", **options}
    return subprocess.run(arguments, timeout=timeout, check=False, **options)


def run(*command, **options):
    """Runs a program and returns its standard output. Fails with all its output unless it exits with 0."""
    done = attempt(*command, **options)
    if done.returncode != 0:
        raise AssertionError(f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def spawn(command, **options):
    """Like `subprocess.Popen`, but the process is killed when the test ends."""
    process = subprocess.Popen([str(argument) for argument in command], **options)
    _started.append(process)
    return process


def start(name, *command, **options):
    """Starts a program that runs until the test ends. Its output is appended to the file `name`.log."""
    with open(f"{name}.log", "a") as log:
        return spawn(command, **{"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options})


def read_log(name):
    return Path(f"{name}.log").read_text()


def kill(process):
    process.kill()
    process.wait()


def stop(process, seconds=30):
    """Sends SIGTERM, and returns the exit status. Fails if the process takes more than `seconds`."""
    process.terminate()
    return process.wait(seconds)


@contextmanager
def running(name, *command):
    """Runs a program during the `with` block, with a new log."""
    Path(f"{name}.log").unlink(missing_ok=True)
    process = start(name, *command)
    try:
        yield process
    finally:
        stop(process)


@contextmanager
def killed_afterwards():
    """Kills the programs that were started in the `with` block, the latest first."""
    earlier = len(_started)
    try:
        yield
    finally:
        while len(_started) > earlier:
            kill(_started.pop())


def stat_fields(pid):
    """Returns the fields of /proc/PID/stat from the state on (proc(5)), or none if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []


def all_pids():
    return [int(entry.name) for entry in Path("/proc").glob("[0-9]*")]


def cpu_seconds(pid, with_children=False):
    """Returns the CPU time of a process. `with_children` adds that of the children which it has waited for."""
    fields = stat_fields(pid)
    ticks = fields[11:15] if with_children else fields[11:13]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def memory_mb(pid, field):
    """Returns a field of /proc/PID/status, such as VmRSS."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.search(rf"{field}:\s*(\d+)", status)[1]) / 1000


def ip(script, *wrapper):
    """Runs each line of `script` as arguments of ip(8)."""
    run(*wrapper, "ip", "-batch", "-", input=script.strip())


def replace_file(target, text):
    """Makes a file of the host, such as /etc/resolv.conf, contain `text` within the sandbox."""
    replacement = Path("/run", Path(target).name)
    replacement.write_text(text)
    run("mount", "--bind", replacement, target)
