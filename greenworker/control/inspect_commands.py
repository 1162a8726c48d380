"""The remote-control commands that describe a node and its tasks.

The client methods and the command line are generated from each command's signature and docstring (see
app/remote/commands for the rules), in file order. Run scripts/check --fix after a change. Generation needs evaluated
annotations, so this module has no ``from __future__ import annotations``.
"""

import bisect
import heapq
import importlib
import itertools
import logging
import os
import platform
import resource
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict
from datetime import UTC, datetime
from importlib import metadata
from typing import Annotated, Any

from kombu.connection import Connection
from kombu.entity import Exchange, Queue

import greenworker
from greenworker.app.masking import MaskedCall
from greenworker.app.remote.breakers import count_held, open_breakers
from greenworker.app.remote.commands import COUNT, ID, NAME, OPTION, YES_NO, Argument, NodeCommands
from greenworker.app.services import driver_for, limit_store, publisher_options
from greenworker.base import patterns
from greenworker.base.resources import resident_bytes
from greenworker.base.threads import Pacer
from greenworker.base.units import MIB
from greenworker.broker.connection import KOMBU_PREFIX, kombu_url
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.limits.store import SideQueue
from greenworker.control import arrival, checkup
from greenworker.control.node import Node
from greenworker.errors import BrokerError, GreenworkerError, MalformedMessage, StateFolderError
from greenworker.execution.middleware.history import SCHEDULED, PastTask, chord_body, matches
from greenworker.execution.outcome import Requeued, Revoked
from greenworker.execution.request import Request, Stage
from greenworker.protocol.attempts import attempt_number
from greenworker.protocol.display import MAX_REPR_CHARS
from greenworker.protocol.history import Query
from greenworker.protocol.message import Limits, TaskMessage, decode_task
from greenworker.protocol.stamps import stamps_of
from greenworker.protocol.waiting import exists_since
from greenworker.settings.model import BrokerSettings
from greenworker.settings.printing import shown_values
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

BRIEF_LENGTH = 100  # the longest list in a reply to the ``hello`` that a starting node sends to all others

commands = NodeCommands()

HELD_STAGES = (Stage.RUNNING, Stage.DEFERRED, Stage.WAITING)
MAX_FULL_BODY_BYTES = 4096  # arguments of larger messages are truncated, because a reply may describe a thousand tasks
MAX_LISTED_TASKS = 5_000  # tasks per reply; describing 100,000 would block the event loop for seconds
MAX_LISTED_PARKED = 5_000
TIMER_PRIORITY = 6  # the priority that Celery reports for every scheduled task
MAX_STACKS = 100
MAX_COMPLETIONS = 3  # ids for each start of one
MAX_HISTORY = 200  # entries per reply, each of which may have a traceback
TASK_OPTIONS = ("exchange", "routing_key", "rate_limit")  # the options that Celery's ``registered`` shows
PACKAGES = ("kombu", "amqp", "redis", "gevent", "eventlet", "greenlet")

# --- running and waiting tasks ---------------------------------------------------------------------------------------


@commands.inspect
def active(node: Node, safe: bool | None = None) -> Any:  # Celery's clients send ``safe``
    """List the running tasks."""
    tasks = [_describe(request, node) for request in _requests_in(node, "active")]
    return [task | task.get("masked", {}) for task in tasks] if safe else tasks


@commands.inspect
def reserved(node: Node) -> Any:
    """List the prefetched tasks that are waiting for a slot.

    This includes tasks that are waiting for their rate limit.
    """
    return [
        {**_describe(request, node), "waits_for": _waits_for(node, request)}
        for request in _requests_in(node, "reserved")
    ]


@commands.inspect
def scheduled(node: Node) -> Any:
    """List the tasks waiting for their ETA.

    This includes up to 5,000 that wait on the broker for the node's queues; on RabbitMQ, only in a Celery project.
    They are marked ``parked``, and any node that consumes their queue may list them.
    """
    held: list[dict[str, Any]] = [
        {
            "eta": request.message.eta.isoformat() if request.message.eta else None,
            "priority": TIMER_PRIORITY,
            "request": _describe(request, node),
        }
        for request in _requests_in(node, "scheduled")
    ]
    try:
        return held + list(_parked(node, {(entry["request"]["id"], entry["eta"]) for entry in held}))
    except (BrokerError, StateFolderError) as exc:
        logger.warning("inspect scheduled: cannot list the tasks that wait on the broker: %s", exc)
        return held


