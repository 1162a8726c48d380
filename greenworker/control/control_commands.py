"""The remote-control commands that change state: of tasks, queues, the pool or the node.

As in ``control/inspect_commands``, the client methods and the help are generated from the signatures and docstrings, in
file order. Keyword-only parameters follow ``destination`` in the client method, as they do in Celery.
"""

import dataclasses
import logging
from collections import Counter
from signal import Signals
from typing import Annotated, Any

from greenworker.app.limits import limits_of
from greenworker.app.remote.commands import (
    COUNT,
    DURATION,
    ID,
    MAX_COUNT,
    MIN_COUNT,
    NAME,
    PATTERN,
    QUEUE,
    RATE,
    SIGNAL,
    STAMP,
    TASK,
    TERMINATE_SIGNAL,
    YES_NO,
    Argument,
    NodeCommands,
    stamps,
)
from greenworker.app.send.stale_locks import record_revoked
from greenworker.app.send.unique import lock_claim
from greenworker.base import patterns
from greenworker.base.clock import SystemClock
from greenworker.control.node import Node
from greenworker.errors import BrokerError, GreenworkerError
from greenworker.execution.request import Request
from greenworker.protocol.control_state import UNDO
from greenworker.protocol.stamps import stamps_in
from greenworker.settings.kinds import Text

logger = logging.getLogger(__name__)

commands = NodeCommands()

DROP_TIMEOUT = 30.0  # seconds for the consumer loop to delete the node's waiting tasks
ADD_TIMEOUT = 10.0  # seconds for the broker to confirm a new consumer

TaskIds = Annotated[str | list[str], Argument(ID, "task ids", gather=list)]
TaskName = Annotated[str, Argument(TASK, "task name")]
TaskPattern = Annotated[str, Argument(PATTERN, "task name; * matches any text")]
QueueName = Annotated[str, Argument(QUEUE, "queue name")]
Slots = Annotated[int, Argument(COUNT, "number of slots (default: 1)")]
Terminate = Annotated[bool, Argument(YES_NO, "also terminate running tasks (default: no)")]
_SIGNAL_HELP = "USR1 raises SoftTimeLimitExceeded in the task; any other signal terminates it"
Signal = Annotated[str | int | None, Argument(SIGNAL, _SIGNAL_HELP)]
SentSignal = Annotated[str | int | None, Argument(SIGNAL, _SIGNAL_HELP, default=TERMINATE_SIGNAL)]

# --- tasks -----------------------------------------------------------------------------------------------------------


@commands.control
def revoke(node: Node, task_id: TaskIds, *, terminate: Terminate = False, signal: Signal = TERMINATE_SIGNAL) -> Any:
    """Prevent tasks from running. With terminate=yes, also terminate running ones.

    If sent to all nodes, the revocation is stored on the broker and also reaches greenworker nodes that start later.
    The signal USR1 raises SoftTimeLimitExceeded in a running task instead, which it may catch.
    """
    ids = [task_id] if isinstance(task_id, str) else task_id
    node.consumer.revoke(ids)
    running = node.dispatcher.running(ids)
    started = {request.id for request in running}  # these store their own outcome
    node.app.note_revoked([each for each in ids if each not in started])
    if not terminate:
        return {"ok": f"tasks {', '.join(ids)} flagged as revoked"}
    node.dispatcher.terminate(ids, signal=_find_signal(signal))
    return {"ok": f"terminate: {_names(running) or 'tasks unknown'}"}


@commands.control
def revoke_by_stamped_headers(
    node: Node,
    headers: Annotated[dict[str, Any] | list[str], Argument(STAMP, "stamped headers", gather=stamps)],
    *,
    terminate: Terminate = False,
    signal: Signal = TERMINATE_SIGNAL,
) -> Any:
    """Revoke all tasks with any of these stamps. A header can be given several times.

    Stamps are written ``{"tenant": ["a", "b"]}`` or ``["tenant=a", "tenant=b"]``. Otherwise this works like ``revoke``.
    """
    stamp_list = stamps_in(headers) if isinstance(headers, dict) else headers
    node.consumer.revoke((), stamp_list)
    if not terminate:
        return {"ok": f"headers {headers} flagged as revoked, but not terminated"}
    running = node.dispatcher.running((), stamp_list)
    node.dispatcher.terminate((), stamp_list, signal=_find_signal(signal))
    return {
        "ok": f"headers {headers} revoked: {_names(running)}" if running else f"headers {headers} were not terminated"
    }


