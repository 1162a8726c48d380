"""The interfaces for reading and storing results, the base class of the real stores, and the null store.

All stores guarantee:

* ``store`` encodes the result immediately, so it raises if the value cannot be encoded. The writer writes it later,
  in a batch (see writer.py).
* An accepted result is never dropped while the process lives. ``stored`` is called only once it is in the store.
* SUCCESS is final: no later state overwrites it, and only ``forget`` removes it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import NamedTuple, Protocol

from greenworker.base.records import record
from greenworker.broker.results.groups import GroupStore
from greenworker.broker.results.record import Record, make_record
from greenworker.broker.results.writer import IDLE_LIMIT, ResultsWriter, Spill
from greenworker.errors import MalformedMessage, ResultsError, ResultTimeoutError
from greenworker.protocol.results import READY_STATES, ResultMeta, decode_meta
from greenworker.protocol.serialization import decode, encode

MAX_RESULT_DEPTH = 900  # generous, because any return value that could be encoded must be readable again
POLL_INTERVAL = 5.0  # seconds between polls for a result, in case its announcement was lost


class Document(NamedTuple):
    """A task's state as it is stored."""

    body: bytes | str
    content_type: str
    content_encoding: str


type OnAnnouncement = Callable[[Document | None], None]  # None: the state may have changed, so read it


@record
class ResultsOptions:
    """Options of a result store. Most are documented under ``[results]`` in the settings."""

    expires: float | None = 86_400.0  # seconds; None: never
    serializer: str = "json"
    persistent: bool = False  # rpc: results survive a restart of the broker

    # File-based stores
    create: bool = False  # create a missing file; only workers do, since a client would wait in vain on an empty one
    synchronous: str = "normal"
    file_group: str | None = None

    connections: int = 10  # maximum number of connections to a server

    # Buffering while the store is unavailable
    buffer_limit: int = 1_000  # results buffered in memory
    spill_bytes: int = 64 * 1024 * 1024  # size of the spill file for the rest
    spill_folder: Path | None = None


class ResultReader(Protocol):
    """What a client needs of the results, whoever stores them. Safe to use from any greenlet or thread."""

    @property
    def groups(self) -> GroupStore | None:
        """Where groups are saved and chords are counted, or None if this store can do neither."""

    def reply_to(self) -> str | None:
        """Return this process's rpc reply queue, after making sure that it is being consumed.

        Return None for all other stores. Raises BrokerError.
        """

    def get(self, task_id: str) -> ResultMeta | None:
        """Return the latest state of a task, or None if there is none. Raises ResultsError."""

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        """Wait for a task to finish and return its result. Raises ResultTimeoutError or ResultsError."""

    def forget(self, task_id: str) -> None:
        """Delete everything stored for a task. Raises ResultsError."""


class PendingResults(Protocol):
    """The results that a worker has yet to write, whether its own code or Celery's has made them."""

    @property
    def full(self) -> bool:
        """Backpressure: whether so many results are unwritten that the worker should stop taking new tasks."""

    @property
    def waiting(self) -> int:
        """The number of results that are not written yet."""

    @property
    def fault(self) -> str:
        """Why results cannot be stored at the moment, or an empty string."""

    @property
    def failing_for(self) -> float:
        """Seconds for which results have been waiting for the store to recover, or 0."""

    def start(self) -> None:
        """Open the store and start its writer. Raise StateFolderError or ResultsError if it is unusable."""

    def stop(self) -> None:
        """Flush for a few seconds at most, then close. Idempotent, and safe to call before ``start``."""


class ResultStore(ResultReader, PendingResults, Protocol):
    """Stores and reads results, between ``start`` and ``stop``."""

    poll_interval: float  # seconds between reads of the states that callers wait for

    @property
    def enabled(self) -> bool:
        """Whether ``store`` saves anything. If not, callers can skip it."""

    def store(self, meta: ResultMeta, stored: Callable[[], None] | None = None) -> None:
        """Queue a result for writing. Raise EncodeError if it cannot be encoded.

        ``stored`` is called in the writer's thread once the result is in the store, and must not block. With
        ``stored``, this method never blocks: such a result belongs to a message, so the prefetch limits their number.
        Without it, the method blocks while the store is ``full``.
        """

    def flush(self, timeout: float) -> bool:
        """Wait until all results are written. Return False if that takes more than ``timeout`` seconds."""

    def read_documents(self, task_ids: Sequence[str]) -> Mapping[str, Document | ResultsError]:
        """Return the state of each task that has one, or why it is unreadable. Raise ResultsError if all are."""

    def decode(self, task_id: str, document: Document) -> ResultMeta:
        """Decode one of this store's documents. Raise ResultsError if it is invalid."""

    def subscribed(self, task_id: str, on_announcement: OnAnnouncement) -> AbstractContextManager[object]:
        """Report a task's new states within the block, if this store announces them. The callback must not block."""


