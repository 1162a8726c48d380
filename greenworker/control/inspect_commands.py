"""The remote-control commands that describe a node and the tasks that it has.

Clients, the command line and docs/operating.md get a command from its signature and docstring (app/remote/commands has
the rules), in the order of this file: run scripts/check --fix after a change. For that, annotations must be objects, so
there is no ``from __future__ import annotations`` here.
"""

import importlib
import itertools
import os
import platform
import resource
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from importlib import metadata
from typing import Annotated, Any

from kombu.connection import Connection
from kombu.entity import Exchange, Queue

import greenworker
from greenworker.app.remote.commands import COUNT, ID, NAME, OPTION, YES_NO, Argument, NodeCommands
from greenworker.base.memory import resident_bytes
from greenworker.base.units import MIB
from greenworker.broker.connection import KOMBU_PREFIX, kombu_url
from greenworker.broker.delivery import QueueSpec
from greenworker.control.node import Node
from greenworker.errors import GreenworkerError
from greenworker.execution.request import Request, Stage
from greenworker.protocol.display import bounded_repr
from greenworker.settings.model import BrokerSettings
from greenworker.settings.printing import shown_values
from greenworker.settings.secrets import mask_url

commands = NodeCommands()

IN_HAND = (Stage.RUNNING, Stage.DEFERRED, Stage.WAITING)
WHOLE_BODY_BYTES = 4096  # arguments of larger messages are cut, for an answer may describe a thousand tasks
MOST_TOLD = 5_000  # tasks in one answer: to describe 100,000 would keep the worker's loop for seconds
TIMER_PRIORITY = 6  # the priority that Celery gives with each scheduled task
MOST_STACKS = 100
TASK_OPTIONS = ("exchange", "routing_key", "rate_limit")  # the options that Celery's ``registered`` shows
PACKAGES = ("kombu", "amqp", "redis", "gevent", "eventlet", "greenlet")

# --- what is running, what waits -------------------------------------------------------------------------------------


@commands.inspect
def active(node: Node, safe: bool | None = None) -> Any:  # Celery's clients send ``safe``
    """Tasks that are running."""
    return _tasks(node, "active")


@commands.inspect
def reserved(node: Node) -> Any:
    """Tasks that were taken off the broker and wait for a slot.

    Those that wait for their rate limit are among them.
    """
    return _tasks(node, "reserved")


@commands.inspect
def scheduled(node: Node) -> Any:
    """Tasks that wait in a node for their ETA. Those that are due in more than a minute may still be on the broker."""
    return [
        {
            "eta": request.message.eta.isoformat() if request.message.eta else None,
            "priority": TIMER_PRIORITY,
            "request": _described(request, node.hostname),
        }
        for request in _told(node, "scheduled")
    ]


@commands.inspect
def query_task(node: Node, ids: Annotated[str | list[str], Argument(ID, "ids of tasks", gather=list)]) -> Any:
    """What a node knows of these tasks.

    The answer is ``{id: [state, task]}`` for each of ``ids`` that it has.
    """
    wanted = {ids} if isinstance(ids, str) else set(ids)
    return {
        request.id: (_state_of(request), _described(request, node.hostname))
        for request in node.ledger.at(*IN_HAND)
        if request.id in wanted
    }


@commands.inspect
def revoked(node: Node) -> Any:
    """Ids of revoked tasks."""
    return node.revocations.listing()


@commands.inspect
def slow(node: Node, n: Annotated[int, Argument(COUNT, "how many (default: 10)")] = 10) -> Any:
    """The tasks that have run for the longest time.

    Each has its age in seconds. Celery's nodes do not know this command.
    """
    return node.loop_watch.running(n)


@commands.inspect
def stacks(node: Node, ids: Annotated[list[str] | None, Argument(ID, "ids of tasks", gather=list)] = None) -> Any:
    """Where running tasks are in their code just now, and for how long they have run.

    The answer has the call stacks by id: those of ``ids``, or of the 100 tasks that have run for the longest time.
    Celery's nodes do not know this command.
    """
    running = {request.id: request for request in node.ledger.at(Stage.RUNNING)}
    ages = {each["id"]: each for each in node.loop_watch.running(len(running) if ids else MOST_STACKS)}
    wanted = [task_id for task_id in ages if task_id in running and (not ids or task_id in ids)]
    return {task_id: {**ages[task_id], "stack": node.loop_watch.stack_of(running[task_id])} for task_id in wanted}


def _tasks(node: Node, state: str) -> list[dict[str, Any]]:
    return [_described(request, node.hostname) for request in _told(node, state)]


def _told(node: Node, state: str) -> Iterator[Request]:
    """The first MOST_TOLD requests in this state."""
    return itertools.islice((each for each in node.ledger.at(*IN_HAND) if _state_of(each) == state), MOST_TOLD)


