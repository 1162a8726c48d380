"""A test of one cell of the reliability table: a broker to disrupt, its workers, and a tally of all tasks."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from greenworker.errors import EXIT_OK
from greenworker.settings.worker import WorkerSettings
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import QUEUE, TASKS, Scene, sqlite_url
from tests.support.servers.postgres import Postgres
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer
from tests.support.worker import Worker

type Server = RabbitMQ | RedisServer | Postgres
type Figures = Mapping[str, float]  # a trial's measurements, keyed by a label that includes the unit
UNPROVEN = 0.1  # a task that finished this many seconds before a fault may not have been acked yet
STALL = 1.5  # seconds that a busy machine may add to that
LOST = "Connection to the broker lost|Lost the connection to (?:redis|broker postgresql)"
AGAIN = "Reconnected; consuming again|Reconnected to (?:redis|broker postgresql)"


class Tally:
    """Counts how often each task started and finished, reading the journal incrementally."""

    def __init__(self, journal: Path) -> None:
        self._journal = journal
        self._read_bytes = 0
        self._faults: list[tuple[int, float, float]] = []
        self.lines: list[dict[str, Any]] = []
        self.begun: Counter[str] = Counter()
        self.ended: Counter[str] = Counter()

    def refresh(self) -> Self:
        """Read the lines written since the last call."""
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
        """Return the sorted wall-clock times at which tasks started after ``at``."""
        return sorted(line["at"] for line in self.lines if line["event"] == "begin" and line["at"] > at)

    def note_fault(self, pid: int, at: float, noticed_at: float) -> None:
        """Note a fault of process ``pid``, which may have started prefetched tasks until ``noticed_at``."""
        self._faults.append((pid, at, noticed_at))

    def kill(self, worker: Worker) -> None:
        """Kill the only worker, and note that as a fault at the time of its last line."""
        pid = worker.pid
        worker.kill()
        at = max(line["at"] for line in self.refresh().lines)
        self.note_fault(pid, at, at)

    def in_flight(self, slack: float = 0.0) -> set[str]:
        """Return the tasks that were running at a fault, or had finished too recently to be acked."""
        found: set[str] = set()
        for pid, at, noticed_at in self._faults:
            lines = [line for line in self.lines if line.get("pid") == pid and line["at"] <= noticed_at + slack]
            over = {line["id"] for line in lines if line["event"] == "end" and line["at"] < at - UNPROVEN - slack}
            found |= {line["id"] for line in lines} - over
        return found

    def _in_flight_by_order(self, prefetch: int) -> set[str]:
        """Like ``in_flight``, but judged by the order of a worker's lines, which a stall of the machine leaves alone.

        However late the acks are, no more than ``prefetch`` tasks can lack theirs. And a task that starts before any
        other has ended already had its slot when the worker noticed the fault.
        """
        found: set[str] = set()
        for pid, at, noticed_at in self._faults:
            started = set()
            ended = []
            for line in self.lines:
                if line.get("pid") != pid:
                    continue
                if line["event"] != "end":
                    started.add(line["id"])
                elif line["at"] <= at:
                    ended.append(line["id"])
                elif line["at"] > noticed_at:
                    break
            found |= started - set(ended[:-prefetch])
        return found

    def check_repeats(self, slots: int) -> None:
        """Check that only the tasks that were in flight at a fault ran twice. ``slots`` is a worker's concurrency."""
        twice = {each for each, count in self.refresh().begun.items() if count > 1}
        prefetch = round(slots * WorkerSettings().prefetch_multiplier)
        delayed = self.in_flight(STALL) & self._in_flight_by_order(prefetch)
        unexplained = twice - self.in_flight() - delayed
        assert not unexplained, f"{len(unexplained)} ran twice that were not in flight at a fault"


