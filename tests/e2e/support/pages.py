"""Runs the shell blocks of the documents as a reader would type them.

A block is run if a comment such as `<!-- run by tests/e2e/test_documents.py -->` is on the line above it.
Lines that begin with `$ ` are commands. The lines below a command are its whole output, in which `…`
stands for any text; without such lines, only the exit status counts. A reader waits for an agent to start,
so a command is retried until it succeeds, for up to `PATIENCE` seconds.
"""

import os
import re
import select
import subprocess
import time
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from support.processes import spawn
from support.settings import ROOT

PATIENCE = 40
COMMAND = re.compile(r"^\$ (.*<<'(\w+)'.*\n(?:.*\n)*?\2\n|(?:.*\\\n)*.*\n)((?:(?!\$ ).*\n)*)", re.M)
SHELL_BLOCK = re.compile(r"^(?:<!-- (.*) -->\n)?```(?:console|sh)\n((?:.*\n)*?)```$", re.M)


@dataclass
class Block:
    place: str
    marker: str
    text: str

    def commands(self):
        """Returns each command with the output that the document shows for it."""
        assert self.text.startswith("$ "), f"{self.place}: the block does not begin with a command"
        return [(command.strip(), shown) for command, _, shown in COMMAND.findall(self.text)]


def all_blocks(page):
    """Returns the shell blocks of a page, whose path may be relative to the repository.

    The marker of a block without a comment is empty.
    """
    path = ROOT / page
    text = path.read_text()
    found = []
    for match in SHELL_BLOCK.finditer(text):
        line = text.count("\n", 0, match.start()) + 1
        found.append(Block(f"{path.name}:{line}", match[1] or "", match[2]))
    return found


def blocks(page, module):
    """Returns the shell blocks of a page that are marked for the test module at the path `module`."""
    marker = f"run by tests/e2e/{Path(module).name}"
    return [block for block in all_blocks(page) if block.marker == marker]


def snippets(page, language):
    """Returns the text of the page's code blocks whose language matches the pattern `language`."""
    return re.findall(rf"^```(?:{language})\n(.*?)^```$", (ROOT / page).read_text(), re.M | re.S)


def matches(shown, output):
    """Compares word by word, because the width of a table's columns depends on the machine."""
    parts = " ".join(shown.split()).split("…")
    pattern = ".*".join(re.escape(part.strip()) for part in parts)
    return re.fullmatch(pattern, " ".join(output.split())) is not None


class Result(NamedTuple):
    status: int
    output: str


class Shell:
    """A persistent bash process, which preserves variables, directory and jobs across commands."""

    def __init__(self, command=("bash",), timeout=300, **options):
        pipe = subprocess.PIPE
        self.process = spawn(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, **options)
        self.timeout = timeout
        self.execute("set -o pipefail")

    def execute(self, text):
        """Runs shell text. The output of a job (`&`) is dropped."""
        end = uuid.uuid4().hex
        redirection = "</dev/null &>/dev/null" if text.endswith("&") else "</dev/null"
        self.process.stdin.write(f"{{ {text}\n}} {redirection}\necho {end} $?\n".encode())
        self.process.stdin.flush()
        output = b""
        deadline = time.monotonic() + self.timeout
        while not (done := re.search(rf"{end} (\d+)\n".encode(), output)):
            ready, _, _ = select.select([self.process.stdout], [], [], max(0, deadline - time.monotonic()))
            more = os.read(self.process.stdout.fileno(), 65536) if ready else b""
            assert more, f"`{text}` took over {self.timeout} s, or ended the shell:\n{output.decode(errors='replace')}"
            output += more
        return Result(int(done[1]), output[: done.start()].decode(errors="replace"))

    def run(self, block, errors=False):
        """Runs a block. If `errors` is true, a command may exit non-zero, provided that the page shows its output."""
        for command, shown in block.commands():
            deadline = time.monotonic() + PATIENCE
            while True:
                status, output = self.execute(command)
                has_right_status = status == 0 or (errors and shown)
                if has_right_status and (not shown or matches(shown, output)):
                    break
                if time.monotonic() >= deadline:
                    problem = f"`{command}` exited with {status} and printed:\n{output}\nThe page shows:\n{shown}"
                    raise AssertionError(f"{block.place}: {problem}")
                time.sleep(0.1)

    def run_timed(self, title, block):
        """Runs a block, and prints how long it took."""
        began = time.monotonic()
        self.run(block)
        print(f"{title}: {len(block.commands())} commands, {time.monotonic() - began:.1f} s")