@commands.control
def terminate(node: Node, task_id: TaskIds, *, signal: SentSignal = TERMINATE_SIGNAL) -> Any:
    """Revoke tasks, and terminate them if they are running.

    This is ``revoke`` with ``terminate=True``.
    """
    return revoke(node, task_id, terminate=True, signal=signal)


@commands.control
def terminate_task(
    node: Node,
    task_pattern: TaskPattern,
    requeue: Annotated[bool, Argument(YES_NO, "run them again from the start (default: no)")] = False,
) -> Any:
    """Terminate all running tasks with this name. With requeue=yes, they run again.

    Waiting tasks still start, unless you send ``pause_task`` first. Celery nodes do not support this command.
    """
    _matching(node, task_pattern)
    count = node.dispatcher.terminate_all(task_pattern, requeue=bool(requeue))
    return {"ok": f"{count} running task(s) terminated{' and requeued' if requeue else ''}"}


@commands.control
def pause_task(node: Node, task_pattern: TaskPattern) -> Any:
    """Pause tasks by name on all nodes, even across restarts. Their messages wait on the broker.

    Running tasks continue, and so do the other tasks of their queues. Celery nodes do not support this command.
    """
    node.task_controls.set_paused(task_pattern, True)  # even without a match: other nodes may have such tasks
    names = _matching(node, task_pattern, ". It is paused all the same, for other nodes, until resume_task undoes that")
    return {"ok": f"{names[0] if len(names) == 1 else f'{len(names)} task names'} paused"}


@commands.control
def resume_task(node: Node, task_pattern: TaskPattern) -> Any:
    """Undo pause_task with the same pattern. The messages return to the end of their queues."""
    node.task_controls.set_paused(task_pattern, False)
    paused = dict(node.task_controls.paused)
    if others := sorted({paused[name] for name in patterns.matching(paused, task_pattern)}):
        raise GreenworkerError(f"still paused by {', '.join(others)}: send resume_task with each of these patterns")
    return {"ok": f"{task_pattern} resumed"}


def _matching(node: Node, pattern: str, advice: str = "") -> list[str]:
    names = patterns.matching(node.app.tasks, pattern)
    if not names:
        raise GreenworkerError(f"no task on this node matches {pattern!r} (see inspect registered){advice}")
    return names


@commands.control
def max_running(
    node: Node,
    task_name: TaskName,
    count: Annotated[int, Argument(MIN_COUNT, "maximum number of concurrent runs; 0 undoes the change")],
) -> Any:
    """Limit a task's concurrent runs on all nodes together, even across restarts. 0 undoes this.

    Runs that started before there was a limit are not counted. A task that has ``max_running`` in its code or settings
    keeps that limit's key and scope. This needs Redis, as broker or result backend, or the embedded broker. Celery
    nodes do not support this command.
    """
    limit = node.task_controls.set_max_running(task_name, count)
    if limit is None:
        return {"ok": f"{task_name} has no max_running"}
    key = "" if limit.key.kind == "task" else f" {limit.key.notation}"
    scope = "in the cluster" if limit.shared_running else "in each worker"
    return {"ok": f"{limit.budget}: at most {limit.count} at once{key} {scope}"}


@commands.control
def unrevoke(
    node: Node, names: Annotated[str | list[str], Argument(ID, "task ids, or stamps as HEADER=VALUE", gather=list)]
) -> Any:
    """Let tasks with these ids or stamps run again, without waiting for their revokes to expire.

    Tasks that were already skipped do not come back. Celery nodes do not support this command.
    """
    names = [names] if isinstance(names, str) else names
    known = [name for name in names if name in node.revocations.by_id or name in node.revocations.by_stamp]
    entries = [UNDO + name for name in names]
    node.consumer.revoke(entries, entries)
    node.app.note_unrevoked(names)
    return {"ok": f"no longer revoked: {', '.join(known)}" if known else "none of these was revoked"}