def _parked(node: Node, listed: set[tuple[str, str]]) -> Iterator[dict[str, Any]]:
    """Yield the entries of ``scheduled`` for the messages that wait on the broker.

    ``listed`` has the ids and ETAs that are listed already.
    """
    now = datetime.now(UTC)
    pacer = Pacer()
    settings, queues = node.settings, node.consumer.queues
    names = list(dict.fromkeys([*(spec.name for spec in queues.specs), *queues.paused]))
    with closing(driver_for(settings).read_parked(names, publisher_options(settings))) as parked:
        for queue, envelope in itertools.islice(parked, MAX_LISTED_PARKED):
            pacer.step()
            try:
                message = decode_task(envelope, settings.broker.accept, Limits.of(settings.worker))
            except MalformedMessage:
                continue  # it is reported and dead-lettered when it is due
            if message.eta is None or message.eta <= now:  # it waits for a rate limit, or is on its way to a worker
                continue
            key = message.id, message.eta.isoformat()
            since = exists_since(envelope)
            is_revoked = node.revocations.covers_any(message.id, stamps_of(message), since)
            if key not in listed and not is_revoked and not node.revocations.covering_job(message, since):
                listed.add(key)
                route = {"exchange": "", "routing_key": queue, "priority": message.priority, "redelivered": False}
                request = {**_describe_message(message, len(envelope.body), node), "delivery_info": route}
                yield {"eta": message.eta.isoformat(), "priority": TIMER_PRIORITY, "request": request, "parked": True}


@commands.inspect
def query_task(node: Node, ids: Annotated[str | list[str], Argument(ID, "task ids", gather=list)]) -> Any:
    """Show the state of these tasks.

    The reply is ``{id: [state, task]}`` for each of ``ids`` that the node holds.
    """
    wanted = {ids} if isinstance(ids, str) else set(ids)
    return {
        request.id: (_state_of(request), _describe(request, node))
        for request in node.ledger.at(*HELD_STAGES)
        if request.id in wanted
    }


@commands.inspect
def task_history(  # noqa: PLR0917 - all but the last have been released as positional
    node: Node,
    search: Annotated[str, Argument(NAME, "a task id, or part of a task's name")] = "",
    n: Annotated[int, Argument(COUNT, "number of entries (default: 20)")] = 20,
    state: Annotated[str | None, Argument(NAME, "only this state, such as FAILURE")] = None,
    exact: bool = False,  # ``search`` is an id, perhaps of a chord's body
    where: dict[str, Any] | None = None,  # the fields of a protocol/history.Query
) -> Any:
    """List the tasks that are here now or ended recently, latest first.

    There is an entry for each attempt. A node remembers its last 5,000 successes and 1,000 of each other state. Celery
    nodes do not support this command.
    """
    now = time.time()
    held = (_held(node, each, now) for each in node.ledger.at(*HELD_STAGES) if matches(search, each.id, each.name))
    found = (
        task
        for task in itertools.chain(held, node.history.find(search))
        if state in (None, task.state) and (task.state != SCHEDULED or task.id == search or (task.due or now) >= now)
    )
    if exact:
        bodies = [chord_body(each) for each in node.ledger.at(*HELD_STAGES) if each.message.chord]
        own = [task for task in found if task.id == search]
        candidates = own or (*node.history.chord_bodies(search), *bodies)
        found = (task for task in dict.fromkeys(candidates) if task and task.id == search)
    if where:
        query = Query(**where)
        found = (task for task in found if query.matches(task.as_json()))
    running = {request.id: request for request in node.ledger.at(Stage.RUNNING)}
    entries = []
    for task in heapq.nlargest(min(n, MAX_HISTORY), found, key=lambda task: task.at):
        request = running.get(task.id) if task.state == "STARTED" else None
        entries.append({**task.as_json(), "arguments": request and node.worker.arguments_of(request)})
    return entries


def _held(node: Node, request: Request, now: float) -> PastTask:
    state = {"active": "STARTED", "scheduled": SCHEDULED}.get(_state_of(request), "RECEIVED")
    at = now - (time.monotonic() - (request.started_at or request.received_at))
    eta = request.message.eta
    due = eta.timestamp() if eta and state == SCHEDULED else None
    attempt = attempt_number(request.message.retries, request.message.headers)
    task = PastTask(request.id, request.name, request.delivery.queue, state, attempt, at, due=due)
    return task._replace(
        keys=node.history.keys_of(request), parent=request.message.parent_id, waits_for=_waits_for(node, request)
    )


