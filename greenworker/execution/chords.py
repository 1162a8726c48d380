"""Counts the finished parts of chords, and ends each chord: with its body, or with the body's failure and errbacks.

Rules:

* A part's message is acked only after the part is counted and, if it was the last, after the chord has ended. After a
  crash its redelivery does both again (broker/results/groups.py), so the body is sent twice only if the crash came
  between sending it and recording that.
* Two deliveries of the last part may both hold the claim. Once one has ended the chord, the other neither sends nor
  fails the body: the parts that it has read may be incomplete.
* A failover of the store may lose parts that were counted. The body never runs without them: the last part is counted
  again, and the chord waits for the redeliveries of the others.
* A task that will never run, because something before it failed, counts as a failed part of its own chord.
* A chord whose job is revoked does not fail: its body is revoked too.
* Celery links a chord's errbacks to the chords in its header too. An inner chord leaves those to the outer one, which
  fails with it, so that each is called once.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextvars import Context
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from greenworker.app.app import App
from greenworker.app.send import outages
from greenworker.base.clock import Clock
from greenworker.broker.results.groups import GroupStore
from greenworker.broker.results.record import Part, Record, encode_part, part_record
from greenworker.broker.results.store import MAX_RESULT_DEPTH, BufferedResults
from greenworker.errors import ChordError, EncodeError, ResultsError, StateFolderError, TaskRevokedError
from greenworker.execution.links import LinkBuilder, as_message, later_tasks, members_of
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, PENDING, REVOKED, SUCCESS, ResultMeta, decode_exception
from greenworker.protocol.serialization import decode

logger = logging.getLogger(__name__)


STORE_TIMEOUT = 300.0  # seconds to wait out an outage of the result store
MAX_SIZE_DELAY = 3600.0  # seconds; Celery's client sets a chord's size only with its last part, which may be slow
WATCH_INTERVAL = 5.0  # seconds
DECODE_BATCH = 1_000  # parts; about 10 ms
MAX_WATCHED = 10_000  # chords


class Chords:
    """The mechanism. Subclasses encode, send and fail in the way of their kind of app."""

    def __init__(self, groups: GroupStore, expires: float | None) -> None:
        """``expires`` is the lifetime of results in seconds."""
        self._groups = groups
        self._size_timeout = min(expires or MAX_SIZE_DELAY, MAX_SIZE_DELAY)
        self._lock = threading.Lock()  # guards the next two
        self._unsized: dict[str, tuple[TaskMessage, int, float]] = {}  # by group: a part, the count, and since when
        self._watching = False

    def record(self, task: TaskMessage, state: str, result: Any, context: Context, done: Callable[[], None]) -> Record:
        """Return the record that makes the result writer count a part. It calls ``done`` when the part may be acked.

        If the part is the last, its chord is ended in ``context``, so that the body continues the part's trace.
        """
        record = self._record(task, state, result)
        count_again = partial(self.count_now, task, state, result)
        record.stored = partial(self._counted, task, record.part, context, done, count_again)
        return record

    def count_now(self, task: TaskMessage, state: str, result: Any) -> None:
        """Count a part in this thread, and end its chord if it is the last."""
        record = self._record(task, state, result)
        if failed := self._retry(partial(self._groups.count, [record])):
            raise failed[record]
        if self._is_last(task, record.part):
            self._end(task)

    def _record(self, task: TaskMessage, state: str, result: Any) -> Record:
        assert task.group is not None
        try:
            document = self._encode(task.id, state, result)
        except EncodeError as exc:
            state, document = FAILURE, self._encode(task.id, FAILURE, exc)
        return part_record(Part(task.group, task.id, task.group_index), state, document)

    def _counted(
        self,
        task: TaskMessage,
        part: Part | None,
        context: Context,
        done: Callable[[], None],
        count_again: Callable[[], None],
    ) -> None:
        def end() -> None:
            try:
                context.copy().run(self._end, task, count_again=count_again)
            except Exception:  # nothing above this thread would report it
                logger.exception("Chord %s is complete, but could not be ended", task.group)
            done()

        if self._is_last(task, part):
            threading.Thread(target=end, name="chord", daemon=True).start()  # the writer's thread must not block
        else:
            done()

    def _is_last(self, task: TaskMessage, part: Part | None) -> bool:
        assert part is not None
        if not part.sized:
            self._watch(part.group, task)
        elif part.group in self._unsized:
            with self._lock:
                self._unsized.pop(part.group, None)
        return part.claimed

    def _end(
        self, last: TaskMessage, error: Exception | None = None, count_again: Callable[[], None] | None = None
    ) -> None:
        """Send or fail the body of the chord that ``last`` has claimed."""
        assert last.group is not None
        has_ended = partial(self._groups.has_ended, last.group)
        try:
            if error is None:
                results = self._results(last.group)
                if self._retry(has_ended):
                    return
                if results is not None:
                    self._send(last, results)
                elif count_again is not None:
                    count_again()
                    return
                else:
                    raise ChordError("The results of its parts are gone from the result store")
        except ChordError as exc:
            error = exc
        except Exception as exc:  # another program may have written anything into the body, or the broker is away
            error = ChordError(f"Callback error: {exc!r}")
        if error is not None:
            if self._retry(has_ended):
                return
            if self._is_job_revoked(last):
                logger.info("Chord %s is revoked, so its body is not run", last.group)
                error = TaskRevokedError("revoked")
            else:
                logger.error("Chord %s failed, so its body is not run: %s", last.group, error)
            outer_parts = [task for task in later_tasks([last.chord]) if is_part(task)]
            later = [errback for task in outer_parts for errback in _errbacks_of(task.chord)]
            self._fail(replace(last, chord=_without_errbacks(last.chord, later)), error)
            for task in outer_parts:
                self.count_now(task, FAILURE, error)
        self._retry(partial(self._mark_ended, last.group, has_failed=error is not None))

    def _results(self, group: str) -> list[Any] | None:
        """Return the body's argument, or None if parts are missing. Raise ChordError if a part has failed."""
        parts = []
        for document in self._retry(partial(self._groups.chord_parts, group)):
            parts.append(self._decode(document))
            if len(parts) % DECODE_BATCH == 0:
                time.sleep(0.001)  # let other green threads run
        _, size = self._retry(partial(self._groups.chord_progress, group))
        if len(parts) < (size or 1):
            return None
        for task_id, state, result in parts:
            if state != SUCCESS:
                cause = result if isinstance(result, BaseException) else None
                raise ChordError(f"Dependency {task_id} raised {bounded_repr(result)}") from cause
        tree = self._retry(partial(self._saved_group, group))
        if tree is None:
            return [result for _, _, result in parts]
        nested: list[Any] = _nest(tree, {task_id: result for task_id, _, result in parts})
        return nested

    # --- chords whose size the store does not know: it has not been set yet, or has expired -----------------------

    def _watch(self, group: str, task: TaskMessage) -> None:
        with self._lock:
            if group not in self._unsized and len(self._unsized) < MAX_WATCHED:
                self._unsized[group] = task, 0, time.monotonic()
            if not self._watching:
                self._watching = True
                threading.Thread(target=self._check_unsized, name="chord-watch", daemon=True).start()

    def _check_unsized(self) -> None:
        while self._watching:
            time.sleep(min(WATCH_INTERVAL, self._size_timeout / 2))
            for group, watched in self._unsized.copy().items():
                try:
                    if self._check(group, *watched):
                        with self._lock:
                            self._unsized.pop(group, None)
                except Exception as exc:  # drivers raise their own errors; the next round tries again
                    logger.warning("Cannot check whether chord %s can still finish: %r", group, exc)
            with self._lock:
                if not self._unsized:
                    self._watching = False
                    return

    def _check(self, group: str, task: TaskMessage, before: int, since: float) -> bool:
        """Fail the chord if it still has no size, and no part has finished for long. Return whether to forget it."""
        counted, size = self._groups.chord_progress(group)
        if size is not None or counted == 0 or self._groups.has_ended(group):
            if size is not None and counted >= size and self._groups.claim(group, f"after {task.id}"):
                self._end(task)  # the size arrived after the last part
            return True
        if counted != before:
            with self._lock:
                self._unsized[group] = task, counted, time.monotonic()
            return False
        if time.monotonic() - since < self._size_timeout:
            return False
        states = {self._state(each.id) for each in later_tasks([task.chord])}
        if states - {PENDING}:  # a Celery worker ended it, and has kept the parts or this one was redelivered later
            self._mark_ended(group, has_failed=FAILURE in states)
        elif self._groups.claim(group, task.id):
            reason = (
                f"The result store does not know the size of chord {group}, and none of its parts has finished for "
                f"{self._size_timeout:g} s. Its state expired or was evicted, or its sender stopped before the last "
                "part. Keep results for longer than a part can wait and run"
            )
            self._end(task, ChordError(reason))
        return True

    # --- what a subclass supplies ---------------------------------------------------------------------------------

    def _retry[T](self, call: Callable[[], T]) -> T:
        return outages.retry(call, lambda exc: isinstance(exc, ResultsError | StateFolderError), STORE_TIMEOUT)

    def _mark_ended(self, group: str, *, has_failed: bool) -> None:
        self._groups.end_chord(group)

    def _is_job_revoked(self, part: TaskMessage) -> bool:
        return False

    def _saved_group(self, group: str) -> Any:
        return self._groups.restore_group(group)

    def _encode(self, task_id: str, state: str, result: Any) -> bytes:
        """Return the document of a part. Raises EncodeError."""
        raise NotImplementedError

    def _decode(self, document: bytes) -> tuple[str, str, Any]:
        """Return a part's task id, state and result."""
        raise NotImplementedError

    def _state(self, task_id: str) -> str:
        raise NotImplementedError

    def _send(self, last: TaskMessage, results: list[Any]) -> None:
        """Send the body, and wait for the broker's confirmation."""
        raise NotImplementedError

    def _fail(self, last: TaskMessage, error: Exception) -> None:
        """Call the body's errbacks, and store failures for it and for what follows it."""
        raise NotImplementedError