@commands.control
def rate_limit(
    node: Node,
    task_name: TaskName,
    rate_limit: Annotated[str | float, Argument(RATE, "maximum rate, such as 10/s")],
) -> Any:
    """Set a task's rate limit on each node. 0 removes the limit.

    A rate is written as in the setting, but without a key: ``"100/s"``, ``"10/m"`` or ``"500/m, 10000/d"``. If sent to
    all nodes, it also applies to greenworker nodes that start later. In a Celery project, it lasts until a worker is
    restarted or reloaded.
    """
    node.task_limits.set_rate(task_name, rate_limit)
    limited = node.app.tasks[task_name].rate_limit not in (None, 0, "0")
    reply = "new rate limit set successfully" if limited else "rate limit disabled successfully"
    for keyed in limits_of(node.app.tasks[task_name]).keyed:
        if keyed.rate is not None:
            reply += f"; the rate {keyed.key.notation} still applies, and changes only with the INI file or the code"
    return {"ok": reply}


@commands.control
def time_limit(
    node: Node,
    task_name: TaskName,
    soft: Annotated[float | None, Argument(DURATION, "raise SoftTimeLimitExceeded after this time")] = None,
    hard: Annotated[float | None, Argument(DURATION, "terminate the task after this time")] = None,
) -> Any:
    """Set a task's time limits. An omitted limit is removed.

    ``soft`` and ``hard`` are in seconds. If both are omitted, the limits in the task's code apply again. If sent to all
    nodes, they also apply to greenworker nodes that start later. In a Celery project, they last until a worker is
    restarted or reloaded.
    """
    node.task_limits.set_time(task_name, soft, hard)
    given = {"soft_time_limit": soft, "time_limit": hard}
    ignored = sorted(limit for limit in node.app.tasks[task_name].ignored_limits if given[limit])
    if ignored:
        pool = node.settings.celery_pool
        return {"ok": f"time limits set, but as in Celery, the {pool} pool ignores {' and '.join(ignored)}"}
    return {"ok": "time limits set successfully"}


@commands.control
def close_breaker(
    node: Node,
    name: Annotated[
        str, Argument(NAME, "the breaker's task or shared section, as doctor shows it; * matches any text")
    ],
    key: Annotated[str | None, Argument(Text("VALUE"), "only the breaker for this value of the key")] = None,
) -> Any:
    """Close circuit breakers, so that their tasks run again at once.

    Breakers are shared by all nodes, so only the first to act reports them as closed.
    """
    closed = node.task_limits.close_breakers(name, key)
    return {"ok": f"closed {len(closed)} circuit breaker(s)" if closed else "no such circuit breaker is open"}


def _find_signal(signal: str | int | None) -> Signals | None:
    """Return the signal with this name or number, or None if there is none."""
    name = str(signal or TERMINATE_SIGNAL).upper().removeprefix("SIG")
    return next((each for each in Signals if name in (each.name.removeprefix("SIG"), str(each.value))), None)


def _names(requests: list[Request]) -> str:
    return ", ".join(request.id for request in requests)


# --- queues ----------------------------------------------------------------------------------------------------------


@commands.control
def add_consumer(
    node: Node,
    queue: QueueName,
    exchange: Annotated[str | None, Argument(NAME, "exchange to bind the queue to")] = None,
    exchange_type: Annotated[str | None, Argument(NAME, "exchange type (default: direct)")] = None,
    routing_key: Annotated[str | None, Argument(NAME, "routing key of the binding")] = None,
) -> Any:
    """Start consuming from a queue.

    The queue is declared according to the node's ``[queue NAME]`` settings. The node replies once it is consuming.
    """
    spec = node.app.queue_spec(queue)
    if exchange:
        spec = dataclasses.replace(
            spec, exchange=exchange, exchange_type=exchange_type or "direct", routing_key=routing_key or "", entity=None
        )
    try:
        node.consumer.add_queue(spec).result(ADD_TIMEOUT)
    except TimeoutError:
        raise BrokerError(f"queue {queue}: the broker did not confirm within {ADD_TIMEOUT:g} s") from None
    return {"ok": f"add consumer {queue}"}


@commands.control
def cancel_consumer(node: Node, queue: QueueName) -> Any:
    """Stop consuming from a queue.

    Tasks that were already received from it still run.
    """
    node.consumer.cancel_queue(queue)
    return {"ok": f"no longer consuming from {queue}"}


