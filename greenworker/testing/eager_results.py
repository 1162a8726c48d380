"""Stores the states of eager runs under ``eager_app``, so that ``app.AsyncResult(id)`` finds them."""

from __future__ import annotations

from typing import Any

from greenworker.broker.results.record import unstorable
from greenworker.broker.results.store import ResultStore
from greenworker.errors import EncodeError, ResultsError
from greenworker.protocol.results import SUCCESS, ResultMeta
from greenworker.protocol.serialization import encode
from greenworker.settings import Settings
from greenworker.settings.urls import NO_RESULTS

FLUSH_TIMEOUT = 30.0  # seconds


class StoredEagerResults:
    """Implements EagerResults (app/services.py). ``project`` has the settings that real workers would use."""

    def __init__(self, store: ResultStore, project: Settings) -> None:
        self._store = store
        self._project = project.results

    def error_for(self, value: Any) -> Exception | None:
        if self._project.url in {None, NO_RESULTS}:
            return None
        try:
            encode({"result": value}, self._project.serializer)
        except EncodeError as exc:
            error: Exception = unstorable(ResultMeta("", SUCCESS, value), exc).result
            return error
        return None

    def store(self, meta: ResultMeta) -> None:
        self._store.store(meta)
        if not self._store.flush(FLUSH_TIMEOUT):
            raise ResultsError(f"the state of task {meta.task_id} was not stored in time: {self._store.fault}")
