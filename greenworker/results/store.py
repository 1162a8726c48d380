"""The interface of results stores, the base of all that keep something, and the one that keeps nothing.

What all stores have in common:

* ``store`` encodes the result at once, so that it raises for a value that cannot be encoded. The writer writes it
  later, together with others (writer.py).
* A result that was accepted is never dropped while the process lives. ``stored`` is called only when the store has it.
* SUCCESS is final: no later state overwrites it. Only ``forget`` removes it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from greenworker.base.records import record
from greenworker.errors import MalformedMessage, ResultsError, ResultTimeoutError
from greenworker.protocol.results import READY_STATES, ResultMeta, decode_meta
from greenworker.protocol.serialization import decode, encode
from greenworker.results.record import Record, make_record
from greenworker.results.writer import IDLE_LIMIT, ResultsWriter, Spill

DEEPEST_RESULT = 900  # levels of nesting: what a task returned could be encoded, and must be read again


@record
class ResultsOptions:
    """How results are kept. ``[results]`` in the settings describes most of these."""

    expires: float | None = 86_400.0  # seconds; None: never
    serializer: str = "json"
    persistent: bool = False  # rpc: results survive a restart of the broker

    # Stores in a file
    create: bool = False  # create a missing file; only workers do, for a reader would wait for results in an empty one
    synchronous: str = "normal"
    file_group: str | None = None

    connections: int = 10  # to a server, at most

    # While the store is away
    buffer_limit: int = 1_000  # results that wait in memory
    spill_bytes: int = 64 * 1024 * 1024  # size of the file for the others
    spill_folder: Path | None = None


class ResultStore(Protocol):
    """Stores and reads results. Any greenlet or thread may use it between ``start`` and ``stop``."""

    @property
    def keeps(self) -> bool:
        """Whether ``store`` keeps anything. If not, it need not be called."""

    @property
    def full(self) -> bool:
        """Whether so many results wait to be written that no new tasks should be taken for now."""

    @property
    def waiting(self) -> int:
        """How many results are not written yet."""

    def start(self) -> None:
        """Open the store and start its writer. Raises StateFolderError or ResultsError if it cannot be used."""

    def store(self, meta: ResultMeta, stored: Callable[[], None] | None = None) -> None:
        """Have a result written. ``stored`` is called in the writer's thread when the store has it, and must not block.

        With ``stored`` this never waits: such results belong to a message, and the prefetch limits how many of these
        there are. Without ``stored`` it waits while the store is ``full``. Raises EncodeError if the result cannot be
        encoded.
        """

    def reply_to(self) -> str | None:
        """The queue for results that are sent to this process over rpc, after making sure that it is read.

        None if results are stored. Raises BrokerError.
        """

    def get(self, task_id: str) -> ResultMeta | None:
        """The last state of a task; None if the store has none. Raises ResultsError."""

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        """Wait until the task has ended; returns its result. Raises ResultTimeoutError, ResultsError."""

    def forget(self, task_id: str) -> None:
        """Remove everything about a task. Raises ResultsError."""

    def flush(self, timeout: float) -> bool:
        """Wait until everything is written; False if that takes more than ``timeout`` seconds."""

    def stop(self) -> None:
        """Write what still waits, for a few seconds at most, and close. Harmless before ``start`` and twice."""


class WrittenResults:
    """A store that writes through a ResultsWriter. Subclasses open it, read from it, and write batches, as the writer's
    Backend.
    """

    def __init__(self, place: str, options: ResultsOptions) -> None:
        """``place``: the store's name in logs and errors, without secrets."""
        self.options = options
        self.place = place
        _, self.content_type, self.content_encoding = encode(None, options.serializer)
        spill = Spill(options.spill_folder, options.spill_bytes)
        self.writer = ResultsWriter(self, place, options.serializer, options.buffer_limit, spill)

    keeps = True

    @property
    def full(self) -> bool:
        return self.writer.full

    @property
    def waiting(self) -> int:
        return self.writer.waiting

    def store(self, meta: ResultMeta, stored: Callable[[], None] | None = None) -> None:
        self.writer.put(make_record(meta, self.options.serializer, stored))

    def flush(self, timeout: float) -> bool:
        return self.writer.flush(timeout)

    def reply_to(self) -> str | None:
        return None

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        """See writer.Backend."""
        raise NotImplementedError

    def upkeep(self) -> float:
        """See writer.Backend."""
        return IDLE_LIMIT

    def decoded(
        self,
        task_id: str,
        document: bytes | str,
        content_type: str,
        content_encoding: str,
        accept: Sequence[str] | None = None,
    ) -> ResultMeta:
        """The result in a stored document. Raises ResultsError if the document cannot be read.

        ``accept``: the content types that are allowed; by default only that of ``[results] serializer``.
        """
        try:
            accepted = accept or (self.content_type,)
            return decode_meta(decode(document, content_type, content_encoding, accepted, DEEPEST_RESULT))
        except MalformedMessage as exc:
            raise ResultsError(
                f"results store {self.place}: the result of task {task_id} cannot be read: {exc.reason} "
                f"([results] serializer is {self.options.serializer})"
            ) from exc


class NullResults:
    """For ``[results] url = none``. ``stored`` is called at once, so that acks do not wait."""

    keeps = full = False
    waiting = 0

    def start(self) -> None:
        """Nothing to open."""

    def reply_to(self) -> str | None:
        return None

    def store(self, meta: ResultMeta, stored: Callable[[], None] | None = None) -> None:
        if stored is not None:
            stored()

    def get(self, task_id: str) -> ResultMeta | None:
        raise ResultsError(f"no result of task {task_id}: results are switched off ([results] url = none)")

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        raise ResultsError(f"no result of task {task_id}: results are switched off ([results] url = none)")

    def forget(self, task_id: str) -> None:
        """Nothing is kept, so nothing is left to forget."""

    def flush(self, timeout: float) -> bool:
        return True

    def stop(self) -> None:
        """Nothing to close."""


def is_final(meta: ResultMeta | None) -> bool:
    """Whether the task has ended; False for a state such as STARTED, and for None."""
    return meta is not None and meta.status in READY_STATES


def final(meta: ResultMeta | None, task_id: str, timeout: float) -> ResultMeta:
    """Returns ``meta``, which was found after waiting, if it is final; otherwise raises ResultTimeoutError."""
    if meta is not None and is_final(meta):
        return meta
    found = ": no record of it" if meta is None else f": its state is {meta.status}"
    error = ResultTimeoutError(f"no result of task {task_id} within {timeout:g} s{found}")
    error.found = found
    raise error
