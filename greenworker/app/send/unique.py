"""The locks of unique tasks, on the sender's side.

Of several equal calls of a unique task only the first is sent; the others return its id. The message carries the name
of its lock, so that the worker can keep and free it. Retries carry it, too.

A lock is no proof that its task is still there: queues are emptied, and other workers than greenworker's free no locks.
So a sender who finds a lock taken looks for the task (lost_work.py), and takes the lock over if it is gone.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Protocol, TypeGuard

from greenworker.app.limits import Limited, LimitedTask, limits_of
from greenworker.app.project import Project
from greenworker.app.send import outages
from greenworker.app.send.messages import id_of
from greenworker.app.send.stale_locks import LockConflict, StaleLocks
from greenworker.base.clock import Clock
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.errors import EncodeError, GreenworkerError, LimitStoreError, PublishError
from greenworker.limits.store import NEVER, WAITS, Answer, Claim, LimitStore, Work
from greenworker.protocol.locks import LOCK_HEADER
from greenworker.protocol.message import Envelope, TaskMessage
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

SHORTEST_LEASE = 0.001  # seconds, for a task that has expired


class HasStores(Protocol):
    """What is asked of an App here. The store is opened when it is first needed."""

    @property
    def publisher(self) -> Publisher:
        """Publishes messages."""

    @property
    def limits(self) -> LimitStore:
        """Keeps the locks."""

    @property
    def lost_work(self) -> StaleLocks:
        """Finds out whose task is gone."""


def may_lock(task: Limited | None, settings: Settings) -> TypeGuard[Limited]:
    """Whether calls of ``task`` may need a lock, if they bring no headers of their own."""
    return task is not None and bool(task.unique or settings.limits)


def add_lock(message: TaskMessage, task: LimitedTask, project: Project | None = None) -> None:
    """For a unique task, write the name of the lock that equal calls share into ``message``. Raises EncodeError."""
    lock = _lock_of(message, task, project)
    if lock is not None:
        message.headers[LOCK_HEADER] = lock


def _lock_of(message: TaskMessage, task: LimitedTask, project: Project | None) -> list[Any] | None:
    unique = limits_of(task).unique
    if unique is None:
        return None
    key = unique.key.of(task.name, message.args, message.kwargs, message.headers)
    if project is not None:  # it shares its broker with others, whose tasks may have the same names
        key += f":{project.name}"
    return [f"unique:{key}", unique.period]


def with_own_lock(message: TaskMessage, task: LimitedTask | None, project: Project | None) -> TaskMessage:
    """The ``message`` of a retry, which has another lock than the try before if it has other arguments."""
    if task is None or LOCK_HEADER not in message.headers:
        return message
    try:
        lock = _lock_of(message, task, project)
    except EncodeError:  # it cannot be sent either, which says more
        return message
    if lock is None or lock[0] == message.headers[LOCK_HEADER][0]:
        return message
    return replace(message, headers={**message.headers, LOCK_HEADER: lock})


def lock_claim(message: TaskMessage, clock: Clock, delay: float = 0.0) -> Claim | None:
    """The claim that a waiting ``message`` has on its lock; None if it has no lock, or an unreadable one.

    ``delay``: seconds until the task is due.
    """
    claim = _claim(message.headers, message.id)
    if claim is None:
        return None
    if delay:
        claim = replace(claim, lease=claim.lease + delay)
    return claim if message.expires is None else _until(claim, message.expires, clock.utcnow())


def _claim(headers: Mapping[str, Any], task_id: object) -> Claim | None:
    match headers.get(LOCK_HEADER):
        case [str(name), float(period) | int(period)] if isinstance(task_id, str):
            return Claim(name, task_id, period)
    return None


def _until(claim: Claim, expires: datetime, now: datetime) -> Claim:
    """A task that has expired does not run, so its lock ends with it."""
    return replace(claim, lease=max(SHORTEST_LEASE, min(claim.lease, (expires - now).total_seconds())))


def claim_in(envelope: Envelope) -> Claim | None:
    """As ``lock_claim``, for a message that is not decoded; its lease does not heed when it expires."""
    return _claim(envelope.headers, envelope.headers.get("id"))


def _claim_to_send(outgoing: Outgoing) -> Claim | None:
    """The claim of a message that is about to be published."""
    claim = claim_in(outgoing.envelope)
    if claim is None:
        return None
    expires = outgoing.envelope.headers.get("expires")
    if isinstance(expires, str):
        claim = _until(claim, datetime.fromisoformat(expires), datetime.now(UTC))
    spec = outgoing.queue
    time_to_live = None if spec is None else spec.arguments.get("x-message-ttl")  # milliseconds on its queue
    if isinstance(time_to_live, (int, float)):
        claim = replace(claim, lease=min(claim.lease, outgoing.delay + max(SHORTEST_LEASE, time_to_live / 1000)))
    return replace(claim, work=Work(WAITS, queue_of(outgoing), -outgoing.delay))


def queue_of(outgoing: Outgoing) -> str:
    """The queue that a message goes to; an empty text if only the exchange knows."""
    if outgoing.queue is not None:
        return outgoing.queue.name
    return "" if outgoing.exchange else outgoing.routing_key


def free_lock(app: HasStores, envelope: Envelope) -> None:
    """Free the lock of a message that will not run, so that equal calls can be sent again. Waits for the store, and
    never raises.
    """
    claim = claim_in(envelope)
    _give(app, [] if claim is None else [claim])


def publish_locked(
    app: HasStores, prepared: Sequence[Outgoing], others: dict[str, str], timeout: float | None = None
) -> None:
    """Take the locks of the messages, and publish those that get theirs, or need none.

    The ids of the others are put into ``others``, each with the id of the equal task that holds the lock, before
    anything is published. If anything fails, the locks of unsent ones are freed. Raises as Publisher.publish does,
    and LimitStoreError, and AppError if there is no store for locks. ``timeout``: see ``Client.outage_timeout``.
    """
    locking = [claim for outgoing in prepared if (claim := _claim_to_send(outgoing)) is not None]
    if not locking:
        outages.publish(app.publisher, prepared, timeout)
        return
    others.update(_of_no_project(app, locking))
    claims = [claim for claim in locking if claim.holder not in others]
    limits, marks = app.limits, app.lost_work.sending_markers(claims, timeout)
    try:
        # If this fails, some may be taken all the same: the answer is what was lost.
        take = partial(limits.take, [*marks, *claims])
        answers = outages.retry(take, lambda exc: isinstance(exc, LimitStoreError), timeout)[len(marks) :]
        for claim, answer in zip(claims, _take_over(app, claims, answers), strict=True):
            if answer.holder != claim.holder:
                others[claim.holder] = answer.holder
        first = [outgoing for outgoing in prepared if id_of(outgoing) not in others]
        if first:
            outages.publish(app.publisher, first, timeout)
    except BaseException as exc:
        _give(app, [*_unsent([claim for claim in claims if claim.holder not in others], exc), *marks])
        raise
    _drop_marks(limits, marks)
    for outgoing in prepared:
        if id_of(outgoing) in others:
            name, equal = outgoing.envelope.headers["task"], others[id_of(outgoing)]
            logger.info("Task %s[%s] is not sent, for an equal one waits or runs: %s", name, id_of(outgoing), equal)


def _of_no_project(app: HasStores, locking: Sequence[Claim]) -> dict[str, str]:
    """For calls of a project, the ids of equal tasks whose lock names none, as those of earlier versions do not.

    Any project's worker runs these.
    """
    plain = [
        replace(claim, name=name, places=0)
        for claim in locking
        if (name := ":".join(claim.name.split(":")[:2])) != claim.name
    ]
    answers = app.limits.take([replace(claim, holder="") for claim in plain]) if plain else []
    met = [LockConflict(claim, answer) for claim, answer in zip(plain, answers, strict=True) if answer.holder]
    lost = app.lost_work.among(met) if met else []
    _give(app, [replace(each.claim, holder=each.answer.holder) for each in lost])
    gone = {each.answer.holder for each in lost}
    return {each.claim.holder: each.answer.holder for each in met if each.answer.holder not in gone}


def _take_over(app: HasStores, claims: Sequence[Claim], answers: list[Answer]) -> list[Answer]:
    """Release the stale locks among ``answers`` and claim them again. Return the final answers."""
    limits = app.limits
    ours = {claim.holder for claim in claims}
    met = {
        claim.name: LockConflict(claim, answer)
        for claim, answer in zip(claims, answers, strict=True)
        if answer.holder not in ours
    }
    lost = app.lost_work.among(list(met.values())) if met else []
    if not lost:
        return answers
    for each in lost:
        logger.info("A unique task is sent although %s was, which is gone from the broker", each.answer.holder)
    limits.give([(replace(each.claim, holder=each.answer.holder), NEVER) for each in lost])
    names = {each.claim.name for each in lost}
    again = iter(limits.take([claim for claim in claims if claim.name in names]))
    return [next(again) if claim.name in names else answer for claim, answer in zip(claims, answers, strict=True)]


def _drop_marks(limits: LimitStore, marks: Sequence[Claim]) -> None:
    try:
        if marks:
            limits.give([(mark, NEVER) for mark in marks])
    except GreenworkerError as exc:
        logger.warning("Cannot clear the sending markers of unique tasks, which will expire instead: %s", exc)


def _unsent(claims: Sequence[Claim], exc: BaseException) -> list[Claim]:
    unpublished = exc.unpublished if isinstance(exc, PublishError) else None
    missing = None if unpublished is None else {id_of(outgoing) for outgoing in unpublished}
    return [claim for claim in claims if missing is None or claim.holder in missing]


def _give(app: HasStores, claims: Sequence[Claim]) -> None:
    if not claims:
        return
    try:
        app.limits.give([(claim, NEVER) for claim in claims])
    except GreenworkerError as failed:  # the first error is the one to raise
        logger.warning("Equal tasks are refused for %g s, for their locks are not freed: %s", claims[0].lease, failed)
