"""The base of the test benches that execute a task in the test's own thread, in simulated time."""

from __future__ import annotations

from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import SteppedRun


class Bench:
    """A fake clock, its timer, and the run that a task executes in. Subclasses add the executor under test."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.timer = FakeTimer(self.clock)
        self.run = SteppedRun()

    def wait(self, seconds: float) -> None:
        """Simulate a sleep in task code: advance the clock, fire due timers, and raise what they threw into the run."""
        self.clock.advance(seconds)
        self.timer.run_due()
        self.run.wait()