class BufferedResults:
    """Base class of stores that write through a ResultsWriter.

    Subclasses open and read the store, and implement ``BatchSink`` for the writer.
    """

    enabled = True
    groups: GroupStore | None = None
    poll_interval = POLL_INTERVAL

    def __init__(self, location: str, options: ResultsOptions) -> None:
        """``location`` names the store in logs and errors, and must not contain secrets."""
        self.options = options
        self.location = location
        _, self.content_type, self.content_encoding = encode(None, options.serializer)
        spill = Spill(options.spill_folder, options.spill_bytes)
        self.writer = ResultsWriter(self, location, options.serializer, options.buffer_limit, spill)

    @property
    def full(self) -> bool:
        return self.writer.full

    @property
    def waiting(self) -> int:
        return self.writer.waiting

    @property
    def fault(self) -> str:
        return self.writer.fault

    @property
    def failing_for(self) -> float:
        return self.writer.failing_for

    def store(self, meta: ResultMeta, stored: Callable[[], None] | None = None) -> None:
        self.writer.put(make_record(meta, self.options.serializer, stored))

    def flush(self, timeout: float) -> bool:
        return self.writer.flush(timeout)

    def reply_to(self) -> str | None:
        return None

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        """See ``BatchSink.write``."""
        raise NotImplementedError

    def maintain(self) -> float:
        """See ``BatchSink.maintain``."""
        return IDLE_LIMIT

    def decode(self, task_id: str, document: Document) -> ResultMeta:
        return self.decode_document(task_id, *document)

    def decode_document(
        self,
        task_id: str,
        document: bytes | str,
        content_type: str,
        content_encoding: str,
        accept: Sequence[str] | None = None,
    ) -> ResultMeta:
        """Decode a stored document. Raise ResultsError if it is invalid.

        ``accept`` lists the allowed content types, by default only that of ``[results] serializer``.
        """
        try:
            accepted = accept or (self.content_type,)
            return decode_meta(decode(document, content_type, content_encoding, accepted, MAX_RESULT_DEPTH))
        except MalformedMessage as exc:
            raise ResultsError(
                f"results store {self.location}: the result of task {task_id} cannot be read: {exc.reason} "
                f"([results] serializer is {self.options.serializer})"
            ) from exc


class NullResults:
    """The store for ``[results] url = none``. It calls ``stored`` immediately, so that acks are not delayed."""

    enabled = full = False
    waiting = 0
    fault = ""
    groups = None
    failing_for = 0.0
    poll_interval = POLL_INTERVAL

    def start(self) -> None:
        """Nothing to open."""

    def reply_to(self) -> str | None:
        return None

    def store(self, meta: ResultMeta, stored: Callable[[], None] | None = None) -> None:
        if stored is not None:
            stored()

    def get(self, task_id: str) -> ResultMeta | None:
        raise _switched_off(task_id)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        raise _switched_off(task_id)

    def read_documents(self, task_ids: Sequence[str]) -> Mapping[str, Document | ResultsError]:
        return {task_id: _switched_off(task_id) for task_id in task_ids}

    def decode(self, task_id: str, document: Document) -> ResultMeta:
        raise _switched_off(task_id)

    def subscribed(self, task_id: str, on_announcement: OnAnnouncement) -> AbstractContextManager[object]:
        return nullcontext()

    def forget(self, task_id: str) -> None:
        """Nothing to delete."""

    def flush(self, timeout: float) -> bool:
        return True

    def stop(self) -> None:
        """Nothing to close."""


def _switched_off(task_id: str) -> ResultsError:
    return ResultsError(f"no result of task {task_id}: results are switched off ([results] url = none)")


def is_final(meta: ResultMeta | None) -> bool:
    """Return whether the task has finished. False for None, and for states such as STARTED."""
    return meta is not None and meta.status in READY_STATES


def require_final(meta: ResultMeta | None, task_id: str, timeout: float) -> ResultMeta:
    """Return ``meta``, the state found after waiting, if it is final. Otherwise raise ResultTimeoutError."""
    if meta is not None and is_final(meta):
        return meta
    found = ": no record of it" if meta is None else f": its state is {meta.status}"
    error = ResultTimeoutError(f"no result of task {task_id} within {timeout:g} s{found}")
    error.found = found
    raise error
