"""The embedded broker's publisher, which keeps the queue file open, and notices when that is replaced."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from pathlib import Path

from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.sql.publisher import SqlPublisher
from greenworker.broker.sql.store import Publication
from greenworker.broker.sqlite.database import CHUNK, FILES_CLOSED
from greenworker.broker.sqlite.queues import SqliteQueues
from greenworker.errors import BrokerError, PublishError, StateFolderError

logger = logging.getLogger(__name__)


class SqlitePublisher(SqlPublisher):
    """Implements broker/publisher.Publisher. It opens the queue file on first use, and never creates it."""

    batch_size = CHUNK

    def __init__(self, path: Path, options: PublisherOptions | None = None) -> None:
        super().__init__(path)
        self._path = path
        self._options = options or PublisherOptions()
        self._opening = threading.Lock()
        self._opened: SqliteQueues | None = None

    def is_empty(self, queue: str) -> bool:
        return self._open().is_empty(queue)

    def close(self) -> None:
        """Close the file. Idempotent; a later ``publish`` reopens it."""
        with self._opening:
            self._close()

    def __del__(self) -> None:
        opened: SqliteQueues | None = getattr(self, "_opened", None)
        if opened is not None and opened.notifier.is_lost:
            _never_close(opened)

    def _close(self) -> None:
        opened, self._opened = self._opened, None
        if opened is not None and opened.notifier.is_lost:
            _never_close(opened)
        elif opened is not None:
            opened.close()

    def _open(self) -> SqliteQueues:
        with self._opening:
            if self._opened is not None and self._opened.notifier.is_lost:
                raise StateFolderError(f"embedded broker: {FILES_CLOSED.format(self._path)}")
            if self._opened is not None and self._opened.file.moved:
                logger.warning("%s was replaced by another file; reopening it", self._path)
                self._close()
            if self._opened is None:
                self._opened = SqliteQueues(self._path, synchronous=self._options.synchronous)
            return self._opened

    def _write(self, publications: Sequence[Publication], timeout: float | None) -> list[int | None]:
        queues = self._open()
        try:
            return queues.publish(publications, self._options.timeout if timeout is None else timeout)
        except PublishError:
            raise
        except (BrokerError, StateFolderError) as exc:
            raise PublishError(f"not published: {exc}") from exc


def _never_close(opened: SqliteQueues) -> None:
    """Leak the connection. Closing it would make SQLite write to whatever now has its file descriptors."""
    import ctypes  # only for this rare case

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(opened))
