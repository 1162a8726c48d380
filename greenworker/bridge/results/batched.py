"""Results of plain tasks, which greenworker's writer stores many at a time, in Celery's documents.

Redis and rpc have a writer. For all other backends, and for results that only Celery's own code knows how to store,
``document_writer`` and ``DocumentWriter.record`` return None, and Celery's backend stores them one by one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cached_property
from typing import Any

from celery.states import SUCCESS

from greenworker.app.app import App
from greenworker.app.services import results_options, results_store
from greenworker.bridge.requests import CeleryRequest
from greenworker.bridge.results.async_backends import SharedRedis, SharedRpc
from greenworker.errors import EncodeError, ResultsError
from greenworker.protocol.results import ResultMeta, encode_meta
from greenworker.protocol.serialization import encode
from greenworker.results.record import Record
from greenworker.results.store import ResultsOptions, WrittenResults

LARGEST_BYTES = 1024 * 1024  # of a document that is written with others
OWN_BACKENDS = frozenset(
    {"celery.backends.redis.RedisBackend", "celery.backends.redis.SentinelBackend", "celery.backends.rpc.RPCBackend"}
)


class DocumentWriter:
    """Makes the records of results, and has ``store`` write them."""

    def __init__(self, celery: Any, store: WrittenResults) -> None:
        self.store = store
        self._celery = celery
        self._extended = bool(celery.conf.result_extended)

    def record(self, request: CeleryRequest, value: Any) -> Record | None:
        """The record of what a task has returned; None if Celery's backend has to store it."""
        message = request.message
        if message.stamps and self._extended:
            return None
        meta = ResultMeta.of(message, SUCCESS, None, date_done=datetime.now(self._celery.timezone))
        document = encode_meta(meta)
        document["result"] = value
        if request.has_children:
            document["children"] = self._celery.backend.current_task_children(request.seen)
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
        except EncodeError:  # Celery's backend says it in its own words
            return None
        if len(body) > LARGEST_BYTES:
            return None
        return Record(meta, body, len(body), content_type, content_encoding, None)


def document_writer(app: App, celery: Any) -> DocumentWriter | None:
    """The writer for the results of the project ``celery``; None if its backend has to store them one by one."""
    backend = celery.backend
    kind = getattr(backend, "kind", type(backend))
    if f"{kind.__module__}.{kind.__qualname__}" not in OWN_BACKENDS:
        return None
    if backend.serializer != "json" or getattr(backend, "compression", None):
        return None
    if isinstance(backend, SharedRedis):
        return DocumentWriter(celery, RedisDocuments(backend, results_options(app.settings, create=True)))
    if isinstance(backend, SharedRpc):
        store = results_store(app.settings, lambda: app.publisher, create=True)
        return DocumentWriter(celery, store) if isinstance(store, WrittenResults) else None
    return None


# Stores and publishes documents, and leaves earlier successes alone. KEYS: those of the tasks. ARGV: the seconds until
# they expire (0: never), then the documents. Returns for each 1, or the text of the error if it is not stored.
_STORE = """
local replies = {}
for number, key in ipairs(KEYS) do
  local document, reply = ARGV[number + 1], 1
  if redis.pcall('GETRANGE', key, 0, 19) ~= '{"status": "SUCCESS"' then
    if ARGV[1] == '0' then reply = redis.pcall('SET', key, document)
    else reply = redis.pcall('SETEX', key, ARGV[1], document) end
    if reply.err then reply = reply.err else
      redis.pcall('PUBLISH', key, document)
      reply = 1
    end
  end
  replies[number] = reply
end
return replies
"""


class RedisDocuments(WrittenResults):
    """Writes to Redis through the client of the project's backend, which knows where that is and how to log in."""

    def __init__(self, backend: SharedRedis, options: ResultsOptions) -> None:
        super().__init__(backend.as_uri(), options)
        self._backend = backend
        self._expires = int(backend.expires or 0)

    @cached_property
    def _script(self) -> Any:
        return self._backend.client.register_script(_STORE)

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        """See writer.Backend."""
        keys = [self._backend.get_key_for_task(record.task_id) for record in batch]
        replies = self._script(keys=keys, args=[self._expires, *(record.body for record in batch)])
        return {
            record: ResultsError(f"Redis refuses: {reply}")
            for record, reply in zip(batch, replies, strict=True)
            if reply != 1
        }
