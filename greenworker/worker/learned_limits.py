"""Remembers what ``concurrency = auto`` has learned, so that a deploy neither starts slowly nor loses calls again.

Workers of the same app share two JSON files, and the latest change of a row wins. One has a row for each limited host.
The other has one for each task name, with its proven concurrency as a total across ``--processes``.

The broker has the same rows, for workers that lack the files. Only its first answer is used, and only for what neither
the files nor the running workers know. Its proofs also have a total across the nodes, which more nodes have to share.
"""

from __future__ import annotations

import itertools
import json
import logging
import math
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from greenworker.adaptive.ceiling import MAX_AGE
from greenworker.adaptive.policy import MAX_SERVICES, ConcurrencyPolicy
from greenworker.base.clock import Clock, Timer
from greenworker.protocol.learned import MAX_CLOCK_ERROR
from greenworker.protocol.proofs import MAX_NUMBER, MAX_PROOFS, Proof, parse_proofs, parse_stored_proofs
from greenworker.worker.learned_store import LearnedStore

logger = logging.getLogger("greenworker.worker.service_file")  # the released name

SAVE_INTERVAL = 5.0  # seconds
TIME_PRECISION = 60.0  # seconds; a proof is saved again no sooner if only its times have changed
STORE_INTERVAL = 60.0  # seconds between two writes of proofs to the broker, each of which also reads all rows

SERVICES = "services"  # a topic on the broker, like the next
PROOFS = "concurrency"

Rows = dict[str, dict[str, Any]]


