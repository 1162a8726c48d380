"""Keeps the tasks that have failed for good on the broker, for ``greenworker failed`` and the dashboard.

Rules:

* Nothing waits for it. The slot only encodes the task, and a thread stores it. The message is acked meanwhile, so a
  process that is killed loses the failures of its last moment.
* Whatever goes wrong costs only the copy, and one warning.
* A worker without failures has no thread and no connection for it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple

from greenworker.app.app import App
from greenworker.app.masking import MaskedCall
from greenworker.app.services import failed_store
from greenworker.app.task_keys import label_of, named_keys
from greenworker.app.task_sections import is_keep_failed_set, keep_failed_for
from greenworker.base.clock import Clock
from greenworker.base.threads import QueueThread
from greenworker.base.units import format_duration
from greenworker.broker.failed_tasks import MAX_BYTES, FailedStore, StoredFailure
from greenworker.broker.limits.notation import LimitKey
from greenworker.errors import BrokerError, GreenworkerError, RefusedError
from greenworker.execution.chords import is_part
from greenworker.execution.links import later_tasks
from greenworker.execution.outcome import Failed, Outcome, Rejected, TimedOut
from greenworker.execution.request import Request
from greenworker.protocol.attempts import attempt_number
from greenworker.protocol.dead_letters import cut_body, dead_letter, without_body
from greenworker.protocol.display import MAX_REPR_CHARS, error_message, shorten
from greenworker.protocol.failed_tasks import FailureDetails, pack_failure
from greenworker.protocol.message import as_sent
from greenworker.protocol.stamps import stamps_of
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

MAX_BODY_BYTES = MAX_BYTES // 8  # a larger task is kept without its body, or it would displace too many others
MAX_PENDING_BYTES = MAX_BYTES // 2  # in the worker's memory
MAX_TRACEBACK_CHARS = 8_000
BATCH, BATCH_BYTES = 200, 1_000_000
BATCH_DELAY = 0.2  # seconds between batches unless many tasks wait, so that a storm takes few round trips
OUTAGE_TIMEOUT = 300.0  # seconds for which a task waits for an unavailable broker
RECONNECT_INTERVAL = 60.0  # seconds; closes an idle connection, and has RabbitMQ's queues declared again
WARNING_INTERVAL = 3_600.0
STOP_TIMEOUT = 2.0


def describe_keeping(settings: Settings) -> str:
    """Say whether failed tasks are kept, for the startup banner."""
    if failed_store(settings) is None:
        return "tasks are not kept: that needs RabbitMQ, Redis, PostgreSQL or the embedded broker"
    lifetime = settings.task.keep_failed
    if not (lifetime or any(section.keep_failed for section in settings.tasks.values())):
        return "tasks are not kept ([task] keep_failed)"
    extent = f"for {format_duration(lifetime)}" if lifetime else "for some tasks"
    return f"tasks are kept on the broker {extent}, with their arguments ([task] keep_failed)"


class _Pending(NamedTuple):
    queue: str
    failure: StoredFailure
    deadline: float


class FailureKeeper:
    """Any greenlet or thread may call ``keep``, which neither blocks nor raises."""

    def __init__(self, app: App, store: FailedStore, clock: Clock, hostname: str) -> None:
        self._app = app
        self._store = store
        self._clock = clock
        self._hostname = hostname
        self._thread: QueueThread[_Pending] = QueueThread(
            "failed-tasks",
            self._write,
            max_batch=BATCH,
            weigh=lambda each: len(each.failure.value),
            max_weight=BATCH_BYTES,
            maintenance=self._disconnect,
        )
        self._lock = threading.Lock()  # guards the next
        self._pending_bytes = 0
        self._next_warning = 0.0  # monotonic
        self._keys: dict[str, list[LimitKey]] = {}  # by task name

    def keep(self, request: Request, outcome: Outcome) -> None:
        """Keep a task whose message is acked with ``outcome``, if that is a failure that it does not expect."""
        if not (isinstance(outcome, TimedOut | Rejected) or (isinstance(outcome, Failed) and not outcome.expected)):
            return
        if not (lifetime := keep_failed_for(self._app, request.task)):
            return
        try:
            value = self._encode(request, outcome)
            with self._lock:
                if self._pending_bytes + len(value) > MAX_PENDING_BYTES:
                    raise BrokerError("the broker is not storing them as fast as they fail")
                self._pending_bytes += len(value)
            deadline = time.monotonic() + OUTAGE_TIMEOUT
            self._thread.put(_Pending(request.delivery.queue, StoredFailure(value, lifetime), deadline))
            if not self._thread.running:
                self._thread.start()
        except Exception as exc:  # its headers may hold anything, and the message must still be settled
            self._warn(exc)

    def stop(self) -> None:
        """Store what is pending, for up to STOP_TIMEOUT."""
        if self._thread.stop(STOP_TIMEOUT):
            self._store.close()
        if self._pending_bytes:
            self._warn("the broker did not store the last ones before the worker stopped")

    def _encode(self, request: Request, outcome: Outcome) -> bytes:
        message, error = request.message, outcome.error
        call = MaskedCall(self._app, message)
        letter = dead_letter(
            as_sent(request.delivery.envelope),
            queue=request.delivery.queue,
            reason=call.error(error_message(error)),
            kind=type(error).__name__,
            at=self._clock.utcnow(),
            hostname=self._hostname,
            tries=attempt_number(message.retries, message.headers),
        )
        # Whoever hides an argument from the log does not expect it to stay on the broker for days.
        is_hidden = call.is_hidden_by_sender and not is_keep_failed_set(self._app, request.task)
        if is_hidden:
            letter = cut_body(letter)
        details = FailureDetails(
            message.id,
            message.task,
            " ".join(call.texts(MAX_REPR_CHARS)).removesuffix(" {}"),
            shorten(call.error(outcome.traceback), MAX_TRACEBACK_CHARS),
            stamps_of(message),
            None if message.expires is None else message.expires.timestamp(),
            in_chord=any(map(is_part, (message, *later_tasks(message.chain or ())))),
            parameters=call.parameters,
            is_hidden=is_hidden,
            keys=() if is_hidden else self._labels(request),
        )
        return pack_failure(letter if len(letter.body) <= MAX_BODY_BYTES else without_body(letter), details)

    def _labels(self, request: Request) -> list[str]:
        task = request.task
        if task.name not in self._keys:
            self._keys[task.name] = named_keys(task)
        return [label_of(key, request.message) for key in self._keys[task.name]]

    def _write(self, batch: Sequence[_Pending]) -> list[_Pending]:
        """Store a batch, and return the tasks to try again."""
        again: list[_Pending] = []
        for queue in dict.fromkeys(each.queue for each in batch):
            own = [each for each in batch if each.queue == queue]
            try:
                self._store.add(queue, [each.failure for each in own])
            except Exception as exc:  # whatever it is, the other queues' tasks are stored
                is_outage = isinstance(exc, BrokerError) and not isinstance(exc, RefusedError)
                if is_outage and time.monotonic() < own[0].deadline:
                    again += own
                    continue
                self._warn(exc)
            with self._lock:
                self._pending_bytes -= sum(len(each.failure.value) for each in own)
        if self._pending_bytes < BATCH_BYTES:
            self._thread.pause(BATCH_DELAY)
        return again

    def _disconnect(self) -> float:
        self._store.close()
        return RECONNECT_INTERVAL

    def _warn(self, reason: Exception | str) -> None:
        if time.monotonic() >= self._next_warning:
            self._next_warning = time.monotonic() + WARNING_INTERVAL
            logger.warning(
                "Failed tasks cannot be kept for greenworker failed, but are otherwise handled as usual: %s. To stop "
                "trying, set [task] keep_failed = no",
                reason if isinstance(reason, GreenworkerError | str) else repr(reason),
            )
