"""Mixins for Celery result backends that push notifications (Redis and rpc), so that waiters need not poll."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any

from celery.app.defaults import DEFAULTS
from celery.backends.base import SyncBackendMixin
from celery.utils.functional import LRUCache
from kombu.serialization import loads

from greenworker.celery_compat.requests import own_request
from greenworker.celery_compat.results.backends import (
    IS_ONLY_ATTEMPT,
    IS_REPEATABLE,
    OUTAGE_TIMEOUT,
    Pause,
    SharedBackend,
)
from greenworker.errors import BrokerError, ResultsError
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import PENDING, SUCCESS

FALLBACK_POLL_INTERVAL = 2.0  # seconds until the first poll, in case a notification is lost
# Seconds, unless the project sets its own. With Celery's 120, a frozen master would stop all work for that long.
REDIS_TIMEOUT, REDIS_CONNECT_TIMEOUT = 10.0, 5.0
MAX_BUFFERED_REPLIES = 8_192  # rpc results buffered until they are read; the same limit as Celery's

_USES_SCRIPT: ContextVar[bool] = ContextVar("uses_script", default=False)  # True if STORE checks for an earlier result


class ListeningBackend(SyncBackendMixin, SharedBackend):  # type: ignore[misc]
    """Base mixin for backends that push notifications.

    It avoids Celery's ResultConsumer, which up to Celery 5.6 breaks when several green threads wait, and which
    subscribes to the result of every task that a task sends, even if nothing waits for it.
    """

    first_poll_interval = FALLBACK_POLL_INTERVAL
    wait_for = SharedBackend.wait_for  # not SyncBackendMixin's

    def get_many(
        self,
        task_ids: Any,
        timeout: float | None = None,
        on_message: Callable[[Any], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **kwargs: Any,
    ) -> Iterator[tuple[str, Any]]:
        """Yield (task id, result) for each task. Raise Celery's TimeoutError on timeout."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        for task_id in task_ids:
            remaining = None if timeout is None else deadline - time.monotonic()
            meta = self.wait_for(task_id, remaining, on_interval=on_interval)
            if on_message is not None:
                on_message(meta)
            yield task_id, meta


