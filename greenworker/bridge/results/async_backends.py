"""Result backends of a Celery project that tell of news, as Redis and the broker do: nobody has to ask again."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any

from celery.backends.base import SyncBackendMixin
from celery.utils.functional import LRUCache
from kombu.mixins import ConsumerMixin

from greenworker.base.threads import LoopThread
from greenworker.bridge.requests import own_request
from greenworker.bridge.results.backends import PATIENCE, Pause, SharedBackend
from greenworker.errors import ResultsError
from greenworker.protocol.results import PENDING, SUCCESS

LISTENING_PAUSE = 2.0  # seconds until the first look for a result, in case news are lost
KEPT_REPLIES = 8_192  # results over rpc that nobody has asked for yet; Celery keeps as many


class ListeningBackend(SyncBackendMixin, SharedBackend):  # type: ignore[misc]
    """A backend that tells of news, and so has no need to be asked again and again.

    It does without Celery's ResultConsumer, which breaks when several green threads wait, up to Celery 5.6, and which
    subscribes to the result of every task that a task sends, whether anybody waits for it or not.
    """

    first_pause = LISTENING_PAUSE
    wait_for = SharedBackend.wait_for  # not SyncBackendMixin's

    def get_many(
        self,
        task_ids: Any,
        timeout: float | None = None,
        on_message: Callable[[Any], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **kwargs: Any,
    ) -> Iterator[tuple[str, Any]]:
        """The results of several tasks, with their ids. Raises Celery's TimeoutError."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        for task_id in task_ids:
            left = None if timeout is None else deadline - time.monotonic()
            meta = self.wait_for(task_id, left, on_interval=on_interval)
            if on_message is not None:
                on_message(meta)
            yield task_id, meta


# Stores and publishes a result, unless the task has succeeded before: then it returns 0. Returns -1, having done
# nothing, if what is there is none of Celery's JSON documents, which begin with the state. A result that the user's
# rights do not let us publish is stored all the same, for those who look for it.
_STORE = """
local found = redis.call('GET', KEYS[1])
if found then
    local state = string.match(found, '^{"status": "(%u+)"')
    if not state then return -1 end
    if state == 'SUCCESS' then return 0 end
end
redis.call('SET', KEYS[1], ARGV[1])
if tonumber(ARGV[2]) > 0 then redis.call('EXPIRE', KEYS[1], ARGV[2]) end
redis.pcall('PUBLISH', KEYS[1], ARGV[1])
return 1
"""
_IN_ONE_STEP: ContextVar[bool] = ContextVar("in_one_step", default=False)  # whether _STORE looks for an earlier result


class SharedRedis(ListeningBackend):
    """Redis, also with TLS or sentinels. One connection more than the pool has is for all who wait.

    Celery reads what is there before it stores a result. Here Redis does both in one step, which takes a third less of
    the CPU time of a task.
    """

    def __init__(self, *, connections: int, **kwargs: Any) -> None:
        from redis import BlockingConnectionPool

        from greenworker.broker.redis.pubsub import RedisChannels

        self.max_connections = connections  # counts where the project has no redis_max_connections
        super().__init__(connections=connections, connection_pool=BlockingConnectionPool, **kwargs)
        self._channels = RedisChannels(self._open_link)

    @cached_property
    def _store(self) -> Any:
        return self.client.register_script(_STORE)

    def _store_result(self, *args: Any, **kwargs: Any) -> Any:
        token = _IN_ONE_STEP.set(self.serializer == "json" and not getattr(self, "compression", None))
        try:
            return super()._store_result(*args, **kwargs)
        finally:
            _IN_ONE_STEP.reset(token)

    def _get_task_meta_for(self, task_id: str) -> Any:
        return {"status": PENDING, "result": None} if _IN_ONE_STEP.get() else super()._get_task_meta_for(task_id)

    def _set(self, key: bytes, value: Any, *expires: float | None) -> None:
        """``expires``: of Celery 5.7, which may have another time for failures."""
        seconds = next((each for each in expires if each is not None), self.expires)
        if _IN_ONE_STEP.get():
            if self._store(keys=[key], args=[value, int(seconds or 0)]) >= 0:
                return
            found = self.client.get(key)
            if found and self.decode_result(found)["status"] == SUCCESS:
                return
        super()._set(key, value, *expires)

    def _open_link(self) -> Any:
        from greenworker.broker.redis.connection import Link

        # Not from the pool of the others: with Redis' newer protocol, messages and replies are told apart another way.
        pool = self._create_client(**{**self.connparams, "protocol": 2, "decode_responses": False}).connection_pool
        connection = pool.make_connection()
        connection.connect()
        return Link(connection)

    def _get_sentinel_instance(self, **params: Any) -> Any:
        """Called where the URL names sentinels, whose pools do not wait for a connection either."""
        from redis import BlockingConnectionPool
        from redis.sentinel import SentinelConnectionPool

        waiting = type("SentinelConnectionPool", (SentinelConnectionPool, BlockingConnectionPool), {})
        sentinel = super()._get_sentinel_instance(**params)
        sentinel.master_for = partial(sentinel.master_for, connection_pool_class=waiting)
        return sentinel

    @contextmanager
    def listening(self, task_id: str) -> Iterator[Pause]:
        with self._channels.listening(self.get_key_for_task(task_id).decode()) as listener:
            yield listener.next

    def close(self) -> None:
        self._channels.close()

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """Nothing to do: whoever waits looks for the result first, and then listens."""

    def set_chord_size(self, *args: Any, **kwargs: Any) -> Any:
        """Part of sending a chord, so it waits out an outage as publishing does."""
        return self.outage.sit_out(partial(super().set_chord_size, *args, **kwargs))

    def save_group(self, *args: Any, **kwargs: Any) -> Any:
        """The same, for a chord of nested groups."""
        return self.outage.sit_out(partial(super().save_group, *args, **kwargs))

    def on_chord_part_return(self, *args: Any, **kwargs: Any) -> Any:
        """Counting the part is safe to do again, and if it were not counted, the chord would never end."""
        return self.outage.sit_out(partial(super().on_chord_part_return, *args, **kwargs))


