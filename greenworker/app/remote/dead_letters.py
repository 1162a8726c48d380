"""Finds, requeues and deletes dead letters, for ``greenworker dead`` and the dashboard."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

from greenworker.app.remote.control import HasQueues
from greenworker.app.services import driver_for, publisher_options
from greenworker.base.clock import SystemClock
from greenworker.base.records import record
from greenworker.broker.dead_letters import DeadQueue, Letter
from greenworker.broker.publisher import Outgoing
from greenworker.protocol.dead_letters import Buried, read_buried, revived

SUFFIX = ".dead"
CHUNK = 100  # dead letters moved together

# Processes dead letters of one queue, and returns how many of them were still there.
Action = Callable[["DeadQueue", "Sequence[Found]"], int]


@record
class Found:
    """A dead letter, its decoded content, and the dead-letter queue that holds it."""

    letter: Letter
    buried: Buried
    queue: DeadQueue


def dead_name(queue: str) -> str:
    """Return the name of the dead-letter queue for ``queue``, which may already be one."""
    return queue if queue.endswith(SUFFIX) else f"{queue}{SUFFIX}"


def find_letters(app: HasQueues, queues: Sequence[str], exit_stack: contextlib.ExitStack) -> Iterator[Found]:
    """Yield the dead letters of each queue in turn.

    The queues stay open until ``exit_stack`` closes. On RabbitMQ, other clients cannot see the messages until then.
    """
    for name in queues:
        dead = driver_for(app.settings).dead_queue(dead_name(name), publisher_options(app.settings))
        exit_stack.callback(dead.close)
        for letter in dead.letters():
            yield Found(letter, read_buried(letter.envelope, name.removesuffix(SUFFIX)), dead)


def send_again(app: HasQueues, queue: DeadQueue, group: Sequence[Found]) -> int:
    """Requeue dead letters of ``queue`` to their original queues. Return how many of them were still there."""
    successors, now = [], SystemClock().utcnow()
    for each in group:
        spec = app.queue_spec(each.buried.burial.queue)
        successors.append(Outgoing(revived(each.letter.envelope, each.buried, now), spec.name, queue=spec))
    return queue.move([each.letter for each in group], successors)
