"""Remembers what ``concurrency = auto`` has learned, so that a deploy neither starts slowly nor loses calls again.

Workers of the same app share two JSON files, and the latest change of a row wins. One has a row for each limited host.
The other has one for each task name, with its proven concurrency as a total across ``--processes``.
"""

from __future__ import annotations

import json
import logging
import os
from pathlib import Path
from typing import Any

from greenworker.adaptive.ceiling import MAX_AGE
from greenworker.adaptive.policy import MAX_SERVICES, ConcurrencyPolicy
from greenworker.base.clock import Clock, Timer
from greenworker.protocol.proofs import MAX_PROOFS, Proof, parse_proofs

logger = logging.getLogger("greenworker.worker.service_file")  # the released name

SAVE_INTERVAL = 5.0  # seconds
TIME_PRECISION = 60.0  # seconds; a proof is saved again no sooner if only its times have changed


class LearnedLimits:
    """The files in ``directory`` for the app that ``key`` stands for."""

    def __init__(
        self, directory: Path, key: str, policy: ConcurrencyPolicy, timer: Timer, clock: Clock, *, processes: int
    ) -> None:
        self._services_path = directory / f"services-{key}.json"
        self._proofs_path = directory / f"concurrency-{key}.json"
        self._policy = policy
        self._timer = timer
        self._clock = clock
        self._processes = processes
        self._services: dict[str, dict[str, Any]] = {}  # as last saved, like the next
        self._proofs: dict[str, Proof] = {}
        self._has_warned = False

    def start(self) -> None:
        """Load the files, and save changes until the timer stops."""
        self._policy.restore(self._read_services())
        for name, proof in self._read_proofs().items():
            self._proofs[name] = proof._replace(concurrency=proof.concurrency / self._processes)
            self._policy.restore_proof(name, self._proofs[name])
        self._timer.call_later(SAVE_INTERVAL, self._save_again)

    def _save_again(self) -> None:
        self._timer.call_later(SAVE_INTERVAL, self._save_again)
        self.save()

    def save(self) -> None:
        """Write the rows that have changed."""
        self._save_services()
        self._save_proofs()

    def _save_services(self) -> None:
        learned = self._policy.learned()
        changed = {host: row for host, row in learned.items() if row != self._services.get(host)}
        self._services = learned
        if not changed:
            return
        before = self._read_services()
        rows = dict(before)
        for host, row in changed.items():
            is_unchanged = all(before.get(host, {}).get(key) == value for key, value in row.items())
            if not (row["ceiling"] or row["mail_senders"]):
                rows.pop(host, None)
            elif not is_unchanged:
                rows[host] = {**row, "saved_at": self._now()}
        if rows != before:
            self._write(self._services_path, rows, MAX_SERVICES)

    def _save_proofs(self) -> None:
        changed = {name: proof for name, proof in self._policy.proofs().items() if self._has_changed(name, proof)}
        if not changed:
            return
        self._proofs.update(changed)
        proofs = self._read_proofs()
        for name, proof in changed.items():
            proofs[name] = proof._replace(concurrency=proof.concurrency * self._processes)
        self._write(self._proofs_path, {name: proof._asdict() for name, proof in proofs.items()}, MAX_PROOFS)

    def _has_changed(self, name: str, proof: Proof) -> bool:
        saved = self._proofs.get(name)
        if saved is None or saved.concurrency != proof.concurrency:
            return True
        return proof.succeeded_at > saved.succeeded_at + TIME_PRECISION

    def _now(self) -> float:
        return self._clock.utcnow().timestamp()

    def _read_services(self) -> dict[str, dict[str, Any]]:
        try:
            return {host: row for host, row in _read(self._services_path).items() if _is_valid(row, self._now())}
        except (TypeError, KeyError, AttributeError) as exc:
            logger.info("Ignoring %s, so its limits are learned again: %r", self._services_path, exc)
            return {}

    def _read_proofs(self) -> dict[str, Proof]:
        return parse_proofs(_read(self._proofs_path), self._now())

    def _write(self, path: Path, rows: dict[str, Any], most: int) -> None:
        temporary = path.with_suffix(f".{os.getpid()}.tmp")
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary.write_text(json.dumps(dict(list(rows.items())[-most:])))
            temporary.replace(path)
        except OSError as exc:
            if not self._has_warned:
                logger.info(
                    "Cannot save the concurrency limits, so they will be learned again after a restart: %s. "
                    "Set [worker] state_directory to a writable directory",
                    exc,
                )
            self._has_warned = True


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_text())
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # saving reports an unusable directory, once
        return {}
    except (OSError, ValueError) as exc:
        logger.info("Ignoring %s, so its limits are learned again: %r", path, exc)
        return {}


def _is_valid(row: dict[str, Any], now: float) -> bool:
    has_numbers = all(isinstance(row[key], int) and row[key] >= 0 for key in ("ceiling", "confirmations"))
    has_names = all(isinstance(name, str) for name in row["mail_senders"])
    return has_numbers and has_names and bool(0 <= now - row["saved_at"] < MAX_AGE)