@commands.command("control", timeout=DROP_TIMEOUT)
def drop_waiting(
    node: Node,
    queues: Annotated[str | list[str], Argument(QUEUE, "queue names", gather=list)],
    *,
    task_pattern: Annotated[str | None, Argument(PATTERN, "only tasks with this name")] = None,
) -> Any:
    """Delete the tasks from these queues that wait in a node for a slot, their ETA or their rate limit.

    The reply is ``{"ok": {queue: count}}``. ``greenworker purge`` and ``app.control.purge()`` do this too, and also
    delete the messages on the broker. Celery nodes do not support this command.
    """
    names = [queues] if isinstance(queues, str) else queues
    try:
        dropped = node.consumer.drop_waiting(names, "*" if task_pattern is None else task_pattern).result(DROP_TIMEOUT)
    except TimeoutError:
        raise BrokerError(f"timed out after {DROP_TIMEOUT:g} s; the node may have lost its broker connection") from None
    counts = Counter(request.delivery.queue for request in dropped)
    for queue, count in counts.items():
        logger.warning("Deleted %d unstarted task(s) from queue %s on this node", count, queue)
    unique = [request.id for request in dropped if lock_claim(request.message, SystemClock()) is not None]
    if unique:
        record_revoked(node.settings, unique)
    return {"ok": dict(counts)}


@commands.control
def pause(node: Node, queue: QueueName) -> Any:
    """Pause a queue until it is resumed, even across restarts.

    If sent to all nodes, it also applies to greenworker nodes that start later. Celery nodes do not support this
    command.
    """
    node.consumer.pause_queue(queue)
    return {"ok": f"queue {queue} paused"}


@commands.control
def resume(node: Node, queue: QueueName) -> Any:
    """Resume a paused queue.

    If sent to all nodes, it also reaches nodes that are currently offline.
    """
    node.consumer.resume_queue(queue)
    return {"ok": f"queue {queue} resumed"}


# --- the pool --------------------------------------------------------------------------------------------------------


@commands.control
def pool_grow(node: Node, n: Slots = 1) -> Any:
    """Add slots to the pool."""
    return {"ok": f"pool will grow to {node.pool_size.grow(n)}"}


@commands.control
def pool_shrink(node: Node, n: Slots = 1) -> Any:
    """Remove slots from the pool.

    Running tasks are allowed to finish.
    """
    return {"ok": f"pool will shrink to {node.pool_size.shrink(n)}"}


@commands.control
def pool_restart(node: Node, modules: list[str] | None = None, reload: bool = False, reloader: Any = None) -> Any:
    """Restart the worker process after its running tasks finish."""
    # The pool's greenlets live in this process, so a new pool means a new process. Celery's arguments, which select the
    # code to reload, are ignored because all code is reloaded.
    node.worker.request_reload()
    return {"ok": "restarting after the running tasks finish"}


@commands.control
def autoscale(
    node: Node,
    max: Annotated[int | None, Argument(MAX_COUNT, "maximum number of slots", required=True)] = None,
    min: Annotated[int | None, Argument(MIN_COUNT, "minimum number of slots")] = None,
) -> Any:
    """Change the pool's autoscale bounds.

    An omitted bound is left unchanged.
    """
    bounds = node.pool_size.update(max, min)
    return {"ok": f"autoscale now max={bounds.maximum} min={bounds.minimum}"}


# --- nodes -----------------------------------------------------------------------------------------------------------


@commands.control
def enable_events(node: Node) -> Any:
    """Enable task events."""
    already = node.events.task_events
    node.events.task_events = True
    return {"ok": "task events already enabled" if already else "task events enabled"}


@commands.control
def disable_events(node: Node) -> Any:
    """Disable task events."""
    already = not node.events.task_events
    node.events.task_events = False
    return {"ok": "task events already disabled" if already else "task events disabled"}


@commands.control
def heartbeat(node: Node) -> Any:
    """Send a heartbeat event now."""
    node.beat()


@commands.command("control", answered=False)
def shutdown(node: Node, msg: str | None = None) -> Any:  # Celery's clients may send ``msg``
    """Shut down after the running tasks finish."""
    node.worker.end()
    return {"ok": "shutting down after the running tasks finish"}


@commands.command("control", internal=True)
def election(
    node: Node,
    id: Annotated[str, Argument(NAME, "election id")],
    topic: Annotated[str, Argument(NAME, "election topic")],
    action: Annotated[Any, Argument(NAME, "action for the elected node")] = None,
) -> None:
    """Elect one node to perform an action.

    The nodes elect one of them, which then performs ``action``. See docs/reference/processes.md.
    """
    node.cluster.elect(id, topic, action)
