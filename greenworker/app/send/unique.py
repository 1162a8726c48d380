"""The sender's side of unique locks.

Of several equal calls of a unique task, only the first is sent; the others return its id. The message carries the name
of its lock, so that the worker can renew and release it. Retries carry it too.

A lock does not prove that its task still exists: queues get purged, and only greenworker's workers release locks. So a
sender that finds a lock taken checks whether it is stale (stale_locks.py), and takes it over if so.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Protocol, TypeGuard

from greenworker.app.limits import LimitedTask, unique_of
from greenworker.app.project import Project
from greenworker.app.send import outages
from greenworker.app.send.messages import id_of
from greenworker.app.send.stale_locks import LockConflict, SendingApp, StaleLocks
from greenworker.app.typed.hints import attach
from greenworker.base.clock import Clock
from greenworker.broker.limits.store import NO_MARK, WAITING, ClaimResult, LimitStore, PermitClaim, TaskLocation
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError, GreenworkerError, LimitStoreError, PublishError
from greenworker.protocol.locks import LOCK_HEADER
from greenworker.protocol.message import Envelope, TaskMessage
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

MIN_LEASE = 0.001  # seconds, for a task that has already expired


class HasStores(SendingApp, Protocol):
    """The part of an App that this module uses."""

    @property
    def stale_locks(self) -> StaleLocks: ...


def may_lock[Limited: LimitedTask](task: Limited | None, settings: Settings) -> TypeGuard[Limited]:
    """Return True if calls of ``task`` may need a lock, apart from one passed in their headers."""
    return task is not None and bool(task.unique or settings.limits)


def add_lock(message: TaskMessage, task: LimitedTask, project: Project | None = None) -> None:
    """If the task is unique, add the name of the lock that equal calls share to ``message``. Raises EncodeError."""
    lock = _lock_of(message, task, project)
    if lock is not None:
        message.headers[LOCK_HEADER] = lock


def _lock_of(message: TaskMessage, task: LimitedTask, project: Project | None) -> list[Any] | None:
    unique = unique_of(task)
    if unique is None:
        return None
    args, kwargs = attach(message.args, message.kwargs, message.headers)  # equal JSON may stand for different models
    key = unique.key.of(task.name, args, kwargs, message.headers)
    if project is not None:  # other projects on this broker may have tasks with the same name
        key += f":{project.name}"
    return [f"unique:{key}", unique.period]


def with_own_lock(message: TaskMessage, task: LimitedTask | None, project: Project | None) -> TaskMessage:
    """Return a retry's ``message`` with the lock for its arguments, which may differ from the last attempt's."""
    if task is None or LOCK_HEADER not in message.headers:
        return message
    try:
        lock = _lock_of(message, task, project)
    except EncodeError:  # sending it will fail too, with a better error
        return message
    if lock is None or lock[0] == message.headers[LOCK_HEADER][0]:
        return message
    return replace(message, headers={**message.headers, LOCK_HEADER: lock})


def lock_claim(message: TaskMessage, clock: Clock, delay: float = 0.0) -> PermitClaim | None:
    """Return the claim that a waiting ``message`` has on its lock, or None if it has no valid lock header.

    ``delay`` is the number of seconds until the task is due.
    """
    claim = _claim(message.headers, message.id)
    if claim is None:
        return None
    if delay:
        claim = replace(claim, lease=claim.lease + delay)
    return claim if message.expires is None else _cap_at_expiry(claim, message.expires, clock.utcnow())


def _claim(headers: Mapping[str, Any], task_id: object) -> PermitClaim | None:
    match headers.get(LOCK_HEADER):
        case [str(name), float(period) | int(period)] if isinstance(task_id, str):
            return PermitClaim(name, task_id, period)
    return None


def _cap_at_expiry(claim: PermitClaim, expires: datetime, now: datetime) -> PermitClaim:
    """Shorten the lease to the task's expiry, since an expired task does not run."""
    return replace(claim, lease=max(MIN_LEASE, min(claim.lease, (expires - now).total_seconds())))


def claim_in(envelope: Envelope) -> PermitClaim | None:
    """Like ``lock_claim``, for an undecoded message. The lease ignores the message's expiry."""
    return _claim(envelope.headers, envelope.headers.get("id"))


def _claim_to_send(outgoing: Outgoing) -> PermitClaim | None:
    """Return the claim of a message that is about to be published."""
    claim = claim_in(outgoing.envelope)
    if claim is None:
        return None
    expires = outgoing.envelope.headers.get("expires")
    if isinstance(expires, str):
        claim = _cap_at_expiry(claim, datetime.fromisoformat(expires), datetime.now(UTC))
    spec = outgoing.queue
    time_to_live = None if spec is None else spec.arguments.get("x-message-ttl")  # milliseconds
    if isinstance(time_to_live, (int, float)):
        claim = replace(claim, lease=min(claim.lease, outgoing.delay + max(MIN_LEASE, time_to_live / 1000)))
    return replace(claim, location=TaskLocation(WAITING, queue_of(outgoing), -outgoing.delay))


