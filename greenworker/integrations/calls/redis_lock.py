"""Observes the time that a task waits for or holds a ``Lock`` of redis-py, which django-redis uses too.

Run times do not show this queue. Waiters poll, so a new run often gets the lock at once, while an older one gives up.
"""

from __future__ import annotations

import math
import time
import zlib
from typing import Any

from greenworker.base.observations import LOCK_PREFIX, LockTime, current_report
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import guarded

ACQUIRED_AT = "_greenworker_acquired_at"  # an attribute of a lock, while it is held


@guarded
def _report_time(lock: Any, *, waited: float = 0.0, held: float = 0.0, timeout: float = math.inf) -> None:
    report = current_report()
    if report is not None:
        checksum = zlib.crc32(repr(lock.name).encode())  # the name may contain a customer's data
        report(LockTime(f"{LOCK_PREFIX}{checksum:08x}", waited, held, timeout))


@guarded
def _timeout_of(
    lock: Any,
    sleep: object = None,
    blocking: bool | None = None,
    blocking_timeout: float | None = None,
    *args: Any,
    **kwargs: Any,
) -> float:
    is_blocking = lock.blocking if blocking is None else blocking
    timeout = lock.blocking_timeout if blocking_timeout is None else blocking_timeout
    return float(timeout or 0) if is_blocking else 0.0


def _acquire(original: Method, lock: Any, /, *args: Any, **kwargs: Any) -> Any:
    timeout = _timeout_of(lock, *args, **kwargs)
    if not timeout:  # a task that waits for ever loses nothing, and one that does not wait means to skip its work
        return original(lock, *args, **kwargs)
    began = time.monotonic()
    is_acquired = original(lock, *args, **kwargs)
    now = time.monotonic()
    if is_acquired:
        setattr(lock, ACQUIRED_AT, now)
    _report_time(lock, waited=now - began, timeout=timeout)
    return is_acquired


def _release(original: Method, lock: Any, /) -> Any:
    acquired_at = vars(lock).pop(ACQUIRED_AT, None)
    try:
        return original(lock)
    finally:
        if acquired_at is not None:
            _report_time(lock, held=time.monotonic() - acquired_at)


def install() -> None:
    install_hooks("redis.lock", MethodHook("Lock", "acquire", _acquire), MethodHook("Lock", "release", _release))
