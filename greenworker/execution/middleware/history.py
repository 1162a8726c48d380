"""Middleware that remembers how recent tasks ended, for ``greenworker task`` and the dashboard.

Rules:

* It keeps no arguments, no exceptions and no large results alive: only short strings, such as keys, and numbers.
* A success costs one tuple and one append. Everything else is computed when somebody asks.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from itertools import takewhile
from typing import Any, NamedTuple

from greenworker.app.masking import MaskedCall
from greenworker.app.task import Task
from greenworker.app.task_keys import label_of, named_keys
from greenworker.broker.delivery import Delivery
from greenworker.broker.publisher import Outgoing
from greenworker.errors import MalformedMessage, NotRegistered, UnsignedMessage
from greenworker.execution.disposal import failure_if_lost
from greenworker.execution.links import abandoned_by, later_tasks
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Failed, Outcome, Retried, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol.attempts import EARLIER_ATTEMPTS, attempt_number
from greenworker.protocol.display import RemoteValue, bounded_text, error_message, safe_str, shorten
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.redaction import mask_error
from greenworker.protocol.results import FAILURE, REJECTED, RETRY, REVOKED, SUCCESS

SCHEDULED = "SCHEDULED"  # the state of a task that waits for its ETA
WAITING = "WAITING"  # the state of a chord's body, once a part has been seen
MAX_SUCCESSES = 5_000  # about 1.5 MB
MAX_OTHERS = 1_000  # for each other state, so that a retry storm does not displace the failures
SHORT_ID_CHARS = 8  # as much of an id as the dashboard shows, so that a search for that finds the task
MAX_IDS = 10  # the latest task ids that a group of failures lists

# The history has thousands of entries, so each keeps only short strings.
MAX_RESULT_CHARS = 200  # of a longer string, or an integer with more bits than this, only the type is kept
MAX_ERROR_CHARS = 500  # the name and the message of an exception are each shortened to this
MAX_TRACEBACK_CHARS = 4_000  # of a longer traceback, the end is kept

# Positions in a PastTask, because successes are kept as plain tuples
_ID = 0
_NAME = 1
_AT = 5
_RUNTIME = 6

_SMALL = frozenset({type(None), bool, float})  # the types whose values are never large


class PastTask(NamedTuple):
    """One attempt of a task. ``at`` is the Unix time at which it entered ``state``, and ``due`` that of its next start.

    ``result`` is the value if that is small, or else its type.
    """

    id: str
    name: str
    queue: str
    state: str
    attempt: int
    at: float
    runtime: float | None = None
    result: Any = None
    keys: tuple[str, ...] = ()  # of its limits, as NAME=VALUE
    parent: str | None = None
    due: float | None = None
    exception: str | None = None
    error: str | None = None
    traceback: str | None = None
    group: str | None = None  # the id of the chord whose body this is
    waits_for: str | None = None  # what it waits for, in words, if it is due and has not started

    def as_json(self) -> dict[str, Any]:
        if self.state != SUCCESS:
            result = None
        elif isinstance(self.result, type):
            result = f"<{self.result.__name__}>"
        else:
            result = repr(self.result)
        return {**self._asdict(), "result": result}


class TaskHistory(Middleware):
    """The latest tasks in each state, oldest first. Any thread may use it: appends and copies are atomic."""

    def __init__(self, tasks: Iterable[Task] = ()) -> None:
        all_keys = {task.name: named_keys(task) for task in tasks}
        self._keys = {name: keys for name, keys in all_keys.items() if keys}
        self._successes: deque[tuple[Any, ...]] = deque(maxlen=MAX_SUCCESSES)  # the first fields of PastTask
        self._others: dict[str, deque[PastTask]] = {}
        self._bodies: deque[PastTask] = deque(maxlen=MAX_OTHERS)
        self._never_run: deque[PastTask] = deque(maxlen=MAX_OTHERS)  # apart, because their code has not failed
        self._failed_chords: deque[str | None] = deque(maxlen=MAX_OTHERS)
        self.on_never_run: Callable[[PastTask, TaskMessage | None], None] = lambda task, call: None

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        message = request.message
        if message.chord is not None:
            body = chord_body(request)
            if body is not None:
                is_recorded = self._bodies and self._bodies[-1] == body
                if not is_recorded:
                    self._bodies.append(body)
        if type(outcome) is not Succeeded:
            past = unsuccessful(request, outcome)._replace(keys=self.keys_of(request))
            self._add(past)
            if message.linked and outcome.result_state in (FAILURE, REVOKED):
                self._add_followers(message, abandoned_by(message, outcome), past._replace(state=outcome.result_state))
            return

        value = outcome.value
        kind = type(value)
        is_small = (
            kind in _SMALL
            or (kind is int and value.bit_length() <= MAX_RESULT_CHARS)
            or (kind is str and len(value) <= MAX_RESULT_CHARS)
        )
        if not is_small:
            if kind is RemoteValue:
                value = value.summary(MAX_RESULT_CHARS)
            else:
                value = kind
        name = request.task.name
        queue = request.delivery.queue
        keys: tuple[str, ...] = ()
        if self._keys:
            keys = self.keys_of(request)
        attempt = message.retries + 1
        if EARLIER_ATTEMPTS in message.headers:  # the others are spared the call
            attempt = attempt_number(message.retries, message.headers)
        self._successes.append(
            (message.id, name, queue, SUCCESS, attempt, time.time(), request.runtime, value, keys, message.parent_id)
        )

    def on_refused(
        self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered
    ) -> None:
        if isinstance(exc, UnsignedMessage):
            return  # an untrusted sender must not be able to forge a task's end
        task_id = delivery.envelope.headers.get("id")
        name = delivery.envelope.headers.get("task")
        if message:
            task_id = message.id
            name = message.task
        if not (isinstance(task_id, str) and isinstance(name, str)):
            return
        past = PastTask(task_id, name, delivery.queue, REJECTED, 1, time.time(), exception=type(exc).__name__)
        self._add_never_run(past._replace(error=shorten(mask_error(safe_str(exc)), MAX_ERROR_CHARS)), message)
        if message is not None:
            self._add_followers(message, later_tasks(message.chain or ()), past._replace(state=FAILURE))

    def _add_followers(self, message: TaskMessage, chain: list[TaskMessage], cause: PastTask) -> None:
        """Record the tasks that will not run because of ``cause``: its ``chain``, and the bodies of their chords."""
        error = shorten(f"not run, because task {cause.id} ended with {cause.exception}", MAX_ERROR_CHARS)
        follower = PastTask("", "", "", cause.state, 1, cause.at, parent=cause.id, error=error)
        if chain:
            for task in later_tasks(message.chain or (), with_headers=True):
                self._add_never_run(follower._replace(id=task.id, name=task.task, exception=cause.exception))

        parts = [message, *chain]  # it grows, because a chord's body may itself be a part of another chord
        while parts:
            part = parts.pop()
            if part.chord and part.group not in self._failed_chords:
                self._failed_chords.append(part.group)
                parts += later_tasks([part.chord])
                for task in later_tasks([part.chord], with_headers=True):
                    body = follower._replace(id=task.id, name=task.task, state=FAILURE, exception="ChordError")
                    self._add_never_run(body)

    def _add_never_run(self, task: PastTask, call: TaskMessage | None = None) -> None:
        """A task that was never sent has no ``call``: its sender has had no chance to hide secret arguments."""
        task = task._replace(id=bounded_text(task.id, MAX_ERROR_CHARS), name=bounded_text(task.name, MAX_ERROR_CHARS))
        self._never_run.append(task)
        self.on_never_run(task, call)

    def keys_of(self, request: Request) -> tuple[str, ...]:
        """Return the keys of a task's limits, such as ``customer=acme``."""
        return tuple(label_of(key, request.message) for key in self._keys.get(request.task.name, ()))

    def on_moved(self, outgoing: Outgoing) -> None:
        headers = outgoing.envelope.headers
        now = time.time()
        task_id = headers.get("id")
        name = headers.get("task")
        retries = headers.get("retries")
        if not isinstance(retries, int):
            retries = 0
        if outgoing.delay and isinstance(task_id, str) and isinstance(name, str):  # protocol 1 has no headers
            attempt = attempt_number(retries, headers)
            self._add(PastTask(task_id, name, outgoing.routing_key, SCHEDULED, attempt, now, due=now + outgoing.delay))

    def _add(self, task: PastTask) -> None:
        self._others.setdefault(task.state, deque(maxlen=MAX_OTHERS)).append(task)

    def find(self, search: str = "") -> Iterator[PastTask]:
        """Yield the tasks that match ``search``, in no particular order."""
        states: list[deque[Any]] = [self._successes, *self._others.copy().values(), self._never_run]
        for rows in states:
            yield from (PastTask(*row) for row in rows.copy() if matches(search, row[_ID], row[_NAME]))

    def ended_since(self, moment: float) -> Iterator[tuple[Any, ...]]:
        """Yield the first fields of the tasks that have ended after a Unix time, in no particular order."""
        others = (rows for state, rows in self._others.copy().items() if state != SCHEDULED)
        states: list[deque[Any]] = [self._successes, *others]
        for rows in states:
            yield from takewhile(lambda row: row[_AT] > moment, reversed(rows.copy()))

    def chord_bodies(self, task_id: str) -> list[PastTask]:
        """Return the entries for a chord's body, if parts of the chord have ended here."""
        return [body for body in self._bodies.copy() if body.id == task_id]

    def mean_runtimes(self) -> dict[str, float]:
        """Return the mean run time of the recent successes, by task name."""
        runtimes: dict[str, list[float]] = {}
        for row in self._successes.copy():
            runtimes.setdefault(row[_NAME], []).append(row[_RUNTIME])
        return {name: sum(times) / len(times) for name, times in runtimes.items()}

    def failures(self) -> list[dict[str, Any]]:
        """Return the failures and retries grouped by task and exception, latest first. See ``task_failures``."""
        groups: dict[tuple[str, str, str | None], list[PastTask]] = {}
        for state in (FAILURE, RETRY):
            for task in self._others.get(state, deque()).copy():
                groups.setdefault((task.name, state, task.exception), []).append(task)
        if not groups:
            return []
        last_success = {row[_NAME]: row[_AT] for row in self._successes.copy()}
        described = [_describe_failures(tasks, last_success.get(name)) for (name, _, _), tasks in groups.items()]
        return sorted(described, key=lambda group: -group["at"])


