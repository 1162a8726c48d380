"""Writes the history of finished runs, and each minute's costs, for ``greenworker history`` and the dashboard.

Rules:

* Nothing waits for it. The slot only makes a row of short strings, and a thread stores the rows every few seconds.
* Rows that the store does not take are dropped and counted, never retried: they must not pile up in a worker.
* Periods are few, so they are retried unchanged. A write that timed out may have worked: the reader skips the copy.
"""

from __future__ import annotations

import logging
import os
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any

from greenworker.app.app import App
from greenworker.app.masking import MaskedCall
from greenworker.app.services import history_store
from greenworker.app.task_sections import history_for
from greenworker.base.threads import LoopThread, yield_to_hub
from greenworker.broker.history import Chunk
from greenworker.errors import GreenworkerError
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.middleware.costs import NewCosts, TaskCosts, costs_of_run, wait_error_of, wait_of
from greenworker.execution.middleware.history import PastTask, TaskHistory, unsuccessful, was_timed
from greenworker.execution.outcome import Outcome, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol.attempts import attempt_number
from greenworker.protocol.display import bounded_text
from greenworker.protocol.history import FIELDS, PERIODS, RUNS, SHORT_PERIOD, SPANS, PeriodCosts, pack, term, terms_of
from greenworker.protocol.message import TaskMessage
from greenworker.service.handover import Handover

logger = logging.getLogger(__name__)

FLUSH_INTERVAL = 5.0  # seconds; each chunk has an overhead of about five entries
CHUNK_ROWS = 250  # encoding them keeps other tasks waiting for a few milliseconds
MAX_PENDING = 5_000  # rows; about 4 MB, or 20 MB if all have a traceback
MAX_PENDING_PERIODS = 130  # those of two hours
SHARES = {RUNS: 0.85, PERIODS: 0.15}  # of [task] history_size
MAX_ARGUMENT_CHARS = 300  # for the positional arguments, and again for the others
MAX_RESULT_CHARS = 200
MAX_TRACEBACK_CHARS = 2_000
WARNING_INTERVAL = 3_600.0
STOP_TIMEOUT = 2.0


