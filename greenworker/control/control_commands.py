"""The remote-control commands that change something: tasks, queues, the pool, the node.

As in ``control/inspect_commands``, all else is made from the signatures and docstrings, in the order of this file. What
stands after ``*`` in a signature follows ``destination`` in the client's method, where Celery has it.
"""

import dataclasses
import logging
from collections import Counter
from typing import Annotated, Any

from greenworker.app.remote.commands import (
    COUNT,
    DURATION,
    FEWEST,
    ID,
    MOST,
    NAME,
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
from greenworker.app.send.stale_locks import tell_revoked
from greenworker.app.send.unique import lock_claim
from greenworker.base.clock import SystemClock
from greenworker.control.node import Node
from greenworker.errors import BrokerError
from greenworker.execution.request import Request
from greenworker.protocol.stamps import stamps_in

logger = logging.getLogger(__name__)

commands = NodeCommands()

DROP_TIMEOUT = 30.0  # seconds for the loop to delete what a node has
ADD_TIMEOUT = 10.0  # seconds for the broker to agree to one more queue

TaskIds = Annotated[str | list[str], Argument(ID, "ids of tasks", gather=list)]
TaskName = Annotated[str, Argument(TASK, "name of the task")]
QueueName = Annotated[str, Argument(QUEUE, "name of the queue")]
Slots = Annotated[int, Argument(COUNT, "how many (default: 1)")]
Terminate = Annotated[bool, Argument(YES_NO, "end them if they run (default: no)")]
_SIGNAL_HELP = "signal for the process that runs a task (Celery's prefork)"
Signal = Annotated[str | None, Argument(SIGNAL, _SIGNAL_HELP)]
SentSignal = Annotated[str | None, Argument(SIGNAL, _SIGNAL_HELP, default=TERMINATE_SIGNAL)]

# --- tasks -----------------------------------------------------------------------------------------------------------


@commands.control
def revoke(node: Node, task_id: TaskIds, *, terminate: Terminate = False, signal: Signal = TERMINATE_SIGNAL) -> Any:
    """Let tasks not run; with terminate=yes, end those that do.

    If it goes to all nodes, it also reaches greenworker's nodes that start later: the broker keeps it for them.
    ``signal`` is what Celery's prefork workers send to the process that runs a task.
    """
    ids = [task_id] if isinstance(task_id, str) else task_id
    node.consumer.revoke(ids)
    node.app.note_revoked(ids)
    if not terminate:
        return {"ok": f"tasks {', '.join(ids)} flagged as revoked"}
    running = node.dispatcher.running(ids)
    node.dispatcher.terminate(ids)
    return {"ok": f"terminate: {_names(running) or 'tasks unknown'}"}


@commands.control
def revoke_by_stamped_headers(
    node: Node,
    headers: Annotated[dict[str, Any] | list[str], Argument(STAMP, "stamps of tasks", gather=stamps)],
    *,
    terminate: Terminate = False,
    signal: Signal = TERMINATE_SIGNAL,
) -> Any:
    """The same for all tasks with one of these stamps; a header may have several.

    Stamps are written ``{"tenant": ["a", "b"]}`` or ``["tenant=a", "tenant=b"]``. The rest is as with ``revoke``.
    """
    marks = stamps_in(headers) if isinstance(headers, dict) else headers
    node.consumer.revoke((), marks)
    if not terminate:
        return {"ok": f"headers {headers} flagged as revoked, but not terminated"}
    running = node.dispatcher.running((), marks)
    node.dispatcher.terminate((), marks)
    return {
        "ok": f"headers {headers} revoked: {_names(running)}" if running else f"headers {headers} were not terminated"
    }


@commands.control
def terminate(node: Node, task_id: TaskIds, *, signal: SentSignal = TERMINATE_SIGNAL) -> Any:
    """Revoke tasks, and end them if they run.

    This is ``revoke`` with ``terminate=True``.
    """
    return revoke(node, task_id, terminate=True)


@commands.control
def rate_limit(
    node: Node,
    task_name: TaskName,
    rate_limit: Annotated[str | float, Argument(RATE, "starts in a time, such as 10/s")],
) -> Any:
    """Limit how often a task starts, on each node; 0 takes the limit away.

    A rate is written ``"100/s"``, ``"10/m"`` or ``"1/h"``. If it goes to all nodes, it also holds for greenworker's
    nodes that start later.
    """
    node.task_limits.set_rate(task_name, rate_limit)
    limited = node.app.tasks[task_name].rate_limit not in (None, 0, "0")
    return {"ok": "new rate limit set successfully" if limited else "rate limit disabled successfully"}


@commands.control
def time_limit(
    node: Node,
    task_name: TaskName,
    soft: Annotated[float | None, Argument(DURATION, "after this, SoftTimeLimitExceeded is raised in it")] = None,
    hard: Annotated[float | None, Argument(DURATION, "after this it is ended")] = None,
) -> Any:
    """Limit how long a task may run; a limit that is not given is taken away.

    ``soft`` and ``hard`` are seconds. Without both, the limits in the task's code hold again. If it goes to all nodes,
    it also holds for greenworker's nodes that start later.
    """
    node.task_limits.set_time(task_name, soft, hard)
    return {"ok": "time limits set successfully"}


def _names(requests: list[Request]) -> str:
    return ", ".join(request.id for request in requests)


# --- queues ----------------------------------------------------------------------------------------------------------


@commands.control
def add_consumer(
    node: Node,
    queue: QueueName,
    exchange: Annotated[str | None, Argument(NAME, "exchange that it is bound to")] = None,
    exchange_type: Annotated[str | None, Argument(NAME, "type of the exchange (default: direct)")] = None,
    routing_key: Annotated[str | None, Argument(NAME, "key that it is bound with")] = None,
) -> Any:
    """Take tasks from one more queue.

    It is declared as ``[queue NAME]`` of the node's settings says. The node answers when it consumes the queue.
    """
    spec = node.app.queue_spec(queue)
    if exchange:
        spec = dataclasses.replace(
            spec, exchange=exchange, exchange_type=exchange_type or "direct", routing_key=routing_key or "", entity=None
        )
    try:
        node.consumer.add_queue(spec).result(ADD_TIMEOUT)
    except TimeoutError:
        raise BrokerError(f"queue {queue}: the broker has not agreed within {ADD_TIMEOUT:g} s") from None
    return {"ok": f"add consumer {queue}"}


@commands.control
def cancel_consumer(node: Node, queue: QueueName) -> Any:
    """Take no more tasks from a queue.

    Those that came from it already are still run.
    """
    node.consumer.cancel_queue(queue)
    return {"ok": f"no longer consuming from {queue}"}


@commands.command("control", timeout=DROP_TIMEOUT)
def drop_waiting(
    node: Node, queues: Annotated[str | list[str], Argument(QUEUE, "names of the queues", gather=list)]
) -> Any:
    """Delete the tasks of queues that wait in a node: for a slot, their ETA or their rate limit.

    The answer is ``{"ok": {queue: number}}``. ``greenworker purge`` and ``app.control.purge()`` do this, too, and also
    delete what waits on the broker. Celery's nodes do not know this command.
    """
    try:
        dropped = node.consumer.drop_waiting([queues] if isinstance(queues, str) else queues).result(DROP_TIMEOUT)
    except TimeoutError:
        raise BrokerError(
            f"the node has not got to it within {DROP_TIMEOUT:g} s: has it lost its connection?"
        ) from None
    counts = Counter(request.delivery.queue for request in dropped)
    for queue, count in counts.items():
        logger.warning("%d messages of queue %s were deleted here, whose tasks had not started", count, queue)
    unique = [request.id for request in dropped if lock_claim(request.message, SystemClock()) is not None]
    if unique:
        tell_revoked(node.settings, unique)
    return {"ok": dict(counts)}


@commands.control
def pause(node: Node, queue: QueueName) -> Any:
    """Take no tasks from a queue until it is resumed, restarts included.

    If it goes to all nodes, it also holds for greenworker's nodes that start later. Celery's nodes do not know this
    command.
    """
    node.consumer.pause_queue(queue)
    return {"ok": f"queue {queue} paused"}


@commands.control
def resume(node: Node, queue: QueueName) -> Any:
    """Take tasks from a paused queue again.

    If it goes to all nodes, it also reaches those that are away.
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
    """Take slots from the pool.

    Running tasks are finished.
    """
    return {"ok": f"pool will shrink to {node.pool_size.shrink(n)}"}


@commands.control
def pool_restart(node: Node, modules: list[str] | None = None, reload: bool = False, reloader: Any = None) -> Any:
    """Restart the worker's process, after the running tasks."""
    # The pool's greenlets live in this process, so a new pool means a new process. Celery's arguments, which say what
    # code to reload, are ignored: all code is reloaded.
    node.worker.renew()
    return {"ok": "the worker starts again when its running tasks have ended"}


@commands.control
def autoscale(
    node: Node,
    max: Annotated[int | None, Argument(MOST, "most slots", required=True)] = None,
    min: Annotated[int | None, Argument(FEWEST, "fewest slots")] = None,
) -> Any:
    """Change the limits between which the pool's size moves.

    A limit that is not given stays as it is.
    """
    span = node.pool_size.update(max, min)
    return {"ok": f"autoscale now max={span.maximum} min={span.minimum}"}


# --- nodes -----------------------------------------------------------------------------------------------------------


@commands.control
def enable_events(node: Node) -> Any:
    """Send events of tasks."""
    already = node.events.task_events
    node.events.task_events = True
    return {"ok": "task events already enabled" if already else "task events enabled"}


@commands.control
def disable_events(node: Node) -> Any:
    """Send no events of tasks."""
    already = not node.events.task_events
    node.events.task_events = False
    return {"ok": "task events already disabled" if already else "task events disabled"}


@commands.control
def heartbeat(node: Node) -> Any:
    """Send a heartbeat event now."""
    node.beat()


@commands.command("control", answered=False)
def shutdown(node: Node, msg: str | None = None) -> Any:  # Celery's clients may send ``msg``
    """Shut down, after the running tasks."""
    node.worker.end()
    return {"ok": "shutting down when the running tasks have ended"}


@commands.command("control", internal=True)
def election(
    node: Node,
    id: Annotated[str, Argument(NAME, "id of the election")],
    topic: Annotated[str, Argument(NAME, "what it is about")],
    action: Annotated[Any, Argument(NAME, "what the elected one does")] = None,
) -> None:
    """Choose the node that does something.

    The nodes elect one among them, which then does ``action``: see docs/several-workers.md.
    """
    node.cluster.elect(id, topic, action)