def _waits_for(node: Node, request: Request) -> str | None:
    if request.stage is Stage.DEFERRED and request.message.eta is None:
        return "the quiet time of its debounce"
    wait = node.scheduler.waits_for(request)
    return None if wait is None else wait.text


@commands.inspect
def task_costs(node: Node, recent: bool = False) -> Any:
    """Show the totals from which greenworker top computes its table.

    They cover the runs since the node's start. Celery nodes do not support this command.
    """
    in_children, host_waits = list(isolation(node)["tasks"]), node.scheduler.statistics.host_waits.report()
    return {**node.costs.report(recent=recent), "in_children": in_children, "host_waits": host_waits}


@commands.inspect
def task_failures(
    node: Node,
    n: Annotated[int, Argument(COUNT, "number of groups (default: 20)")] = 20,
    tracebacks: bool = True,  # the dashboard polls without them
) -> Any:
    """List the recent failures and retries, grouped by task and exception.

    Each group has its count, its latest traceback and ids, and the time at which the task last succeeded, if the node
    remembers. Celery nodes do not support this command.
    """
    groups = node.history.failures()[: min(n, MAX_HISTORY)]
    return groups if tracebacks else [{**group, "traceback": None} for group in groups]


@commands.inspect
def revoked(node: Node) -> Any:
    """List the ids of revoked tasks."""
    return node.revocations.listing()


@commands.inspect
def slow(node: Node, n: Annotated[int, Argument(COUNT, "number of tasks (default: 10)")] = 10) -> Any:
    """List the longest-running tasks.

    Each has its age in seconds. Celery nodes do not support this command.
    """
    return node.loop_watch.running(n)


@commands.inspect
def stacks(node: Node, ids: Annotated[list[str] | None, Argument(ID, "task ids", gather=list)] = None) -> Any:
    """Show the stack traces and ages of running tasks.

    The reply maps task ids to stack traces, for ``ids`` or else for the 100 longest-running tasks. The command line
    groups equal stacks. Celery nodes do not support this command.
    """
    running = {request.id: request for request in node.ledger.at(Stage.RUNNING)}
    ages = {each["id"]: each for each in node.loop_watch.running(len(running) if ids else MAX_STACKS)}
    wanted = [task_id for task_id in ages if task_id in running and (not ids or task_id in ids)]
    return {task_id: {**ages[task_id], "stack": node.loop_watch.stack_of(running[task_id])} for task_id in wanted}


@commands.command("inspect", internal=True)
def still_running(
    node: Node, ids: list[str] | None = None, stamps: list[str] | None = None, task_pattern: str | None = None
) -> Any:
    """Report which of these tasks run on although they have been terminated, for app/remote/aftermath."""
    if task_pattern is None:
        running = node.dispatcher.running(ids or (), stamps or ())
    else:
        running = [each for each in node.ledger.at(Stage.RUNNING) if patterns.matches(each.name, task_pattern)]
    return [
        {
            "id": request.id,
            "name": request.name,
            "pid": os.getpid() if request.child is None else request.child.pid,
            "in_child": request.child is not None,
        }
        for request in itertools.islice(filter(_is_terminated, running), MAX_LISTED_TASKS)
    ]


def _is_terminated(request: Request) -> bool:
    match request.stopping:
        case Revoked(reason="terminated") | Requeued(terminated=True):
            return True
    return False


@commands.command("inspect", internal=True)
def complete_ids(node: Node, ids: list[str]) -> Any:
    """Report some ids of held and recent tasks that are, or start with, one of ``ids``, for app/remote/aftermath."""
    held = [request.id for request in node.ledger.at(*HELD_STAGES)]
    known = sorted({*held, *(task.id for task in node.history.find())})
    found: list[str] = []
    for start in ids:
        first = bisect.bisect_left(known, start)
        found += (each for each in known[first : first + MAX_COMPLETIONS] if each.startswith(start))
    return found


def _requests_in(node: Node, state: str) -> Iterator[Request]:
    """Yield the first MAX_LISTED_TASKS requests in this state, and let tasks run while they are described."""
    pacer = Pacer()
    requests = (each for each in node.ledger.at(*HELD_STAGES) if _state_of(each) == state)
    for request in itertools.islice(requests, MAX_LISTED_TASKS):
        yield request
        pacer.step()