class LearnedLimits:
    """The files in ``directory`` for the app that ``key`` stands for, and its rows in ``store``."""

    def __init__(
        self,
        directory: Path,
        key: str,
        policy: ConcurrencyPolicy,
        timer: Timer,
        clock: Clock,
        *,
        processes: int,
        store: LearnedStore,
        count_nodes: Callable[[], int],
    ) -> None:
        self._services_path = directory / f"services-{key}.json"
        self._proofs_path = directory / f"concurrency-{key}.json"
        self._policy = policy
        self._timer = timer
        self._clock = clock
        self._processes = processes
        self._services: Rows = {}  # as last saved, like the next
        self._proofs: dict[str, Proof] = {}
        self._has_warned = False
        self._store = store
        self._count_nodes = count_nodes
        self._is_started = False
        self._answered_topics: set[str] = set()
        self._first_rows: dict[str, Mapping[str, Any]] = {}  # by topic, until they are adopted
        self._stored_services: Rows = {}  # the limits that this worker has taken from the broker, or put there
        self._unstored_proofs: set[str] = set()
        self._proving_nodes = processes  # not counted again at a stop, when the others may have left already
        self._store_at = -math.inf  # monotonic
        store.subscribe(SERVICES, partial(self._on_rows, SERVICES))  # first, so that no proof comes before its ceiling
        store.subscribe(PROOFS, partial(self._on_rows, PROOFS))

    def start(self) -> None:
        """Load the files, and save changes until the timer stops."""
        self._policy.restore(self._read_services())
        for name, proof in self._read_proofs().items():
            self._proofs[name] = proof._replace(concurrency=proof.concurrency / self._processes)
            self._policy.restore_proof(name, self._proofs[name])
        self._policy.share_borrowed_proofs(self._processes)
        self._is_started = True
        self._adopt_rows()
        self._timer.call_later(SAVE_INTERVAL, self._save_again)

    def _on_rows(self, topic: str, rows: Mapping[str, Any]) -> None:
        """The store's thread may use the policy, because limits exist only in green pools, and this never yields."""
        if topic not in self._answered_topics:
            self._answered_topics.add(topic)
            self._first_rows[topic] = rows
            if self._is_started:
                self._adopt_rows()

    def _adopt_rows(self) -> None:
        services = parse_services(self._first_rows.pop(SERVICES, {}), self._now())
        self._policy.restore(services)
        self._stored_services.update({host: row for host, row in services.items() if _has_limit(row)})
        for name, stored in parse_stored_proofs(self._first_rows.pop(PROOFS, {}), self._now()).items():
            proof = stored.proof._replace(concurrency=stored.proof.concurrency / self._processes)
            self._policy.borrow_proof(name, stored._replace(proof=proof))

    def _save_again(self) -> None:
        self._timer.call_later(SAVE_INTERVAL, self._save_again)
        self._proving_nodes = max(self._processes, self._count_nodes())
        self._save_services()
        self._save_proofs()
        if self._clock.monotonic() >= self._store_at:
            self._store_proofs()

    def save(self) -> None:
        """Write all rows that have changed."""
        self._save_services()
        self._save_proofs()
        self._store_proofs()

    def _save_services(self) -> None:
        learned = self._policy.learned()
        changed = {host: row for host, row in learned.items() if row != self._services.get(host)}
        self._services = learned
        if not changed:
            return
        before = self._read_services()
        rows = dict(before)
        for host, row in changed.items():
            self._store_service(host, row)
            if not _has_limit(row):
                rows.pop(host, None)
            elif not _is_saved_as(row, before.get(host, {})):
                rows[host] = {**row, "saved_at": self._now()}
        if rows != before:
            self._write(self._services_path, rows, MAX_SERVICES)

    def _store_service(self, host: str, row: dict[str, Any]) -> None:
        """Store a limit, or its end. A worker that has never had the limit must not remove another worker's."""
        stored = self._stored_services.pop(host, {})
        if _has_limit(row):
            self._stored_services[host] = row
        if len(self._stored_services) > MAX_SERVICES:
            del self._stored_services[next(iter(self._stored_services))]
        is_of_interest = _has_limit(row) or bool(stored)
        if is_of_interest and not _is_saved_as(row, stored):
            self._store.put(SERVICES, host, {**row, "saved_at": self._now()})

    def _save_proofs(self) -> None:
        changed = {name: proof for name, proof in self._policy.proofs().items() if self._has_changed(name, proof)}
        if not changed:
            return
        self._proofs.update(changed)
        self._unstored_proofs.update(changed)
        proofs = self._read_proofs()
        for name, proof in changed.items():
            proofs[name] = proof._replace(concurrency=proof.concurrency * self._processes)
        self._write(self._proofs_path, {name: proof._asdict() for name, proof in proofs.items()}, MAX_PROOFS)

    def _store_proofs(self) -> None:
        if not self._unstored_proofs:
            return
        self._store_at = self._clock.monotonic() + STORE_INTERVAL
        while self._unstored_proofs:
            name = self._unstored_proofs.pop()
            proof = self._proofs[name]
            row = proof._replace(concurrency=proof.concurrency * self._processes)._asdict()
            row["total"] = proof.concurrency * self._proving_nodes
            self._store.put(PROOFS, name, row)

    def _has_changed(self, name: str, proof: Proof) -> bool:
        saved = self._proofs.get(name)
        if saved is None or saved.concurrency != proof.concurrency:
            return True
        return proof.succeeded_at > saved.succeeded_at + TIME_PRECISION

    def _now(self) -> float:
        return self._clock.utcnow().timestamp()

    def _read_services(self) -> Rows:
        return parse_services(_read(self._services_path), self._now())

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
                    "Cannot save the concurrency limits in a file, so a restart depends on the broker's copy: %s. "
                    "Set [worker] state_directory to a writable directory",
                    exc,
                )
            self._has_warned = True


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_text())
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # saving reports an unusable directory, once
        return {}
    except (OSError, ValueError, RecursionError) as exc:
        logger.info("Ignoring %s, so its limits are learned again: %r", path, exc)
        return {}


def parse_services(rows: Any, now: float) -> Rows:
    """Return the rows that have not expired, from a mapping of hosts to their fields. Skip anything else."""
    if not isinstance(rows, Mapping):
        return {}
    services = {}
    for host, row in itertools.islice(rows.items(), MAX_SERVICES):
        if not _has_service_fields(row):
            logger.debug("Ignoring the damaged limit of service %.200r, so it is learned again", host)
        elif now - MAX_AGE < row["saved_at"] < now + MAX_CLOCK_ERROR:
            services[host] = {**row, "saved_at": min(now, row["saved_at"])}
    return services


def _has_service_fields(row: Any) -> bool:
    if not isinstance(row, dict) or not isinstance(row.get("mail_senders"), list):
        return False
    counts = (row.get("ceiling"), row.get("confirmations"))
    has_counts = all(isinstance(count, int) and 0 <= count < MAX_NUMBER for count in counts)
    has_names = all(isinstance(name, str) for name in row["mail_senders"])
    return has_counts and has_names and isinstance(row.get("saved_at"), int | float)


def _has_limit(row: Mapping[str, Any]) -> bool:
    return bool(row["ceiling"] or row["mail_senders"])


def _is_saved_as(row: Mapping[str, Any], saved: Mapping[str, Any]) -> bool:
    return all(saved.get(key) == value for key, value in row.items())
