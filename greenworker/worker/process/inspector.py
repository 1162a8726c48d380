"""What a worker tells a supervisor that answers over HTTP: numbers each second, and answers to questions.

Whatever concerns this worker alone is answered from its own state. What concerns all (pausing a queue, revoking a task)
goes over the broker to every node, as ``greenworker control`` sends it.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from greenworker.app.remote.dead_letters import CHUNK, Found, dead_name, find_letters, send_again
from greenworker.broker.connection import queue_depth
from greenworker.consumer.backlog import Backlog
from greenworker.errors import GreenworkerError
from greenworker.execution.executor import AROUND_BODIES
from greenworker.execution.request import Request, Stage
from greenworker.green.stacks import stack_of, text_of
from greenworker.protocol.dead_letters import has_body
from greenworker.protocol.display import bounded_repr, bounded_text
from greenworker.protocol.metrics import MOST_SERIES
from greenworker.watchdog.preemption import body_on

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer
    from greenworker.middleware.metrics import Measures
    from greenworker.worker.controller import WorkController

LONGEST_ARGUMENTS = 500  # characters that are shown of a task's arguments
MOST_READ = 10_000  # dead letters that are looked through for those that somebody has chosen
REPLY_TIMEOUT = 1.0  # seconds for the other nodes to answer
MOST_QUEUES = 500
SAMPLE = 50  # messages of each queue whose age is looked at


class WorkerInspector:
    """Implements place.Inspector."""

    def __init__(self, worker: WorkController, measures: Measures) -> None:
        self._worker = worker
        self._measures = measures
        # What was told of numbers that only grow. A worker that starts again in its process has computed before.
        self._counted: Counter[str] = Counter({"cpu_seconds": time.process_time()})
        self._backlog = _Backlog(worker.consumer)

    # --- each second ------------------------------------------------------------------------------------------------

    def measures(self) -> dict[str, Any]:
        """See place.Inspector.measures. Numbers that only grow are under ``added``."""
        worker = self._worker
        running = worker.ledger.at(Stage.RUNNING)
        by_task = Counter(request.message.task for request in running)
        paused = worker.consumer.queues.paused
        return {
            "node": worker.hostname,
            "idle_because": self._why_idle(),
            "slots": worker.pool.size,
            "prefetched": len(worker.ledger) - len(running),
            "results_waiting": worker.consumer.parts.results.waiting,
            "lag": max(worker.loop_watch.lag.late(), default=0.0),
            "running": dict(by_task.most_common(MOST_SERIES)),
            "queues": {name: paused.get(name) for name in worker.consumer.queues.names[:MOST_QUEUES]},
            "added": self._added(),
            **self._measures.take(),
        }

    def _added(self) -> dict[str, float]:
        blocks = self._worker.loop_watch.blocks
        now: Counter[str] = Counter(reconnects=self._worker.consumer.reconnects, blocks=blocks.count)
        now.update({"blocked_seconds": blocks.seconds, "cpu_seconds": time.process_time()})
        added, self._counted = now - self._counted, now
        return dict(added)

    def _why_idle(self) -> str:
        """Why it takes no tasks; empty if it does."""
        consumer = self._worker.consumer
        source = consumer.source
        if consumer.closing.is_set():
            return "it ends"
        if source is None or source.away:
            return "it has no connection to the broker"
        if consumer.queues.quiet:
            return "it was told to take no new work (SIGTSTP)"
        if consumer.parts.results.full:
            return "too many results wait to be stored"
        if not any(map(consumer.queues.consumes, consumer.queues.names)):
            return "all its queues are paused"
        return ""

    def block(self, thread: int) -> dict[str, Any]:
        """See place.Inspector.block."""
        stack = stack_of(thread)
        found = body_on(stack)
        if found is None:
            return {"id": "", "name": "", "queue": "", "age": 0.0, "stack": text_of(stack)}
        own = list(itertools.takewhile(lambda frame: frame.f_code.co_filename not in AROUND_BODIES, stack))
        return {**_described(found[0], time.monotonic(), False), "stack": text_of(own)}

    # --- questions --------------------------------------------------------------------------------------------------

    def answer(self, question: str, arguments: Mapping[str, Any]) -> Any:
        """See place.Inspector.answer."""
        answers: Mapping[str, Callable[..., Any]] = {
            "running": self._running,
            "stack": self._stack,
            "backlog": self._backlog.look,
            "dead": self._dead,
            "dead_retry": self._retry,
            "dead_drop": self._drop,
            "broadcast": self._broadcast,
        }
        return answers[question](**arguments)

    def _running(self, limit: int, task: str | None, detailed: bool) -> dict[str, Any]:
        """The tasks that have run for the longest time."""
        now = time.monotonic()
        running = [each for each in self._worker.ledger.at(Stage.RUNNING) if task in (None, each.name)]
        oldest = heapq.nsmallest(limit, running, key=lambda request: request.started_at)
        return {"total": len(running), "running": [_described(request, now, detailed) for request in oldest]}

    def _stack(self, id: str) -> dict[str, Any] | None:
        """Where a task is; None if it does not run here."""
        request = next((each for each in self._worker.ledger.at(Stage.RUNNING) if each.id == id), None)
        if request is None:
            return None
        stack = self._worker.loop_watch.stack_of(request)
        return {**_described(request, time.monotonic(), False), "stack": stack or "It has just ended, or goes on."}

    def _broadcast(self, command: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Send a remote-control command to all nodes; returns what each has answered."""
        control = self._worker.app.control
        replies = control.broadcast(command, arguments, reply=True, timeout=REPLY_TIMEOUT) or []
        return {node: answer for reply in replies for node, answer in reply.items()}

    # --- dead letters -----------------------------------------------------------------------------------------------

    def _dead(self, queue: str, limit: int) -> dict[str, Any]:
        with contextlib.ExitStack() as leaving:
            found = list(itertools.islice(find_letters(self._worker.app, [queue], leaving), limit))
        letters = [
            {
                "id": each.buried.id,
                "name": each.buried.task,
                "reason": each.buried.burial.kind,
                "at": each.buried.burial.at,
                "text": each.buried.burial.reason,
            }
            for each in found
        ]
        return {"letters": letters}

    def _retry(self, queue: str, ids: Sequence[str]) -> dict[str, Any]:
        def retry(group: Sequence[Found]) -> int:
            cut = next((each.buried.id for each in group if not has_body(each.letter.envelope)), None)
            if cut is not None:
                raise GreenworkerError(f"{cut} cannot be sent again: its body was too large to be kept")
            return send_again(self._worker.app, group[0].queue, group)

        return {"count": self._each_chunk(queue, ids, retry)}

    def _drop(self, queue: str, ids: Sequence[str]) -> dict[str, Any]:
        return {
            "count": self._each_chunk(queue, ids, lambda group: group[0].queue.drop([each.letter for each in group]))
        }

    def _each_chunk(self, queue: str, ids: Sequence[str], do: Callable[[Sequence[Found]], int]) -> int:
        with contextlib.ExitStack() as leaving:
            letters = itertools.islice(find_letters(self._worker.app, [queue], leaving), MOST_READ)
            chosen = list(_chosen(letters, ids))
            return sum(do(chosen[start : start + CHUNK]) for start in range(0, len(chosen), CHUNK))


