"""Remembers the services' limits across restarts, so that each deploy does not find them by refused calls again."""

from __future__ import annotations

import json
import logging
import os
import time
from pathlib import Path
from typing import Any

from greenworker.adaptive.policy import MAX_SERVICES, ConcurrencyPolicy
from greenworker.base.clock import Timer
from greenworker.base.units import DAY

logger = logging.getLogger(__name__)

SAVE_INTERVAL = 5.0  # seconds
MAX_AGE = 30 * DAY


class ServiceFile:
    """A JSON file with a row for each host. Workers of the same app share it, and the latest change of a row wins."""

    def __init__(self, path: Path, policy: ConcurrencyPolicy, timer: Timer) -> None:
        self._path = path
        self._policy = policy
        self._timer = timer
        self._saved: dict[str, dict[str, Any]] = {}  # as the policy has last returned it
        self._has_warned = False

    def start(self) -> None:
        """Load the file, and save changes until the timer stops."""
        self._policy.restore(self._read())
        self._timer.call_later(SAVE_INTERVAL, self._save_again)

    def _save_again(self) -> None:
        self._timer.call_later(SAVE_INTERVAL, self._save_again)
        self.save()

    def save(self) -> None:
        """Write the rows that have changed."""
        learned = self._policy.learned()
        changed = {host: row for host, row in learned.items() if row != self._saved.get(host)}
        self._saved = learned
        if not changed:
            return
        before = self._read()
        rows = dict(before)
        for host, row in changed.items():
            is_unchanged = all(before.get(host, {}).get(key) == value for key, value in row.items())
            if not (row["ceiling"] or row["mail_senders"]):
                rows.pop(host, None)
            elif not is_unchanged:
                rows[host] = {**row, "saved_at": time.time()}
        if rows != before:
            self._write(dict(list(rows.items())[-MAX_SERVICES:]))

    def _write(self, rows: dict[str, Any]) -> None:
        temporary = self._path.with_suffix(f".{os.getpid()}.tmp")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary.write_text(json.dumps(rows))
            temporary.replace(self._path)
        except OSError as exc:
            if not self._has_warned:
                logger.info(
                    "Cannot save the services' limits, so they will be learned again after a restart: %s. "
                    "Set [worker] state_directory to a writable directory",
                    exc,
                )
            self._has_warned = True

    def _read(self) -> dict[str, dict[str, Any]]:
        try:
            return {host: row for host, row in json.loads(self._path.read_text()).items() if _is_valid(row)}
        except (FileNotFoundError, NotADirectoryError):
            return {}
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as exc:
            logger.info("Ignoring %s, so the services' limits are learned again: %r", self._path, exc)
            return {}


def _is_valid(row: dict[str, Any]) -> bool:
    has_numbers = all(isinstance(row[key], int) and row[key] >= 0 for key in ("ceiling", "confirmations"))
    has_names = all(isinstance(name, str) for name in row["mail_senders"])
    return has_numbers and has_names and bool(0 <= time.time() - row["saved_at"] < MAX_AGE)
