"""Finds, requeues and deletes dead letters, for ``greenworker dead`` and the dashboard."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

from greenworker.app.remote.control import HasQueues
from greenworker.app.services import driver_for, publisher_options
from greenworker.base.clock import SystemClock
from greenworker.base.records import record
from greenworker.broker.dead_letters import DeadLetter, DeadQueue
from greenworker.broker.publisher import Outgoing
from greenworker.protocol.dead_letters import DeadLetterInfo, for_requeue, read_dead_letter

SUFFIX = ".dead"
CHUNK = 100  # dead letters moved together

# Processes dead letters of one queue, and returns how many of them were still there.
type Action = Callable[["DeadQueue", "Sequence[FoundDeadLetter]"], int]


@record
class FoundDeadLetter:
    """A dead letter, its decoded content, and the dead-letter queue that holds it."""

    letter: DeadLetter
    content: DeadLetterInfo
    queue: DeadQueue


def dead_name(queue: str) -> str:
    """Return the name of the dead-letter queue for ``queue``, which may already be one."""
    return queue if queue.endswith(SUFFIX) else f"{queue}{SUFFIX}"


def find_dead_letters(
    app: HasQueues, queues: Sequence[str], exit_stack: contextlib.ExitStack
) -> Iterator[FoundDeadLetter]:
    """Yield the dead letters of each queue in turn.

    The queues stay open until ``exit_stack`` closes. On RabbitMQ, other clients cannot see the messages until then.
    """
    for name in queues:
        dead = driver_for(app.settings).dead_queue(dead_name(name), publisher_options(app.settings))
        exit_stack.callback(dead.close)
        for letter in dead.browse():
            yield FoundDeadLetter(letter, read_dead_letter(letter.envelope, name.removesuffix(SUFFIX)), dead)


def requeue_dead_letters(app: HasQueues, queue: DeadQueue, group: Sequence[FoundDeadLetter]) -> int:
    """Requeue dead letters of ``queue`` to their original queues. Return how many of them were still there."""
    successors, now = [], SystemClock().utcnow()
    for each in group:
        spec = app.queue_spec(each.content.last_death.queue)
        successors.append(Outgoing(for_requeue(each.letter.envelope, each.content, now), spec.name, queue=spec))
    return queue.move([each.letter for each in group], successors)