def _state_of(request: Request) -> str:
    """Return ``active`` (running), ``scheduled`` (waiting for its ETA) or ``reserved`` (due, but not started)."""
    if request.stage is Stage.RUNNING:
        return "active"
    if request.stage is Stage.DEFERRED and request.message.eta is not None:
        return "scheduled"
    return "reserved" if request.stage in HELD_STAGES else "ready"


def _describe(request: Request, node: Node) -> dict[str, Any]:
    """Describe a task in the format of Celery's ``inspect active``."""
    running = request.stage is Stage.RUNNING
    return {
        **_describe_message(request.message, request.delivery.size, node),
        "time_start": time.time() - (time.monotonic() - request.started_at) if running else None,
        "acknowledged": request.delivery.settled is not None,
        "delivery_info": request.delivery_info,
        "worker_pid": (os.getpid() if request.child is None else request.child.pid) if running else None,
    }


def _describe_message(message: TaskMessage, size: int, node: Node) -> dict[str, Any]:
    """Describe a task that has not started, whose body has ``size`` bytes. Long arguments become truncated text.

    Programs get the real arguments, as from Celery. If those have secrets, ``masked`` has what to show in their place.
    """
    call = MaskedCall(node.app, message)
    arguments: dict[str, Any]
    if size > MAX_FULL_BODY_BYTES:
        arguments = dict(zip(("args", "kwargs"), call.texts(MAX_REPR_CHARS), strict=True))
    else:
        arguments = {"args": list(message.args), "kwargs": dict(message.kwargs)}
        if masked := call.replacements():
            arguments["masked"] = masked
    return {
        "id": message.id,
        "name": message.task,
        **arguments,
        "type": message.task,
        "hostname": node.hostname,
        "time_start": None,
        "acknowledged": False,
        "worker_pid": None,
    }


# --- the node --------------------------------------------------------------------------------------------------------


@commands.inspect
def ping(node: Node) -> Any:
    """Check which nodes respond.

    The reply is ``{"ok": "pong"}``.
    """
    return {"ok": "pong"}


@commands.inspect
def stats(node: Node) -> Any:
    """Show statistics: pool, broker, task counts, memory and CPU time.

    The keys match Celery's. greenworker nodes also include each boot step's info under ``steps``.
    """
    steps = node.worker.info()
    children = steps.get("pool", {}).get("isolation", {}).get("children")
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
            **({"processes": children} if children else {}),
        },
        "broker": _broker(node.settings.broker),
        "prefetch_count": steps.get("consumer", {}).get("tasks", {}).get("prefetch_count", 0),
        "rusage": _resource_usage(),
        "steps": steps,
        **({"generation": node.handover.generation} if node.handover.generation else {}),
    }


def _broker(broker: BrokerSettings) -> dict[str, Any]:
    """Return kombu's connection info for these settings, without the password."""
    url = kombu_url(broker.url[0].removeprefix(KOMBU_PREFIX))
    heartbeat, timeout = broker.heartbeat, broker.connect_timeout
    info: dict[str, Any] = Connection(url, heartbeat=heartbeat, connect_timeout=timeout).info()  # type: ignore[no-untyped-call]
    del info["password"]
    if "://" in (info["hostname"] or ""):  # a transport that parses the URL itself
        info["hostname"] = mask_url(info["hostname"])
    return {**info, "alternates": [mask_url(url) for url in broker.url[1:]]}


def _resource_usage() -> dict[str, float]:
    """Return ``getrusage`` for this process, with Celery's key names."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {name[3:]: getattr(usage, name) for name in dir(usage) if name.startswith("ru_")}


@commands.inspect
def active_queues(node: Node) -> Any:
    """List the queues being consumed.

    The format matches Celery's. ``paused`` is the time when the queue was paused, or None.
    """
    paused = node.consumer.queues.paused
    return [{**_queue(queue), "paused": paused.get(queue.name)} for queue in node.consumer.queues.specs]


@commands.command("inspect", internal=True)
def queue_overview(node: Node) -> Any:
    """Report the app's queues, and the tasks that wait here for their ETA or rate limit, for app/remote/survey."""
    delayed = Counter(request.delivery.queue for request in node.ledger.at(Stage.DEFERRED))
    rate_limited: Counter[str] = Counter()
    for (_, queue), count in node.scheduler.rate_backlogs().items():
        rate_limited[queue] += count
    return {
        "known_queues": node.app.known_queues(),
        "delayed": dict(delayed + rate_limited),
        "rate_limited": dict(rate_limited),
        "prefetched": dict(node.dispatcher.prefetched()),
        "demand": dict(node.dispatcher.demand()),
        "key_rates": node.key_counts.rates,
        "worker_limits": node.task_controls.worker_limits,
        "max_running": node.task_controls.max_running,
        "time": time.time(),
    }


