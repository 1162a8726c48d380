"""The setup of a test: a broker, its workers, a client, and a journal of what the tasks did.

    scene = open_scene("redis", results=True, worker={"concurrency": 4}, broker={"lease_timeout": "2s"})
    with scene.worker() as worker:
        assert scene.run("add", 1, 2) == 3
        (task_id,) = scene.send("work", 0.5)
        wait_until(lambda: scene.ids("end") == [task_id])

``open_scene`` is a fixture. So is ``open_module_scene``, whose scenes and workers serve all tests of a file. The tasks
come from ``tests.support.tasks``, and are named without their ``tests.`` prefix.
"""

from __future__ import annotations

import json
import re
import socket
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Self, cast

import amqp
from celery import Celery

from greenworker.app.app import App
from greenworker.app.options import SendOptions
from greenworker.app.result import AsyncResult
from greenworker.broker.amqp.delays import MAX_LEVEL, level_name
from greenworker.settings import load_settings
from greenworker.settings.urls import broker_of, database_path, is_postgresql
from tests.support.broker import queue_file
from tests.support.broker.dead_letters import RawDeadLetter, dead_letters, wait_dead_letters
from tests.support.broker.redis_scenes import Keys
from tests.support.celery_compat import either_tasks
from tests.support.celery_compat.celery_client import celery_client
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.journal import Journal
from tests.support.polling import wait_until
from tests.support.repository.coverage_recorder import wait_until_saved
from tests.support.servers.proxy import Proxy
from tests.support.worker import READY, Worker, write_ini

TASKS = "tests.support.tasks:app"
LIGHT = "tests.support.task_modules.light_tasks:app"  # for tests that measure memory or run tens of thousands of tasks
PREFIX = "tests."
QUEUE = "celery"
CALL_QUEUE = "orders"  # a separate queue for calls into the worker, which get through while other queues are paused

# Settings for workers that should discover each other quickly. Their app prints nodes that join and leave.
NODES: Mapping[str, Mapping[str, object]] = {
    "worker": {"concurrency": 4, "queues": "celery, ours"},
    "cluster": {"heartbeat_interval": "1s"},
    "log": {"level": "DEBUG", "format": "text", "color": "no"},
}
BATCH = 1_000  # messages per publisher confirm
BROKERS = ("rabbitmq", "redis", "sqlite", "postgresql")
Sections = Mapping[str, Mapping[str, object]]
OpenScene = Callable[..., "Scene"]


