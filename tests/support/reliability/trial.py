"""One cell of the table of guarantees under test: a broker to be harmed, workers on it, and a count of all tasks."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self, TypeVar

from greenworker.errors import EXIT_OK
from tests.support.polling import wait_until
from tests.support.proxy import Proxy
from tests.support.rabbitmq import RabbitMQ
from tests.support.redis_scenes import Keys
from tests.support.redis_server import RedisServer
from tests.support.scene import QUEUE, TASKS, Scene, sqlite_url
from tests.support.worker import Worker

Server = RabbitMQ | RedisServer
Figures = Mapping[str, float]  # what a trial has measured: its name, with the unit, and the number
Size = TypeVar("Size")
UNPROVEN = 0.1  # seconds before a fault in which a task may have ended whose ack was not written yet
LOST = "Connection to the broker lost|Lost the connection to redis"
AGAIN = "Reconnected; consuming again|Reconnected to redis"


class Tally:
    """What the tasks wrote, read on from where the last look ended: how often each began and ended."""

    def __init__(self, journal: Path) -> None:
        self._journal = journal
        self._read_bytes = 0
        self.lines: list[dict[str, Any]] = []
        self.begun: Counter[str] = Counter()
        self.ended: Counter[str] = Counter()

    def look(self) -> Self:
        """Take in what was written since."""
        if not self._journal.exists():
            return self
        with self._journal.open("rb") as journal:
            journal.seek(self._read_bytes)
            text = journal.read()
        whole = text[: text.rfind(b"\n") + 1]
        self._read_bytes += len(whole)
        for line in map(json.loads, whole.splitlines()):
            self.lines.append(line)
            if line["event"] in {"begin", "end"}:
                (self.begun if line["event"] == "begin" else self.ended)[line["id"]] += 1
        return self

    def begins_after(self, at: float) -> list[float]:
        """When tasks began after ``at``, on the wall clock, in order."""
        return sorted(line["at"] for line in self.lines if line["event"] == "begin" and line["at"] > at)

    def in_flight(self, at: float, pid: int, noticed_at: float | None = None) -> set[str]:
        """The tasks that ran in the process ``pid`` then, or had ended so shortly before that no ack may be out.

        ``noticed_at``: when the process knew of the fault; what it had in hand and began until then is among them.
        """
        lines = [line for line in self.lines if line.get("pid") == pid and line["at"] <= (noticed_at or at)]
        over = {line["id"] for line in lines if line["event"] == "end" and line["at"] < at - UNPROVEN}
        return {line["id"] for line in lines} - over


class Trial:
    """``broker``: classic, quorum, redis or sqlite. ``long``: with as many tasks and faults as the promise names.

    Written by ``begin``: scene, tally and ``server``, which is None for SQLite.
    """

    def __init__(
        self, folder: Path, broker: str, pool: str, *, long: bool, shared_server: Callable[[], Server | None]
    ) -> None:
        """``shared_server`` gives one that other tests use, too: see ``use_own_server``."""
        self.broker = broker
        self.pool = pool
        self.long = long
        self.server: Server | None = None
        self._shared_server = shared_server
        self.folder = folder
        self._ending = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._ending.close()

    def pick(self, short: Size, long: Size) -> Size:
        """The size of this trial."""
        return long if self.long else short

    def promised(self, seconds: float) -> float:
        """What a promise allows. A short trial allows more: it runs beside others, on a machine that stands still."""
        return self.pick(seconds + 20.0, seconds)

    @property
    def amqp(self) -> bool:
        return self.broker in {"classic", "quorum"}

    @property
    def queue(self) -> Mapping[str, object]:
        """What an INI file says of one more queue of the trial's kind."""
        return {"type": self.broker} if self.amqp else {}

    def use_own_server(self) -> Server:
        """Start one that may be killed, and that keeps over it what it has confirmed. Before ``begin``."""
        if self.amqp:
            own: Server = RabbitMQ(self.folder / "rabbitmq")
        else:
            own = RedisServer(self.folder / "redis", append_only=True)
        self._ending.callback(own.stop)
        own.start()
        self.server = own
        return own

    def new_url(self) -> str:
        """An empty broker's."""
        self.server = self.server or self._shared_server()
        if isinstance(self.server, RabbitMQ):
            return self.server.new_vhost()
        return sqlite_url(self.folder) if self.server is None else self.server.new_database()

    def begin(self, *, app: str = TASKS, results: bool = False, **sections: Mapping[str, object]) -> Scene:
        """The scene, with a queue of the trial's kind; ``sections`` are its workers'. ``results``: they are stored."""
        worker = {"pool": self.pool, **sections.pop("worker", {})}
        if self.amqp:
            sections = {**sections, "queue celery": self.queue}
        self.scene = Scene(self.folder, self.new_url(), app=app, results=results, worker=worker, **sections)
        self.tally = Tally(self.scene.journal.path)
        self._ending.callback(self.scene.close)
        return self.scene

    def proxy(self) -> Proxy:
        """One more way to the broker, to be cut or frozen."""
        return self.scene.proxy()

    def worker(self, name: str = "worker", proxy: Proxy | None = None, **sections: Mapping[str, object]) -> Worker:
        """A worker that is not started yet, behind ``proxy`` if there is one."""
        if proxy is not None:
            sections = {**sections, "broker": {"url": self.scene.through(proxy), **sections.get("broker", {})}}
        return self.scene.worker(name, **sections)

    def send(self, seconds: float, count: int, queue: str = QUEUE) -> list[str]:
        """Send ``count`` tasks that each take ``seconds``, confirmed; returns their ids."""
        return self.scene.send("work", seconds, count=count, queue=queue)

    # --- what came of it

    def wait_for_ends(self, ids: Collection[str], timeout: float = 60.0) -> None:
        """Wait until all of ``ids`` have ended."""
        wanted = set(ids)
        wait_until(
            lambda: len(self.tally.look().ended) >= len(wanted) and wanted <= self.tally.ended.keys(),
            timeout,
            f"all of {len(wanted)} tasks ended",
            lambda: f"{len(wanted - self.tally.ended.keys())} did not, {self.scene.waiting()} wait on the broker",
        )

    def wait_for_count(self, event: str, count: int, timeout: float = 60.0) -> None:
        """Wait until ``count`` tasks have begun, or ended."""
        wait_until(lambda: len(getattr(self.tally.look(), event)) >= count, timeout, f"{count} tasks {event}")

    def nothing_left(self) -> None:
        """Every message was acked. To be called when the workers have ended."""
        wait_until(lambda: self.scene.waiting() == 0, what="no message waits on the broker")
        if self.broker == "redis":
            wait_until(lambda: Keys(self.scene.url).unacked == 0, what="no message is in anybody's hand")

    @property
    def extra_runs(self) -> dict[str, int]:
        """The tasks that began more than once, and how often."""
        return {each: count for each, count in self.tally.look().begun.items() if count > 1}