@commands.command("inspect", internal=True)
def key_counts(node: Node, side_queues: list[str] | None = None) -> Any:
    """Report the running and waiting tasks by key, for app/remote/backlog_by_key."""
    return node.key_counts.report(node.ledger.at(Stage.RUNNING, Stage.WAITING), side_queues or ())


@commands.command("inspect", internal=True)
def key_waits(node: Node, side_queues: list[str] | None = None) -> Any:
    """Report what the side queues with these entries wait for, and their pace, for app/remote/vitals."""
    sides = [SideQueue.of(entry, 0.0) for entry in side_queues or ()]
    return {name: asdict(wait) for name, wait in node.vitals.limit_waits.of_keys(sides).items()}


def _queue(queue: QueueSpec) -> dict[str, Any]:
    if queue.kombu_queue is not None:
        return dict(queue.kombu_queue.as_dict(recurse=True))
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
    taskinfoitems: Annotated[list[str] | None, Argument(OPTION, "option names", gather=list)] = None,
    builtins: bool = False,  # include Celery's built-in tasks
) -> Any:
    """List the registered tasks, with the given options of each, such as rate_limit."""
    items = [item for item in taskinfoitems or TASK_OPTIONS if not item.startswith("_")]
    described = []
    for task in sorted(node.app.tasks.values(), key=lambda task: task.name):
        if task.name.startswith("celery.") and not builtins:
            continue
        options = {item: getattr(task, item, None) for item in items}
        shown = " ".join(f"{item}={value}" for item, value in options.items() if value is not None)
        described.append(f"{task.name} [{shown}]" if shown else task.name)
    return described


@commands.inspect
def conf(
    node: Node,
    with_defaults: Annotated[bool, Argument(YES_NO, "include default values (default: no)")] = False,
) -> Any:
    """Show the settings, with secrets masked.

    They are named as in an INI file.
    """
    return shown_values(node.settings, with_defaults=with_defaults)


