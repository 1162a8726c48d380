"""Writes log lines to systemd's journal with fields of their own, so that ``journalctl TASK_ID=...`` finds one task.

The format is that of systemd.io/JOURNAL_NATIVE_PROTOCOL. The journal takes ten lines or so that it has not read yet,
and then keeps whoever writes waiting. So nothing here waits: what does not go in at once is counted, and told later.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Mapping
from typing import Any, TextIO

ADDRESS = "/run/systemd/journal/socket"
STREAM_VARIABLE = "JOURNAL_STREAM"  # device and inode of the stream that leads to the journal
PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}  # syslog's; else 7


def leads_to_journal(stream: TextIO, environ: Mapping[str, str]) -> bool:
    """Whether what is written to ``stream`` ends up in the journal."""
    try:
        found = os.fstat(stream.fileno())
    except (OSError, ValueError):  # closed, or no file
        return False
    return environ.get(STREAM_VARIABLE) == f"{found.st_dev}:{found.st_ino}"


class Journal:
    """Needs no lock. If two threads lose lines at the same moment, one line too few may be counted."""

    def __init__(self, make_socket: Callable[..., Any], address: str = ADDRESS) -> None:
        """``make_socket``: ``socket.socket`` as it was before patching, since native threads log, too."""
        self._address = address
        self._socket = make_socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._lost = 0

    def take(
        self, text: str, record: logging.LogRecord, task: tuple[str, str] | None, *, may_lose: bool = True
    ) -> bool:
        """Write ``text``, which stands for ``record``. Returns False if it has to go another way.

        ``may_lose``: if the journal takes no more now, the line is dropped, and counted.
        """
        name, task_id = task or ("", "")
        try:
            if self._lost:
                self._send({"MESSAGE": f"{self._lost} log lines are lost: the journal took no more", "PRIORITY": 4})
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
    """With the length of the value, so that it may have any bytes in it."""
    content = str(value).encode(errors="backslashreplace")
    return name.encode() + b"\n" + len(content).to_bytes(8, "little") + content + b"\n"