def _state_of(request: Request) -> str:
    """``active``: it runs. ``scheduled``: it waits for its ETA. ``reserved``: it waits for a slot or its rate limit."""
    if request.stage is Stage.RUNNING:
        return "active"
    if request.stage is Stage.DEFERRED and request.message.eta is not None:
        return "scheduled"
    return "reserved" if request.stage in IN_HAND else "ready"


def _described(request: Request, hostname: str) -> dict[str, Any]:
    """A task as ``inspect active`` of Celery describes it, on the node ``hostname``. Long arguments become cut text."""
    message, delivery = request.message, request.delivery
    whole = delivery.size <= WHOLE_BODY_BYTES
    running = request.stage is Stage.RUNNING
    return {
        "id": request.id,
        "name": request.name,
        "args": list(message.args) if whole else message.argsrepr or bounded_repr(message.args),
        "kwargs": dict(message.kwargs) if whole else message.kwargsrepr or bounded_repr(message.kwargs),
        "type": request.name,
        "hostname": hostname,
        "time_start": time.time() - (time.monotonic() - request.started_at) if running else None,
        "acknowledged": delivery.settled is not None,
        "delivery_info": request.delivery_info,
        "worker_pid": os.getpid() if running else None,
    }


# --- what a node is --------------------------------------------------------------------------------------------------


@commands.inspect
def ping(node: Node) -> Any:
    """Which nodes answer.

    The answer is ``{"ok": "pong"}``.
    """
    return {"ok": "pong"}


@commands.inspect
def stats(node: Node) -> Any:
    """Pool, broker, counts of tasks, memory and CPU time.

    They have Celery's names. Under ``steps``, greenworker's nodes also tell what each boot step has to say.
    """
    steps = node.worker.info()
    return {
        "total": dict(node.dispatcher.started),
        "pid": os.getpid(),
        "clock": str(node.logical_clock.value),
        "uptime": round(time.monotonic() - node.started_at),
        "pool": {
            "implementation": f"greenworker:{node.settings.worker.pool}",
            "max-concurrency": node.pool.size,
            "busy": node.pool.busy,
            "waiting": node.pool.waiting,
        },
        "broker": _broker(node.settings.broker),
        "prefetch_count": steps.get("consumer", {}).get("tasks", {}).get("prefetch_count", 0),
        "rusage": _resource_usage(),
        "steps": steps,
    }


def _broker(broker: BrokerSettings) -> dict[str, Any]:
    """What kombu tells of a connection with these settings, without its password."""
    url = kombu_url(broker.url[0].removeprefix(KOMBU_PREFIX))
    heartbeat, timeout = broker.heartbeat, broker.connect_timeout
    info: dict[str, Any] = Connection(url, heartbeat=heartbeat, connect_timeout=timeout).info()  # type: ignore[no-untyped-call]
    del info["password"]
    return {**info, "alternates": [mask_url(url) for url in broker.url[1:]]}