class Period:
    """The period of one length whose costs are being added up. ``start`` is a Unix time."""

    def __init__(self, length: int, costs: TaskCosts) -> None:
        self.length = length
        self.costs = NewCosts(costs)
        self.start = self.start_of(time.time())
        self.has_marked_start = False

    def start_of(self, moment: float) -> int:
        return int(moment // self.length * self.length)


class HistoryWriter(Middleware):
    """``dropped`` counts the runs that could not be stored."""

    def __init__(self, app: App, memory: TaskHistory, costs: TaskCosts, hostname: str, handover: Handover) -> None:
        self.dropped = 0
        self._app = app
        self._lifetimes = {name: seconds for name in app.tasks if (seconds := history_for(app, name))}
        self._max_bytes = app.settings.task.history_size
        self._store = history_store(app.settings, create=True)
        self._memory = memory
        if self.enabled:
            memory.on_never_run = self._add_never_run
        self._hostname = hostname
        self._process = os.urandom(4).hex()
        self._started_at: float | None = None
        is_recycled = bool(handover.generation and handover.name) and not handover.is_standby
        self._is_replacement = is_recycled or handover.follows_crash
        self._periods = [Period(length, costs) for length in SPANS]
        self._pending: deque[tuple[float, Sequence[Any]]] = deque()  # with each row's lifetime
        self._pending_periods: deque[Chunk] = deque()  # only the thread uses it
        self._thread = LoopThread("history", self._serve)
        self._next_warning = 0.0  # monotonic

    @property
    def enabled(self) -> bool:
        return bool(self._lifetimes)

    def start(self) -> None:
        if self.enabled:
            self._thread.start()

    def activate(self) -> None:
        """Note that the worker takes tasks. No period is stored before, so a failed start or reload is no deploy."""
        self._started_at = self._started_at or time.time()
        self._thread.notify()

    def stop(self) -> None:
        """Store what is pending, for up to STOP_TIMEOUT."""
        if self._thread.stop(STOP_TIMEOUT):
            self._store.close()
        else:
            self._drop(len(self._pending), "its store did not answer before the worker stopped")

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        lifetime = self._lifetimes.get(request.message.task)
        if lifetime is None:
            return
        if len(self._pending) >= MAX_PENDING:
            self._drop(1, "its store is slower than the tasks")
            return
        try:
            self._pending.append((lifetime, self._row(request, outcome)))
        except Exception as exc:  # its arguments may be anything, and the message must still be settled
            self._drop(1, exc)
        if len(self._pending) == CHUNK_ROWS:
            self._thread.notify()

    def _add_never_run(self, task: PastTask, call: TaskMessage | None) -> None:
        lifetime = history_for(self._app, task.name)
        if lifetime and len(self._pending) >= MAX_PENDING:
            self._drop(1, "its store is slower than the tasks")
        elif lifetime:
            fields = {**task._asdict(), "node": self._hostname}
            if call is not None:
                fields["arguments"] = self._arguments(call)
            self._pending.append((lifetime, [fields.get(name) for name in FIELDS]))

    def _row(self, request: Request, outcome: Outcome) -> Sequence[Any]:
        """Return the values of protocol/history.FIELDS."""
        message = request.message
        waited = runtime = costs = None
        if was_timed(request):
            waited = round(wait_of(request), 4)
            runtime = round(request.runtime, 6)
            costs = {key: round(value, 5) for key, value in costs_of_run(request).items()}
            if (wait_error := wait_error_of(message)) is not None:
                costs["wait_error"] = wait_error
        state = outcome.state
        if type(outcome) is Succeeded:
            ending = bounded_text(request.result_repr(outcome.value), MAX_RESULT_CHARS), None, None, None, None
        else:
            past = unsuccessful(request, outcome, MAX_TRACEBACK_CHARS)
            state = past.state
            ending = None, past.exception, past.error, past.traceback, past.due  # type: ignore[assignment]
        keys = self._memory.keys_of(request)
        attempt = attempt_number(message.retries, message.headers)
        return (
            *(message.id, message.task, state, message.parent_id, keys, message.root_id),
            *(request.delivery.queue, self._hostname, attempt, round(time.time(), 3), waited, runtime),
            *(self._arguments(message), *ending, costs),
        )

    def _arguments(self, message: TaskMessage) -> str:
        texts = MaskedCall(self._app, message).texts(MAX_ARGUMENT_CHARS)
        return " ".join(text for text in texts if text not in ("()", "[]", "{}"))

    # --- in its thread ----------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        while True:
            is_last = self._thread.stopping
            self._write_runs()
            for period in self._periods:
                self._end_period(period, is_last=is_last)
            self._write_periods(is_last=is_last)
            if is_last:
                return
            self._thread.wait(min(FLUSH_INTERVAL, SHORT_PERIOD - time.time() % SHORT_PERIOD))

    def _write_runs(self) -> None:
        """Store the pending rows. Those that arrive meanwhile wait, unless they fill a chunk."""
        while self._pending:
            by_lifetime = defaultdict(list)
            for _ in range(min(CHUNK_ROWS, len(self._pending))):
                lifetime, row = self._pending.popleft()
                by_lifetime[lifetime].append(row)
            for lifetime, rows in by_lifetime.items():
                try:
                    self._store.add(RUNS, Chunk(terms_of(rows), pack(rows), lifetime), self._max_bytes, SHARES[RUNS])
                except Exception as exc:  # whatever it is, the next chunk may be stored
                    self._drop(len(rows), exc)
            is_more_due = len(self._pending) >= CHUNK_ROWS or self._thread.stopping
            if not is_more_due:
                return
            yield_to_hub()

    def _end_period(self, period: Period, *, is_last: bool) -> None:
        start = period.start_of(time.time())
        if self._started_at is None:
            period.start = start
            return
        value = PeriodCosts(self._process, self._hostname, self._started_at, period.start, {}, self._is_replacement)
        if not period.has_marked_start:
            # At once, or a crash would hide the deploy. With the same id, it would pass for the period's costs.
            self._add_period(period.length, value._replace(process=f"{self._process}-start"))
            period.has_marked_start = True
        if start == period.start and not is_last:
            return
        if tasks := period.costs.take():
            self._add_period(period.length, value._replace(tasks=tasks))
        period.start = start

    def _add_period(self, length: int, value: PeriodCosts) -> None:
        self._pending_periods.append(Chunk(term(str(length)), pack(value._asdict()), SPANS[length] + length))

    def _write_periods(self, *, is_last: bool) -> None:
        pending = self._pending_periods
        try:
            while pending:
                self._store.add(PERIODS, pending[0], self._max_bytes, SHARES[PERIODS])
                pending.popleft()
        except Exception as exc:  # whatever it is, the next flush tries again
            logger.debug("Cannot store the costs of %d period(s) in the history: %r", len(pending), exc)
            while len(pending) > (0 if is_last else MAX_PENDING_PERIODS):
                pending.popleft()
                self._drop(0, exc)

    def _drop(self, runs: int, reason: Exception | str) -> None:
        self.dropped += runs
        if time.monotonic() >= self._next_warning:
            self._next_warning = time.monotonic() + WARNING_INTERVAL
            logger.warning(
                "Some runs are missing from the history, but are otherwise handled as usual: %s. If its store is up "
                "but too slow, set [task] history = no for the busiest task names",
                reason if isinstance(reason, GreenworkerError | str) else repr(reason),
            )