class Trial:
    """A trial on ``broker``: classic, quorum, redis, postgresql or sqlite.

    ``long`` uses the documented numbers of tasks and faults.
    ``begin`` sets ``scene``, ``tally`` and ``server``, which is None for SQLite.
    """

    def __init__(
        self, folder: Path, broker: str, pool: str, *, long: bool, shared_server: Callable[[], Server | None]
    ) -> None:
        """``shared_server`` returns the server that other tests also use. See ``use_own_server``."""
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

    def pick[Size](self, short: Size, long: Size) -> Size:
        """Return the value for a trial of this length."""
        return long if self.long else short

    def promised(self, seconds: float) -> float:
        """Return the bound for a speed check. A short trial gets extra time, because it shares the machine."""
        return self.pick(seconds + 3.0, seconds)

    @property
    def amqp(self) -> bool:
        return self.broker in {"classic", "quorum"}

    @property
    def queue(self) -> Mapping[str, object]:
        """The INI section for an additional queue of this trial's type."""
        return {"type": self.broker} if self.amqp else {}

    def use_own_server(self) -> Server:
        """Start a private server that can be killed and persists confirmed messages. Call this before ``begin``."""
        if self.broker == "postgresql":
            self.server = self._ending.enter_context(Postgres(100, is_durable=True))
            return self.server
        if self.amqp:
            own: Server = RabbitMQ(self.folder / "rabbitmq")
        else:
            own = RedisServer(self.folder / "redis", append_only=True)
        self._ending.callback(own.stop)
        own.start()
        self.server = own
        return own

    def new_url(self) -> str:
        """Return the URL of an empty broker."""
        self.server = self.server or self._shared_server()
        if isinstance(self.server, RabbitMQ):
            url = self.server.new_vhost()
            if self.long and self.folder not in self.server.folder.parents:  # a shared server outlives the trial
                self._ending.callback(self.server.delete_vhost, url)
            return url
        if isinstance(self.server, Postgres):
            return self.server.new_broker()
        return sqlite_url(self.folder) if self.server is None else self.server.new_database()

    def begin(self, *, app: str = TASKS, results: bool = False, **sections: Mapping[str, object]) -> Scene:
        """Open the scene with a queue of this trial's type. ``sections`` configure its workers."""
        worker = {"pool": self.pool, **sections.pop("worker", {})}
        if self.amqp:
            sections = {**sections, "queue celery": self.queue}
        self.scene = Scene(self.folder, self.new_url(), app=app, results=results, worker=worker, **sections)
        self.tally = Tally(self.scene.journal.path)
        self._ending.callback(self.scene.close)
        return self.scene

    def proxy(self) -> Proxy:
        """Return a new proxy to the broker, which can be cut or frozen."""
        return self.scene.proxy()

    def worker(self, name: str = "worker", proxy: Proxy | None = None, **sections: Mapping[str, object]) -> Worker:
        """Return a worker that is not started yet, and connects through ``proxy`` if given."""
        if proxy is not None:
            sections = {**sections, "broker": {"url": self.scene.through(proxy), **sections.get("broker", {})}}
        return self.scene.worker(name, **sections)

    def cut(self, proxy: Proxy, worker: Worker, number: int) -> float:
        """Cut the connections for the ``number``-th time, and wait for new ones. Return when the worker had noticed."""
        accepted = proxy.accepted
        proxy.cut()
        if self.broker == "postgresql":  # a connection that was idle is replaced without a word
            wait_until(lambda: proxy.accepted > accepted, what="it connects again")
            return now()
        worker.wait_for_line(LOST, count=number)
        noticed_at = now()
        worker.wait_for_line(AGAIN, count=number)
        return noticed_at

    def send(self, seconds: float, count: int, queue: str = QUEUE) -> list[str]:
        """Send ``count`` tasks that each take ``seconds``, wait for the confirms, and return their ids."""
        return self.scene.send("work", seconds, count=count, queue=queue)

    # --- outcomes

    def wait_for_ends(self, ids: Collection[str], timeout: float = 60.0) -> None:
        """Wait until all of ``ids`` have finished."""
        wanted = set(ids)
        wait_until(
            lambda: len(self.tally.refresh().ended) >= len(wanted) and wanted <= self.tally.ended.keys(),
            timeout,
            f"all of {len(wanted)} tasks ended",
            lambda: f"{len(wanted - self.tally.ended.keys())} did not, {self.scene.waiting()} wait on the broker",
        )

    def wait_for_count(self, event: str, count: int, timeout: float = 60.0) -> None:
        """Wait until ``count`` tasks have reached ``event``, which is "begun" or "ended"."""
        wait_until(lambda: len(getattr(self.tally.refresh(), event)) >= count, timeout, f"{count} tasks {event}")

    def assert_drained(self) -> None:
        """Check that every message was acked. Call this after the workers have exited."""
        wait_until(lambda: self.scene.waiting() == 0, what="no message waits on the broker")
        if self.broker in {"redis", "postgresql"}:
            wait_until(lambda: self.scene.held() == 0, what="no message is unacked")

    @property
    def extra_runs(self) -> dict[str, int]:
        """The tasks that started more than once, with their counts."""
        return {each: count for each, count in self.tally.refresh().begun.items() if count > 1}


def resumed_after(tally: Tally, fault_at: float, again_at: float) -> float:
    """Return the seconds from a fault until the first task that started after the reconnect."""
    begins = tally.refresh().begins_after(again_at)
    assert begins, "no task began after the fault: the load was over"
    return begins[0] - fault_at


def now() -> float:
    """Return the wall-clock time, which the journal uses."""
    return time.time()


def block_all(scene: Scene, worker: Worker, task: str, seconds: float) -> None:
    """Check that a task that blocks 20 others is reported while it blocks, and that all then run exactly once."""
    gate = scene.folder / "neighbours-released"
    scene.send("held", str(gate), count=20)
    wait_until(lambda: len(scene.ids("begin")) == 20, what="the neighbours run")
    (id,) = scene.send(task, seconds)
    named = json.loads(worker.wait_for_line(rf"Event loop blocked for .*{id}\] is at .*hard_tasks.py:\d+ ", 20.0))
    speed.at_most(len(scene.ids("end")), 0, "tasks that had ended before the blocking one was named")
    gate.touch()
    assert (named["task_name"], named["task_id"]) == (f"tests.{task}", id)
    wait_until(lambda: len(scene.ids("end")) == 21, seconds + 30.0, "all have ended")
    scene.send("work", 0.0)
    wait_until(lambda: len(scene.ids("end")) == 22, what="it goes on")
    assert worker.stop() == EXIT_OK
    assert len(scene.ids("begin")) == 22, "something ran twice"
