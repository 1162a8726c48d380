"""Sends one query on a synchronous psycopg2 connection, and waits for its result in the hub.

Handing a query to a thread and back takes six context switches, and 0.1 to 0.2 ms of CPU time. psycopg2 can do without,
but only on an asynchronous connection, which has no transactions. The two kinds differ in the read-only attribute
``async_``, so this sets it through ctypes. BEGIN and COMMIT are sent as such queries, and ``status`` is set to match.

Rule: ``async_`` is set only during a call of the driver, in which no other greenlet runs. The project never sees it.
"""

from __future__ import annotations

import ctypes
import functools
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psycopg2
from psycopg2 import extensions

from greenworker.green.waits import Waits

KNOWN_VERSIONS = ("2.9 ", "2.9.")
MAX_QUERY_SIZE = 16_000  # a longer query may not fit into the socket's buffer, and sending it would block
MAX_READS = 100  # of about 16 KB, before other greenlets run. With one, a large result would be slow in a busy worker
POLL_INTERVAL = 0.1  # seconds; the socket does not show what the TLS library has already read
IDLE_INTERVAL = 5.0  # seconds, while nothing has come. Each wake-up counts some of the query's time for the event loop


class ConnectionFields:
    """The read-only attributes of a connection that are written here. Use them only while the connection lives."""

    def __init__(self, connection: Any, async_offset: int, status_offset: int) -> None:
        self.async_ = ctypes.c_long.from_address(id(connection) + async_offset)
        self.status = ctypes.c_int.from_address(id(connection) + status_offset)


def fields_of(connection: Any) -> ConnectionFields | None:
    """Return None if this version of psycopg2 is not known."""
    async_offset = _offset_of("async_", ctypes.c_long)
    status_offset = _offset_of("status", ctypes.c_int)
    if async_offset is None or status_offset is None:
        return None
    return ConnectionFields(connection, async_offset, status_offset)


@functools.cache
def _offset_of(name: str, kind: Any) -> int | None:
    if not psycopg2.__version__.startswith(KNOWN_VERSIONS):
        return None
    blank = extensions.connection.__new__(extensions.connection)
    for offset in range(object.__basicsize__, extensions.connection.__basicsize__, ctypes.sizeof(kind)):
        field = kind.from_address(id(blank) + offset)
        if field.value == 0:
            field.value = 1
            is_found = getattr(blank, name)
            field.value = 0
            if is_found:
                return offset
    return None


class AsyncQuery:
    """A query in progress, like a ThreadCall. Nothing else may use the connection until it has ended."""

    def __init__(self, connection: Any, fields: ConnectionFields, waits: Waits, execute: Callable[[], object]) -> None:
        """The first ``wait`` calls ``execute``, so that whoever handles an interruption of the wait can cancel."""
        self._unsent = [execute]
        self._connection = connection
        self._waits = waits
        self._async = fields.async_
        self._interval = IDLE_INTERVAL
        self._errors: list[Exception] = []
        self._is_running = True  # if ``execute`` is interrupted before it sends, the next poll clears this

    def is_running(self) -> bool:
        return self._is_running

    def wait(self, timeout: float = math.inf) -> bool:
        """Return whether the query has ended within ``timeout``."""
        deadline = time.monotonic() + timeout
        if self._unsent:
            self._step(self._unsent.pop())
        while self._is_running and (remaining := deadline - time.monotonic()) > 0:
            fd = self._connection.fileno()
            has_data = self._waits.for_events(fd, min(self._interval, remaining))
            self._interval = POLL_INTERVAL if has_data else min(2 * self._interval, IDLE_INTERVAL)
            for _ in range(MAX_READS):
                self._step(self._read)
                if not (self._is_running and self._waits.is_readable(fd)):
                    break
        return not self._is_running

    def join(self, timeout: float) -> None:
        """Read from the connection, which has been broken, until the driver has noticed that."""
        deadline = time.monotonic() + timeout
        while self._is_running and time.monotonic() < deadline:
            self._step(self._read)

    def result(self) -> None:
        """Raise the query's error, if any. Its rows are in the cursor."""
        if self._errors:
            raise self._errors.pop()

    def _read(self) -> None:
        if self._connection.poll() == extensions.POLL_OK:
            self._is_running = False
            with suppress(psycopg2.OperationalError):  # the query has succeeded, and the next one will raise this
                self._connection.poll()  # collects the notifications that have arrived behind the result

    def _step(self, function: Callable[[], object]) -> None:
        try:
            self._async.value = 1
            function()
        except psycopg2.Error as exc:  # raised by ``result``
            self._errors.append(exc)
            self._is_running = False
        finally:
            self._async.value = 0
