"""Finds, retries and deletes the failed tasks on the broker, for ``greenworker failed`` and the dashboard."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime

from greenworker.app.remote.control import HasQueues
from greenworker.app.remote.dead_letters import CHUNK, FoundDeadLetter
from greenworker.app.services import failed_store
from greenworker.base.clock import SystemClock
from greenworker.base.records import record
from greenworker.base.threads import Yielder
from greenworker.broker.dead_letters import DeadLetter, DeadQueue
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError, MalformedMessage, UsageError
from greenworker.protocol.dead_letters import has_body
from greenworker.protocol.failed_tasks import FailureDetails, for_retry, unpack_failure
from greenworker.settings.secrets import mask

logger = logging.getLogger(__name__)

NEEDS_BROKER = "failed tasks are kept only on RabbitMQ, Redis, PostgreSQL and the embedded broker"


@record
class FailedTask(FoundDeadLetter):
    """A failed task. Its exception's type and message are the ``kind`` and ``reason`` of ``content.last_death``."""

    details: FailureDetails

    @property
    def at(self) -> str:
        """When it failed, in ISO 8601."""
        return self.content.last_death.at or ""

    @property
    def timestamp(self) -> float:
        """When it failed, as a Unix time, or 0 if the entry does not say."""
        try:
            return datetime.fromisoformat(self.at).timestamp()
        except ValueError:  # not written by greenworker
            return 0.0


def find_failed(app: HasQueues, queues: Sequence[str], exit_stack: contextlib.ExitStack) -> Iterator[FailedTask]:
    """Yield the failed tasks of ``queues``. On RabbitMQ, other readers wait until ``exit_stack`` closes."""
    store, yielder = failed_store(app.settings), Yielder()
    if store is None:
        raise UsageError(f"{NEEDS_BROKER}, not on {mask(app.settings.broker.url)}")
    for opened in store.open(queues):
        exit_stack.callback(opened.close)
        for stored in opened.browse():
            yielder.step()
            try:
                letter, info, details = unpack_failure(stored.envelope.body, queues[0])
            except MalformedMessage as exc:
                logger.warning("Skipping an entry among the failed tasks: %s", exc)
            else:
                yield FailedTask(DeadLetter(letter, stored.handle), info, opened, details)


class RetryPlan:
    """Sorts failed tasks into those to send, and those that are ``skipped``, whose ids it lists by reason.

    A task that was redelivered may have failed twice. It is sent once.
    """

    def __init__(
        self, app: HasQueues, tasks: Sequence[FailedTask], is_revoked: Callable[[str, Sequence[str], float], bool]
    ) -> None:
        """``is_revoked`` gets a task's id, its stamps, and the Unix time at which it failed."""
        self.skipped: dict[str, list[str]] = {}
        self._messages: dict[DeadLetter, Outgoing] = {}
        self._duplicates: list[FailedTask] = []
        chosen: dict[tuple[str, str, str | bytes], FailedTask] = {}
        specs = {name: app.queue_spec(name) for name in {task.content.last_death.queue for task in tasks}}
        now, yielder = SystemClock().utcnow(), Yielder()
        for task in tasks:
            yielder.step()
            details, letter = task.details, task.letter.envelope
            was_revoked = is_revoked(details.id, details.stamps, task.timestamp)
            reason = "revoked" if was_revoked else reason_to_skip(task, now.timestamp())
            try:
                envelope = None if reason else for_retry(letter, task.content, app.settings.security.keys, now)
            except (MalformedMessage, EncodeError) as exc:
                envelope, reason = None, str(exc)
            if envelope is None:
                self.skipped.setdefault(reason, []).append(details.id)
            elif chosen.setdefault((details.id, details.task, letter.body), task) is task:
                spec = specs[task.content.last_death.queue]
                self._messages[task.letter] = Outgoing(envelope, spec.name, queue=spec)
            else:
                self._duplicates.append(task)
        self.tasks = list(chosen.values())

    def send(self) -> Iterator[int]:
        """Send the tasks in chunks, and yield the size of each. A task is deleted only once it is in its queue."""
        for queue, letters in _chunks(self.tasks):
            yield queue.move(letters, [self._messages[letter] for letter in letters])
        sum(drop_failed(self._duplicates))


def reason_to_skip(task: FailedTask, now: float) -> str:
    """Return why a task cannot be sent again at a Unix time, or ""."""
    if task.details.expires is not None and task.details.expires <= now:
        return "expired"
    if task.details.in_chord:  # counting it again would be ignored, or by Celery's backends taken for another part
        return "part of a chord that has counted the failure; send the whole chord again"
    if task.details.is_hidden:
        return "sent with argsrepr or kwargsrepr, so the arguments were not kept; to keep them, set [task] keep_failed"
    return "" if has_body(task.letter.envelope) else "too large, so the arguments were not kept"


def drop_failed(tasks: Sequence[FailedTask]) -> Iterator[int]:
    """Delete tasks in chunks, and yield how many of each were still there."""
    for queue, letters in _chunks(tasks):
        yield queue.drop(letters)


def _chunks(tasks: Sequence[FailedTask]) -> Iterator[tuple[DeadQueue, list[DeadLetter]]]:
    for queue in dict.fromkeys(task.queue for task in tasks):
        letters = [task.letter for task in tasks if task.queue is queue]
        yield from ((queue, letters[start : start + CHUNK]) for start in range(0, len(letters), CHUNK))
