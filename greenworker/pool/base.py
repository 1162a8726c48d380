"""The pool interface, and the capabilities of each kind of pool.

Pools are created in ``worker/steps.py``. A job is a callable that receives its own Run. Pools know nothing of tasks:
``execution/scheduling/scheduler`` decides when those are submitted.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.errors import GreenworkerError


@record
class Capabilities:
    """What a pool can do. Check these flags rather than the pool's name."""

    green: bool  # jobs are greenlets in one thread
    limits: bool  # an exception can be raised in a running job, so time limits work
    terminate: bool  # a running job can be terminated on request
    resize: bool  # the pool can grow and shrink


CAPABILITIES: Mapping[str, Capabilities] = {
    "gevent": Capabilities(green=True, limits=True, terminate=True, resize=True),
    "eventlet": Capabilities(green=True, limits=True, terminate=True, resize=True),
    # CPython can raise in another thread only between bytecodes, not in a blocking call, where tasks mostly are.
    "threads": Capabilities(green=False, limits=False, terminate=False, resize=True),
    "solo": Capabilities(green=False, limits=False, terminate=False, resize=False),
}


class PoolClosedError(GreenworkerError):
    """A job was submitted after ``close``."""


class RunState(enum.Enum):
    """The state of a run: WAITING -> RUNNING -> ENDED, or WAITING -> CANCELLED."""

    WAITING = "waiting"  # for a slot, or for its slot to start it
    RUNNING = "running"
    ENDED = "ended"
    CANCELLED = "cancelled"  # before it started; its job is never called


class Run(Protocol):
    """A handle on one submitted job.

    The job itself sets ``interruptible`` just before the code that may be interrupted, and clears it just after.
    ``interrupted`` is the last exception that ``throw`` raised in the job, or None. If set, it is the cause of any
    exception that leaves the job later, even one of another class: some blocking calls raise their own error when
    interrupted. The job sets it too, for an exception that would end a process, so that its slot or child is replaced.
    ``subject`` is the value that was passed to ``submit``. A slot clears both once the job has ended.
    """

    interruptible: bool
    interrupted: BaseException | None
    subject: Any

    @property
    def state(self) -> RunState: ...

    @property
    def ended(self) -> bool:
        """Whether the state is ENDED or CANCELLED."""

    def throw(self, exc: BaseException, before: Callable[[], None] | None = None) -> bool:
        """Schedule ``exc`` to be raised in the running job, wherever it is waiting. Does not block.

        ``exc`` is discarded if the run has left its slot by then or is not ``interruptible``. Return False, and do
        nothing, if the run is not running or the pool cannot interrupt jobs. ``before`` is called just before ``exc``
        is raised, with no chance for the job to run in between, and must not block.
        """

    def raise_here(self, exc: BaseException) -> None:
        """Raise ``exc`` in the caller, which must be the job itself, while it is ``interruptible``."""

    def frame(self) -> FrameType | None:
        """Return the job's innermost frame, or None if it is not running or is the current greenlet."""

    def cancel(self) -> bool:
        """Cancel the run. Return False if it has already started or been cancelled."""


type Job = Callable[[Run], None]


class Pool(Protocol):
    """Runs at most ``size`` jobs at once. A green pool must be used from one hub; others are thread-safe.

    ``pending`` is for the scheduler, which writes there how many jobs it has yet to submit.
    """

    capabilities: Capabilities
    pending: int
    is_open: bool  # from ``start`` until ``close``

    @property
    def size(self) -> int:
        """The maximum number of slots."""

    @property
    def busy(self) -> int:
        """The number of slots that have a job."""

    @property
    def waiting(self) -> int:
        """The number of jobs that have not started, including the pending ones."""

    @property
    def free_slots(self) -> int:
        """How many more jobs could start now. That is 0 or less once the pool is draining or closed."""

    def start(self) -> None: ...

    def submit(self, job: Job, subject: Any = None) -> Run:
        """Run ``job`` as soon as a slot is free, and return its Run, which carries ``subject``. Never blocks.

        The queue is unbounded, so the caller must limit it (by its prefetch). ``subject`` avoids a
        ``functools.partial``, which would cost each running task 1 KB of stack. Raise PoolClosedError before ``start``
        and after ``close``.
        """

    def submit_run(self, run: Any) -> None:
        """Like ``submit``, for a ``slots.JobRun`` that the caller has made. The pool must have a free slot."""

    def run_waiting(self) -> bool:
        """Run one waiting job in the calling thread, and return whether there was one.

        The consumer loop calls this on every iteration, for the solo pool. Other pools run their jobs themselves, and
        always return False.
        """

    def grow(self, n: int) -> None:
        """Add ``n`` slots."""

    def shrink(self, n: int) -> None:
        """Remove ``n`` slots, but keep at least one. A busy slot finishes its job first."""

    def abandon(self, run: Run) -> bool:
        """Replace the slot of a job that does not exit. The old slot exits with its job, whenever that is.

        Return False, and do nothing, if ``size`` slots have already been replaced or the pool cannot do this.
        """

    def cancel_run(self, run: Any) -> bool:
        """See ``Run.cancel``."""

    def frame_of(self, run: Any) -> FrameType | None:
        """See ``Run.frame``."""

    def drain(self) -> None:
        """Stop starting jobs that have a subject; they wait until they are cancelled. Thread-safe."""

    def close(self) -> None:
        """Stop accepting jobs. Those already waiting still run. Idempotent."""

    def terminate(self, exc: BaseException) -> int:
        """Cancel all waiting jobs and raise ``exc`` in all running ones. Return how many were interrupted."""

    def stop(self) -> None:
        """Close the pool, cancel waiting jobs, and wait a few seconds for running ones. Idempotent."""