def _describe_failures(tasks: list[PastTask], succeeded_at: float | None) -> dict[str, Any]:
    """``tasks`` are of one name, oldest first, and ``succeeded_at`` is the time of that name's last success."""
    latest = tasks[-1]
    since_success = [task for task in tasks if task.at > (succeeded_at or 0.0)]
    ids = list(dict.fromkeys(task.id for task in reversed(tasks)))  # a task's retries have the same id
    return {
        "name": latest.name,
        "state": latest.state,
        "exception": latest.exception,
        "error": latest.error,
        "traceback": latest.traceback,
        "at": latest.at,
        "count": len(tasks),
        "streak": len(since_success),
        "first_at": tasks[0].at,
        "ids": ids[:MAX_IDS],
        "succeeded_at": succeeded_at,
    }


def matches(search: str, task_id: str, name: str) -> bool:
    """Return whether ``search`` is part of the name, the id, or as much of the id's start as the dashboard shows."""
    if search in name:
        return True
    if len(search) >= SHORT_ID_CHARS:
        return task_id.startswith(search)
    return task_id == search


def chord_body(part: Request) -> PastTask | None:
    """Return an entry for the body of the chord that ``part`` belongs to. It is older than any other of that task."""
    chord = part.message.chord or {}
    options = chord.get("options")
    if not isinstance(options, dict):
        return None
    task_id = options.get("task_id")
    name = chord.get("task")
    if not (isinstance(task_id, str) and isinstance(name, str)):
        return None
    return PastTask(task_id, name, "", WAITING, 1, 0.0, group=part.message.group)