def _chosen(letters: Iterator[Found], ids: Sequence[str]) -> Iterator[Found]:
    """Those with one of ``ids``. No more are read than it takes to find one for each."""
    missing = set(ids)
    for each in letters:
        if each.buried.id in ids:
            yield each
            missing.discard(each.buried.id)
            if not missing:
                return


def _described(request: Request, now: float, detailed: bool) -> dict[str, Any]:
    message = request.message
    described = {
        "id": request.id,
        "name": request.name,
        "queue": request.delivery.queue,
        "age": round(now - request.started_at, 3),
    }
    if detailed:
        args = message.argsrepr or bounded_repr(message.args)
        kwargs = message.kwargsrepr or bounded_repr(message.kwargs)
        described["args"] = bounded_text(f"{args} {kwargs}", LONGEST_ARGUMENTS)
    return described


class _Backlog(Backlog):
    """How much waits in the queues. The supervisor asks one of its workers every few seconds."""

    def __init__(self, consumer: Consumer) -> None:
        super().__init__(consumer)
        self._looking = threading.Lock()

    def look(self) -> dict[str, Any]:
        """Depth and age of each queue, and how many dead letters it has."""
        if not self._looking.acquire(blocking=False):
            raise GreenworkerError("the broker has not answered the question before this one yet")
        try:
            self.act()
            assert self.gauges is not None
            dead = {name: queue_depth(self._connection, dead_name(name)) or 0 for name in self.gauges.depths}
            return {"depths": dict(self.gauges.depths), "ages": dict(self.gauges.ages), "dead": dead}
        finally:
            self._looking.release()

    def _recent(self) -> Iterator[Request]:
        """Those that came first have waited longest. To decode them all would take 1% of a busy worker's time."""
        counts: Counter[str] = Counter()
        for request in super()._recent():
            counts[request.delivery.queue] += 1
            if counts[request.delivery.queue] <= SAMPLE:
                yield request