class SharedRpc(ListeningBackend):
    """Results that the broker carries to the process that has sent the task."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._replies = Replies(self)

    def store_result(self, *args: Any, **kwargs: Any) -> Any:
        return self.outage.sit_out(partial(super().store_result, *args, **kwargs))

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """The queue has to be there before the result comes. A retry reports to the original caller."""
        if own_request(task_id) is None:
            self._replies.start()

    def get_task_meta(self, task_id: str, cache: bool = True) -> Any:
        return self._replies.latest.get(task_id) or {"status": PENDING, "result": None}

    def close(self) -> None:
        self._replies.should_stop = True

    def forget(self, task_id: str) -> None:
        self._replies.latest.pop(task_id, None)

    def listening(self, task_id: str) -> AbstractContextManager[Pause]:
        self._replies.start()
        return self._replies.listening(task_id)


class Replies(ConsumerMixin):
    """Reads the queue of replies, in a thread of its own, from the first task on that this process sends."""

    def __init__(self, backend: SharedRpc) -> None:
        self.latest: Any = LRUCache(limit=KEPT_REPLIES)  # by task id
        self._backend = backend
        self._ready = threading.Event()
        self._lock = threading.Lock()  # guards ``_waiting``
        self._thread = LoopThread("replies", self.run)
        self._waiting: dict[str, list[threading.Event]] = {}

    @cached_property
    def connection(self) -> Any:
        return self._backend.app.connection_for_read()

    def start(self) -> None:
        """Returns when the queue is there. Raises ResultsError if that takes too long."""
        if self._ready.is_set():
            return
        self._thread.start()
        if not self._ready.wait(timeout := PATIENCE.get()):
            raise ResultsError(f"rpc://: the broker has not made the queue for replies within {timeout:g} s")

    def get_consumers(self, Consumer: Any, channel: Any) -> list[Any]:  # noqa: N803 - kombu's name
        backend = self._backend
        return [Consumer([backend.binding], callbacks=[self._on_reply], no_ack=True, accept=backend.accept)]

    def on_consume_ready(self, *args: Any, **kwargs: Any) -> None:
        self._ready.set()

    def _on_reply(self, body: Any, message: Any) -> None:
        meta = self._backend.meta_from_decoded(body)
        self.latest[meta["task_id"]] = meta
        with self._lock:
            for news in self._waiting.get(meta["task_id"], ()):
                news.set()

    @contextmanager
    def listening(self, task_id: str) -> Iterator[Pause]:
        """See ListeningBackend.listening."""
        news = threading.Event()
        news.set()  # the reply may have come just now
        with self._lock:
            self._waiting.setdefault(task_id, []).append(news)

        def pause(seconds: float) -> None:
            news.wait(seconds)
            news.clear()

        try:
            yield pause
        finally:
            with self._lock:
                self._waiting[task_id].remove(news)
                if not self._waiting[task_id]:
                    del self._waiting[task_id]
