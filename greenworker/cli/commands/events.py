"""``greenworker events``: shows the events of all nodes live: nodes, tasks by name with their rates, the last events.

The view's memory is bounded. Beyond the bounds, tasks are counted under ``(others)``, and the oldest nodes and ids
forgotten.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.table import Table
from rich.text import Text

from greenworker.app.remote.events import Events
from greenworker.base.clock import Clock, SystemClock
from greenworker.cli.output import harmless
from greenworker.cli.project import SHOWN, client_app
from greenworker.cli.replies import make_console, make_table, span
from greenworker.cli.values import whole_number
from greenworker.errors import EXIT_OK
from greenworker.settings.command_line import add_arguments

SUMMARY = "Watch tasks and workers live."
REFRESHES = 4  # a second
MOST_EVENTS = 1_000_000_000
MOST_TASKS = 500  # names of tasks that have a row of their own
MOST_NODES = 500
MOST_IDS = 50_000  # tasks whose names are remembered by their ids, since most events have only the id
MOST_LINES = 50
OTHERS = "(others)"
TIMES_FROM_WIDTH = 80  # columns a terminal must have for the table of tasks to have rates and run times
RATE_TIME = 10  # a rate is the mean of so many seconds
NODE_LOST_AFTER = 2.0  # intervals between heartbeats after which a silent node is shown in red

_HINT = "No events of tasks yet. Nodes send them after: greenworker control enable_events"

_DESCRIPTION = """\
Show the events of greenworker's and Celery's nodes: which nodes there are, how many tasks run, succeed and fail, by
name, and the last events. Into a file or a pipe it writes a line for each event. It ends on Ctrl-C, and when the reader
of its pipe is gone.

Nodes send events of tasks if [events] tasks is on (-E), or after: greenworker control enable_events"""

_EPILOG = """\
exit codes:
   0  ended by Ctrl-C, by --limit or by its reader
  64  wrong command line
  69  the broker is unusable; later it is waited for
  78  wrong settings

examples:
  greenworker events -C shop.ini
  greenworker events --json | jq 'select(.type == "task-failed")'
  greenworker events --json --limit 100 > sample.jsonl
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    parser.add_argument("--json", action="store_true", help="print each event as a JSON object on a line of its own")
    parser.add_argument("--limit", metavar="N", type=whole_number(MOST_EVENTS), help="end after so many events")
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Print events until Ctrl-C or the limit; returns the exit code. Raises GreenworkerError."""
    events = client_app("events", namespace).events()
    try:
        if namespace.json:
            for event in itertools.islice(events, namespace.limit):
                print(json.dumps(event, ensure_ascii=False), flush=True)
        elif not sys.stdout.isatty():
            names = TaskNames()
            for event in itertools.islice(events, namespace.limit):
                print(line_of(harmless({**event, "name": names.name_of(event)})), flush=True)
        else:
            _watch(events, namespace.limit)
    except KeyboardInterrupt:
        pass  # the usual end of this command
    return EXIT_OK


def _watch(events: Events, limit: int | None) -> None:
    view = EventView(lambda: events.trouble, SystemClock())
    with Live(view, console=make_console(), refresh_per_second=REFRESHES):
        for event in itertools.islice(events, limit):
            view.add(harmless(event))


# --- the live view ----------------------------------------------------------------------------------------------------


class Rate:
    """Events per second, over the last RATE_TIME whole seconds, or since the first event if that is shorter."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._began: int | None = None

    def add(self, now: float) -> None:
        second = int(now)
        self._began = second if self._began is None else self._began
        self._counts[second] = self._counts.get(second, 0) + 1
        while len(self._counts) > RATE_TIME + 1:
            del self._counts[min(self._counts)]

    def per_second(self, now: float) -> float:
        """The mean rate. The current second does not count, because it is not over."""
        first = max(int(now) - RATE_TIME, int(now) if self._began is None else self._began)
        counts = [count for second, count in self._counts.items() if first <= second < int(now)]
        return sum(counts) / max(1, int(now) - first)


@dataclass(slots=True)
class TaskRow:
    """Counts for all tasks with one name."""

    counts: Counter[str] = field(default_factory=Counter)  # last word of an event's type -> number of such events
    ended: Rate = field(default_factory=Rate)
    run_time: float = 0.0  # seconds, the sum for all tasks that succeeded


@dataclass(slots=True)
class NodeRow:
    """The last event from a node, and when it came (monotonic)."""

    heard_at: float
    event: Mapping[str, Any]


class TaskNames:
    """Remembers the names of tasks by their ids, because most events only have the id."""

    def __init__(self) -> None:
        self._names: OrderedDict[str, str] = OrderedDict()

    def name_of(self, event: Mapping[str, Any]) -> str:
        """The name of the event's task; empty if it is not known."""
        task_id = str(event.get("uuid"))
        if event.get("name"):
            self._names[task_id] = str(event["name"])
            if len(self._names) > MOST_IDS:
                self._names.popitem(last=False)
        return self._names.get(task_id, "")