class AppChords(Chords):
    """Chords of greenworker's own App."""

    def __init__(self, app: App, store: BufferedResults, builder: LinkBuilder, clock: Clock) -> None:
        assert store.groups is not None
        super().__init__(store.groups, store.options.expires)
        self._app = app
        self._store = store
        self._builder = builder
        self._clock = clock

    def _encode(self, task_id: str, state: str, result: Any) -> bytes:
        return encode_part(task_id, state, result, self._store.options.serializer)

    def _decode(self, document: bytes) -> tuple[str, str, Any]:
        kind, encoding = self._store.content_type, self._store.content_encoding
        _, task_id, state, result = decode(document, kind, encoding, (kind,), MAX_RESULT_DEPTH)
        return task_id, state, decode_exception(result) if state != SUCCESS and isinstance(result, Mapping) else result

    def _state(self, task_id: str) -> str:
        meta = self._app.results.get(task_id)
        return PENDING if meta is None else meta.status

    def _is_job_revoked(self, part: TaskMessage) -> bool:
        return self._builder.is_job_revoked(part)

    def _send(self, last: TaskMessage, results: list[Any]) -> None:
        self._builder.send_now(last, last.chord, (results,))

    def _fail(self, last: TaskMessage, error: Exception) -> None:
        if isinstance(
            error, TaskRevokedError
        ):  # as for any task that is revoked before it starts, no errback is called
            state = REVOKED
        else:
            state = FAILURE
            for task in _with_errbacks(last.chord, []):
                task.root_id = last.root_id
                self._builder.call_errbacks(task, error)
        for task in later_tasks([last.chord]):
            stored, meta = threading.Event(), ResultMeta.of(task, state, error, date_done=self._clock.utcnow())
            self._store.store(meta, stored.set)
            if not stored.wait(STORE_TIMEOUT):
                raise ResultsError(f"the failure of task {task.id} was not stored within {STORE_TIMEOUT:g} s")


