"""Finds queues that are paused, have dead letters, or that nobody consumes."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from greenworker.control.diagnosis.model import (
    MAX_NAMES,
    OK,
    PROBLEM,
    UNKNOWN,
    WARNING,
    Deployment,
    Finding,
    Queue,
    listing,
)

NO_CONSUMER = "no_consumer"  # a kind of finding


def check_queues(found: Deployment) -> Iterator[Finding]:
    for queue in found.queues:
        name = queue.name
        if queue.paused:
            text = f"{name} is paused; {queue.depth:,} task(s) wait" if queue.depth else f"{name} is paused"
            fix = f"greenworker control resume {shlex.quote(name)}"
            yield Finding(WARNING, "queues", text, fix, "paused", name, ("resume", name))
        if queue.dead:
            text = f"{name} has {queue.dead:,} dead letter(s)"
            fix = f"greenworker dead list -Q {shlex.quote(name)}"
            yield Finding(WARNING, "queues", text, fix, "dead", name, ("dead", name))
    known = {queue.name for queue in found.queues}  # which may be more recent
    yield from check_other_queues([queue for queue in found.unknown_queues if queue.name not in known])
    for stray in found.strays:
        where = f"database {stray.database} of this Redis"
        if stray.prefix:
            where += f", under the key prefix {stray.prefix!r}"
        text = f"{stray.depth:,} task(s) wait in a queue {stray.name} in {where}, where no worker is"
        fix = "give producers and workers the same broker URL and global_keyprefix; a worker started there runs these"
        yield Finding(WARNING, "queues", text, fix, "stray", stray.name)


def check_other_queues(queues: Sequence[Queue]) -> Iterator[Finding]:
    if queues:
        count = sum(queue.depth for queue in queues)
        names = listing(queue.name for queue in queues)
        text = f"{count:,} task(s) wait in {names}, which the app does not declare and no known worker consumes"
        fix = "unless they are another project's, start a worker for them with -Q, or correct the sender's queue"
        yield Finding(WARNING, "queues", text, fix, "unknown_queue")


def check_each_consumer(found: Deployment) -> Iterator[Finding]:
    """Give each queue that nobody consumes a finding of its own, which labels a metric."""
    return (_unconsumed([queue]) for queue in _without_consumer(found) if queue.depth)


def check_consumers(found: Deployment) -> Iterator[Finding]:
    """Say who consumes the queues in a few lines, because a project may have dozens."""
    assert found.broker is not None
    filled = [queue for queue in _without_consumer(found) if queue.depth]
    empty = [queue.name for queue in _without_consumer(found) if not queue.depth]
    # If no worker has replied, they may all be too busy, so a queue may have consumers after all. But during an alarm
    # no worker is asked, and the broker itself has counted the consumers.
    is_certain = bool(found.nodes or found.broker.alarms)
    if filled and is_certain:
        yield _unconsumed(filled)
    elif filled:
        count = sum(queue.depth for queue in filled)
        text = f"{count:,} task(s) wait in {listing(queue.name for queue in filled)}, with no known consumer"
        yield Finding(UNKNOWN, "queues", text)
    if empty and is_certain:
        fix = f"if anything is sent there, {_consume_advice(empty)}"
        yield Finding(WARNING, "queues", f"No worker consumes {listing(empty)}", fix)
    has_remote_control = found.broker.has_broadcasts
    for queue in found.queues:
        if queue.depth and not has_remote_control:
            text = f"{queue.depth:,} task(s) wait in {queue.name}, and this broker does not tell who consumes it"
            yield Finding(UNKNOWN, "queues", text, "if that number does not fall, ask the workers' /readyz")
    if consumed := [queue.name for queue in found.queues if queue.consumers]:
        yield Finding(OK, "queues", f"Workers consume {listing(consumed)}")


def _without_consumer(found: Deployment) -> list[Queue]:
    return [queue for queue in found.queues if queue.consumers == 0 and not queue.paused]


def _unconsumed(queues: Sequence[Queue]) -> Finding:
    names = [queue.name for queue in queues]
    text = f"No worker consumes {listing(names)}; {sum(queue.depth for queue in queues):,} task(s) wait"
    return Finding(PROBLEM, "queues", text, _consume_advice(names), NO_CONSUMER, ",".join(names))


def _consume_advice(queues: Sequence[str]) -> str:
    if len(queues) > MAX_NAMES:
        return "start workers for them with -Q, or correct the routes; greenworker queues lists them"
    return f"start a worker with -Q {','.join(queues)}, or correct the route"