class SharedRedis(ListeningBackend):
    """The mixin for Redis, including TLS, Sentinel and Cluster. All waiters share one extra connection.

    Celery reads the existing result before it stores a new one. Here a script does both in one round trip, which saves
    a third of a task's CPU time.
    """

    def __init__(self, *, connections: int, **kwargs: Any) -> None:
        from redis import BlockingConnectionPool

        from greenworker.broker.redis.pubsub import RedisChannels

        self.max_connections = connections  # applies unless the project sets redis_max_connections
        super().__init__(connections=connections, connection_pool=BlockingConnectionPool, **kwargs)
        self._channels = RedisChannels(self.open_connection)
        self._has_scripts = True
        params = self.connparams
        self._has_default_timeout = params.get("socket_timeout") == DEFAULTS["redis_socket_timeout"]
        if "path" not in params:
            params["socket_connect_timeout"] = params.get("socket_connect_timeout") or REDIS_CONNECT_TIMEOUT

    def _run_store(self, key: bytes, value: Any, seconds: int) -> Any:
        """Run the STORE script. Return its reply, or the error if scripts seem to be refused.

        Like Celery's own writes, it goes in a pipeline: Sentry records the arguments of single commands, which here
        are the tasks' return values.
        """
        from redis.exceptions import NoScriptError

        from greenworker.broker.redis.groups import may_refuse_scripts
        from greenworker.broker.redis.results import STORE

        arguments = (1, key, value, seconds, "known only")  # the project's encoder may write the status elsewhere
        with self.client.pipeline(transaction=False) as pipeline:
            (reply,) = pipeline.evalsha(STORE.sha, *arguments).execute(raise_on_error=False)
            if isinstance(reply, NoScriptError):
                (reply,) = pipeline.eval(STORE.text, *arguments).execute(raise_on_error=False)
        if isinstance(reply, Exception) and not may_refuse_scripts(reply):
            raise reply
        return reply

    def _store_result(self, *args: Any, **kwargs: Any) -> Any:
        token = _USES_SCRIPT.set(
            self._has_scripts and self.serializer == "json" and not getattr(self, "compression", None)
        )
        try:
            return super()._store_result(*args, **kwargs)
        finally:
            _USES_SCRIPT.reset(token)

    def _get_task_meta_for(self, task_id: str) -> Any:
        return {"status": PENDING, "result": None} if _USES_SCRIPT.get() else super()._get_task_meta_for(task_id)

    def _set(self, key: bytes, value: Any, *expires: float | None) -> None:
        """``expires`` is passed by Celery 5.7, which can use a different expiry for failures."""
        seconds = next((each for each in expires if each is not None), self.expires)
        refused = False
        if _USES_SCRIPT.get():
            reply = self._run_store(key, value, int(seconds or 0))
            refused = isinstance(reply, Exception)
            if not refused and reply != -1:
                return
            found = self.client.get(key)
            if found and self.decode_result(found)["status"] == SUCCESS:
                return
        super()._set(key, value, *expires)
        if refused:  # only now is it clear that the script was the problem
            self._has_scripts = False

    def on_connection_error(self, max_retries: Any, exc: Exception, *args: Any) -> Any:
        """Begin the outage at once, not after Celery's 20 retries, so that other tasks wait instead of retrying too."""
        self.outage.begin(exc)
        if IS_ONLY_ATTEMPT.get():
            raise exc
        return super().on_connection_error(max_retries, exc, *args)

    def open_connection(self) -> Any:
        """Return a new RedisConnection. Raises redis-py's errors."""
        from greenworker.broker.redis.connection import RedisConnection
        from greenworker.broker.redis.master import RESP2

        # Use a separate RESP2 pool, because RESP3 distinguishes pub/sub messages from replies differently.
        params = {**self.connparams, **RESP2, "decode_responses": False}
        if self._has_default_timeout:
            params["socket_timeout"] = REDIS_TIMEOUT
        pool = self._create_client(**params).connection_pool
        connection = pool.make_connection()
        connection.connect()
        return RedisConnection(connection)

    def _get_pool(self, **params: Any) -> Any:
        """Return a pool whose connections follow the master, also in place of redis-py's pool for sentinels."""
        from redis.backoff import NoBackoff
        from redis.exceptions import ConnectionError, TimeoutError
        from redis.retry import Retry

        from greenworker.broker.redis.connection import following

        kind, arguments = _connection_class(params)
        # Reads and chords must survive a connection to the former master. redis-py 5 needs both arguments for that.
        arguments = {"retry": Retry(NoBackoff(), 1), "retry_on_error": [ConnectionError, TimeoutError], **arguments}
        kind = following(kind, self._master)
        if params.get("socket_timeout") == DEFAULTS["redis_socket_timeout"]:
            kind = _with_short_writes(kind)
        return self.ConnectionPool(connection_class=kind, **arguments)

    @cached_property
    def _master(self) -> Any:
        from greenworker.broker.redis.master import SentinelMaster, SlotOwner, has_hash_tag

        params, options = self.connparams, self.app.conf.result_backend_transport_options or {}
        if "hosts" in params:
            sentinels = [(each["host"], each["port"]) for each in params["hosts"]]
            arguments, others = options.get("sentinel_kwargs") or {}, options.get("min_other_sentinels", 0)
            return SentinelMaster(sentinels, options.get("master_name", ""), arguments, others)
        if "host" in params and has_hash_tag(prefix := self.task_keyprefix.decode()):
            kind, arguments = _connection_class(params)
            del arguments["max_connections"]
            return SlotOwner((params["host"], int(params["port"])), prefix, partial(kind, **arguments))
        return None

    @contextmanager
    def listening(self, task_id: str) -> Iterator[Pause]:
        with self._channels.listening(self.get_key_for_task(task_id).decode()) as listener:
            yield listener.next

    def close(self) -> None:
        self._channels.close()

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """Do nothing: a waiter checks for the result and subscribes by itself."""

    def set_chord_size(self, *args: Any, **kwargs: Any) -> Any:
        """Retry during an outage, as publishing does, because this is part of sending a chord."""
        return self.outage.retry(partial(super().set_chord_size, *args, **kwargs))

    def save_group(self, *args: Any, **kwargs: Any) -> Any:
        """Like ``set_chord_size``, for a chord of nested groups."""
        return self.outage.retry(partial(super().save_group, *args, **kwargs))

    @cached_property
    def chords(self) -> Any:
        """The CeleryChords, or None if the project counts parts in its own way or keeps them in a list."""
        from celery.backends.redis import RedisBackend

        from greenworker.celery_compat.results.redis_chords import CeleryChords

        ordered = (self.app.conf.result_backend_transport_options or {}).get("result_chord_ordered", True)
        is_stock = self.kind.on_chord_part_return is RedisBackend.on_chord_part_return
        return CeleryChords(self) if ordered and is_stock else None

    def on_chord_part_return(self, request: Any, state: str, result: Any, *args: Any, **kwargs: Any) -> Any:
        """Retry during an outage. Counting a part is idempotent, and the chord would never finish without it."""
        if self.chords is None or not (request.id and request.group):
            return self.outage.retry(partial(super().on_chord_part_return, request, state, result, *args, **kwargs))
        if state == SUCCESS:
            self.encode(result)  # as in Celery, its EncodeError fails the task
        part = TaskMessage(
            request.id,
            "",
            root_id=request.root_id,
            group=request.group,
            group_index=request.group_index,
            chord=request.chord,
        )
        return self.chords.count_now(part, state, result)