def queue_of(outgoing: Outgoing) -> str:
    """Return the queue that a message goes to, or "" if only the exchange knows."""
    if outgoing.queue is not None:
        return outgoing.queue.name
    return "" if outgoing.exchange else outgoing.routing_key


def release_lock(app: HasStores, envelope: Envelope) -> None:
    """Release the lock of a message that will not run, so that equal calls can be sent again.

    Blocks until the store replies, and never raises.
    """
    claim = claim_in(envelope)
    _release(app, [] if claim is None else [claim])


def publish_locked(
    app: HasStores,
    prepared: Sequence[Outgoing],
    duplicates: dict[str, str],
    timeout: float | None = None,
    *,
    send: bool = True,
) -> None:
    """Acquire the messages' locks, and publish those that got theirs or need none.

    Before anything is published, the id of each message that is skipped is added to ``duplicates``, mapped to the id of
    the equal task that holds the lock. On failure, the locks of unsent messages are released. Raises the errors of
    Publisher.publish, LimitStoreError, and AppError if there is no store for locks. For ``timeout``, see
    ``Client.outage_timeout``. With ``send=False``, only the locks are acquired, and the caller publishes.
    """
    claims = [claim for outgoing in prepared if (claim := _claim_to_send(outgoing)) is not None]
    if send and not claims:
        outages.publish(app.publisher, prepared, timeout)
        return
    limits, markers = app.limits, app.stale_locks.sending_markers(claims, timeout)
    try:
        # If this fails, some locks may still have been acquired: only the reply may be lost.
        acquire = partial(limits.acquire, [*markers, *claims])
        results = outages.retry(acquire, lambda exc: isinstance(exc, LimitStoreError), timeout)[len(markers) :]
        for claim, result in zip(claims, _take_over(app, claims, results), strict=True):
            if result.holder != claim.holder:
                duplicates[claim.holder] = result.holder
        to_publish = [outgoing for outgoing in prepared if id_of(outgoing) not in duplicates]
        if send and to_publish:
            outages.publish(app.publisher, to_publish, timeout)
    except BaseException as exc:
        _release(app, [*_unsent([claim for claim in claims if claim.holder not in duplicates], exc), *markers])
        raise
    _clear_markers(limits, markers)
    for outgoing in prepared:
        if id_of(outgoing) in duplicates:
            name, equal = outgoing.envelope.headers["task"], duplicates[id_of(outgoing)]
            logger.info("Task %s[%s] not sent: an equal task is waiting or running: %s", name, id_of(outgoing), equal)


def _take_over(app: HasStores, claims: Sequence[PermitClaim], results: list[ClaimResult]) -> list[ClaimResult]:
    """Release the stale locks among ``results`` and claim them again. Return the final results."""
    limits = app.limits
    ours = {claim.holder for claim in claims}
    conflicts = {
        claim.name: LockConflict(claim, result)
        for claim, result in zip(claims, results, strict=True)
        if result.holder not in ours
    }
    stale = app.stale_locks.find_stale(list(conflicts.values())) if conflicts else []
    if not stale:
        return results
    for each in stale:
        logger.info(
            "Taking over the stale unique lock of task %s, which is no longer on the broker", each.result.holder
        )
    limits.release([(replace(each.claim, holder=each.result.holder), NO_MARK) for each in stale])
    names = {each.claim.name for each in stale}
    reclaimed = iter(limits.acquire([claim for claim in claims if claim.name in names]))
    return [next(reclaimed) if claim.name in names else result for claim, result in zip(claims, results, strict=True)]


def _clear_markers(limits: LimitStore, markers: Sequence[PermitClaim]) -> None:
    try:
        if markers:
            limits.release([(marker, NO_MARK) for marker in markers])
    except GreenworkerError as exc:
        logger.warning("Cannot clear the sending markers of unique tasks, which will expire instead: %s", exc)


def _unsent(claims: Sequence[PermitClaim], exc: BaseException) -> list[PermitClaim]:
    unpublished = exc.unpublished if isinstance(exc, PublishError) else None
    missing = None if unpublished is None else {id_of(outgoing) for outgoing in unpublished}
    return [claim for claim in claims if missing is None or claim.holder in missing]


def _release(app: HasStores, claims: Sequence[PermitClaim]) -> None:
    if not claims:
        return
    try:
        app.limits.release([(claim, NO_MARK) for claim in claims])
    except GreenworkerError as exc:  # the caller raises the original error
        logger.warning("Cannot release unique locks, so equal tasks may be refused for %g s: %s", claims[0].lease, exc)