def is_part(task: TaskMessage) -> bool:
    """Return whether ``task`` is a part of a chord."""
    return bool(task.chord and task.group)


def _errbacks_of(body: Any) -> list[Any]:
    """Return the errbacks that the failure of a chord is sure to call."""
    own = as_message(body)
    members = (members_of(body) or ()) if own.task == "celery.group" else ()
    return [errback for task in (own, *map(as_message, members)) for errback in task.errbacks or ()]


def _without_errbacks(body: Any, errbacks: list[Any]) -> Any:
    """Return a copy of the signature ``body`` in which neither it nor its members have any of ``errbacks``."""
    if not errbacks:
        return body
    pending = [body := deepcopy(body)]
    for signature in pending:
        if own := as_message(signature).errbacks:
            signature["options"]["link_error"] = [each for each in own if each not in errbacks]
        pending += members_of(signature) or ()
    return body


def _with_errbacks(body: Any, inherited: list[Any]) -> Iterator[TaskMessage]:
    """Yield the tasks whose results are the result of ``body``, each with its own errbacks and those around it."""
    own = as_message(body)
    own.errbacks = [*inherited, *(each for each in own.errbacks or () if each not in inherited)]
    members = members_of(body)
    if members is None:
        yield own
    for member in (members or [])[-1 if own.task == "celery.chain" else 0 :]:
        yield from _with_errbacks(member, own.errbacks)


def _nest(tree: Any, results: Mapping[str, Any]) -> Any:
    """Arrange ``results``, by task id, in the shape of a saved group."""
    (task_id, _), members = tree
    return results[task_id] if members is None else [_nest(member, results) for member in members]
