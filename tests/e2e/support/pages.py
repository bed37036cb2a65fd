"""Runs the shell blocks of the documents as a reader would type them.

A block is run if a comment such as `<!-- run by tests/e2e/documents -->` is on the line above it.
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

PATIENCE = 40
COMMAND = re.compile(r"^\$ (.*<<'(\w+)'.*\n(?:.*\n)*?\2\n|(?:.*\\\n)*.*\n)((?:(?!\$ ).*\n)*)", re.M)


@dataclass
class Block:
    place: str
    marker: str
    text: str

    def commands(self):
        """Returns each command with the output that the document shows for it."""
        assert self.text.startswith("$ "), f"{self.place}: the block does not begin with a command"
        return [(command.strip(), shown) for command, _, shown in COMMAND.findall(self.text)]


def all_blocks(path):
    """Returns the `console` and `sh` blocks of a page. The marker of a block without a comment is empty."""
    page = Path(path).read_text()
    found = re.finditer(r"^(?:<!-- (.*) -->\n)?```(?:console|sh)\n((?:.*\n)*?)```$", page, re.M)
    line = lambda match: page.count("\n", 0, match.start()) + 1
    return [Block(f"{Path(path).name}:{line(match)}", match[1] or "", match[2]) for match in found]


def blocks(path, marker):
    return [block for block in all_blocks(path) if block.marker == marker]


def matches(shown, output):
    """Compares word by word, because the width of a table's columns depends on the machine."""
    pattern = ".*".join(re.escape(part.strip()) for part in " ".join(shown.split()).split("…"))
    return re.fullmatch(pattern, " ".join(output.split())) is not None


class Shell:
    """A persistent bash process, which preserves variables, directory and jobs across commands."""

    def __init__(self, command=("bash",), timeout=300, **options):
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, **options)
        self.timeout = timeout
        self.execute("set -o pipefail")

    def execute(self, text):
        """Returns the exit status and the output of shell text. The output of a job (`&`) is dropped."""
        end = uuid.uuid4().hex
        redirection = "</dev/null &>/dev/null" if text.endswith("&") else "</dev/null"
        self.process.stdin.write(f"{{ {text}\n}} {redirection}\necho {end} $?\n".encode())
        self.process.stdin.flush()
        output, deadline = b"", time.monotonic() + self.timeout
        while not (done := re.search(rf"{end} (\d+)\n".encode(), output)):
            ready, _, _ = select.select([self.process.stdout], [], [], max(0, deadline - time.monotonic()))
            more = ready and os.read(self.process.stdout.fileno(), 65536)
            assert more, f"`{text}` took over {self.timeout} s, or ended the shell:\n{output.decode(errors='replace')}"
            output += more
        return int(done[1]), output[: done.start()].decode(errors="replace")

    def run(self, block, errors=False):
        """Runs a block. If `errors` is true, a command may exit non-zero, provided that the page shows its output."""
        for command, shown in block.commands():
            deadline = time.monotonic() + PATIENCE
            while True:
                status, output = self.execute(command)
                if (status == 0 or errors and shown) and (not shown or matches(shown, output)):
                    break
                report = f"{block.place}: `{command}` exited with {status} and printed:\n{output}\nThe page shows:\n{shown}"
                assert time.monotonic() < deadline, report
                time.sleep(0.1)
