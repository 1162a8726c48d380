"""The writer: a thread that writes all results of a process to their store, many at a time.

Rules this file keeps:

* An accepted record is never dropped. While the store is away, the writer tries again and again.
* ``put`` does not wait for the store, so that neither the loop nor a slot has to. Documents wait in memory, then in the
  spill file. When both are full, ``full`` is True, and the consumer takes no new tasks (consumer/queues.py). Tasks that
  it has already may still finish, and their results are kept beyond the limit; the prefetch limits their number. Only a
  task that stores many states of its own has to wait for room, because nothing else limits their number.
* ``stored`` is called only when the store has the record, so that a late ack never comes too early.
* A record that the store refuses does not stop the others. A failed batch goes back to the front, and the next batches
  are smaller, until the faulty record is alone. If the store will never accept it, a small FAILURE that says so is
  stored.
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
from greenworker.errors import ResultsError
from greenworker.results.record import Record, RefusedRecordError, stand_in

logger = logging.getLogger(__name__)

BATCH = 200  # records
BATCH_BYTES = 4 * 1024 * 1024  # a batch with so many bytes gets no more records
BUFFER_BYTES = 64 * 1024 * 1024  # limit of the documents in memory, in addition to their number
RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 5.0
COMPLAINT_INTERVAL = 60.0  # between two lines in the log that say the same
IDLE_LIMIT = 60.0
STOP_TIMEOUT = 3.0  # seconds for waiting records to be written at the end
JOIN_TIMEOUT = 1.0  # seconds for the thread to end, if the store does not answer

SPILL_FOLDER_MODE = 0o750
SPILL_RETRY_INTERVAL = 10.0  # seconds until a spill file that could not be written is tried again
SMALLEST_COUNT_BYTES = 4_096  # each document counts as at least so many there, since some KB of its task stay in memory


class Backend(Protocol):
    """What a store does for its writer. Only called in the writer's thread."""

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        """Write all records, in order; returns those that were not written, each with the reason.

        A record with a RefusedRecordError is given up, others are tried again. Raises any exception if none was
        written, because the store is away.
        """

    def upkeep(self) -> float:
        """Do what the store needs from time to time; returns in how many seconds to call it again."""


