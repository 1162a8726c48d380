"""The data that a worker provides to a supervisor that serves HTTP: metrics every second, and answers to queries.

Queries about this worker alone are answered from its own state. Cluster-wide actions (pausing a queue, revoking a task)
are broadcast to every node through the broker, as ``greenworker control`` does. Queries about other nodes and the
queues are in worker/process/survey.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from greenworker.app.remote.aftermath import await_terminations
from greenworker.app.remote.dead_letters import (
    CHUNK,
    FoundDeadLetter,
    find_dead_letters,
    requeue_dead_letters,
)
from greenworker.base import patterns
from greenworker.broker.results.progress import progress_of
from greenworker.errors import GreenworkerError
from greenworker.execution.executor import BODY_CALLER_FILES
from greenworker.execution.middleware.costs import NewCosts
from greenworker.execution.request import Request, Stage
from greenworker.execution.watchdog.preemption import find_request
from greenworker.green.stacks import format_stack, thread_stack
from greenworker.protocol.dead_letters import has_body
from greenworker.protocol.display import bounded_text
from greenworker.protocol.metrics import MAX_SERIES
from greenworker.settings.urls import NO_RESULTS, is_rpc
from greenworker.worker.process.failed_tasks import FailedQueries
from greenworker.worker.process.history import HistoryQueries
from greenworker.worker.process.survey import REPLY_TIMEOUT, Surveyor

if TYPE_CHECKING:
    from greenworker.execution.middleware.metrics import TaskMetrics
    from greenworker.worker.controller import WorkController

MAX_FAULT_CHARS = 500
MAX_SCANNED = 10_000  # dead letters to scan for the selected ids
RESULTS_OUTAGE_LIMIT = 10.0  # seconds; a failover of the result store is usually shorter
MAX_QUEUES = 500
PROGRESS_LOCK_TIMEOUT = 1.0  # seconds
CONFIRM_TIMEOUT = 2.5  # seconds for a node to say whether its tasks have ended; the supervisor waits for ten in all
CHANGES_WINDOW = 60.0  # seconds for which a change of another node is reported


class WorkerInspector:
    """The worker's implementation of ipc.Inspector."""

    def __init__(self, worker: WorkController, measures: TaskMetrics) -> None:
        self._worker = worker
        self._measures = measures
        # Counter values as last reported. A worker that restarted in the same process has already used CPU time.
        self._counted: Counter[str] = Counter({"cpu_seconds": time.process_time()})
        self._progress_lock = threading.Lock()  # so that a backend that hangs holds up only one query
        self._surveyor = Surveyor(worker.consumer)
        self._new_costs = NewCosts(worker.consumer.parts.costs)
        self._history = HistoryQueries(worker.app, self._surveyor.nodes)
        self._failed = FailedQueries(worker.app, self._surveyor.all_queues, worker.consumer.parts.revocations)

    # --- metrics ----------------------------------------------------------------------------------------------------

    def measures(self) -> dict[str, Any]:
        """Return the current metrics. Counter increments since the last call are under ``added``."""
        worker = self._worker
        running = worker.ledger.at(Stage.RUNNING)
        by_task = Counter(request.message.task for request in running)
        paused = worker.consumer.queues.paused
        statistics = worker.consumer.parts.services.scheduler.statistics
        return {
            "node": worker.consumer.node.hostname,
            "idle_because": self._idle_reason(),
            "slots": worker.pool.size,
            "prefetched": len(worker.ledger) - len(running),
            "demand": dict(worker.consumer.node.dispatcher.demand().most_common(MAX_QUEUES)),
            "results_waiting": worker.consumer.parts.results.waiting,
            "results_fault": bounded_text(worker.consumer.parts.results.fault, MAX_FAULT_CHARS),
            "lag": max(worker.loop_watch.lag.delays(), default=0.0),
            "running": dict(by_task.most_common(MAX_SERIES)),
            "queues": {name: paused.get(name) for name in worker.consumer.queues.names[:MAX_QUEUES]},
            "isolation": summarize_isolation(worker.isolation.info()),
            "services": statistics.services(),
            "node_changes": self._node_changes(),
            "added": self._added(),
            "costs": self._new_costs.take(),
            **self._measures.take(),
        }

    def _node_changes(self) -> dict[str, tuple[str, float]]:
        """Return the nodes that have lately joined, left or been lost, each with that change and its Unix time."""
        now = time.monotonic()
        return {
            name: (change.value, time.time() - (now - at))
            for name, (change, at) in self._worker.consumer.cluster.members.changes.copy().items()
            if now - at < CHANGES_WINDOW
        }

    def _added(self) -> dict[str, float]:
        blocks = self._worker.loop_watch.blocks
        now: Counter[str] = Counter(reconnects=self._worker.consumer.reconnects, blocks=blocks.count)
        now.update({"blocked_seconds": blocks.seconds, "cpu_seconds": time.process_time()})
        now["history_dropped"] = self._worker.consumer.parts.dropped_from_history()
        added, self._counted = now - self._counted, now
        return dict(added)

    def _idle_reason(self) -> str:
        """Return why the worker is not consuming, or an empty string if it is."""
        consumer = self._worker.consumer
        source = consumer.source
        if consumer.closing.is_set():
            return "it is shutting down"
        if source is None or source.unavailable:
            return "it has no connection to the broker"
        if consumer.queues.quiet:
            return self._quiet_reason()
        results = consumer.parts.results
        if results.full or results.failing_for > RESULTS_OUTAGE_LIMIT:  # unacked messages or busy slots soon stop it
            return "too many results are waiting to be stored" if results.full else "it cannot store results"
        if set(consumer.queues.names) <= set(consumer.queues.paused):
            return "all its queues are paused"
        return "it is reconnecting to the broker" if consumer.is_recovering else source.poll_problem

    def _quiet_reason(self) -> str:
        """A worker with one slot that awaits its predecessor is only busy, like one that runs a task."""
        handover = self._worker.handover
        if handover.is_standby:
            return "it has not taken over yet"
        if handover.replaced:
            return "it has been replaced"
        return "it was paused by SIGTSTP" if self._worker.is_told_to_pause or not handover.pending else ""

    def block(self, thread: int) -> dict[str, Any]:
        """Describe the code that is blocking ``thread``: see ipc.Inspector.block."""
        stack = thread_stack(thread)
        found = find_request(stack)
        if found is None:
            return {"id": "", "name": "", "queue": "", "age": 0.0, "stack": format_stack(stack)}
        own = list(itertools.takewhile(lambda frame: frame.f_code.co_filename not in BODY_CALLER_FILES, stack))
        return {**_describe(found[0], time.monotonic()), "stack": format_stack(own)}

    # --- queries ----------------------------------------------------------------------------------------------------

    def answer(self, query: str, arguments: Mapping[str, Any]) -> Any:
        """Answer a query from the supervisor."""
        answers: Mapping[str, Callable[..., Any]] = {
            "running": self._running,
            "stack": self._stack,
            "progress": self._progress,
            "backlog": self._surveyor.backlog,
            "include_queues": self._surveyor.include_queues,
            "fleet": self._surveyor.fleet,
            "tasks": self._surveyor.tasks,
            "search": self._history.search,
            "performance": self._history.performance,
            "delayed": self._surveyor.delayed,
            "keys": self._surveyor.keys,
            "purge_key": self._surveyor.purge_key,
            "node": self._surveyor.node,
            "purge_task": self._surveyor.purge_task,
            "dead": self._dead,
            "dead_retry": self._retry,
            "dead_drop": self._drop,
            "failed": self._failed.groups,
            "failed_tasks": self._failed.tasks,
            "failed_task": self._failed.task,
            "failed_change": self._failed.change,
            "broadcast": self._broadcast,
            "terminate": self._terminate,
        }
        return answers[query](**arguments)

    def _running(self, limit: int, task: str | None, detailed: bool) -> dict[str, Any]:
        """Return the longest-running tasks."""
        now = time.monotonic()
        running = [each for each in self._worker.ledger.at(Stage.RUNNING) if task in (None, each.name)]
        oldest = heapq.nsmallest(limit, running, key=lambda request: request.started_at)
        rows = [
            _describe(each, now) | ({"args": self._worker.arguments_of(each)} if detailed else {}) for each in oldest
        ]
        return {"total": len(running), "running": rows}

    def _stack(self, id: str) -> dict[str, Any] | None:
        """Return a task's details and stack, or None if it is not running here."""
        request = next((each for each in self._worker.ledger.at(Stage.RUNNING) if each.id == id), None)
        if request is None:
            return None
        stack = self._worker.loop_watch.stack_of(request)
        if request.child is not None and not stack:
            stack = f"No stack yet: the task runs in child process {request.child.pid}."
        return {
            **_describe(request, time.monotonic()),
            "stack": stack or "No stack: the task has just finished or resumed.",
        }

    def _progress(self, ids: Sequence[str]) -> dict[str, Any]:
        """Return what these tasks, on any node, have stored with ``update_state``."""
        app = self._worker.app
        url = app.settings.results.url
        if url in {None, NO_RESULTS} or is_rpc(url):
            return {"tasks": {}}
        if not self._progress_lock.acquire(timeout=PROGRESS_LOCK_TIMEOUT):
            raise GreenworkerError("the previous query is still waiting for the result backend")
        try:
            return {"tasks": {task_id: progress_of(app.results.get(task_id)) for task_id in ids}}
        finally:
            self._progress_lock.release()
            if "django_celery_results.backends" in sys.modules:  # it may have opened a connection for this thread
                sys.modules["django.db"].connections.close_all()

    def _broadcast(self, command: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Send a remote-control command to all nodes, and return their replies by node name."""
        if command == "pause_task":
            self._require_task(arguments["task_pattern"])
        elif command == "max_running" and arguments["count"]:
            self._require_task(patterns.escape(arguments["task_name"]))
        control = self._worker.app.control
        replies = control.broadcast(command, arguments, reply=True, timeout=REPLY_TIMEOUT) or []
        return {node: answer for reply in replies for node, answer in reply.items()}

    def _terminate(self, command: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Like ``_broadcast``, and wait briefly for the tasks to end. Return ``replies`` and the Terminations."""
        replies = self._broadcast(command, arguments)
        with self._worker.app.control.connected() as control:
            found = await_terminations(control, command, arguments, replies, CONFIRM_TIMEOUT)
        return {"replies": replies, **asdict(found)}

    def _require_task(self, pattern: str) -> None:
        """Refuse a mistyped name before the command is sent, because it is stored whatever the nodes reply."""
        if patterns.matching(self._worker.app.tasks, pattern):
            return
        lists = [reply for reply in self._broadcast("registered", {}).values() if isinstance(reply, list)]
        names = {entry.partition(" [")[0] for entries in lists for entry in entries}  # options follow in brackets
        if not patterns.matching(names, pattern):
            raise GreenworkerError(
                f"Nothing was changed, because no running worker has a task that matches {pattern}. Check the "
                "spelling. If its workers are down, use greenworker control, which stores the command for them"
            )

    # --- dead letters -----------------------------------------------------------------------------------------------

    def _dead(self, queue: str, limit: int) -> dict[str, Any]:
        with contextlib.ExitStack() as cleanup:
            found = list(itertools.islice(find_dead_letters(self._worker.app, [queue], cleanup), limit))
        letters = [
            {
                "id": each.content.id,
                "name": each.content.task,
                "reason": each.content.last_death.kind,
                "at": each.content.last_death.at,
                "text": each.content.last_death.reason,
            }
            for each in found
        ]
        return {"letters": letters}

    def _retry(self, queue: str, ids: Sequence[str]) -> dict[str, Any]:
        def retry(group: Sequence[FoundDeadLetter]) -> int:
            truncated = next((each.content.id for each in group if not has_body(each.letter.envelope)), None)
            if truncated is not None:
                raise GreenworkerError(f"{truncated} cannot be requeued: its body was too large to be kept")
            return requeue_dead_letters(self._worker.app, group[0].queue, group)

        return {"count": self._each_chunk(queue, ids, retry)}

    def _drop(self, queue: str, ids: Sequence[str]) -> dict[str, Any]:
        return {
            "count": self._each_chunk(queue, ids, lambda group: group[0].queue.drop([each.letter for each in group]))
        }

    def _each_chunk(self, queue: str, ids: Sequence[str], action: Callable[[Sequence[FoundDeadLetter]], int]) -> int:
        with contextlib.ExitStack() as cleanup:
            letters = itertools.islice(find_dead_letters(self._worker.app, [queue], cleanup), MAX_SCANNED)
            selected = list(_select(letters, ids))
            return sum(action(selected[start : start + CHUNK]) for start in range(0, len(selected), CHUNK))


def summarize_isolation(info: Mapping[str, Any]) -> dict[str, Any]:
    """Bound ``Isolation.info``, because it is sent every second."""
    tasks = {key: dict(itertools.islice(info[key].items(), MAX_SERIES)) for key in ("tasks", "green_tasks")}
    return {key: info[key] for key in ("children", "max_children", "busy", "waiting")} | tasks


def _select(letters: Iterator[FoundDeadLetter], ids: Sequence[str]) -> Iterator[FoundDeadLetter]:
    """Yield the dead letters with one of ``ids``, stopping as soon as each id has been seen."""
    missing = set(ids)
    for each in letters:
        if each.content.id in ids:
            yield each
            missing.discard(each.content.id)
            if not missing:
                return


def _describe(request: Request, now: float) -> dict[str, Any]:
    return {
        "id": request.id,
        "name": request.name,
        "queue": request.delivery.queue,
        "age": round(now - request.started_at, 3),
    }
