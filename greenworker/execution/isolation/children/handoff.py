"""Handoff: the parts of running a task in a child process that depend on the kind of app."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from greenworker.app.app import App
from greenworker.broker.results.store import MAX_RESULT_DEPTH
from greenworker.errors import EncodeError, WorkerLostError
from greenworker.execution.isolation.children.channel import Packed
from greenworker.execution.outcome import Failed, Outcome, Rejected, Revoked, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol.serialization import decode, encode

logger = logging.getLogger(__name__)

START_TIMEOUT = 60.0  # seconds for worker_process_init
FLUSH_TIMEOUT = 10.0  # seconds for the states that a task has stored with ``update_state``


class Handoff:
    """Serves a greenworker App. The child returns the task's value, and the worker stores it and sends its links."""

    start_advice = ""  # appended to the error about ``start_timeout``
    keeps_context = False  # whether a child's context variables last from task to task
    closes_connections = False  # whether the app itself decides when a child closes Django's connections

    def __init__(self, app: App) -> None:
        self.app = app
        self.announce_successor: Callable[[], None] = lambda: None  # set in a child: see ReportKind.SUCCESSOR_SENT

    # --- in the worker ------------------------------------------------------------------------------------------

    def start_timeout(self) -> float:
        """Return the seconds that a child has for ``worker_process_init``."""
        return START_TIMEOUT

    def export(self, request: Request, pid: int) -> Any:
        """Prepare a request for running in process ``pid``. Return the state that ``restore`` gets there."""

    def note_successor(self, request: Request) -> None:
        """Note that the task, which is still running, has sent its retry or replacement."""

    def allows_cleanup(self, outcome: Outcome) -> bool:
        """Return whether a task that is stopped with ``outcome`` may take as long as it needs to clean up."""
        return False

    def report_terminated(self, request: Request, outcome: Revoked) -> None:
        """Start reporting the outcome of a task for which ``allows_cleanup``, since it may never end. Do not block."""

    def conclude(self, request: Request, outcome: Outcome, state: Any) -> Outcome:
        """Return the request's final outcome. ``state`` comes from ``report``, or is None if the child has died."""
        return outcome

    def crashed(self, request: Request, reason: str) -> Outcome:
        """Return the outcome of a task whose child died. With a late ack it runs again, up to ``max_crashes``."""
        if request.acks_late:
            return Rejected(reason, requeue=True)
        return Failed(WorkerLostError(reason), "")

    # --- in the child -------------------------------------------------------------------------------------------

    def start_child(self, index: int) -> None:
        """Prepare a new child, before ``worker_process_init``."""

    def restore(self, request: Request, state: Any) -> None:
        """Complete the child's copy of a request."""

    def report(self, request: Request, outcome: Outcome) -> tuple[Outcome, Any]:
        """Return the outcome and the state to send to the worker."""
        self.app.flush_results(FLUSH_TIMEOUT)  # or a progress state could overwrite the final one
        if isinstance(outcome, Succeeded) and outcome.value is not None:
            return Succeeded(self._portable(outcome.value)), None
        return outcome, None

    def _portable(self, value: Any) -> Any:
        """Return a return value in a form that pickle accepts, and that is stored as the original would be."""
        packed = Packed(value)
        if packed.data is not None:
            return packed
        serializer = self.app.settings.results.serializer  # a defaultdict with a lambda, for one, is still valid JSON
        try:
            return decode(*encode(value, serializer), (serializer,), MAX_RESULT_DEPTH)
        except EncodeError:
            return packed


def handoff_failure(request: Request, exc: Exception) -> Outcome:
    """Log that a task's job or report cannot be pickled or unpickled, and return the task's outcome."""
    problem = (
        f"its message or outcome cannot be passed between processes: {type(exc).__name__}: {exc}. Use plain values"
    )
    logger.error("Task %s failed: %s", request, problem)
    return Failed(EncodeError(problem), "")