def resumed_after(tally: Tally, fault_at: float, again_at: float) -> float:
    """Seconds from a fault to the first task that began when the connection stood again."""
    begins = tally.look().begins_after(again_at)
    assert begins, "no task began after the fault: the load was over"
    return begins[0] - fault_at


def now() -> float:
    """The wall clock, as the journal has it."""
    return time.time()


def block_all(scene: Scene, worker: Worker, task: str, seconds: float) -> None:
    """One task keeps 20 others from running: it is named meanwhile, then all end, once each, and so does the worker."""
    scene.send("work", 1.0, count=20)
    wait_until(lambda: len(scene.ids("begin")) == 20, what="the neighbours run")
    (id,) = scene.send(task, seconds)
    named = json.loads(worker.wait_for_line(rf"Event loop blocked for .*{id}\] is at .*hard_tasks.py:\d+ ", 20.0))
    assert scene.ids("end") == [], "it was named when all was over"
    assert (named["task_name"], named["task_id"]) == (f"tests.{task}", id)
    wait_until(lambda: len(scene.ids("end")) == 21, seconds + 30.0, "all have ended")
    scene.send("work", 0.0)
    wait_until(lambda: len(scene.ids("end")) == 22, what="it goes on")
    assert worker.stop() == EXIT_OK
    assert len(scene.ids("begin")) == 22, "something ran twice"
