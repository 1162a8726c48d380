"""``greenworker events``: a live view of all nodes, per-task counts and rates, and the latest events."""

from __future__ import annotations

import argparse
import itertools
import json
import threading
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from greenworker.app.masking import HasTasks, mask_arguments
from greenworker.app.remote.events import Events
from greenworker.base.clock import Clock, SystemClock
from greenworker.cli.output import one_line
from greenworker.cli.project import SHOWN, client_app
from greenworker.cli.replies import format_elapsed
from greenworker.cli.terminal import Console, Group, Renderable, Table, Text
from greenworker.cli.values import format_time, positive_int
from greenworker.errors import EXIT_OK
from greenworker.protocol.redaction import with_masked_errors
from greenworker.settings.command_line import add_arguments
from greenworker.settings.secrets import mask

SUMMARY = "Monitor tasks and workers in real time."
REFRESHES_PER_SECOND = 4
DRAW_TIMEOUT = 5.0  # for the last refresh
MAX_EVENTS = 1_000_000_000
MAX_IDS = 50_000  # cached task names by id, because most events carry only the id
MAX_LINES = 50
OTHERS = "(others)"  # the row for tasks whose name is unknown
MIN_WIDTH_FOR_TIMES = 80  # minimum terminal width for the rate and runtime columns
RATE_WINDOW = 10  # seconds that rates are averaged over
NODE_LOST_AFTER = 2.0  # missed heartbeat intervals after which a node is shown in red

_HINT = "No task events yet. Enable them with: greenworker control enable_events"

DESCRIPTION = """\
Show live events from greenworker and Celery nodes: the nodes, counts of received, succeeded and failed tasks by name,
and the latest events. If the output is a file or a pipe, print one line per event instead. Exit on Ctrl-C or when the
pipe is closed.

Nodes send task events if [events] tasks is on (-E), or after: greenworker control enable_events"""

EPILOG = """\
exit codes:
   0  stopped by Ctrl-C, --limit or a closed pipe
  64  usage error
  69  broker unavailable at startup (later outages are retried)
  78  invalid settings

examples:
  greenworker events -C shop.ini
  greenworker events --json | jq 'select(.type == "task-failed")'
  greenworker events --json --limit 100 > sample.jsonl
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print each event as one line of JSON")
    parser.add_argument("-d", "--dump", action="store_true", help="print one line per event, even on a terminal")
    parser.add_argument("--limit", metavar="N", type=positive_int(MAX_EVENTS), help="exit after N events")
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Print events until Ctrl-C or the limit."""
    app = client_app("events", namespace)
    events = app.events()
    try:
        if namespace.json:
            for event in itertools.islice(events, namespace.limit):
                print(json.dumps(_masked(app, event), ensure_ascii=False), flush=True)
        elif namespace.dump or not Console().is_terminal:
            names = TaskNames()
            for event in itertools.islice(events, namespace.limit):
                print(one_line(format_event({**event, "name": names.name_of(event)})), flush=True)
        else:
            print(f"Events on {mask(app.settings.broker.url)} since {format_time(time.time())}")
            _watch(events, namespace.limit)
    except KeyboardInterrupt:
        pass  # the normal way to exit this command
    return EXIT_OK


def _masked(app: HasTasks, event: Mapping[str, Any]) -> dict[str, Any]:
    keys = [key for key in ("args", "kwargs") if isinstance(event.get(key), str)]
    return with_masked_errors(event) | {key: mask_arguments(app, str(event.get("name")), event[key]) for key in keys}


def _watch(events: Events, limit: int | None) -> None:
    view = EventView(lambda: events.connection_error, SystemClock())
    console = Console()
    stopped = threading.Event()

    def refresh() -> None:
        with console.live() as draw:
            while not stopped.wait(1 / REFRESHES_PER_SECOND):
                draw(view.render(console.width, console.height))
            draw(view.render(console.width, console.height))

    thread = threading.Thread(target=refresh, name="refresh", daemon=True)
    thread.start()
    try:
        for event in itertools.islice(events, limit):
            view.add(event)
    finally:
        stopped.set()
        thread.join(DRAW_TIMEOUT)


# --- the live view ----------------------------------------------------------------------------------------------------


class Rate:
    """Events per second over the last RATE_WINDOW full seconds, or since the first event if that is shorter."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._first_second: int | None = None

    def add(self, now: float) -> None:
        second = int(now)
        self._first_second = second if self._first_second is None else self._first_second
        self._counts[second] = self._counts.get(second, 0) + 1
        while len(self._counts) > RATE_WINDOW + 1:
            del self._counts[min(self._counts)]

    def per_second(self, now: float) -> float:
        """Return the mean rate, excluding the current, incomplete second."""
        first = max(int(now) - RATE_WINDOW, int(now) if self._first_second is None else self._first_second)
        counts = [count for second, count in self._counts.items() if first <= second < int(now)]
        return sum(counts) / max(1, int(now) - first)


@dataclass(slots=True)
class TaskRow:
    """Counters for one task name."""

    counts: Counter[str] = field(default_factory=Counter)  # event type suffix -> count
    finished: Rate = field(default_factory=Rate)
    run_time: float = 0.0  # total seconds of all successful runs


@dataclass(slots=True)
class NodeRow:
    """A node's latest event, and when it arrived (monotonic)."""

    seen_at: float
    event: Mapping[str, Any]


