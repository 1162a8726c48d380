"""One connection to the server.

psycopg connects, and its libpq wrapper runs the statements. Its cursors are not used: their waits have no timeout, and
a project's instrumentation would count the broker's statements as its tasks' queries.

A statement that we give up must not run later, when its sender has repeated it. Closing the connection does not ensure
that, and a cancel request needs another one. So each statement is sent together with one that sets its timeout, for
that transaction only, which also works through a pooler. The deadline is absolute, because the two may wait there.

No timeout ends a commit's wait for a synchronous standby, and we never cancel that wait: the commit would become
visible, although a failover can still lose it. Instead, new connections only read until the standby is back.
"""

from __future__ import annotations

import _socket
import contextlib
import math
import os
import selectors
import time
from collections.abc import Mapping, Sequence
from typing import Any

import psycopg
from psycopg import pq
from psycopg.adapt import Transformer
from psycopg.conninfo import make_conninfo

from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.waiting import WAIT_STEPS
from greenworker.errors import BrokerError

type Row = tuple[Any, ...]

MIN_TIMEOUT, MAX_TIMEOUT = 0.2, 86_400.0  # seconds
REPLY_MARGIN = 0.5  # seconds by which the server gives up before we do, so that we learn of it
MIN_BYTES_PER_SECOND = 1_000_000  # the server's timeout includes the time to receive the parameters

# Classes and codes of SQLSTATE after which the same statement may succeed: a deadlock, timeouts, a duplicate receipt.
_CANCELLED = ("40", "57014", "55P03", "23505")
# The same on a new connection: connection errors, shutdowns, a read-only server, and a dropped schema.
_NEEDS_RECONNECT = ("08", "57", "25006", "3F000", "42P01", "42883")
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
_HAS_PIPELINE = psycopg.Pipeline.is_supported()  # from libpq 14; with an older one, only we have a timeout
# After the deadline, the value is negative, which is an error. "| 1" avoids 0, which would mean no timeout.
_SET_TIMEOUT = b"""SELECT date_part('epoch', now()),
    set_config('statement_timeout', (least($1, $2 - date_part('epoch', now()) * 1000)::integer | 1)::text, true)"""
_SET_TIMEOUT_AND_READ_ONLY = _SET_TIMEOUT + b", set_config('transaction_read_only', 'on', true)"


class UnavailableError(BrokerError):
    """The server cannot be reached now. The statement was not sent."""


class CancelledCallError(UnavailableError):
    """The server has rolled a statement back, for a reason that may pass."""


class InterruptedCallError(UnavailableError):
    """A statement has failed for a reason that may pass. It may have been committed."""


class NoAnswerError(InterruptedCallError):
    """The connection is open, but has stayed silent."""


class InvalidDataError(BrokerError):
    """The server has refused a value, such as a name of several kilobytes."""