def _with_short_writes(kind: type[Any]) -> type[Any]:
    """Return a subclass of a connection class that waits only REDIS_TIMEOUT while it stores a result.

    Tasks use the backend's client for commands of their own too, which may block for long, or be unsafe to repeat.
    """

    class BackendConnection(kind):  # type: ignore[misc]
        def read_response(self, *args: Any, **options: Any) -> Any:
            if self._sock is not None:
                self._sock.settimeout(REDIS_TIMEOUT if IS_REPEATABLE.get() else self.socket_timeout)
            return super().read_response(*args, **options)

    return BackendConnection


def _connection_class(params: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Split a Redis backend's parameters into a connection class and the rest, without what concerns sentinels."""
    import redis

    arguments = dict(params)
    kind = arguments.pop("connection_class", redis.Connection)
    if arguments.pop("hosts", None):
        kind = redis.SSLConnection if issubclass(kind, redis.SSLConnection) else redis.Connection
    return kind, arguments


class SharedRpc(ListeningBackend):
    """The mixin for rpc://, where the broker delivers each result to the process that sent the task."""

    def __init__(self, **kwargs: Any) -> None:
        from greenworker.broker.rpc import ReplyQueue

        super().__init__(**kwargs)
        self._latest: Any = LRUCache(limit=MAX_BUFFERED_REPLIES)  # by task id
        self._replies = ReplyQueue(lambda: self.binding, self._connect, self._on_reply)
        self._is_consuming = False

    def store_result(self, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        return self.outage.store(state, partial(super().store_result, task_id, result, state, *args, **kwargs))

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """Ensure that the reply queue exists before the result arrives. A retry replies to the original caller."""
        if own_request(task_id) is None:
            self._start_consuming()

    def get_task_meta(self, task_id: str, cache: bool = True) -> Any:
        return self._latest.get(task_id) or {"status": PENDING, "result": None}

    def close(self) -> None:
        self._replies.stop(0.0)

    def forget(self, task_id: str) -> None:
        self._latest.pop(task_id, None)

    def listening(self, task_id: str) -> AbstractContextManager[Pause]:
        self._start_consuming()
        return self._replies.listening(task_id)

    def _start_consuming(self) -> None:
        """Wait for the queue only the first time, so that a later outage does not override the caller's timeout."""
        if not self._is_consuming:
            try:
                self._replies.ensure(OUTAGE_TIMEOUT.get())
            except BrokerError as exc:
                raise ResultsError(f"rpc://: {exc}") from exc
            self._is_consuming = True

    def _connect(self) -> Any:
        connection = self.app.connection_for_read()
        return connection.ensure_connection(max_retries=len(connection.alt))  # which tries each broker of a list

    def _on_reply(self, task_id: str, document: bytes | str, content_type: str, content_encoding: str) -> None:
        body = loads(document, content_type, content_encoding, accept=self.accept)  # type: ignore[no-untyped-call]
        meta = self.meta_from_decoded(body)
        self._latest[meta["task_id"]] = meta
        self._replies.notify(meta["task_id"], meta)
