"""Keeps what workers have learned on the broker, so that it outlives the last of them. See protocol/learned.py.

Rules:

* Only this module's thread talks to the broker. A start or a stop waits for it for at most WAIT_TIMEOUT.
* Each write follows a read, so that subscribers can first merge what other workers have stored.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from greenworker.base.clock import backoff
from greenworker.base.threads import LoopThread, Pacer
from greenworker.base.units import DAY
from greenworker.broker.task_stores import EntryStore
from greenworker.errors import GreenworkerError
from greenworker.protocol.learned import MAX_ROWS, LearnedRow, current_rows, pack_value, unpack_values

logger = logging.getLogger(__name__)

WAIT_TIMEOUT = 2.0  # seconds, like the others
IDLE_STOP_TIMEOUT = 0.2  # with nothing to write
CALL_TIMEOUT = 10.0
READ_INTERVAL = 60.0
WRITE_DELAY = 2.0  # the least time between two writes
RETRY_DELAYS = (1.0, READ_INTERVAL)
RENEW_INTERVAL = DAY
TIME_STEP = 0.002  # enough to tell two entries' times apart

ONLY_FILES = "What this worker learns about its tasks is kept only in [worker] state_directory"


class LearnedStore:
    """One project's rows, by topic and key. ``open_store`` returns None if no server can keep them."""

    def __init__(self, open_store: Callable[[], EntryStore | None]) -> None:
        self._open_store = open_store
        self._subscribers: dict[str, Callable[[Mapping[str, Any]], None]] = {}
        self._puts: dict[tuple[str, str], Any] = {}  # anyone adds to it, and the thread takes from it
        # Only the thread writes the next three.
        self._stored: dict[tuple[str, str], LearnedRow] = {}
        self._own: dict[tuple[str, str], str] = {}  # the packed value of each key's latest put
        self._unwritten: set[tuple[str, str]] = set()
        self._is_started = False
        self._has_failed = False  # its last attempt
        self._has_tried = threading.Event()
        self._thread = LoopThread("learned", self._serve)

    def subscribe(self, topic: str, on_rows: Callable[[Mapping[str, Any]], None]) -> None:
        """Have ``on_rows`` called with the topic's values after each read. It must check them. Call before ``load``."""
        self._subscribers[topic] = on_rows

    def put(self, topic: str, key: str, value: Any) -> None:
        """Have a JSON value stored soon. The caller must not change it afterwards. Never blocks, logs or raises."""
        if len(self._puts) < MAX_ROWS or (topic, key) in self._puts:
            self._puts[topic, key] = value
            self._thread.notify()

    def load(self) -> None:
        """Start reading, and wait briefly for the first rows. Idempotent."""
        if self._subscribers and not self._is_started:
            self._is_started = True
            self._thread.start()
            self._has_tried.wait(WAIT_TIMEOUT)

    def catch_up(self) -> None:
        """Like ``load``, if the broker was away at the last attempt. Call when it is back, before taking tasks."""
        if self._has_failed and self._is_started:
            self._has_tried.clear()
            self._thread.notify()
            self._has_tried.wait(WAIT_TIMEOUT)

    def stop(self) -> None:
        """Store what has been put, if the broker takes it soon."""
        has_changes = bool(self._puts or self._unwritten)
        has_stopped = self._thread.stop(WAIT_TIMEOUT if has_changes else IDLE_STOP_TIMEOUT)
        if has_changes and not has_stopped:
            logger.info("The broker did not store what this worker has learned last within %g s", WAIT_TIMEOUT)
        self._is_started = False

    # --- in its thread ----------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        delays = None  # between attempts, while they fail
        while True:
            is_last = self._thread.stopping
            self._take_puts()
            if is_last and not self._unwritten:
                return
            try:
                store = self._open_store()
                if store is None:
                    logger.info("%s. To keep it for new containers too, set [cluster] store_url", ONLY_FILES)
                    return
                self._read(store)
                self._has_failed = False
                self._has_tried.set()
                self._write(store)
                delays = None
            except GreenworkerError as exc:  # the files still work, and a later attempt catches up
                self._has_failed = True
                if delays is None:
                    logger.info("%s, until the broker can store it: %s", ONLY_FILES, exc)
                    delays = backoff(*RETRY_DELAYS)
            finally:
                self._has_tried.set()
            if is_last:
                return
            if delays is None:
                self._wait_until_due()
            else:
                self._thread.wait(next(delays))

    def _wait_until_due(self) -> None:
        deadline = time.monotonic() + READ_INTERVAL * random.uniform(0.9, 1.1)  # workers often start together
        while not self._thread.stopping and time.monotonic() < deadline:
            self._thread.wait(deadline - time.monotonic())
            self._take_puts()
            if self._unwritten:
                self._thread.pause(WRITE_DELAY)
                return

    def _take_puts(self) -> None:
        """Pack the values that were put, and note which of them differ from the stored ones."""
        for name in list(self._puts):
            self._unwritten.add(name)  # first, so that ``stop`` always sees it in one of the two
            try:
                packed = pack_value(self._puts.pop(name))
            except (TypeError, ValueError) as exc:  # the other rows can still be stored
                logger.info("Cannot store the %s of %s on the broker: %s", *name, exc)
                self._unwritten.discard(name)
                continue
            self._own[name] = packed
            if name in self._stored and self._stored[name].packed == packed:
                self._unwritten.discard(name)
        for name in list(self._own)[:-MAX_ROWS]:
            del self._own[name]
            self._unwritten.discard(name)

    def _read(self, store: EntryStore) -> None:
        store.sift(self._keep_current, CALL_TIMEOUT)
        pacer = Pacer()
        for topic, on_rows in self._subscribers.items():
            values = {}
            for key, value in unpack_values(self._stored.values(), topic):
                values[key] = value
                pacer.step()
            try:
                on_rows(values)
            except Exception:  # the other topics must not suffer
                logger.exception("Cannot use the %s that are stored on the broker", topic)

    def _keep_current(self, entries: Sequence[str]) -> set[str]:
        self._stored = current_rows(entries, time.time())
        return {row.entry for row in self._stored.values()}

    def _write(self, store: EntryStore) -> None:
        """Store this worker's rows that have changed or were lost, and renew the old ones."""
        self._take_puts()
        now = time.time()
        rows = {}
        for name, packed in self._own.items():
            stored = self._stored.get(name)
            if stored is None:
                rows[name] = LearnedRow(now, packed, *name)
            elif name in self._unwritten and packed != stored.packed:
                later = max(now, stored.stored_at + TIME_STEP)  # another machine's clock may be ahead
                rows[name] = LearnedRow(later, packed, *name)
            elif now > stored.stored_at + RENEW_INTERVAL:
                rows[name] = stored._replace(stored_at=now)
        if rows:
            store.add([row.entry for row in rows.values()], CALL_TIMEOUT)
        self._stored.update(rows)
        self._unwritten.clear()
