"""Finds dead letters, sends them again, and deletes them, for ``greenworker dead`` and the page of a worker."""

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
CHUNK = 100  # letters moved together

# Sees to letters of one queue; returns how many there still were.
Action = Callable[["DeadQueue", "Sequence[Found]"], int]


@record
class Found:
    """A letter, its decoded content, and the dead-letter queue that it is in."""

    letter: Letter
    buried: Buried
    queue: DeadQueue


def dead_name(queue: str) -> str:
    """The dead-letter queue of ``queue``, which may be one itself."""
    return queue if queue.endswith(SUFFIX) else f"{queue}{SUFFIX}"


def find_letters(app: HasQueues, queues: Sequence[str], leaving: contextlib.ExitStack) -> Iterator[Found]:
    """The dead letters of these queues, one queue after the other. They stay open until ``leaving`` ends: on RabbitMQ
    nobody else sees the letters meanwhile.
    """
    for name in queues:
        dead = driver_for(app.settings).dead_queue(dead_name(name), publisher_options(app.settings))
        leaving.callback(dead.close)
        for letter in dead.letters():
            yield Found(letter, read_buried(letter.envelope, name.removesuffix(SUFFIX)), dead)


def send_again(app: HasQueues, queue: DeadQueue, group: Sequence[Found]) -> int:
    """Send letters of ``queue`` back to where they came from; returns how many of them were still there."""
    successors, now = [], SystemClock().utcnow()
    for each in group:
        spec = app.queue_spec(each.buried.burial.queue)
        successors.append(Outgoing(revived(each.letter.envelope, each.buried, now), spec.name, queue=spec))
    return queue.move([each.letter for each in group], successors)
