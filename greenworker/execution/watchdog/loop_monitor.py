"""The worker's view of its event loop: its lag, the tasks that block it, and the running tasks and their stacks."""

from __future__ import annotations

import heapq
import logging
import traceback
from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from types import FrameType
from typing import Any

from greenworker.base.clock import Clock, Timer
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.executor import BODY_CALLER_FILES
from greenworker.execution.ledger import Ledger
from greenworker.execution.request import Request, Stage
from greenworker.execution.watchdog.blocking import BlockPolicy, BlockWatch
from greenworker.execution.watchdog.lag import WINDOW, Lag, percentile
from greenworker.green.base import Backend
from greenworker.green.stacks import Location, awaited, get_local, stack_from, with_coroutine
from greenworker.green.thread_jobs import job_stacks

logger = logging.getLogger(__name__)

SHOWN_TASKS = 20  # task names logged per distinct stack
SHOWN_THREADS = 10  # distinct stacks of a task's threads
NO_LOOP = "not known: only the gevent and eventlet pools have an event loop to watch"


class LoopWatch:
    """Watches the hub of the thread that starts it. Does nothing if the pool is not green."""

    def __init__(self, backend: Backend, ledger: Ledger, timer: Timer, clock: Clock, block_policy: BlockPolicy) -> None:
        self._green = backend.green
        self._ledger = ledger
        self._clock = clock
        self.lag = Lag(timer, clock, self._on_beat, self._was_busy, self._on_idle)
        self.blocks = BlockWatch(backend, self.lag, clock, block_policy)

    def start(self) -> None:
        """Start watching. Idempotent."""
        if self._green:
            self.lag.start()
            self.blocks.start()

    def stop(self) -> None:
        """Stop watching, but keep what was recorded. Idempotent, and safe before ``start``."""
        self.lag.stop()
        self.blocks.stop()

    @property
    def responsive(self) -> bool:
        """False if the watchdog thread has stalled, so that a hang would go unnoticed. Thread-safe."""
        return self.blocks.responsive

    def snapshot(self) -> dict[str, Any]:
        """Return the last minute's lag and each task's longest block, in seconds, as JSON-compatible data.

        Without a green loop, ``lag`` is None and ``note`` says why.
        """
        if not self._green:
            return {"lag": None, "blocks": [], "note": NO_LOOP}
        late = self.lag.delays()
        blocks = sorted(self.blocks.longest.copy().values(), key=lambda block: -block.seconds)
        return {
            "lag": {
                "p50": round(percentile(late, 0.5), 4),
                "p99": round(percentile(late, 0.99), 4),
                "max": round(max(late, default=0.0), 4),
                "window": WINDOW,
            },
            "blocks": [
                {
                    "task": block.task,
                    "id": block.id,
                    "seconds": round(block.seconds, 3),
                    "at": block.at.isoformat(timespec="milliseconds"),
                    "place": block.location,
                }
                for block in blocks
            ],
        }

    def running(self, limit: int = 100) -> list[dict[str, Any]]:
        """Return the id, name, queue and age in seconds of the running tasks, oldest first."""
        now = self._clock.monotonic()
        oldest = heapq.nsmallest(limit, self._ledger.at(Stage.RUNNING), key=lambda request: request.started_at)
        return [
            {
                "id": request.id,
                "name": request.name,
                "queue": request.delivery.queue,
                "age": round(now - request.started_at, 3),
            }
            for request in oldest
        ]

    def stack_of(self, request: Request) -> str:
        """Format the stacks of a task and its threads like tracebacks. Return "" if it is not running."""
        threads = job_stacks(request.run) if request.child is None else request.child.thread_stacks
        text = _format(locations(request))
        for stack, count in Counter(map(tuple, threads)).most_common(SHOWN_THREADS):
            text += f"  In {count} of its {len(threads)} thread(s):\n{_format(stack)}"
        return text

    def log_stacks(self) -> None:
        """Log the stacks of all running tasks. Tasks with the same stack share one entry."""
        running = self._ledger.at(Stage.RUNNING)
        by_stack: dict[tuple[Any, ...], list[Request]] = {}
        for request in running:
            by_stack.setdefault(tuple(locations(request)), []).append(request)
        logger.warning("Running tasks: %d", len(running))
        for requests in sorted(by_stack.values(), key=len, reverse=True):
            names = ", ".join(map(str, requests[:SHOWN_TASKS]))
            more = len(requests) - SHOWN_TASKS
            stack = self.stack_of(requests[0]).rstrip() or "  (no stack: it is running right now, or has finished)"
            logger.warning("%s%s:\n%s", names, f" and {more} more" if more > 0 else "", stack)

    def _on_beat(self) -> None:
        self.blocks.log_finished()

    def _was_busy(self) -> bool:
        """Return whether there was a task since the last call."""
        worked, self._ledger.worked = self._ledger.worked, False
        return worked or len(self._ledger) > 0

    def _on_idle(self) -> None:
        self._ledger.on_work = self._wake

    def _wake(self) -> None:
        self.lag.wake()
        self.blocks.wake()


def _format(stack: Sequence[Location]) -> str:
    return "".join(traceback.format_list([traceback.FrameSummary(*each) for each in reversed(stack)]))


def locations(request: Request) -> Sequence[Location]:
    """Return where a running task is, innermost first. A child's answer is up to two seconds old."""
    if request.child is not None:
        return request.child.stack
    return [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in _stack(request)]


def _stack(request: Request) -> list[tuple[FrameType, int]]:
    """Return the frames and line numbers of a running task's own code, innermost first."""
    frames = stack_from(None if request.run is None else request.run.frame())
    own = takewhile(lambda frame: frame.f_code.co_filename not in BODY_CALLER_FILES, frames)
    stack = [(frame, frame.f_lineno) for frame in own]
    runner = next((each for each, _ in stack if each.f_code is CoroutineRunner.run.__code__), None)
    if runner is not None:
        return awaited(get_local(runner, "body")) or stack
    return with_coroutine(stack)