def was_timed(request: Request) -> bool:
    """Return False if it has not started, or has failed without running here, as one that was lost in a crash."""
    return bool(request.started_at) and type(request.stopping) is not Failed


def unsuccessful(request: Request, outcome: Outcome, max_traceback_chars: int = MAX_TRACEBACK_CHARS) -> PastTask:
    """Return the entry for any outcome but success."""
    outcome = failure_if_lost(request, outcome)
    error = outcome.error
    now = time.time()
    due = None
    if isinstance(outcome, Retried):
        when = outcome.retry.when
        if isinstance(when, datetime):
            due = when.timestamp()
        elif isinstance(when, (int, float)):
            due = now + when
        else:
            due = now
    runtime = None
    if was_timed(request):
        runtime = request.runtime
    call = MaskedCall(request.task.app, request.message)
    error_name = None
    error_text = None
    if error is not None:
        error_name = bounded_text(type(error).__name__, MAX_ERROR_CHARS)
        error_text = shorten(call.error(error_message(error)), MAX_ERROR_CHARS)
    traceback = None
    if outcome.traceback:
        traceback = _end_of(call.error(outcome.traceback), max_traceback_chars)
    return PastTask(
        request.id,
        request.task.name,
        request.delivery.queue,
        outcome.state,
        attempt_number(request.message.retries, request.message.headers),
        now,
        runtime,
        parent=request.message.parent_id,
        due=due,
        exception=error_name,
        error=error_text,
        traceback=traceback,
    )


def _end_of(traceback: str, max_chars: int) -> str:
    if len(traceback) <= max_chars:
        return traceback
    return "..." + traceback[-max_chars:]
