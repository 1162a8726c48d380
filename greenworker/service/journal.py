"""Writes log records to the systemd journal with structured fields, so that ``journalctl TASK_ID=...`` works.

The format is described at systemd.io/JOURNAL_NATIVE_PROTOCOL. The journal's socket buffers only about ten unread lines
before it blocks the writer. Nothing here blocks: lines that do not fit are dropped, and their count is logged later.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Mapping
from typing import Any, TextIO

ADDRESS = "/run/systemd/journal/socket"
STREAM_VARIABLE = "JOURNAL_STREAM"  # device and inode of the stream connected to the journal
PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}  # syslog's; default 7


def leads_to_journal(stream: TextIO, environ: Mapping[str, str]) -> bool:
    """Return True if ``stream`` is connected to the journal."""
    try:
        found = os.fstat(stream.fileno())
    except (OSError, ValueError):  # closed, or not a real file
        return False
    return environ.get(STREAM_VARIABLE) == f"{found.st_dev}:{found.st_ino}"


class Journal:
    """A lock-free writer to the journal. If two threads drop lines at the same moment, the count may be one short."""

    def __init__(self, make_socket: Callable[..., Any], address: str = ADDRESS) -> None:
        """``make_socket`` is the unpatched ``socket.socket``, because native threads log too."""
        self._address = address
        self._socket = make_socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._lost = 0

    def take(
        self, text: str, record: logging.LogRecord, task: tuple[str, str] | None, *, may_lose: bool = True
    ) -> bool:
        """Write ``text``, the formatted ``record``. Return False if the caller must write it elsewhere.

        With ``may_lose``, a line that does not fit into the journal's socket is dropped and counted instead.
        """
        name, task_id = task or ("", "")
        try:
            if self._lost:
                self._send(
                    {"MESSAGE": f"{self._lost} log line(s) dropped: the journal was not keeping up", "PRIORITY": 4}
                )
                self._lost = 0
            self._send(
                {
                    "MESSAGE": text,
                    "PRIORITY": PRIORITIES.get(record.levelno, 7),
                    "SYSLOG_IDENTIFIER": "greenworker",
                    "LOGGER": record.name,
                    "CODE_FILE": record.pathname,
                    "CODE_LINE": record.lineno,
                    "TASK_NAME": name,
                    "TASK_ID": task_id,
                }
            )
        except BlockingIOError:
            if not may_lose:
                return False
            self._lost += 1
        except OSError:  # there is no journal, or the line is too long for it
            return False
        return True

    def _send(self, fields: Mapping[str, object]) -> None:
        self._socket.sendto(b"".join(_field(name, value) for name, value in fields.items() if value), self._address)


def _field(name: str, value: object) -> bytes:
    """Encode a field in the length-prefixed form, which allows arbitrary bytes in the value."""
    content = str(value).encode(errors="backslashreplace")
    return name.encode() + b"\n" + len(content).to_bytes(8, "little") + content + b"\n"