@commands.inspect
def report(node: Node) -> Any:
    """Show versions and settings for a bug report.

    The reply is ``{"ok": text}``.
    """
    versions = " ".join(f"{package}:{version}" for package in PACKAGES if (version := _version(package)))
    lines = [
        f"software -> greenworker:{greenworker.__version__} py:{platform.python_version()} {versions}",
        f"platform -> {platform.platform()} {platform.machine()} {sys.implementation.name}",
        f"app      -> {node.app.name}, {node.app.tasks.own_count()} tasks",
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
    """Show the logical clock.

    The reply is ``{"clock": number}``.
    """
    return {"clock": node.logical_clock.value}


# --- debugging -------------------------------------------------------------------------------------------------------


@commands.inspect
def hub(node: Node) -> Any:
    """Show the event loop lag, and the tasks that blocked the loop the longest.

    Celery nodes do not support this command.
    """
    return node.loop_watch.snapshot()


@commands.inspect
def isolation(node: Node) -> Any:
    """Show the child processes, and where each task name runs and why.

    Celery nodes do not support this command.
    """
    return node.worker.info()["pool"]["isolation"]


@commands.inspect
def services(node: Node) -> Any:
    """Show the busiest hosts that tasks call over HTTP or SMTP, their refusals, and their limits.

    The reply has the 20 busiest hosts, and the ten that have failed most often in a row. For each, it has the ``tasks``
    that call it, the calls ``running`` now, the ``seconds`` of a recent call, ``calls_per_minute``,
    ``refusals_per_minute``, all ``refusals`` so far, and the ``failures`` of any kind with the ``last_failure``. Under
    ``[host PATTERN]``, it has that section as its ``reason``, the ``limit`` of its ``max_running`` with its
    ``running_scope``, its ``rate_limit`` with its ``rate_scope``, the calls that are ``waiting``, and the
    ``wait_seconds`` of a recent one. While no call may start, it has the remaining ``pause_seconds``, and the
    ``pause_reason`` "Retry-After" or "quota". Celery nodes do not support this command.
    """
    return node.scheduler.statistics.services()


@commands.inspect
def breakers(node: Node) -> Any:
    """List the circuit breakers that are open, are recovering or have given up, with their waiting tasks.

    Each has its ``name`` and ``key``, its ``state``, the tasks ``waiting`` and the last ``error``. Breakers are shared,
    so all nodes give the same reply. Celery nodes do not support this command.
    """
    store = limit_store(node.settings)
    if store is None:
        return []
    with closing(store):
        found = count_held(node.settings, store, open_breakers(store))
    return [
        {"name": each.name, "key": each.key, "state": each.state, "waiting": each.waiting, "error": each.error}
        for each in found
    ]


@commands.command("inspect", internal=True)
def deployment_facts(node: Node) -> Any:
    """Report the limits, drivers and tasks that ``greenworker doctor`` checks."""
    return asdict(checkup.facts(node))


@commands.command("inspect", internal=True)
def vitals(node: Node) -> Any:
    """Report what the rules in ``diagnosis`` need to find stuck tasks, backlogs and leaks."""
    return node.vitals.report()


@commands.command("inspect", internal=True)
def trial_task(
    node: Node,
    invocation: Annotated[str, Argument(NAME, "the service's InvocationID in systemd")],
    trial_id: Annotated[str, Argument(ID, "the id of the test task")],
) -> Any:
    """Look for the test task of ``service install``, if systemd has started this node as ``invocation``."""
    if os.environ.get("INVOCATION_ID") != invocation:
        return {"ok": "this node belongs to another service"}
    return asdict(arrival.look_for_task(node.settings, trial_id))


@commands.inspect
def memsample(node: Node) -> Any:
    """Sample the memory usage, and record it for memdump."""
    node.memory_samples.append(resident_bytes())
    return _mebibytes(node.memory_samples[-1])


@commands.inspect
def memdump(node: Node, samples: Annotated[int, Argument(COUNT, "number of samples (default: 10)")] = 10) -> Any:
    """Show the samples recorded by memsample.

    The reply is text with the last ``samples`` values and the current memory usage.
    """
    recent = list(node.memory_samples)[-samples:] if samples > 0 else []
    lines = ["- rss (sample):", *(f"-    > {_mebibytes(sample)}," for sample in recent)]
    return "\n".join([*lines, f"- rss (end): {_mebibytes(resident_bytes())}.", ""])


@commands.command("inspect", timeout=60.0)
def objgraph(
    node: Node,
    type: Annotated[str, Argument(NAME, "type name (default: Request)")] = "Request",
    num: Annotated[int, Argument(COUNT, "number of objects (default: 200)")] = 200,
    max_depth: Annotated[int, Argument(COUNT, "how far to follow references (default: 10)")] = 10,
) -> Any:
    """Graph the references to objects of a type, and return the image's path on the node.

    No task can run in the meantime.
    """
    try:
        graph: Any = importlib.import_module("objgraph")
    except ImportError:
        raise GreenworkerError("the objgraph package must be installed on the worker: pip install objgraph") from None
    suffix = ".png" if shutil.which("dot") else ".dot"  # dot, from Graphviz, renders the image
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
    from_node: Annotated[str, Argument(NAME, "name of the requesting node")],
    revoked: Annotated[Any, Argument(ID, "task ids", gather=list)] = None,
) -> Any:
    """Exchange revoked tasks and logical clocks.

    A starting node sends this to the others, and does not reply to itself. The reply also includes the persisted
    control state for queues and limits, and the known nodes, so that the sender knows how many replies to wait for.
    """
    if from_node == node.hostname:
        return None
    if isinstance(revoked, (list, dict)):  # older Celery versions send a mapping keyed by id
        node.revocations.merge([task_id for task_id in revoked if isinstance(task_id, str)])
    brief = revoked is False  # see consumer/mingle.py
    extra: dict[str, Any] = {}
    if node.cluster.running and not (brief and node.cluster.members.count > BRIEF_LENGTH):
        extra["nodes"] = node.cluster.members.names
    recent = node.revocations.recent()
    if brief and len(recent) > BRIEF_LENGTH:
        extra["checksum"] = node.revocations.checksum()
    else:
        extra["revoked"] = recent
    if brief and node.revocations.is_syncing:
        extra["syncing"] = True
    if node.replaced:
        extra["replaced"] = True
    for command in node.consumer.control_state.known:
        extra.setdefault("task_controls" if command.is_task_control else "orders", []).append(str(command))
    return {"clock": node.logical_clock.forward(), **extra}
