"""Feeds the outcomes of runs into the circuit breakers in the limit store, and tells what these do."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from greenworker.app.limits import limits_of
from greenworker.app.masking import MaskedCall
from greenworker.app.remote.breakers import count_held, open_breakers
from greenworker.app.services import limit_store
from greenworker.app.task_keys import text_of_value
from greenworker.base import patterns
from greenworker.base.clock import Timer
from greenworker.base.records import record
from greenworker.base.units import format_duration
from greenworker.broker.limits.breaker import MAX_DOWNTIME, REPLAYING, Breaker, BreakerRule
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.store import ORDERED_KEY, LimitStore
from greenworker.broker.limits.verdict import MAX_TEXT, Verdict, describe, judge
from greenworker.errors import GreenworkerError
from greenworker.execution.outcome import Failed, Outcome, Retried, Succeeded, TimedOut
from greenworker.execution.request import Request
from greenworker.settings.model import Settings
from greenworker.signals import breaker_gave_up

logger = logging.getLogger(__name__)

MAX_SWAPS = 10  # attempts to store a change while other workers store theirs
FIRST_SUMMARY, SUMMARY_INTERVAL = 3.0, 60.0  # seconds
MIN_LOGGED_EXTENSION = 5.0  # seconds; each response of a burst with the same Retry-After extends a pause a little


@record
class RunReport:
    """How a run ended that began when the breaker ``name`` was in the state ``seen``. A success has no ``error``.

    With ``is_start``, the run has only just begun. A failure has the name of its ``task``, and its key's value.
    """

    name: str
    limit: KeyedLimit
    seen: Breaker
    task: str = ""
    key: Any = None
    error: str = ""
    retry_after: float | None = None
    runtime: float = 0.0
    is_start: bool = False


def report_of(name: str, limit: KeyedLimit, seen: Breaker, request: Request, outcome: Outcome) -> RunReport | None:
    """Judge an outcome. An exception that does not count shows that the service answers, like a success."""
    if isinstance(outcome, Succeeded):
        return RunReport(name, limit, seen)
    if not isinstance(outcome, Failed | Retried | TimedOut):
        return None
    assert limit.breaker is not None
    verdict = _verdict_of(limit.breaker, outcome)
    if not verdict.error:
        return RunReport(name, limit, seen)
    message = request.message
    value = limit.key.value(message.args, message.kwargs, message.headers)
    runtime = time.monotonic() - request.started_at if request.started_at else 0.0
    error = MaskedCall(request.task.app, message).error(verdict.error)
    return RunReport(name, limit, seen, message.task, value, error, verdict.retry_after, runtime)


def with_verdict(request: Request, outcome: Outcome) -> Outcome:
    """Return the outcome with its verdict, if the task has a breaker. A child process sends that to its worker."""
    if isinstance(outcome, Failed | Retried):
        for limit in limits_of(request.task).keyed:
            if limit.breaker is not None:
                return replace(outcome, verdict=_verdict_of(limit.breaker, outcome))
    return outcome


def _verdict_of(rule: BreakerRule, outcome: Failed | Retried | TimedOut) -> Verdict:
    now = time.time()
    if isinstance(outcome, Failed):
        return outcome.verdict or judge(rule, outcome.error, now, expected=outcome.expected)
    if isinstance(outcome, Retried):
        return outcome.verdict or judge(rule, outcome.retry, now)
    if any(each.__name__ == "TimeLimitExceeded" for each in rule.exceptions):  # Celery has a class of its own
        return Verdict(describe(outcome.error))
    return judge(rule, outcome.error, now)


def _announce_giving_up(breaker: Breaker, report: RunReport) -> None:
    logger.warning(
        "The circuit breaker of %s has given up after %s without a success. Its tasks wait until the command "
        "close_breaker. Last error: %s",
        breaker.title,
        format_duration(round(breaker.opened_at - breaker.failing_since)),
        breaker.error,
    )
    failing_since = datetime.fromtimestamp(breaker.failing_since, UTC)
    arguments = {"key": report.key, "error": breaker.error, "failing_since": failing_since}
    # A receiver may block, and all limits of the worker wait for this thread.
    threading.Thread(
        target=breaker_gave_up.send, args=(report.task,), kwargs=arguments, name="breakers", daemon=True
    ).start()


class Breakers:
    """Changes the breakers in ``store``. Its methods block, and raise LimitStoreError."""

    def __init__(self, store: LimitStore, settings: Settings, timer: Timer) -> None:
        self.on_closed: list[Callable[[], None]] = []  # called after an operator has closed some
        self._store = store
        self._settings = settings
        self._timer = timer
        self._is_summary_due = False

    def read(self, names: Sequence[str]) -> dict[str, str]:
        """Return the stored states by name."""
        unique = list(set(names))
        return dict(zip(unique, self._store.read_breakers(unique), strict=True)) if unique else {}

    def record(self, reports: Sequence[RunReport]) -> None:
        """Apply the reports in order."""
        stored = self.read([report.name for report in reports])
        for report in reports:
            rule = report.limit.breaker
            assert rule is not None
            for _ in range(MAX_SWAPS):
                old = Breaker.of(stored[report.name])
                new = self._after(old, rule, report)
                if new == old:
                    break
                now_stored = stored[report.name] = self._store.swap_breaker(
                    report.name, stored[report.name], new.text, new.ttl(rule), is_open=bool(new.opened_at)
                )
                if now_stored == new.text:
                    self._announce(old, new, report)
                    break

    @staticmethod
    def _after(old: Breaker, rule: BreakerRule, report: RunReport) -> Breaker:
        now = time.time()
        if report.is_start:
            return old.after_start(report.seen, now)
        if not report.error:
            return old.after_success(report.seen, report.limit.count, now)
        new = old.after_failure(rule, report.seen, now, report.retry_after, report.runtime)
        if new is old:
            return old
        key_name = report.limit.key.name
        key = text_of_value(report.key)[:MAX_TEXT] if key_name else ""
        return replace(new, budget=report.limit.budget, key_name=key_name, key=key, error=report.error)

    def close(self, pattern: str, key: str | None) -> list[str]:
        """Close the breakers whose budget matches ``pattern``, for one key or all. Return their titles."""
        closed = []
        for name, text in self._store.open_breakers().items():
            old = Breaker.of(text)
            if not patterns.matches(old.budget, pattern) or key not in {None, old.key}:
                continue
            if self._close_one(name, text):
                closed.append(old.title)
                logger.warning("The circuit breaker of %s was closed by remote control", old.title)
        for wake in self.on_closed:  # even if another worker has closed them first
            wake()
        return closed

    def _close_one(self, name: str, stored: str) -> bool:
        """Return whether it is closed now. Any worker may fetch an ordered key's head, so the store must tell it."""
        new = ""
        ttl = 0.0
        if name.endswith(ORDERED_KEY):
            new = REPLAYING.text
            ttl = MAX_DOWNTIME
        for _ in range(MAX_SWAPS):
            stored = self._store.swap_breaker(name, stored, new, ttl, is_open=False)
            if not Breaker.of(stored).opened_at:
                return True
        return False

    def _announce(self, old: Breaker, new: Breaker, report: RunReport) -> None:
        """Tell of a change that this worker has stored. So each is told once, however many workers there are."""
        is_barely_extended = new.opened_at < old.until and new.until < old.until + MIN_LOGGED_EXTENSION
        if old.opened_at and not new.opened_at:
            logger.warning("The circuit breaker of %s is closed again", old.title)
        elif new.has_given_up and not old.has_given_up:
            _announce_giving_up(new, report)
        elif new.opened_at != old.opened_at and not is_barely_extended:
            pause = format_duration(round(new.until - new.opened_at, 1))
            logger.warning("The circuit breaker of %s is open for %s, after %s", new.title, pause, new.error)
            if not self._is_summary_due:
                self._summarize_in(FIRST_SUMMARY)

    def _summarize_in(self, delay: float) -> None:
        self._is_summary_due = True
        self._timer.call_later(delay, threading.Thread(target=self._summarize, name="breakers", daemon=True).start)

    def _summarize(self) -> None:
        """Log how many tasks wait, for as long as some do. Those of a breaker that has given up may wait for ever."""
        store, waiting = limit_store(self._settings), 0
        assert store is not None
        try:
            probing = {name: each for name, each in open_breakers(store).items() if not each.has_given_up}
            found = count_held(self._settings, store, probing)
            if waiting := sum(each.waiting for each in found):
                logger.warning("%d task(s) wait for %d circuit breaker(s): see greenworker doctor", waiting, len(found))
        except GreenworkerError as exc:
            logger.warning("Cannot count the tasks that wait for circuit breakers: %s", exc)
        finally:
            store.close()
            self._is_summary_due = False
            if waiting:
                self._summarize_in(SUMMARY_INTERVAL)
