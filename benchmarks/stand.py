"""Where a contender is measured: an empty private broker, its worker's processes, and what its tasks have counted."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks import environments, filling
from benchmarks.contenders import Contender
from benchmarks.processors import AS_CONTENDER, ON_ALL
from benchmarks.session import Session
from benchmarks.tally import VARIABLE, Tally

SEND_TIMEOUT = 90.0


class Stand:
    """One contender with ``slots`` at an empty ``broker``; ``results`` is the URL of a store, where they are wanted.

    Its workers run in the folder ``workplace``.

    ``settle()`` waits until the broker has nothing left to do for what it was sent.
    """

    def __init__(
        self,
        contender: Contender,
        broker: str,
        folder: Path,
        *,
        slots: int,
        results: str | None,
        settle: Callable[[], None],
    ) -> None:
        self.contender = contender
        self.broker = broker
        self.settle = settle
        self.tally = Tally.create(folder / "tally")
        self.folder = folder
        self.processors = ON_ALL if contender.processes or contender.all_processors else AS_CONTENDER
        self._programs = environments.programs(contender.environment)
        self.workplace = environments.workplace(contender.environment)
        self._command = shlex.split(contender.command.format(slots=slots, broker=broker))
        self.environ = {
            **os.environ,
            "PYTHONPATH": str(self.workplace),
            "BENCH_BROKER": broker,
            "BENCH_SLOTS": str(slots),
            "STATE_DIRECTORY": str(folder / "state"),  # or a round would find the state of earlier ones
            VARIABLE: str(folder / "tally"),
            **({"BENCH_RESULTS": results} if results else {}),
        }

    def send(self, task: str, *arguments: Any, count: int) -> None:
        """Put ``count`` calls of ``task`` on the queue."""
        if self.contender.takes_celerys:
            filling.fill(self.broker, task, arguments, count)
        else:
            self.send_with_client(task, *arguments, count=count)

    def send_with_client(self, task: str, *arguments: Any, count: int) -> None:
        """The same with the contender's own client. Raises RuntimeError with what that said if it fails."""
        command = [self._programs / "python", "-m", "benchmarks.send", self.contender.app, task, str(count)]
        done = subprocess.run(
            [*AS_CONTENDER, *command, *map(json.dumps, arguments)],
            cwd=self.workplace,
            env=self.environ,
            capture_output=True,
            text=True,
            timeout=SEND_TIMEOUT,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"the client of {self.contender.app} failed: {done.stderr.strip()}")

    def worker(self, *flags: str) -> Session:
        """Start the contender's worker, for the length of a ``with`` block."""
        return self.run(*self._command, *flags)

    def run(self, program: str, *arguments: str) -> Session:
        """Start a program of the contender's environment, in the same way."""
        command = [str(self._programs / program), *arguments]
        return Session(command, self.environ, self.folder / "output", self.workplace, self.processors)
