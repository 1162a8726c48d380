"""The background thread that writes all results of a process to their store, in batches.

Rules:

* An accepted record is never dropped. While the store is unavailable, the writer keeps retrying.
* ``put`` does not wait for the store, so it blocks neither the event loop nor a slot. Documents are buffered in memory,
  then in the spill file. When both are full, ``full`` applies backpressure: the consumer takes no new tasks.
  Tasks that it already holds may still finish, and their results are buffered beyond the limit;
  the prefetch bounds their number. Only a task that stores many custom states blocks, since nothing else bounds those.
* ``stored`` is called only once the record is in the store, so a late ack is never premature.
* A record that the store rejects does not block the others. A failed batch returns to the front of the queue, and the
  following batches shrink until the faulty record is isolated. If the rejection is permanent, a small FAILURE that
  explains it is stored instead.
"""

from __future__ import annotations

import logging
import os
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import IO, Protocol

from greenworker.base.threads import QueueThread
from greenworker.broker.results.record import Record, RefusedRecordError, replacement_for
from greenworker.errors import ResultsError

logger = logging.getLogger(__name__)

BATCH = 200  # records
BATCH_BYTES = 4 * 1024 * 1024  # a batch is closed once it reaches this size
BUFFER_BYTES = 64 * 1024 * 1024  # memory limit for documents, in addition to the limit on their number
RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 5.0
LOG_INTERVAL = 60.0  # seconds between repeats of the same log message
IDLE_LIMIT = 60.0
STOP_TIMEOUT = 3.0  # seconds to flush at shutdown
JOIN_TIMEOUT = 1.0  # seconds to wait for the thread to exit if the store does not respond

SPILL_FOLDER_MODE = 0o750
SPILL_RETRY_INTERVAL = 10.0  # seconds before the spill file is retried after a write error
MIN_SPILL_BYTES = 4_096  # the minimum that a spilled document counts for, as a few KB of its task stay in memory


class BatchSink(Protocol):
    """The part of a store that the writer calls, always from the writer's thread."""

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        """Write the records in order. Return those that were not written, each with its error.

        A record with a RefusedRecordError is not retried; all others are. If the store is unavailable and nothing was
        written, raise any exception.
        """

    def maintain(self) -> float:
        """Do the store's periodic maintenance. Return the number of seconds until the next call."""


