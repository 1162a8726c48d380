"""The private brokers of a run, each started when it is first asked for."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cached_property
from pathlib import Path

from benchmarks.processors import ALL
from tests.support.broker import queue_file
from tests.support.servers.postgres import USER, Postgres
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer
from tests.support.servers.redis_server import client as redis_client

QUEUE_DATABASE = "tasks"
SETTLE_TIMEOUT = 60.0  # seconds
# The processes of classic queues that do not hibernate. Quorum queues keep no such heap, and have no process id here.
BUSY_QUEUES = (
    "[P || Q <- rabbit_amqqueue:list(), P <- [amqqueue:get_pid(Q)], is_pid(P),"
    " process_info(P, current_function) =/= {current_function, {erlang, hibernate, 3}}]."
)


class Brokers:
    """``close`` ends them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running = ExitStack()

    def empty(self, kind: str) -> AbstractContextManager[str]:
        """The URL of an empty "rabbitmq", "redis", "postgresql" or "embedded" broker, for a ``with`` block."""
        kinds = {"rabbitmq": self._virtual_host, "redis": self._database, "embedded": self._file}
        return {**kinds, "postgresql": self._postgres_database}[kind]()

    def settle(self, kind: str) -> None:
        """Wait until a broker has nothing left to do for what it was sent. Raises RuntimeError after a minute.

        RabbitMQ tidies up the memory of a queue that has had nothing to do for a second. Before that, it takes up to
        twice as much processor time for each message, whoever consumes it.
        """
        if kind == "postgresql":
            self.postgres.execute("VACUUM ANALYZE", QUEUE_DATABASE)
            self.postgres.execute("CHECKPOINT")
        if kind != "rabbitmq":
            return
        deadline = time.monotonic() + SETTLE_TIMEOUT
        while self.rabbitmq.evaluate(BUSY_QUEUES) != "[]":
            if time.monotonic() > deadline:
                raise RuntimeError(f"RabbitMQ was not at rest within {SETTLE_TIMEOUT:g} s")
            time.sleep(0.1)

    def close(self) -> None:
        self._running.close()

    @cached_property
    def rabbitmq(self) -> RabbitMQ:
        server = RabbitMQ(self._folder / "rabbitmq")
        self._running.callback(server.stop)
        server.start()
        return server

    @cached_property
    def redis(self) -> RedisServer:
        return self._running.enter_context(RedisServer(self._folder / "redis"))

    @cached_property
    def postgres(self) -> Postgres:
        """A database with PostgreSQL's default connection limit. It shares all processors with the contender."""
        processors = os.sched_getaffinity(0)
        os.sched_setaffinity(0, ALL)
        try:
            return self._running.enter_context(Postgres(97))
        finally:
            os.sched_setaffinity(0, processors)

    @contextmanager
    def _virtual_host(self) -> Iterator[str]:
        url = self.rabbitmq.new_vhost()
        try:
            yield url
        finally:
            name = url.rpartition("/")[2]
            self.rabbitmq.evaluate(f'rabbit_vhost:delete(<<"{name}">>, <<"benchmarks">>).')

    @contextmanager
    def _database(self) -> Iterator[str]:
        url = self.redis.new_database()
        try:
            yield url
        finally:
            redis_client(url).flushdb()

    @contextmanager
    def _postgres_database(self) -> Iterator[str]:
        self.postgres.execute(f"CREATE DATABASE {QUEUE_DATABASE} OWNER {USER}")
        try:
            yield f"{self.postgres.url().rpartition('/')[0]}/{QUEUE_DATABASE}"
        finally:
            self.postgres.execute(f"DROP DATABASE {QUEUE_DATABASE} WITH (FORCE)")

    @contextmanager
    def _file(self) -> Iterator[str]:
        with tempfile.TemporaryDirectory(dir=self._folder) as folder:
            path = Path(folder) / "broker.db"
            queue_file.Consumer(path).close()  # a worker makes the file, a client does not
            yield f"sqlite:///{path}"