class Scene:
    """A broker with workers and a client. ``sections`` go into the INI files of both, along with the URLs."""

    def __init__(
        self,
        folder: Path,
        url: str,
        *,
        app: str = TASKS,
        results: bool | str = False,
        **sections: Mapping[str, object],
    ) -> None:
        """``results`` is the URL of a result store, True for an SQLite file, or False for none."""
        self.folder = folder
        self.url = url
        self.journal = Journal(folder / "journal")
        self.results_url = results if isinstance(results, str) else sqlite_url(folder, "results") if results else "none"
        self._app = app
        self._ini = merged({"broker": {"url": url}, "results": {"url": self.results_url}}, sections)
        self.workers: list[Worker] = []  # those started by ``start``
        self._open = ExitStack()
        if url.startswith("sqlite"):  # create the file now, so that it can be filled before a worker starts
            database_path(url).parent.mkdir(parents=True, exist_ok=True)
            queue_file.Consumer(database_path(url)).close()
        config = write_ini(folder / "client.ini", merged(self._ini, {"broker": {"publish_timeout": "60s"}}))
        self.client = App("client", settings=load_settings(config_files=(config,), environ={}), set_as_current=False)
        self._open.enter_context(self.client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill the workers started by ``start``, and close the clients."""
        wait_until_saved()
        self._open.close()

    # --- workers

    def worker(
        self,
        name: str = "worker",
        *,
        app: str | None = None,
        arguments: Sequence[str] = (),
        environ: Mapping[str, str] | None = None,
        **sections: Mapping[str, object],
    ) -> Worker:
        """Return a worker that is not started yet. ``sections`` override the scene's settings."""
        return Worker(
            self.folder,
            app=app or self._app,
            ini=merged(self._ini, sections),
            arguments=arguments,
            environ={**self.journal.environ, **(environ or {})},
            name=name,
        )

    def start(self, *names: str, **sections: Any) -> list[Worker]:
        """Start workers concurrently. They are killed when the scene closes, at the latest."""
        workers = [self.worker(name, **sections) for name in names]
        for worker in workers:
            worker.launch()
            self._open.callback(worker.kill)
        for worker in workers:
            worker.wait_for_line(READY, 30.0)
        self.workers += workers
        return workers

    def proxy(self) -> Proxy:
        """Return a new proxy to the broker, which can be cut or frozen. See ``through``."""
        return self._open.enter_context(Proxy(port_of(self.url)))

    def through(self, *proxies: Proxy) -> str:
        """Return the broker's URL through each of these proxies, as a failover list."""
        return " ".join(self.url.replace(f":{port_of(self.url)}/", f":{proxy.port}/") for proxy in proxies)

    # --- Celery

    @cached_property
    def celery(self) -> Celery:
        """A Celery client for the same broker and result store."""
        return self.new_celery()

    def new_celery(self, **settings: object) -> Celery:
        """Return a new Celery client, which has not waited for any result yet."""
        settings = {"broker_pool_limit": 3, **either_tasks.celery_settings(), **settings}
        return self._open.enter_context(celery_client(self.url, self._celery_backend, **settings))

    def celery_worker(
        self,
        name: str = "celery",
        *arguments: str,
        pool: str = "threads",
        alone: bool = True,
        environ: Mapping[str, str] | None = None,
        **settings: object,
    ) -> CeleryWorker:
        """Return an unstarted Celery worker with the tasks of ``either_tasks``. ``settings`` configure its app."""
        shared = {
            "BROKER": self.url,
            "BACKEND": self._celery_backend or "disabled://",
            "SETTINGS": json.dumps(settings),
        }
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        app = "tests.support.celery_compat.celery_tasks"
        environ = {**self.journal.environ, **shared, **(environ or {})}
        return CeleryWorker(folder, app, environ, ["-n", f"{name}@lab", *arguments], pool=pool, alone=alone)

    @property
    def _celery_backend(self) -> str | None:
        """The result backend for Celery, which cannot read our SQL stores."""
        return None if self.results_url.startswith(("none", "sqlite", "postgresql")) else self.results_url

    # --- tasks

    def call(self, task: str, *args: Any, **options: Any) -> AsyncResult:
        """Send one task, passing ``options`` to ``send_task``."""
        return self.client.send_task(full_name(task), args, options.pop("kwargs", None), **options)

    def run(self, task: str, *args: Any, **options: Any) -> Any:
        """Send one task and return its result."""
        return self.call(task, *args, **options).get(timeout=20)

    def send(self, task: str, *args: Any, count: int = 1, **options: Any) -> list[str]:
        """Send a task ``count`` times, wait for the confirms, and return the ids."""
        kwargs = options.pop("kwargs", {})
        return [result.id for result in self.client.bulk([(full_name(task), args, kwargs, options)] * count)]

    def send_each(self, task: str, arguments: Iterable[Sequence[Any]], **options: Any) -> list[str]:
        """Send a task once for each of ``arguments``, in order."""
        return [result.id for result in self.client.bulk((full_name(task), args, {}, options) for args in arguments)]

    def fill(self, task: str, *args: Any, count: int = 1, queue: str = QUEUE, **options: Any) -> list[str]:
        """Like ``send``, but never park: messages with a distant ETA go to the worker, as from a Celery client."""
        messages = [self.client.message(full_name(task), args, {}, cast(SendOptions, options)) for _ in range(count)]
        outgoing = [replace(self.client.outgoing(message, queue=queue), delay=0.0) for message in messages]
        for start in range(0, count, BATCH):
            self.client.publisher.publish(outgoing[start : start + BATCH])
        return [message.id for message in messages]

    def outcome(self, task_id: str) -> Any:
        """Wait for the task and return its result or exception."""
        return self.client.AsyncResult(task_id).get(timeout=20, propagate=False)

    def call_in_worker(self, method: str, *args: Any) -> Any:
        """Call ``method`` inside the worker (see ``worker_parts``) and return its result."""
        return self.run("tell", method, *args, queue=CALL_QUEUE)

    def census(self, queue: str = QUEUE) -> tuple[int, int]:
        """Return the number of greenlets and of open files in the only worker."""
        (task_id,) = self.send("census", queue=queue)
        (line,) = self.wait_notes(1, task_id, timeout=60.0)
        return line["greenlets"], line["files"]

    # --- the journal

    def ids(self, event: str) -> list[str]:
        """Return the task id of each journal line for ``event``, in order."""
        return [line["id"] for line in self.journal.lines() if line.get("event") == event]

    def notes(self, *tasks: str | AsyncResult) -> list[dict[str, Any]]:
        """Return the journal lines of these tasks."""
        return self.journal.of(*(task if isinstance(task, str) else task.id for task in tasks))

    def wait_notes(self, count: int, *tasks: str | AsyncResult, timeout: float = 20.0) -> list[dict[str, Any]]:
        """Wait until these tasks have ``count`` journal lines, and return them."""
        wait_until(lambda: len(self.notes(*tasks)) >= count, timeout, f"{count} notes of {tasks}", self.journal.lines)
        return self.notes(*tasks)

    def events(self, *tasks: str | AsyncResult) -> list[str]:
        """Return the events in the journal lines of these tasks."""
        return [line["event"] for line in self.notes(*tasks)]

    # --- the broker

    def waiting(self, queue: str = QUEUE) -> int:
        """Return the number of ready messages, which excludes prefetched ones."""
        return waiting_on(self.url, queue)

    def held(self) -> int:
        """Return the number of messages that stopped workers still hold, until their leases expire."""
        if broker_of(self.url).driver == "amqp":
            return 0  # RabbitMQ requeues them when the connection closes
        if broker_of(self.url).driver == "redis":
            return Keys(self.url).unacked
        return _count_rows(self.url, "owner IS NOT NULL")

    def parked(self) -> int:
        """Return the number of messages that are delayed on the broker."""
        if broker_of(self.url).driver == "amqp":
            names = [level_name(level) for level in range(MAX_LEVEL + 1)]
            with amqp_channel(self.url) as channel:
                try:
                    return sum(channel.queue_declare(name, passive=True).message_count for name in names)
                except amqp.NotFound:
                    return 0  # the queues are only created when the first message is parked
        if broker_of(self.url).driver == "redis":
            return Keys(self.url).parked
        return _count_rows(self.url, "visible_at IS NOT NULL")

    def dead_letters(self) -> list[RawDeadLetter]:
        """Drain the dead-letter queue and return its messages."""
        return dead_letters(self.url)

    def wait_dead_letters(self, count: int) -> list[RawDeadLetter]:
        """Wait for the next ``count`` dead letters and return them."""
        return wait_dead_letters(self.url, count)


class Marks:
    """The plain-text lines that ``light_tasks`` write to a scene's journal."""

    def __init__(self, scene: Scene) -> None:
        self._journal = scene.journal.path

    def lines(self) -> list[str]:
        """Return all complete lines, in order."""
        text = self._journal.read_text() if self._journal.exists() else ""
        return text[: text.rfind("\n") + 1].splitlines()

    @property
    def count(self) -> int:
        """The number of lines, counted without building a list."""
        return self._journal.read_bytes().count(b"\n") if self._journal.exists() else 0

    @property
    def size(self) -> int:
        """The size in bytes, for when even counting is too slow."""
        return self._journal.stat().st_size if self._journal.exists() else 0


def node(worker: str) -> str:
    """Return a worker's node name."""
    return f"{worker}@{socket.gethostname()}"


def full_name(task: str) -> str:
    """Add the prefix of ``tests.support.tasks``, unless the name already contains a dot."""
    return task if "." in task else PREFIX + task


def merged(ini: Sections, more: Sections) -> dict[str, dict[str, object]]:
    """Merge two sets of INI sections. ``more`` overrides ``ini``."""
    return {name: {**ini.get(name, {}), **more.get(name, {})} for name in {**ini, **more}}


def sqlite_url(folder: Path, name: str = "broker") -> str:
    """Return the default SQLite URL of a worker in ``folder``. ``name`` is broker or results."""
    return f"sqlite:////{str(folder).lstrip('/')}/state/{name}.db"


def port_of(url: str) -> int:
    """Return the port in a broker URL."""
    found = re.search(r":(\d+)/", url)
    assert found is not None, url
    return int(found[1])


def waiting_on(url: str, queue: str = QUEUE) -> int:
    """Return the number of ready messages on the queue, which excludes prefetched ones."""
    if broker_of(url).driver == "amqp":
        with amqp_channel(url) as channel:
            return int(channel.queue_declare(queue, passive=True).message_count)
    if broker_of(url).driver == "redis":
        return Keys(url).waiting(queue)
    return _count_rows(url, f"queue = '{queue}' AND owner IS NULL AND visible_at IS NULL")


def _count_rows(url: str, condition: str) -> int:
    if is_postgresql(url):
        from tests.support.servers.postgres import query  # needs more than the group test-fast

        return len(query(url, f"SELECT 1 FROM messages WHERE {condition}"))
    with closing(sqlite3.connect(database_path(url), timeout=5.0)) as connection:
        return int(connection.execute(f"SELECT count(*) FROM messages WHERE {condition}").fetchone()[0])


@contextmanager
def amqp_channel(url: str) -> Iterator[Any]:
    """Yield a channel on a new, direct connection to the broker."""
    user_part, _, address = url.partition("://")[2].rpartition("@")
    user, _, password = user_part.partition(":")
    host, _, vhost = address.partition("/")
    with amqp.Connection(
        host, userid=user, password=password, virtual_host="/" if vhost == "%2F" else vhost, connect_timeout=5
    ) as connection:
        yield connection.channel()


def counted(ids: Sequence[str]) -> dict[str, int]:
    """Return the ids that occur more than once, with their counts."""
    return {each: number for each in set(ids) if (number := ids.count(each)) > 1}