class ResultsWriter:
    """Accepts records from any greenlet or thread. ``full`` is written here and read by the consumer's loop.

    ``fault`` says why the last write failed, and is empty if it did not.
    """

    def __init__(self, sink: BatchSink, location: str, serializer: str, buffer_limit: int, spill: Spill) -> None:
        """``location`` names the store in logs, without secrets. ``buffer_limit`` counts records in memory."""
        self.full = False
        self.fault = ""
        self._sink = sink
        self._location = location
        self._serializer = serializer
        self._buffer_limit = buffer_limit
        self._changed = threading.Condition(threading.Lock())  # guards the attributes down to _stopped
        self._spill = spill
        self._unwritten = 0  # records that are queued or being written
        self._in_memory = self._in_memory_bytes = 0  # the unwritten ones that are not in the spill file
        self._stopped = False
        self._thread = QueueThread(
            "results-writer",
            self._work,
            max_batch=BATCH,
            weigh=attrgetter("size"),
            max_weight=BATCH_BYTES,
            retry_delays=(RETRY_DELAY, RETRY_DELAY_MAX),
            maintenance=self._maintain,
        )
        self._failing_since: float | None = None  # written only by the writer's thread
        self._logged_at = 0.0  # monotonic time of the last log message about unwritten results, from any thread

    # --- called from any greenlet or thread

    @property
    def waiting(self) -> int:
        """The number of records that are not written yet."""
        return self._unwritten

    @property
    def failing_for(self) -> float:
        """Seconds for which writes have been failing, or 0."""
        since = self._failing_since
        return 0.0 if since is None else time.monotonic() - since

    def start(self) -> None:
        """Start accepting records. The thread starts with the first one, so read-only clients never have it."""
        with self._changed:
            self._stopped = False

    def put(self, record: Record) -> None:
        """Queue ``record`` for writing. Raise ResultsError if the writer is stopped.

        If the record has no ``stored`` callback, block while the buffers are full: it does not belong to a message, so
        nothing else limits the number of such records.
        """
        with self._changed:
            if record.stored is None:
                self._wait_for_capacity()
            if self._stopped:
                raise ResultsError(f"results store: stopped, the result of task {record.task_id} is not stored")
            self._unwritten += 1
            self._buffer(record)
            self._thread.put(record)
            if not self._thread.running:
                self._thread.start()

    def flush(self, timeout: float) -> bool:
        """Wait until all records are written. Return False if that takes more than ``timeout`` seconds."""
        with self._changed:
            return self._changed.wait_for(lambda: self._unwritten == 0, timeout)

    def stop(self) -> None:
        """Flush for at most STOP_TIMEOUT, then stop the thread. Idempotent, and safe to call before ``start``."""
        self.flush(STOP_TIMEOUT)
        with self._changed:
            self._stopped = True
            self._changed.notify_all()
        self._thread.stop(JOIN_TIMEOUT)
        with self._changed:
            lost = self._unwritten
            self._thread.clear()
            self._spill.close()
            self._in_memory = self._in_memory_bytes = self._unwritten = 0
            self.full = False
        if lost:
            logger.error(
                "%d result(s) were not stored: could not write to %s. Tasks with late acks will run again.",
                lost,
                self._location,
            )

    def _wait_for_capacity(self) -> None:
        while self.full and not self._stopped:
            if not self._changed.wait(LOG_INTERVAL) and self._may_log():
                logger.warning(
                    "Tasks are blocked storing their state: %d result(s) are waiting for %s",
                    self._unwritten,
                    self._location,
                )

    # --- buffering; called with _changed held

    def _buffer(self, record: Record) -> None:
        fits = self._in_memory < self._buffer_limit and self._in_memory_bytes + record.size <= BUFFER_BYTES
        if not fits:
            offset = self._spill.put(record.body)
            if offset is not None:
                record.document, record.offset = None, offset
                return
        self._in_memory += 1
        self._in_memory_bytes += record.size
        if not fits:
            self._apply_backpressure()

    def _apply_backpressure(self) -> None:
        if not self.full:
            self.full = True
            logger.warning(
                "%d results are waiting for %s, which exceeds [results] buffer_limit and spill_bytes: "
                "taking no new tasks until they are stored",
                self._unwritten,
                self._location,
            )

    def _load_document(self, record: Record) -> None:
        """Load a spilled document back into memory. If this raises OSError, the document is left empty."""
        if record.document is not None:
            return
        record.document = b""
        self._in_memory += 1
        self._in_memory_bytes += record.size
        try:
            record.document = self._spill.read(record.offset, record.size)
        finally:
            self._spill.free()

    def _account(self, batch: Sequence[Record], remaining: Sequence[Record]) -> None:
        """Update the counters after an attempt to write ``batch``, of which ``remaining`` will be retried."""
        self._unwritten -= len(batch) - len(remaining)
        self._in_memory -= len(batch) - len(remaining)
        self._in_memory_bytes -= sum(record.size for record in batch) - sum(record.size for record in remaining)
        if self._unwritten == 0:
            self._changed.notify_all()
        if len(remaining) < len(batch):
            self._release_backpressure()

    def _release_backpressure(self) -> None:
        """Clear ``full`` once the memory buffer is half empty. Without this hysteresis, consuming would flap."""
        if self.full and self._spill.empty and self._in_memory <= self._buffer_limit // 2:
            self.full = False
            self._changed.notify_all()
            logger.warning("The backlog of results for %s has shrunk: taking new tasks again", self._location)

    # --- the writer's thread

    def _work(self, batch: Sequence[Record]) -> Sequence[Record]:
        with self._changed:
            for record in batch:
                try:
                    self._load_document(record)
                except OSError as exc:
                    record.unreadable = exc
        remaining = self._write(batch)
        with self._changed:
            self._account(batch, remaining)
        return remaining

    def _maintain(self) -> float:
        try:
            return min(self._sink.maintain(), IDLE_LIMIT)
        except Exception:  # the thread must survive, because all acks depend on it
            logger.exception("Maintenance of %s failed", self._location)
            return IDLE_LIMIT

    def _write(self, batch: Sequence[Record]) -> list[Record]:
        """Write a batch and call ``stored`` for the finished records. Return the records to retry."""
        readable = [record for record in batch if record.unreadable is None]
        try:
            failed = dict(self._sink.write(readable)) if readable else {}
        except Exception as exc:  # a driver may raise anything while the store is unavailable
            self._log_failure(batch, exc)
            return list(batch)
        for record in batch:
            if record.unreadable is not None:
                failed[record] = RefusedRecordError(f"it cannot be read back from the spill file: {record.unreadable}")
        finished, remaining = self._partition(batch, failed)
        for record in finished:
            self._notify_stored(record)
        return remaining

    def _partition(
        self, batch: Sequence[Record], failed: Mapping[Record, Exception]
    ) -> tuple[list[Record], list[Record]]:
        """Split the batch into finished records and records to retry, both in their original order."""
        finished: list[Record] = []
        remaining: list[Record] = []
        written: set[str] = set()
        for record in reversed(batch):
            error = failed.get(record)
            if error is None:
                written.add(record.task_id)
                finished.append(record)
            elif record.task_id in written:
                finished.append(record)  # a later state of this task was written, and must not be overwritten
            elif isinstance(error, RefusedRecordError):
                replacement = self._replace_rejected(record, error)
                if replacement is None:
                    finished.append(record)
                else:
                    remaining.append(replacement)
            else:
                remaining.append(record)
        finished.reverse()
        remaining.reverse()
        self._log_status([record for record in remaining if record in failed], failed)
        return finished, remaining

    def _log_status(self, temporary: Sequence[Record], failed: Mapping[Record, Exception]) -> None:
        if temporary:
            self._log_failure(temporary, failed[temporary[0]])
        elif self._failing_since is not None:
            logger.warning(
                "Storing results in %s works again after %.1f s", self._location, time.monotonic() - self._failing_since
            )
            self._failing_since, self.fault = None, ""

    def _replace_rejected(self, record: Record, reason: Exception) -> Record | None:
        replacement = replacement_for(record, reason, self._serializer)
        logger.error(
            "The result of task %s (%s, %d bytes) cannot be stored in %s: %s. %s",
            record.task_id,
            record.meta.status,
            record.size,
            self._location,
            reason,
            "Dropping it" if replacement is None else f"Storing {replacement.meta.status} instead",
        )
        return replacement

    def _log_failure(self, records: Sequence[Record], reason: Exception) -> None:
        first, self.fault = self._failing_since is None, str(reason) or type(reason).__name__
        self._failing_since = self._failing_since or time.monotonic()
        if self._may_log() or first:
            logger.error(
                "%d result(s) not stored yet, starting with task %s; retrying: %s",
                self._unwritten,
                records[0].task_id,
                reason,
            )

    def _may_log(self) -> bool:
        now = time.monotonic()
        if now - self._logged_at < LOG_INTERVAL:
            return False
        self._logged_at = now
        return True

    @staticmethod
    def _notify_stored(record: Record) -> None:
        if record.stored is None:
            return
        try:
            record.stored()
        except Exception:  # a failing callback must not stop the thread, which all other results depend on
            logger.exception("The callback for the stored result of task %s failed", record.task_id)


