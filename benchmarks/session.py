"""A command under measurement, with every process that it starts: what they cost, and their certain end."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Self

from benchmarks.processors import AS_CONTENDER
from tests.support.worker import REPOSITORY

END_TIMEOUT = 10.0
POLL_INTERVAL = 0.002
LAST_LINES = 15
_TICKS = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Session:
    """The processes of one ``command``, which runs in the folder ``workplace`` and prints into the file ``output``.

    ``environ`` is its whole environment.
    """

    def __init__(
        self,
        command: Sequence[str],
        environ: Mapping[str, str],
        output: Path,
        workplace: Path = REPOSITORY,
        processors: Sequence[str] = AS_CONTENDER,
    ) -> None:
        self._output = output
        self.started_at = time.monotonic()
        with output.open("wb") as file:
            self._leader = subprocess.Popen(
                # setpriv: it must not outlive a benchmark that was killed.
                ["setpriv", "--pdeathsig", "KILL", *processors, *command],
                cwd=workplace,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        """Kill them all: what a contender does at its end is not measured, and some take long."""
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._leader.wait(END_TIMEOUT)

    @property
    def pid(self) -> int:
        """Of the command itself."""
        return self._leader.pid

    def pids(self) -> list[int]:
        """Its living processes. By session, for some contenders give their children process groups of their own; and
        all their descendants, since greenworker's workers and fork server have sessions of their own.
        """
        numbers = [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()]
        pids = [pid for pid in numbers if self._has(pid)]
        for pid in pids:  # which grows meanwhile
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended since it was listed
                pids += [child for child in map(int, _read(pid, f"task/{pid}/children").split()) if child not in pids]
        return pids

    def _has(self, pid: int) -> bool:
        try:
            return os.getsid(pid) == self._leader.pid
        except ProcessLookupError:
            return False

    def rss_bytes(self) -> int:
        """Resident memory of the largest of its processes: the one that runs the tasks."""
        return max(int(_read(pid, "statm").split()[1]) for pid in self.pids()) * _PAGE_BYTES

    def peak_bytes(self) -> int:
        """The most resident memory that one of its processes has had."""
        return max(int(_read(pid, "status").partition("VmHWM:")[2].split()[0]) for pid in self.pids()) * 1024

    def pss_bytes(self) -> int:
        """Memory of all its processes, in which a page that several share counts once (proportional set size)."""
        kibibytes = 0
        for pid in self.pids():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended since it was listed
                kibibytes += int(_read(pid, "smaps_rollup").partition("\nPss:")[2].split()[0])
        return kibibytes * 1024

    def wait(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Wait until ``condition()`` is true; returns whether it became so. Raises RuntimeError if the command ends."""
        deadline = time.monotonic() + timeout
        while not condition():
            if self._leader.poll() is not None:
                raise RuntimeError(f"ended with exit code {self._leader.returncode}: {self._last_lines()}")
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_INTERVAL)
        return True

    def expect(self, what: str, condition: Callable[[], bool], timeout: float = 60.0) -> None:
        """The same; raises RuntimeError if it does not become true."""
        if not self.wait(condition, timeout):
            raise RuntimeError(f"expected {what} within {timeout:g} s; it printed: {self._last_lines()}")

    def _last_lines(self) -> str:
        return "\n".join(self._output.read_text(errors="replace").splitlines()[-LAST_LINES:])


def cpu_seconds(pids: Iterable[int]) -> float:
    """CPU time of processes so far, exact to the microsecond, and of children they have waited for, in ticks."""
    return sum(_own_cpu_seconds(pid) + _childrens_cpu_seconds(pid) for pid in pids)


def _own_cpu_seconds(pid: int) -> float:
    return time.clock_gettime((~pid << 3) | 2)  # the clock that clock_getcpuclockid(3) names for another process


def _childrens_cpu_seconds(pid: int) -> float:
    ticks = _read(pid, "stat").rpartition(")")[2].split()[13:15]
    return sum(map(int, ticks)) / _TICKS


def _read(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text()