def _resource_usage() -> dict[str, float]:
    """``getrusage`` of this process, by Celery's names."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {name[3:]: getattr(usage, name) for name in dir(usage) if name.startswith("ru_")}


@commands.inspect
def active_queues(node: Node) -> Any:
    """Queues that tasks are taken from.

    They are described as Celery's nodes do it. ``paused`` is since when the queue is paused, or None.
    """
    paused = node.consumer.queues.paused
    return [{**_queue(queue), "paused": paused.get(queue.name)} for queue in node.consumer.queues.specs]


def _queue(queue: QueueSpec) -> dict[str, Any]:
    if queue.declared_as is not None:
        return dict(queue.declared_as.as_dict(recurse=True))
    described = Queue(
        queue.name,
        Exchange(queue.exchange, queue.exchange_type),  # type: ignore[no-untyped-call]
        routing_key=queue.routing_key or queue.name,
        durable=queue.durable,
        queue_arguments=dict(queue.arguments) or None,
        max_priority=queue.max_priority,
    )
    return dict(described.as_dict(recurse=True))  # type: ignore[no-untyped-call]


@commands.inspect
def registered(
    node: Node,
    taskinfoitems: Annotated[list[str] | None, Argument(OPTION, "names of options", gather=list)] = None,
    builtins: bool = False,  # also Celery's own tasks
) -> Any:
    """Names of the tasks that a node knows, with these options of each, such as rate_limit."""
    items = [item for item in taskinfoitems or TASK_OPTIONS if not item.startswith("_")]
    described = []
    for task in sorted(node.app.tasks.values(), key=lambda task: task.name):
        if task.name.startswith("celery.") and not builtins:
            continue
        options = {item: getattr(task, item, None) for item in items}
        told = " ".join(f"{item}={value}" for item, value in options.items() if value is not None)
        described.append(f"{task.name} [{told}]" if told else task.name)
    return described


@commands.inspect
def conf(
    node: Node,
    with_defaults: Annotated[bool, Argument(YES_NO, "with those that have their default value (default: no)")] = False,
) -> Any:
    """Settings, secrets masked.

    They are named as in an INI file.
    """
    return shown_values(node.settings, with_defaults=with_defaults)


@commands.inspect
def report(node: Node) -> Any:
    """Versions and settings, as text for a bug report.

    The answer is ``{"ok": text}``.
    """
    versions = " ".join(f"{package}:{version}" for package in PACKAGES if (version := _version(package)))
    lines = [
        f"software -> greenworker:{greenworker.__version__} py:{platform.python_version()} {versions}",
        f"platform -> {platform.platform()} {platform.machine()} {sys.implementation.name}",
        f"app      -> {node.app.name}, {len(node.app.tasks)} tasks",
        "settings ->",
        *(f"  {name} = {value}" for name, value in shown_values(node.settings, with_defaults=False).items()),
    ]
    return {"ok": "\n".join(lines) + "\n"}


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


@commands.inspect
def clock(node: Node) -> Any:
    """The logical clock.

    The answer is ``{"clock": number}``.
    """
    return {"clock": node.logical_clock.value}


# --- for whoever looks for a fault -----------------------------------------------------------------------------------


@commands.inspect
def hub(node: Node) -> Any:
    """Lag of the event loop, and the tasks that blocked it the longest.

    Celery's nodes do not know this command.
    """
    return node.loop_watch.snapshot()


@commands.inspect
def memsample(node: Node) -> Any:
    """Memory in use; remembers it for memdump."""
    node.memory_samples.append(resident_bytes())
    return _mebibytes(node.memory_samples[-1])


@commands.inspect
def memdump(node: Node, samples: Annotated[int, Argument(COUNT, "how many (default: 10)")] = 10) -> Any:
    """The samples that memsample took.

    The answer is text, with the last ``samples`` of them and the memory in use now.
    """
    taken = list(node.memory_samples)[-samples:] if samples > 0 else []
    lines = ["- rss (sample):", *(f"-    > {_mebibytes(sample)}," for sample in taken)]
    return "\n".join([*lines, f"- rss (end): {_mebibytes(resident_bytes())}.", ""])


@commands.command("inspect", timeout=60.0)
def objgraph(
    node: Node,
    type: Annotated[str, Argument(NAME, "name of the type (default: Request)")] = "Request",
    num: Annotated[int, Argument(COUNT, "how many objects (default: 200)")] = 200,
    max_depth: Annotated[int, Argument(COUNT, "how far to follow references (default: 10)")] = 10,
) -> Any:
    """Draw what refers to objects of a type; answers with the picture's file on the node.

    No task can run in the meantime.
    """
    try:
        graph: Any = importlib.import_module("objgraph")
    except ImportError:
        raise GreenworkerError("this needs the package objgraph where the worker runs: pip install objgraph") from None
    suffix = ".png" if shutil.which("dot") else ".dot"  # dot is part of graphviz, which draws the picture
    handle, path = tempfile.mkstemp(prefix="greenworker-objects-", suffix=suffix)
    os.close(handle)
    objects = graph.by_type(type)[:num]
    graph.show_backrefs(objects, max_depth=max_depth, highlight=lambda value: value in objects, filename=path)
    return {"filename": path}


def _mebibytes(size: int) -> str:
    return f"{size / MIB:.3f}MB"


# --- between nodes ---------------------------------------------------------------------------------------------------


@commands.command("inspect", internal=True)
def hello(
    node: Node,
    from_node: Annotated[str, Argument(NAME, "name of the node that asks")],
    revoked: Annotated[Any, Argument(ID, "ids of tasks", gather=list)] = None,
) -> Any:
    """Exchange revoked tasks and clocks.

    This is what a starting node asks the others for. A node does not answer itself. It also tells what all
    nodes were told about queues and limits, and which nodes it knows, so that the one that asks need not wait for more
    answers than there are.
    """
    if from_node == node.hostname:
        return None
    if isinstance(revoked, (list, dict)):  # older versions of Celery send a mapping whose keys are the ids
        node.revocations.merge([task_id for task_id in revoked if isinstance(task_id, str)])
    known: dict[str, Any] = {"nodes": node.cluster.members.names} if node.cluster.running else {}
    if orders := node.consumer.orders.known:
        known["orders"] = list(map(str, orders))
    return {"revoked": node.revocations.listing(), "clock": node.logical_clock.forward(), **known}