class EventView:
    """Counts events, and draws itself when rich prints it. One thread adds events while another draws."""

    def __init__(self, trouble: Callable[[], str | None], clock: Clock) -> None:
        """``trouble`` returns why there is no connection at the moment; None if there is one."""
        self._trouble = trouble
        self._clock = clock
        self._lock = threading.Lock()  # guards all below
        self._tasks: dict[str, TaskRow] = {}
        self._nodes: OrderedDict[str, NodeRow] = OrderedDict()  # the one heard of last is the last
        self._names = TaskNames()
        self._lines: deque[str] = deque(maxlen=MOST_LINES)

    def add(self, event: Mapping[str, Any]) -> None:
        """Count an event."""
        group, _, what = str(event["type"]).partition("-")
        now = self._clock.monotonic()
        with self._lock:
            name = self._names.name_of(event)
            if group == "worker":
                self._add_node(str(event.get("hostname")), what, event, now)
            elif group == "task":
                self._add_task(name or OTHERS, what, event, now)
            if what != "heartbeat":
                self._lines.append(line_of({**event, "name": name}))

    def _add_node(self, name: str, what: str, event: Mapping[str, Any], now: float) -> None:
        if what == "offline":
            self._nodes.pop(name, None)
            return
        self._nodes[name] = NodeRow(now, event)
        self._nodes.move_to_end(name)
        if len(self._nodes) > MOST_NODES:
            self._nodes.popitem(last=False)

    def _add_task(self, name: str, what: str, event: Mapping[str, Any], now: float) -> None:
        if name not in self._tasks and len(self._tasks) >= MOST_TASKS:
            name = OTHERS
        row = self._tasks.setdefault(name, TaskRow())
        row.counts[what] += 1
        if what in {"succeeded", "failed"}:
            row.ended.add(now)
            row.run_time += number(event.get("runtime"))

    # --- drawing -----------------------------------------------------------------------------------------------------

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        height = options.height or console.size.height
        with self._lock:
            now = self._clock.monotonic()
            parts: list[RenderableType] = [self._node_table(now, height // 5), Text()]
            tasks = self._task_table(now, height // 4, options.max_width) if self._tasks else Text(_HINT, "dim")
            parts += [tasks, Text()]
            used = sum(len(console.render_lines(part, options)) for part in parts)
            room = max(0, height - used - 2)
            parts += [Text(line, no_wrap=True, overflow="ellipsis") for line in list(self._lines)[-room:] if room]
        trouble = self._trouble()
        if trouble:
            parts.append(Text(f"No connection, trying again: {trouble}", "red", no_wrap=True, overflow="ellipsis"))
        yield Group(*parts)

    def _node_table(self, now: float, most: int) -> Table:
        table = make_table("Node", "Running", "Done", "Load", "Heard")
        for column in table.columns[1:]:
            column.justify = "right"
        for name, node in sorted(self._nodes.items())[: max(1, most)]:
            quiet = now - node.heard_at
            lost = quiet > NODE_LOST_AFTER * (number(node.event.get("freq")) or 2.0)
            load = node.event.get("loadavg")
            latest = str(load[0]) if isinstance(load, list) and load else "?"
            cells = [name, str(node.event.get("active", "?")), str(node.event.get("processed", "?")), latest]
            table.add_row(*cells, f"{span(quiet)} ago", style="red" if lost else "")
        return table

    def _task_table(self, now: float, most: int, width: int) -> Table:
        wide = width >= TIMES_FROM_WIDTH
        table = make_table("Task", "Received", "Succeeded", "Failed", "Retried", *(("Per s", "Mean") if wide else ()))
        for column in table.columns[1:]:
            column.justify = "right"
            column.no_wrap = True  # so that only the names of tasks are wrapped
        rows = sorted(self._tasks.items(), key=lambda item: -sum(item[1].counts.values()))
        for name, row in rows[: max(1, most)]:
            counts = [str(row.counts[what]) for what in ("received", "succeeded", "failed", "retried")]
            succeeded = row.counts["succeeded"]
            mean = f"{row.run_time / succeeded:.3f}s" if succeeded else ""
            table.add_row(name, *counts, *((f"{row.ended.per_second(now):.1f}", mean) if wide else ()))
        return table


def number(value: Any) -> float:
    """``value`` if it is a number, else 0: anybody can send an event."""
    return value if isinstance(value, (int, float)) else 0.0


def line_of(event: Mapping[str, Any]) -> str:
    """An event as one line: time, type, task, exception, id and node."""
    try:
        at = datetime.fromtimestamp(float(event["timestamp"])).strftime("%H:%M:%S")
    except (KeyError, TypeError, ValueError, OverflowError, OSError):  # the sender has given no valid time
        at = "??:??:??"
    words = [event.get(key) for key in ("name", "exception", "uuid", "hostname")]
    return " ".join([at, f"{event['type']:<16}", *(" ".join(str(word).split()) for word in words if word)])