class TaskNames:
    """A cache of task names by id, because most events carry only the id."""

    def __init__(self) -> None:
        self._names: OrderedDict[str, str] = OrderedDict()

    def name_of(self, event: Mapping[str, Any]) -> str:
        """Return the name of the event's task, or an empty string if it is unknown."""
        task_id = str(event.get("uuid"))
        if event.get("name"):
            self._names[task_id] = str(event["name"])
            if len(self._names) > MAX_IDS:
                self._names.popitem(last=False)
        return self._names.get(task_id, "")


class EventView:
    """Counts events and renders them. One thread adds events while another renders."""

    def __init__(self, connection_error: Callable[[], str | None], clock: Clock) -> None:
        """``connection_error`` returns why the broker connection is down, or None while it is up."""
        self._connection_error = connection_error
        self._clock = clock
        self._lock = threading.Lock()  # guards everything below
        self._tasks: dict[str, TaskRow] = {}
        self._nodes: dict[str, NodeRow] = {}
        self._names = TaskNames()
        self._lines: deque[str] = deque(maxlen=MAX_LINES)

    def add(self, event: Mapping[str, Any]) -> None:
        """Count an event."""
        group, _, kind = str(event["type"]).partition("-")
        now = self._clock.monotonic()
        with self._lock:
            name = self._names.name_of(event)
            if group == "worker" and kind == "offline":
                self._nodes.pop(str(event.get("hostname")), None)
            elif group == "worker":
                self._nodes[str(event.get("hostname"))] = NodeRow(now, event)
            elif group == "task":
                self._add_task(name or OTHERS, kind, event, now)
            if kind != "heartbeat":
                self._lines.append(format_event({**event, "name": name}, is_brief=True))

    def _add_task(self, name: str, kind: str, event: Mapping[str, Any], now: float) -> None:
        row = self._tasks.setdefault(name, TaskRow())
        row.counts[kind] += 1
        if kind in {"succeeded", "failed"}:
            row.finished.add(now)
            row.run_time += number(event.get("runtime"))

    # --- rendering ---------------------------------------------------------------------------------------------------

    def render(self, width: int, height: int) -> Group:
        with self._lock:
            now = self._clock.monotonic()
            parts: list[Renderable] = [self._node_table(now, height // 5), Text()]
            tasks = self._task_table(now, height // 4, width) if self._tasks else Text(_HINT, "dim")
            parts += [tasks, Text()]
            used = len(Group(*parts).render(width))
            free_rows = max(0, height - used - 2)
            lines = list(self._lines)[-free_rows:] if free_rows else []
            parts += [Text(line, no_wrap=True) for line in lines]
        connection_error = self._connection_error()
        if connection_error:
            parts.append(Text(f"Disconnected, retrying: {connection_error}", "red", no_wrap=True))
        return Group(*parts)

    def _node_table(self, now: float, max_rows: int) -> Table:
        table = Table("Node", "Running", "Processed", "Load", "Last seen")
        for column in table.columns[1:]:
            column.justify = "right"
        for name, node in sorted(self._nodes.items())[: max(1, max_rows)]:
            silence = now - node.seen_at
            lost = silence > NODE_LOST_AFTER * (number(node.event.get("freq")) or 2.0)
            load = node.event.get("loadavg")
            latest = str(load[0]) if isinstance(load, list) and load else "?"
            cells = [name, str(node.event.get("active", "?")), str(node.event.get("processed", "?")), latest]
            cells.append(f"{format_elapsed(silence)} ago")
            table.add_row(*(Text(cell, "red" if lost else "") for cell in cells))
        return table

    def _task_table(self, now: float, max_rows: int, width: int) -> Table:
        wide = width >= MIN_WIDTH_FOR_TIMES
        table = Table("Task", "Received", "Succeeded", "Failed", "Retried", *(("Per sec", "Mean") if wide else ()))
        for column in table.columns[1:]:
            column.justify = "right"
            column.no_wrap = True  # only task names wrap
        rows = sorted(self._tasks.items(), key=lambda item: -sum(item[1].counts.values()))
        for name, row in rows[: max(1, max_rows)]:
            counts = [str(row.counts[kind]) for kind in ("received", "succeeded", "failed", "retried")]
            succeeded = row.counts["succeeded"]
            mean = f"{row.run_time / succeeded:.3f}s" if succeeded else ""
            table.add_row(name, *counts, *((f"{row.finished.per_second(now):.1f}", mean) if wide else ()))
        return table


def number(value: Any) -> float:
    """Return ``value`` if it is a number, otherwise 0. Events are untrusted input."""
    return value if isinstance(value, (int, float)) else 0.0


def format_event(event: Mapping[str, Any], *, is_brief: bool = False) -> str:
    """Format an event as one line: time, type, task, exception, id and node. The live view has no room for a date."""
    try:
        moment = float(event["timestamp"])
        at = time.strftime("%H:%M:%S", time.localtime(moment)) if is_brief else format_time(moment)
    except (KeyError, TypeError, ValueError, OverflowError, OSError):  # missing or invalid timestamp
        at = "??:??:??"
    event = with_masked_errors(event)
    words = [event.get(key) for key in ("name", "exception", "uuid", "hostname")]
    return " ".join([at, f"{event['type']:<16}", *(" ".join(str(word).split()) for word in words if word)])
