"""One connection to the server.

psycopg connects, and its libpq wrapper runs the statements. Its cursors are not used: their waits have no timeout, and
a project's instrumentation would count the broker's statements as its tasks' queries.
"""

from __future__ import annotations

import _socket
import contextlib
import math
import os
import selectors
from collections.abc import Sequence
from typing import Any

import psycopg
from psycopg import pq
from psycopg.adapt import Transformer
from psycopg.conninfo import make_conninfo

from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.connection_pool import WAIT_STEPS
from greenworker.broker.postgresql.address import Address
from greenworker.errors import BrokerError

Row = tuple[Any, ...]

# Classes and codes of SQLSTATE after which the same statement may succeed on a new connection: connection errors,
# deadlocks, shutdowns and cancellations, a lock timeout, a read-only server, a duplicate receipt, and a dropped schema.
_TRANSIENT = ("08", "40", "57", "55P03", "25006", "23505", "3F000", "42P01", "42883")
_INVALID_DATA = ("22", "54")
# libpq reports no SQLSTATE for a failed login. In another language these do not match, and the login is retried.
_REFUSALS = (
    *("authentication failed", "no password supplied", "does not exist", "no pg_hba.conf entry", "permission denied"),
    *(
        "certificate verify failed",
        "does not match host name",
        "invalid sslmode",
        "no such database",
        "not permitted to log in",
    ),
)
_SUCCEEDED = (pq.ExecStatus.TUPLES_OK, pq.ExecStatus.COMMAND_OK)


class UnavailableError(BrokerError):
    """The server cannot be reached now. The statement was not sent."""


class InterruptedCallError(UnavailableError):
    """A statement has failed for a reason that may pass. It may have been committed."""


class InvalidDataError(BrokerError):
    """The server has refused a value, such as a name of several kilobytes."""


class Connection:
    """Used by one greenlet or thread at a time. After an exception, it must be dropped."""

    def __init__(self, address: Address, timeout: float) -> None:
        """Connect. Raise UnavailableError or LoginRefusedError."""
        self._name = address.name
        self.is_outdated = False  # set by its pool
        try:
            self._pgconn = self._connect({"connect_timeout": math.ceil(timeout), **address.parameters})
        except psycopg.Error as exc:
            lines = [line.strip() for line in str(exc).splitlines()]
            reason = " ".join(lines[0].rpartition(" failed: ")[2].split()) if "FATAL" not in lines[0] else lines[0]
            reason = reason.rpartition("FATAL:")[2].strip()
            if any(part in reason for part in _REFUSALS):
                raise LoginRefusedError(
                    f"{self._name}: {reason}; check the URL's login, database and certificates"
                ) from exc
            raise UnavailableError(f"{self._name}: {reason}") from exc
        self._pgconn.nonblocking = 1

    def _connect(self, parameters: dict[str, Any]) -> pq.abc.PGconn:
        self._owner = psycopg.Connection.connect(autocommit=True, **parameters)
        self._owner.pgconn.notify_handler = None  # ``notifications`` reads them
        return self._owner.pgconn

    @property
    def backend_pid(self) -> int:
        """The id of the server's process, as told at login. A pooler makes one up."""
        return self._pgconn.backend_pid

    def execute(self, statement: str, parameters: Sequence[str | bytes | None], timeout: float) -> list[Row]:
        """Run one statement, unprepared. Raise InterruptedCallError if the server is silent for ``timeout`` seconds."""
        values = [each.encode() if isinstance(each, str) else each for each in parameters]
        formats = [pq.Format.BINARY if isinstance(each, bytes) else pq.Format.TEXT for each in parameters]
        try:
            self._pgconn.send_query_params(statement.encode(), values, None, formats, pq.Format.BINARY)
            result = self._result(timeout)
        except (psycopg.Error, OSError) as exc:
            raise self._broken(exc) from exc
        loader = Transformer()
        loader.set_pgresult(result)
        return loader.load_rows(0, result.ntuples, tuple)

    def run_script(self, script: str, timeout: float) -> None:
        """Like ``execute``, for several statements without parameters."""
        try:
            self._pgconn.send_query(script.encode())
            self._result(timeout)
        except (psycopg.Error, OSError) as exc:
            raise self._broken(exc) from exc

    def notifications(self, timeout: float) -> list[str]:
        """Return the payloads that have arrived, after waiting up to ``timeout`` seconds for one."""
        try:
            if self._wait(selectors.EVENT_READ, timeout, steps=1):
                self._pgconn.consume_input()
            return [each.extra.decode(errors="replace") for each in iter(self._pgconn.notifies, None)]
        except (psycopg.Error, OSError) as exc:
            raise self._broken(exc) from exc

    def is_lost(self) -> bool:
        """Return whether the server has closed this idle connection."""
        try:
            self._pgconn.consume_input()  # its last message
            self._pgconn.consume_input()
        except psycopg.Error:
            return True
        return self.is_outdated

    def drop(self) -> None:
        self._pgconn.finish()

    def _result(self, timeout: float) -> pq.abc.PGresult:
        pgconn = self._pgconn
        while pgconn.flush():
            self._await(selectors.EVENT_READ | selectors.EVENT_WRITE, timeout)
        last = None
        while True:
            while pgconn.is_busy():
                self._await(selectors.EVENT_READ, timeout)
            result = pgconn.get_result()
            if result is None:
                assert last is not None
                return last
            if result.status not in _SUCCEEDED:
                raise self._refused(result)
            last = result

    def _await(self, events: int, timeout: float) -> None:
        if not self._wait(events, timeout):
            raise InterruptedCallError(f"{self._name}: no answer within {timeout:.3g} s")
        self._pgconn.consume_input()

    def _wait(self, events: int, timeout: float, steps: int = WAIT_STEPS) -> bool:
        with selectors.DefaultSelector() as selector:  # cooperative in a patched process
            selector.register(self._pgconn.socket, events)
            return any(selector.select(timeout / steps) for _ in range(steps))

    def _broken(self, exc: Exception) -> InterruptedCallError:
        return InterruptedCallError(f"{self._name}: {str(exc).strip().partition(chr(10))[0]}")

    def _refused(self, result: pq.abc.PGresult) -> BrokerError:
        state = (result.error_field(pq.DiagnosticField.SQLSTATE) or b"08").decode()
        message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or result.error_message
        text = f"{self._name}: {message.decode(errors='replace').strip()}"
        if state.startswith(_TRANSIENT):
            return InterruptedCallError(text)
        if state == "42501":
            return LoginRefusedError(f"{text}; greenworker migrate --sql prints what an administrator must run")
        return InvalidDataError(text) if state.startswith(_INVALID_DATA) else BrokerError(text)


class BlockingConnection(Connection):
    """For a native thread in a patched process: it never touches a hub."""

    def _connect(self, parameters: dict[str, Any]) -> pq.abc.PGconn:
        pgconn = pq.PGconn.connect(make_conninfo(**parameters).encode())
        if pgconn.status != pq.ConnStatus.OK:
            raise psycopg.OperationalError(pgconn.error_message.decode(errors="replace"))
        return pgconn

    def _wait(self, events: int, timeout: float, steps: int = WAIT_STEPS) -> bool:
        with contextlib.closing(_socket.socket(fileno=os.dup(self._pgconn.socket))) as sock:
            sock.settimeout(timeout)
            try:
                sock.recv(1, _socket.MSG_PEEK)
            except TimeoutError:
                return False
        return True