class Connection:
    """Used by one greenlet or thread at a time. Unless it ``is_usable`` after a call, it must be dropped."""

    def __init__(self, name: str, parameters: Mapping[str, Any], timeout: float) -> None:
        """Connect. Raise UnavailableError or LoginRefusedError."""
        self._name = name
        self.is_usable = self.is_open = True
        self.is_suspect = False  # set when another connection to its server has failed
        self.awaits_standby = False  # if set, the server refuses statements that write
        self._clock_offset = math.inf  # at least what the server's Unix time is ahead of our monotonic time
        try:
            self._pgconn = self._connect({"connect_timeout": math.ceil(timeout), **parameters})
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
        self._warned_by: set[bytes | None] = set()  # the server's functions; unlike messages, they are not translated
        note = self._warned_by.add  # a reference to self would keep a forgotten connection open
        self._pgconn.notice_handler = lambda notice: note(notice.error_field(pq.DiagnosticField.SOURCE_FUNCTION))

    def _connect(self, parameters: dict[str, Any]) -> pq.abc.PGconn:
        self._owner = psycopg.Connection.connect(autocommit=True, **parameters)
        self._owner.pgconn.notify_handler = None  # ``notifications`` reads them
        return self._owner.pgconn

    @property
    def backend_pid(self) -> int:
        """The id of the server's process, as told at login. A pooler makes one up."""
        return self._pgconn.backend_pid

    @property
    def host_and_port(self) -> tuple[str, str]:
        return self._pgconn.host.decode(), self._pgconn.port.decode()

    def execute(self, statement: str, parameters: Sequence[str | bytes | None], timeout: float) -> list[Row]:
        """Run one statement, unprepared, for at most ``timeout`` seconds.

        After that, raise CancelledCallError, or InterruptedCallError if the server is silent.
        """
        values = [each.encode() if isinstance(each, str) else each for each in parameters]
        formats = [pq.Format.BINARY if isinstance(each, bytes) else pq.Format.TEXT for each in parameters]
        timeout = min(max(timeout, MIN_TIMEOUT), MAX_TIMEOUT)
        timeout += sum(map(len, filter(None, values))) // MIN_BYTES_PER_SECOND
        pgconn = self._pgconn
        self.is_usable = False
        try:
            if _HAS_PIPELINE:
                self._begin_pipeline(timeout - min(REPLY_MARGIN, timeout / 4))
            pgconn.send_query_params(statement.encode(), values, None, formats, pq.Format.BINARY)
            results = self._end_pipeline(timeout) if _HAS_PIPELINE else self._results(timeout)
        except (psycopg.Error, OSError) as exc:
            raise self._broken(exc) from exc
        self._check(results)
        loader = Transformer()
        loader.set_pgresult(results[0])
        return loader.load_rows(0, results[0].ntuples, tuple)

    def run_script(self, script: str, timeout: float) -> None:
        """Run several statements without parameters. The server has the timeout of the transaction's last call."""
        self.is_usable = False
        try:
            self._pgconn.send_query(script.encode())
            self._check(self._results(timeout))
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
        return False

    def is_primary(self, timeout: float) -> bool:
        """Return whether the server accepts writes. Raise like ``execute``."""
        return self.execute("SHOW transaction_read_only", (), timeout) == [("off",)]

    def can_write(self, timeout: float) -> bool:
        """Return whether the server answers, and is still the primary."""
        try:
            return self.is_primary(timeout)
        except BrokerError:
            return False

    def drop(self) -> None:
        self.is_open = False
        self._pgconn.finish()

    def _begin_pipeline(self, timeout: float) -> None:
        deadline = time.monotonic() + self._clock_offset + timeout
        self._pgconn.enter_pipeline_mode()
        statement = _SET_TIMEOUT_AND_READ_ONLY if self.awaits_standby else _SET_TIMEOUT
        self._pgconn.send_query_params(statement, [b"%f" % (timeout * 1000), b"%f" % (deadline * 1000)])

    def _end_pipeline(self, timeout: float) -> list[pq.abc.PGresult]:
        """Commit, and return the results of the caller's statement."""
        sent_at = time.monotonic()
        self._pgconn.pipeline_sync()
        results: list[pq.abc.PGresult] = []
        while not results or results[-1].status != pq.ExecStatus.PIPELINE_SYNC:
            results += self._results(timeout)
        self._pgconn.exit_pipeline_mode()
        if results[0].status == pq.ExecStatus.TUPLES_OK:
            self._clock_offset = float(results[0].get_value(0, 0) or math.inf) - sent_at
            return results[1:]
        if not isinstance(self._refused(results[0]), InvalidDataError):
            return results
        self._clock_offset = math.inf  # in case that the server's clock has jumped
        self.is_usable = True
        raise CancelledCallError(f"{self._name}: the statement reached the server after its timeout")

    def _results(self, timeout: float) -> list[pq.abc.PGresult]:
        """Return the results of the next query."""
        pgconn = self._pgconn
        while pgconn.flush():
            self._await(selectors.EVENT_READ | selectors.EVENT_WRITE, timeout)
        results: list[pq.abc.PGresult] = []
        while True:
            while pgconn.is_busy():
                self._await(selectors.EVENT_READ, timeout)
            result = pgconn.get_result()
            if result is None:
                if not results:
                    raise InterruptedCallError(f"{self._name}: the server's reply is incomplete")
                return results
            is_error = result.status == pq.ExecStatus.FATAL_ERROR
            if is_error and result.error_field(pq.DiagnosticField.SEVERITY_NONLOCALIZED) != b"ERROR":
                raise InterruptedCallError(str(self._refused(result)))  # the connection has ended
            results.append(result)

    def _check(self, results: Sequence[pq.abc.PGresult]) -> None:
        """Raise the first error of a complete reply."""
        if b"SyncRepWaitForLSN" in self._warned_by:  # the server reports success all the same
            raise InterruptedCallError(f"{self._name}: the commit's wait for the synchronous standby was cancelled")
        self.is_usable = True
        for result in results:
            if result.status == pq.ExecStatus.FATAL_ERROR:
                raise self._refused(result)

    def _await(self, events: int, timeout: float) -> None:
        if not self._wait(events, timeout):
            raise NoAnswerError(f"{self._name}: no answer within {timeout:.3g} s")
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
        if state == "25006" and self.awaits_standby:
            return CancelledCallError(
                f"{self._name}: earlier commits still wait for a synchronous standby; bring it back, or change the "
                "server's synchronous_standby_names"
            )
        if state.startswith(_CANCELLED):
            return CancelledCallError(f"{text}; is a table locked, or the server overloaded?")
        if state.startswith(_NEEDS_RECONNECT):
            self.is_usable = False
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
