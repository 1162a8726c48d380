"""Stores the fast path's results in batches through greenworker's writer, in Celery's document format.

Only Redis and rpc have a writer. For other backends, and for results that only Celery's code can store,
``document_writer`` and ``DocumentWriter.record`` return None, and Celery's backend stores each result individually.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import Any

from celery.states import SUCCESS

from greenworker.app.app import App
from greenworker.app.services import results_options, results_store
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.results.record import Record
from greenworker.broker.results.store import BufferedResults, ResultsOptions
from greenworker.celery_compat.requests import CeleryRequest
from greenworker.celery_compat.results.async_backends import SharedRedis, SharedRpc
from greenworker.errors import EncodeError, ResultsAwayError, ResultsError
from greenworker.protocol.results import ResultMeta, encode_meta
from greenworker.protocol.serialization import encode, has_stock_json_encoder

MAX_DOCUMENT_BYTES = 1024 * 1024  # larger documents are not batched
BATCHED_BACKENDS = frozenset(
    {"celery.backends.redis.RedisBackend", "celery.backends.redis.SentinelBackend", "celery.backends.rpc.RPCBackend"}
)


class DocumentWriter:
    """Builds result records for ``store`` to write."""

    def __init__(self, celery: Any, store: BufferedResults) -> None:
        self.store = store
        self.chords = celery.backend.chords if isinstance(celery.backend, SharedRedis) else None
        self._celery = celery
        self._extended = bool(celery.conf.result_extended)

    def record(self, request: CeleryRequest, value: Any) -> Record | None:
        """Return the record for a task's return value, or None if Celery's backend must store it."""
        message = request.message
        if (message.stamps and self._extended) or not has_stock_json_encoder():
            return None
        meta = ResultMeta.of(message, SUCCESS, None, date_done=datetime.now(self._celery.timezone))
        document = encode_meta(meta)
        document["result"] = value
        if request.has_children:
            document["children"] = self._celery.backend.current_task_children(request.celery_context)
        if self._extended:
            document.update(
                name=message.task,
                args=message.args,
                kwargs=message.kwargs,
                worker=request.hostname,
                retries=message.retries,
                queue=request.delivery.routing_key,
            )
        try:
            body, content_type, content_encoding = encode(document, "json")
        except EncodeError:  # let Celery's backend raise its own error
            return None
        if len(body) > MAX_DOCUMENT_BYTES:
            return None
        return Record(meta, body, len(body), content_type, content_encoding, None)


def document_writer(app: App, celery: Any) -> DocumentWriter | None:
    """Return a batch writer for the project's results, or None if its backend must store them individually."""
    backend = celery.backend
    kind = getattr(backend, "kind", type(backend))
    if f"{kind.__module__}.{kind.__qualname__}" not in BATCHED_BACKENDS:
        return None
    if backend.serializer != "json" or getattr(backend, "compression", None):
        return None
    if isinstance(backend, SharedRedis):
        return DocumentWriter(celery, _redis_writer(backend, results_options(app.settings, create=True)))
    if isinstance(backend, SharedRpc):
        store = results_store(app.settings, lambda: app.publisher, create=True)
        return DocumentWriter(celery, store) if isinstance(store, BufferedResults) else None
    return None


def _redis_writer(backend: SharedRedis, options: ResultsOptions) -> BufferedResults:
    """Return a writer with one connection from the project's backend, which has the address and credentials."""
    from greenworker.broker.redis.connection_pool import RedisConnectionPool
    from greenworker.broker.redis.results import RedisWriter

    pool = RedisConnectionPool(
        [backend.as_uri()],
        ConnectionOptions(),
        1,
        name="result backend",
        unavailable=ResultsAwayError,
        refused=ResultsError,
        opener=lambda url, connecting: backend.open_connection(),
    )
    options = replace(options, expires=int(backend.expires or 0), serializer="json")
    return RedisWriter(backend.as_uri(), pool, options, backend.task_keyprefix.decode())
