"""Observes the time that a task waits for or holds a ``Lock`` of redis-py, which django-redis uses too.

Run times do not show this queue. Waiters poll, so a new run often gets the lock at once, while an older one gives up.
"""

from __future__ import annotations

import time
import zlib
from typing import Any

from greenworker.base.observations import LOCK_PREFIX, LockTime, current_report
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import guarded

ACQUIRED = "_greenworker_acquired"  # an attribute of a lock while it is held: since when, and the timeout of the wait


@guarded
def _report_time(lock: Any, *, waited: float = 0.0, held: float = 0.0, timeout: float) -> None:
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
        setattr(lock, ACQUIRED, (now, timeout))
    _report_time(lock, waited=now - began, timeout=timeout)
    return is_acquired


def _release(original: Method, lock: Any, /) -> Any:
    acquired = vars(lock).pop(ACQUIRED, None)
    try:
        return original(lock)
    finally:
        if acquired is not None:
            acquired_at, timeout = acquired
            _report_time(lock, held=time.monotonic() - acquired_at, timeout=timeout)


def install() -> None:
    install_hooks("redis.lock", MethodHook("Lock", "acquire", _acquire), MethodHook("Lock", "release", _release))