class ResultsWriter:
    """Takes records from any greenlet or thread. ``full`` is written here, and read by the consumer's loop."""

    def __init__(self, backend: Backend, place: str, serializer: str, buffer_limit: int, spill: Spill) -> None:
        """``place``: the store's name in logs, without secrets. ``buffer_limit``: number of records in memory."""
        self.full = False
        self._backend = backend
        self._place = place
        self._serializer = serializer
        self._buffer_limit = buffer_limit
        self._changed = threading.Condition(threading.Lock())  # guards everything down to _stopped
        self._spill = spill
        self._unwritten = 0  # records that wait or are being written
        self._in_memory = self._in_memory_bytes = 0  # those of them that are not in the spill file
        self._stopped = False
        self._thread = QueueThread(
            "results-writer",
            self._work,
            most=BATCH,
            weigh=attrgetter("size"),
            most_weight=BATCH_BYTES,
            retry_delays=(RETRY_DELAY, RETRY_DELAY_MAX),
            upkeep=self._upkeep,
        )
        self._failing_since: float | None = None  # belongs to the thread
        self._complained_at = 0.0  # monotonic: when the log was last told of waiting results, by whomever

    # --- for any greenlet or thread -----------------------------------------------------------------------------

    @property
    def waiting(self) -> int:
        """How many records are not written yet."""
        return self._unwritten

    def start(self) -> None:
        """Accept records (again). The thread starts with the first one, since those who only read need none."""
        with self._changed:
            self._stopped = False

    def put(self, record: Record) -> None:
        """Have ``record`` written. Raises ResultsError if the writer is stopped.

        If the record has no ``stored``, this waits until there is room: no message waits for it, so nothing else limits
        the number of such records.
        """
        with self._changed:
            if record.stored is None:
                self._wait_for_room()
            if self._stopped:
                raise ResultsError(f"results store: stopped, the result of task {record.task_id} is not stored")
            self._unwritten += 1
            self._keep(record)
            self._thread.put(record)
            if not self._thread.running:
                self._thread.start()

    def flush(self, timeout: float) -> bool:
        """Wait until everything is written; False if that takes more than ``timeout`` seconds."""
        with self._changed:
            return self._changed.wait_for(lambda: self._unwritten == 0, timeout)

    def stop(self) -> None:
        """Write what still waits, for STOP_TIMEOUT at most, and end. Harmless before ``start`` and twice."""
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
                "%d results are not stored: %s could not be written. Tasks that are acked late run again.",
                *(lost, self._place),
            )

    def _wait_for_room(self) -> None:
        while self.full and not self._stopped:
            if not self._changed.wait(COMPLAINT_INTERVAL) and self._may_complain():
                logger.warning("Tasks wait to store their state: %d results wait for %s", self._unwritten, self._place)

    # --- where documents wait; called under _changed ------------------------------------------------------------

    def _keep(self, record: Record) -> None:
        room = self._in_memory < self._buffer_limit and self._in_memory_bytes + record.size <= BUFFER_BYTES
        if not room:
            place = self._spill.put(record.body)
            if place is not None:
                record.document, record.place = None, place
                return
        self._in_memory += 1
        self._in_memory_bytes += record.size
        if not room:
            self._overflow()

    def _overflow(self) -> None:
        if not self.full:
            self.full = True
            logger.warning(
                "%d results wait for %s, more than [results] buffer_limit and spill_bytes have room for: "
                "no new tasks are taken until they are stored",
                *(self._unwritten, self._place),
            )

    def _fetch(self, record: Record) -> None:
        """Bring the record's document back into memory. If that raises OSError, the document is empty."""
        if record.document is not None:
            return
        record.document = b""
        self._in_memory += 1
        self._in_memory_bytes += record.size
        try:
            record.document = self._spill.read(record.place, record.size)
        finally:
            self._spill.free()

    def _account(self, batch: Sequence[Record], left: Sequence[Record]) -> None:
        """``batch`` was tried: ``left`` waits again, the other records are done."""
        self._unwritten -= len(batch) - len(left)
        self._in_memory -= len(batch) - len(left)
        self._in_memory_bytes -= sum(record.size for record in batch) - sum(record.size for record in left)
        if self._unwritten == 0:
            self._changed.notify_all()
        if len(left) < len(batch):
            self._relax()

    def _relax(self) -> None:
        """Clear ``full`` once half of the memory is free. Done earlier, consuming would stop and go all the time."""
        if self.full and self._spill.empty and self._in_memory <= self._buffer_limit // 2:
            self.full = False
            self._changed.notify_all()
            logger.warning("Results are stored in %s again: new tasks are taken", self._place)

    # --- the thread ---------------------------------------------------------------------------------------------

    def _work(self, batch: Sequence[Record]) -> Sequence[Record]:
        with self._changed:
            for record in batch:
                try:
                    self._fetch(record)
                except OSError as exc:
                    record.unreadable = exc
        left = self._write(batch)
        with self._changed:
            self._account(batch, left)
        return left

    def _upkeep(self) -> float:
        try:
            return min(self._backend.upkeep(), IDLE_LIMIT)
        except Exception:  # the thread must go on, since all acks wait for it
            logger.exception("The upkeep of %s failed", self._place)
            return IDLE_LIMIT

    def _write(self, batch: Sequence[Record]) -> list[Record]:
        """Write a batch, and call ``stored`` for the written records; returns those to be tried again."""
        readable = [record for record in batch if record.unreadable is None]
        try:
            failed = dict(self._backend.write(readable)) if readable else {}
        except Exception as exc:  # a driver may raise anything while the store is away
            self._complain(batch, exc)
            return list(batch)
        for record in batch:
            if record.unreadable is not None:
                failed[record] = RefusedRecordError(
                    f"its document cannot be read back from a file: {record.unreadable}"
                )
        finished, left = self._sort_out(batch, failed)
        for record in finished:
            self._tell(record)
        return left

    def _sort_out(
        self, batch: Sequence[Record], failed: Mapping[Record, Exception]
    ) -> tuple[list[Record], list[Record]]:
        """The records that are done, and those to be written again, both in order."""
        finished: list[Record] = []
        left: list[Record] = []
        written: set[str] = set()
        for record in reversed(batch):
            error = failed.get(record)
            if error is None:
                written.add(record.task_id)
                finished.append(record)
            elif record.task_id in written:
                finished.append(record)  # a later state of the same task was written, which this one must not overwrite
            elif isinstance(error, RefusedRecordError):
                replacement = self._refused(record, error)
                if replacement is None:
                    finished.append(record)
                else:
                    left.append(replacement)
            else:
                left.append(record)
        finished.reverse()
        left.reverse()
        self._say_how_it_goes([record for record in left if record in failed], failed)
        return finished, left

    def _say_how_it_goes(self, temporary: Sequence[Record], failed: Mapping[Record, Exception]) -> None:
        if temporary:
            self._complain(temporary, failed[temporary[0]])
        elif self._failing_since is not None:
            logger.warning(
                "Results are stored in %s again, after %.1f s", self._place, time.monotonic() - self._failing_since
            )
            self._failing_since = None

    def _refused(self, record: Record, reason: Exception) -> Record | None:
        replacement = stand_in(record, reason, self._serializer)
        logger.error(
            "The result of task %s (%s, %d bytes) cannot be stored in %s: %s. %s",
            *(record.task_id, record.meta.status, record.size, self._place, reason),
            "It is dropped" if replacement is None else f"Stored in its place: {replacement.meta.status}",
        )
        return replacement

    def _complain(self, records: Sequence[Record], reason: Exception) -> None:
        first = self._failing_since is None
        self._failing_since = self._failing_since or time.monotonic()
        if self._may_complain() or first:
            logger.error(
                "%d results are not stored yet (the first: of task %s), trying again: %s",
                *(self._unwritten, records[0].task_id, reason),
            )

    def _may_complain(self) -> bool:
        now = time.monotonic()
        if now - self._complained_at < COMPLAINT_INTERVAL:
            return False
        self._complained_at = now
        return True

    @staticmethod
    def _tell(record: Record) -> None:
        if record.stored is None:
            return
        try:
            record.stored()
        except Exception:  # a fault in the callback must not end the thread, since all others wait for it
            logger.exception("The callback of the stored result of task %s failed", record.task_id)


