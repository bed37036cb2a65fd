"""Waits for conditions, and probes them in the background."""

import threading
import time
from typing import Any, NamedTuple


def eventually(what, probe, seconds=60):
    """Calls `probe` until it returns a true value, and returns that. Fails after `seconds`.

    A failed assertion or an `OSError` in `probe` counts as a false value.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + seconds
    while True:
        try:
            last = probe()
            if last:
                return last
        except (AssertionError, OSError) as error:
            last = error
        if time.monotonic() >= deadline:
            raise AssertionError(f"not within {seconds} s: {what}; last seen: {last}")
        time.sleep(0.1)


def becomes(expected, probe, seconds=60):
    """Calls `probe` until it returns `expected`. Fails after `seconds`."""
    __tracebackhide__ = True

    def is_expected():
        found = probe()
        if found != expected:
            raise AssertionError(found)
        return True

    eventually(repr(expected), is_expected, seconds)


def happens(probe, seconds):
    """Returns whether `probe` returns a true value within `seconds`."""
    try:
        eventually("", probe, seconds)
    except AssertionError:
        return False
    return True


class Sample(NamedTuple):
    began: float
    ended: float
    outcome: Any

    @property
    def seconds(self):
        return self.ended - self.began


class Prober(threading.Thread):
    """Calls `probe` repeatedly until stopped, and records each result. The outcome of an exception is its `repr`."""

    def __init__(self, probe, pause):
        super().__init__(daemon=True)
        self.probe = probe
        self.pause = pause
        self.samples = []
        self.stopped = threading.Event()
        self.start()

    def run(self):
        while not self.stopped.wait(self.pause if self.samples else 0):
            began = time.monotonic()
            try:
                outcome = self.probe()
            except Exception as error:
                outcome = repr(error)
            self.samples.append(Sample(began, time.monotonic(), outcome))

    def first(self, outcome, since):
        """Waits for the first sample with that outcome that ended after `since`."""

        def find():
            found = [sample for sample in self.samples if sample.ended > since and sample.outcome == outcome]
            assert found, self.samples[-1:]
            return found[0]

        return eventually(f"the outcome {outcome}", find, 120)

    def stop(self):
        """Returns all samples."""
        self.stopped.set()
        self.join()
        return self.samples

    def outcomes(self):
        """Stops, and returns all outcomes."""
        return [sample.outcome for sample in self.stop()]