class Spill:
    """The spill file, of up to ``limit_bytes`` in ``folder``. Without a folder, nothing is spilled.

    It exists only to save memory, so it is anonymous and disappears with the process. It need not survive a crash:
    tasks with late acks run again and store new results, which a stale one could even overwrite. Results of tasks with
    early acks are lost with the process, but that is the risk of acking early.

    Documents are appended, and the file is discarded when the last one has been taken out. The writer's lock guards it.
    """

    def __init__(self, folder: Path | None, limit_bytes: int) -> None:
        self._folder = folder
        self._limit_bytes = limit_bytes if folder is not None else 0
        self._file: IO[bytes] | None = None
        self._counted = 0  # bytes counted against the limit since the file was last empty
        self._end = 0
        self._documents = 0
        self._usable_at = 0.0

    @property
    def empty(self) -> bool:
        """Whether the file holds no documents."""
        return self._documents == 0

    def put(self, document: bytes) -> int | None:
        """Append a document and return its offset, or None if the file is full or unavailable."""
        weight = max(len(document), MIN_SPILL_BYTES)
        if self._counted + weight > self._limit_bytes or time.monotonic() < self._usable_at:
            return None
        try:
            self._write(document)
        except OSError as exc:
            logger.error("Cannot spill pending results to a file in %s: %s", self._folder, exc)
            self._usable_at = time.monotonic() + SPILL_RETRY_INTERVAL
            return None
        offset = self._end
        self._end += len(document)
        self._counted += weight
        self._documents += 1
        return offset

    def read(self, offset: int, size: int) -> bytes:
        """Return the document of ``size`` bytes at ``offset``. Raises OSError."""
        if self._file is None:
            raise OSError("the file was closed")
        document = os.pread(self._file.fileno(), size, offset)
        if len(document) != size:
            raise OSError(f"read only {len(document)} of {size} bytes")
        return document

    def free(self) -> None:
        """Release one document, and close the file if it was the last."""
        self._documents -= 1
        if self._documents == 0:
            self.close()

    def close(self) -> None:
        """Close the file, which frees its disk space."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self._counted = self._end = self._documents = 0

    def _write(self, document: bytes) -> None:
        if self._file is None:
            assert self._folder is not None
            self._folder.mkdir(mode=SPILL_FOLDER_MODE, parents=True, exist_ok=True)
            self._file = tempfile.TemporaryFile(dir=self._folder, buffering=0)  # noqa: SIM115 - open until it is empty
        written = 0
        while written < len(document):
            written += os.pwrite(self._file.fileno(), document[written:], self._end + written)
