"""The interface of pools, and what each kind of pool can do.

``worker/pool.py`` makes the pools. A job is a callable that is given its own Run; pools know nothing of tasks or
messages.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.errors import GreenworkerError


@record
class Capabilities:
    """What a pool can do. Code that depends on such an ability checks it here, and not the pool's name."""

    green: bool  # jobs are greenlets of one thread
    limits: bool  # an exception can be raised in a running job, so that time limits work
    put_back: bool  # a running job can be ended at shutdown, and its message requeued
    terminate: bool  # a running job can be ended on request
    resize: bool  # it can grow and shrink


CAPABILITIES: Mapping[str, Capabilities] = {
    "gevent": Capabilities(green=True, limits=True, put_back=True, terminate=True, resize=True),
    "eventlet": Capabilities(green=True, limits=True, put_back=True, terminate=True, resize=True),
    # CPython can raise in another thread only between two bytecodes, so never in a blocking call, where tasks mostly
    # are
    "threads": Capabilities(green=False, limits=False, put_back=False, terminate=False, resize=True),
    "solo": Capabilities(green=False, limits=False, put_back=False, terminate=False, resize=False),
}


class PoolClosedError(GreenworkerError):
    """A job was submitted after ``close``."""


class RunState(enum.Enum):
    """Where a run is: WAITING, then RUNNING, then ENDED; or WAITING, then CANCELLED."""

    WAITING = "waiting"  # for a slot, or for its slot to begin
    RUNNING = "running"
    ENDED = "ended"
    CANCELLED = "cancelled"  # before it began; its job is never called


class Run(Protocol):
    """One job on its way through the pool.

    ``interruptible`` is written by the job itself: True just before the code that may be interrupted, False just after
    it. ``interrupted`` is the last exception that ``throw`` has raised in the job, or None. If there is one, it is the
    cause of any exception that leaves the job later, even if that has another class: some waits raise an error of their
    own when they are interrupted. ``subject`` is what was given to ``submit`` for the job.
    """

    interruptible: bool
    subject: Any

    @property
    def state(self) -> RunState: ...

    @property
    def ended(self) -> bool:
        """Whether the state is ENDED or CANCELLED."""

    @property
    def interrupted(self) -> BaseException | None: ...

    def throw(self, exc: BaseException) -> bool:
        """Have ``exc`` raised in the running job, soon, where it waits. Does not wait for that.

        If the run has left its slot by then, or is not ``interruptible``, ``exc`` is dropped. Returns False, and does
        nothing, if the run is not running now or the pool cannot interrupt jobs.
        """

    def raise_here(self, exc: BaseException) -> None:
        """Raise ``exc`` in the caller. Only the job itself may call it, while it is ``interruptible``."""

    def frame(self) -> FrameType | None:
        """The innermost frame of the job; None if it is not running, or is the greenlet that runs at this moment."""

    def cancel(self) -> bool:
        """Cancel the run if it has not begun. Returns False if it has begun, ended or been cancelled before."""


Job = Callable[[Run], None]


class Pool(Protocol):
    """Runs jobs, at most ``size`` at once. Green pools may be used in one hub only, others by any thread."""

    @property
    def capabilities(self) -> Capabilities: ...

    @property
    def size(self) -> int:
        """How many slots there may be."""

    @property
    def busy(self) -> int:
        """How many slots have a job."""

    @property
    def waiting(self) -> int:
        """How many jobs wait for a slot."""

    def start(self) -> None: ...

    def submit(self, job: Job, subject: Any = None) -> Run:
        """Run ``job`` as soon as a slot is free; its Run has the ``subject``. Never waits.

        Any number of jobs may wait for a slot, so the caller has to limit them (by its prefetch). The subject is there
        to avoid a ``functools.partial``, which would cost each running task 1 KB of stack. Raises PoolClosedError after
        ``close`` and before ``start``.
        """

    def run_waiting(self) -> bool:
        """For the solo pool, which runs jobs in the loop's thread: run one waiting job. The loop calls it each turn.

        Returns whether there was one. Other pools run jobs by themselves, and always return False.
        """

    def grow(self, n: int) -> None:
        """Add ``n`` slots."""

    def shrink(self, n: int) -> None:
        """Remove ``n`` slots, but leave at least one. A slot that has a job finishes it first."""

    def runs(self) -> Sequence[Run]:
        """The jobs that are running now."""

    def give_up(self, run: Run) -> bool:
        """Replace the slot of a running job that does not end. The old slot ends with its job, whenever that is.

        Returns False, and does nothing, if as many slots as the pool has were replaced already, or the pool cannot do
        it.
        """

    def drain(self) -> None:
        """Start no more jobs that have a subject: they wait until they are cancelled. Any thread may call it."""

    def close(self) -> None:
        """Take no more jobs; waiting ones still run. Harmless twice."""

    def join(self, timeout: float) -> bool:
        """Wait until every job has ended, for up to ``timeout`` seconds; returns whether they have."""

    def terminate(self, exc: BaseException) -> int:
        """Cancel all waiting jobs, and raise ``exc`` in all running ones; returns in how many."""

    def stop(self) -> None:
        """Close, cancel waiting jobs, and wait a few seconds for running ones. Harmless twice."""