class Spill:
    """The spill file, of up to ``limit_bytes`` in ``folder``; without a folder nothing is ever spilled.

    It only saves memory. It has no name, so it disappears with the process, and it need not survive: tasks that are
    acked late run again and store their results again. An old result could even overwrite a newer one then. Results of
    tasks that are acked early are lost with the process, but that is the risk of acking early.

    Documents are written one after the other. When the last one is taken out, the file is emptied. The owner's lock
    guards it.
    """

    def __init__(self, folder: Path | None, limit_bytes: int) -> None:
        self._folder = folder
        self._limit_bytes = limit_bytes if folder is not None else 0
        self._file: IO[bytes] | None = None
        self._counted = 0  # bytes that were counted since it was last empty
        self._end = 0
        self._documents = 0
        self._usable_at = 0.0

    @property
    def empty(self) -> bool:
        """Whether nothing is in it."""
        return self._documents == 0

    def put(self, document: bytes) -> int | None:
        """Write a document; returns its position in the file, or None if there is no room or no file."""
        counts = max(len(document), SMALLEST_COUNT_BYTES)
        if self._counted + counts > self._limit_bytes or time.monotonic() < self._usable_at:
            return None
        try:
            self._write(document)
        except OSError as exc:
            logger.error("Results that wait for their store cannot be kept in a file in %s: %s", self._folder, exc)
            self._usable_at = time.monotonic() + SPILL_RETRY_INTERVAL
            return None
        place = self._end
        self._end += len(document)
        self._counted += counts
        self._documents += 1
        return place

    def read(self, place: int, size: int) -> bytes:
        """The document of ``size`` bytes at this position. Raises OSError."""
        if self._file is None:
            raise OSError("the file was closed")
        document = os.pread(self._file.fileno(), size, place)
        if len(document) != size:
            raise OSError(f"{len(document)} of {size} bytes are left of it")
        return document

    def free(self) -> None:
        """One document is not needed any more."""
        self._documents -= 1
        if self._documents == 0:
            self.close()

    def close(self) -> None:
        """Close the file, which frees its room on the disk."""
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
