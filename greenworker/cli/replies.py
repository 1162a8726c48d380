"""Prints the replies to a remote-control command: in one table if all are short, otherwise node by node.

The layout depends on the shape of the reply, not on the command, so that custom commands look good too. There are
layouts for Celery-style tasks and queues, where tasks run, services, uniform records, lists, mappings and text.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from greenworker.app.masking import HasTasks, mask_arguments
from greenworker.app.remote.commands import NO_COMMAND
from greenworker.cli.output import escape_control_chars
from greenworker.cli.terminal import Console, Group, Renderable, Table, Text, multiline
from greenworker.control.diagnosis.limit_terms import host_terms, pause_text

MAX_LINE_CHARS = 100  # longest reply that fits in the table of all nodes
MIN_WIDTH_FOR_ARGUMENTS = 100  # minimum terminal width for showing task arguments
MAX_ARGUMENTS_CHARS = 100
MAX_GROUP_ROWS = 5  # tasks listed above a stack that they share
MAX_OVERFLOW = 1.2  # a table is split up if its cells need more than this multiple of the terminal width
NO_WRAP_FIELDS = frozenset({"id", "age", "host"})  # fields that are never wrapped
WRAPPED_WIDTHS = {"tasks": 30, "reason": 50}  # columns that suffice for the fields that wrap well
CHILD_FIELDS = ("children", "max_children", "busy", "waiting")  # shown above the tasks
PLACES = {"green_tasks": "green", "tasks": "children"}  # the keys of ``inspect isolation``
# The fields of ``inspect services`` that are worded below its table
LIMIT_FIELDS = {"reason", "limit", "running_scope", "rate_limit", "rate_scope", "pause_seconds", "pause_reason"}
DIGITS = 4  # decimal places; more would be noise, as in a node's CPU times


def error_of(reply: Any) -> str | None:
    """Return the error message in a node's reply, or None if the reply is not an error."""
    return str(reply["error"]) if isinstance(reply, Mapping) and set(reply) == {"error"} else None


def is_unknown(command: str, reply: Any) -> bool:
    """Return whether the reply of a Celery or greenworker node says that it does not know ``command``."""
    return error_of(reply) in {f"KeyError({command!r})", NO_COMMAND.format(command)}


def show_replies(console: Console, command: str, replies: Mapping[str, Any]) -> None:
    """Print the replies by node."""
    replies = escape_control_chars(replies)
    lines = {node: _line(command, reply) for node, reply in sorted(replies.items())}
    if all(line is not None for line in lines.values()):
        table = Table("Node", "Reply")
        for node, line in lines.items():
            table.add_row(node, line or "")
        console.print(table)
        return
    for node, line in lines.items():
        console.print(Text(node, "bold"))
        console.print(Group(line or render_reply(replies[node], console.width), indent=2))
        console.print()


def _line(command: str, reply: Any) -> Renderable | None:
    """Return the reply as one line, or None if it does not fit."""
    if is_unknown(command, reply):
        return Text(f"does not support {command!r}", "dim")
    error = error_of(reply)
    if error is not None:
        return multiline(error, "red")
    if isinstance(reply, Mapping) and len(reply) == 1:
        [(name, value)] = reply.items()
        text = text_of(value) if name == "ok" else f"{name}: {text_of(value)}"
        short = not isinstance(value, (Mapping, list))
    else:
        text = "none" if reply in ([], {}) else text_of(reply)
        short = not isinstance(reply, (Mapping, list)) or not reply
    return Text(text) if short and len(text) <= MAX_LINE_CHARS and "\n" not in text else None


# --- one node's reply -------------------------------------------------------------------------------------------------


def text_of(value: Any) -> str:
    """Format a scalar value."""
    if value is None:
        return "done"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return str(round(value, DIGITS))
    return str(value).strip("\n")


def render_reply(reply: Any, width: int) -> Renderable:
    """Render a reply of any shape for a terminal of ``width`` columns."""
    tasks = list(_tasks(reply))
    if tasks:
        return _task_table(tasks, width)
    if reply and isinstance(reply, list) and all(map(_is_queue, reply)):
        return _queue_table(reply)
    records = _records(reply)
    if records:
        return _record_table(records, width)
    if isinstance(reply, Mapping):
        return multiline(text_of(reply["ok"])) if set(reply) == {"ok"} else _rows(reply, width)
    if isinstance(reply, list):
        return Group(*(text_of(item) if isinstance(item, str) else render_reply(item, width) for item in reply))
    return multiline(text_of(reply))


def _isolation_table(reply: Mapping[str, Any]) -> Table:
    """Render task names, each with its place and reason. Those that agree in both share a row."""
    table = Table("Tasks", "Place", "Reason")
    for key, place in PLACES.items():
        names: dict[str, list[str]] = {}
        for name, reason in sorted(reply[key].items()):
            names.setdefault(reason, []).append(name)
        for reason, group in names.items():
            table.add_row(", ".join(group), place, reason)
    return table


def _rows(reply: Mapping[str, Any], width: int) -> Renderable:
    """Render a mapping as name-value rows, and where tasks run below them. Nested names are joined with dots."""
    if reply.keys() >= {*PLACES, *CHILD_FIELDS}:
        return Group(_rows({key: reply[key] for key in CHILD_FIELDS}, width), "", _isolation_table(reply))
    table = Table("", "", gap=2)
    rows = list(_flat(reply))
    left = width - max((len(name) for name, _ in rows), default=0) - 2
    for name, value in rows:
        label = Text(name, "dim")
        if value in ([], {}):
            table.add_row(label, "none")
        elif isinstance(value, list) and any(isinstance(item, (Mapping, list)) for item in value):
            table.add_row(label, render_reply(value, left))
        elif isinstance(value, list):
            table.add_row(label, ", ".join(map(text_of, value)))
        else:
            table.add_row(label, "" if value is None else multiline(text_of(value)))
    return table


def _flat(reply: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in reply.items():
        if isinstance(value, Mapping) and value:
            yield from _flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


# --- records ---------------------------------------------------------------------------------------------------------


def _records(reply: Any) -> Sequence[Mapping[str, Any]]:
    """Return the records in ``reply``: flat mappings with identical fields. Return none if it has another shape.

    The reply is either a list of records, or a mapping keyed by one of their fields.
    """
    items: list[Any] = reply if isinstance(reply, list) else []
    if isinstance(reply, Mapping):
        items = [item for key, item in reply.items() if isinstance(item, Mapping) and key in item.values()]
    if not items or len(items) < len(reply) or not all(isinstance(item, Mapping) for item in items):
        return []
    same = len({tuple(item) for item in items}) == 1
    flat = all(_fits_cell(name, value) for item in items for name, value in item.items())
    return items if same and flat else []


def _fits_cell(name: str, value: Any) -> bool:
    if isinstance(value, list):
        return name == "tasks" and all(isinstance(each, str) for each in value)
    return not isinstance(value, Mapping)


def _record_table(records: Sequence[Mapping[str, Any]], width: int) -> Renderable:
    """Render a table with a row per record. Multiline values follow their row, or all rows with the same stack."""
    if records[0].keys() >= {"host", *LIMIT_FIELDS}:
        return _services(records, width)
    long = [name for name in records[0] if any("\n" in text_of(record[name]) for record in records)]
    short = [name for name in records[0] if name not in long]
    if not long:
        return _short_table(short, records, width)
    parts: list[Renderable] = []
    groups: dict[object, list[Mapping[str, Any]]] = {}
    for index, record in enumerate(records):
        groups.setdefault(record["stack"] if long == ["stack"] else index, []).append(record)
    for group in sorted(groups.values(), key=len, reverse=True):
        parts.append(_short_table(short, group[:MAX_GROUP_ROWS], width))
        if len(group) > MAX_GROUP_ROWS:
            parts.append(f"and {len(group) - MAX_GROUP_ROWS} more with this stack (--json has their ids)")
        for name in long:
            indent = 0 if name == "stack" else 2  # a stack has its own
            parts.append(Group(multiline(text_of(group[0][name])), "", indent=indent))
    return Group(*parts)


def _services(rows: Sequence[Mapping[str, Any]], width: int) -> Renderable:
    """Render the figures of the hosts, and below them the limits of those that have any."""
    figures = _short_table([name for name in rows[0] if name not in LIMIT_FIELDS], rows, width)
    limited = [row for row in rows if row["reason"]]
    if not limited:
        return figures
    limits = Table("Host", "Section", "Limit")
    limits.columns[0].no_wrap = True
    for row in limited:
        lines = [Text(term) for term in host_terms(row)]
        if pause := pause_text(row["pause_seconds"], row["pause_reason"]):
            lines.append(Text(pause, "yellow"))
        limits.add_row(row["host"], row["reason"], Group(*lines))
    return Group(figures, "", limits)


def _short_table(names: Sequence[str], records: Sequence[Mapping[str, Any]], width: int) -> Renderable:
    """Render a table, or name-value rows for each record if most cells would wrap."""
    cells = [[_cell(name, record[name]) for name in names] for record in records]
    widths = dict(zip(names, (max(map(len, column)) for column in zip(*cells, strict=True)), strict=True))
    needed = sum(min(chars, WRAPPED_WIDTHS.get(name, chars)) + 3 for name, chars in widths.items())
    if needed > MAX_OVERFLOW * width:
        parts = [{name: record[name] for name in names} for record in records]
        return Group(*(Group(_rows(part, width), "") for part in parts))
    table = Table(*(name.replace("_", " ").capitalize() for name in names))
    for name, column in zip(names, table.columns, strict=True):
        column.no_wrap = name in NO_WRAP_FIELDS
    for row in cells:
        table.add_row(*row)
    return table


def _cell(name: str, value: Any) -> str:
    if name == "age" and isinstance(value, (int, float)):
        return format_elapsed(value)
    if isinstance(value, list):
        return ", ".join(value)
    return "" if value is None else text_of(value)


# --- tasks -----------------------------------------------------------------------------------------------------------


def _tasks(reply: Any) -> Iterator[tuple[str, Any]]:
    """Yield ``(when, task)`` for each task in a reply that has one of Celery's three task formats."""
    items = reply.values() if isinstance(reply, Mapping) else reply if isinstance(reply, list) else ()
    for item in items:
        if _is_task(item):  # active, reserved
            yield _since(item), item
        elif isinstance(item, Mapping) and _is_task(item.get("request")):  # scheduled
            yield _until(item.get("eta")), item["request"]
        elif isinstance(item, Sequence) and len(item) == 2 and _is_task(item[1]):  # query_task
            yield str(item[0]), item[1]


def mask_tasks(app: HasTasks, reply: Any) -> None:
    """Mask the arguments in a reply that lists tasks. Celery's nodes send no ``masked``, so theirs are searched."""
    for _, task in _tasks(reply):
        task.update(task.pop("masked", {}))
        for key in task.keys() & {"args", "kwargs"}:
            text = str(task[key])
            if (masked := mask_arguments(app, task["name"], text, parameters=())) != text:
                task[key] = masked


def _is_task(item: Any) -> bool:
    return isinstance(item, Mapping) and "id" in item and "name" in item and "args" in item


def _since(task: Mapping[str, Any]) -> str:
    started = task.get("time_start")
    if isinstance(started, (int, float)):
        return f"for {format_elapsed(time.time() - started)}"
    return f"waiting for {task['waits_for']}" if task.get("waits_for") else "waiting"


def _until(eta: Any) -> str:
    try:
        return f"in {format_elapsed(datetime.fromisoformat(eta).timestamp() - time.time())}"
    except (TypeError, ValueError):  # missing, or in another format
        return str(eta or "")


def format_seconds(seconds: float | None) -> str:
    """Format a run time or a wait: ``0.4ms``, ``35ms``, ``2.05s``, ``12m 30s``. None is unknown, and stays empty."""
    if seconds is None:
        return ""
    if seconds < 1:
        return f"{seconds * 1000:.{1 if seconds < 0.01 else 0}f}ms"
    return f"{seconds:.2f}s" if seconds < 10 else format_elapsed(seconds)


def format_wait(seconds: float | None, stamped: int, runs: int = 1) -> str:
    """Format the wait of ``runs``, of which only the ``stamped`` ones include the time in their queue."""
    if seconds is None or stamped >= runs:
        return format_seconds(seconds)
    return f"{format_seconds(seconds)} {'or more' if stamped else 'in worker'}"


def format_elapsed(seconds: float) -> str:
    """Format seconds in one or two units: ``3.2s``, ``12m 30s``, ``2h 05m``, ``3d 4h``."""
    if seconds < 60:
        return f"{max(0.0, seconds):.1f}s"
    minutes, rest = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes}m {rest:02}s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h {minutes:02}m" if hours < 24 else f"{hours // 24}d {hours % 24}h"


def _task_table(tasks: Sequence[tuple[str, Mapping[str, Any]]], width: int) -> Table:
    """Render a table of tasks. Ids are never wrapped, so that they can be copied."""
    wide = width >= MIN_WIDTH_FOR_ARGUMENTS
    table = Table("Task", "Id", "When", *(["Arguments"] if wide else []))
    table.columns[1].no_wrap = table.columns[2].no_wrap = True
    for when, task in tasks:
        [shortened] = Text(_arguments(task), no_wrap=True).render(MAX_ARGUMENTS_CHARS)
        arguments = Text(shortened.plain, no_wrap=True)
        table.add_row(str(task["name"]), str(task["id"]), when, *([arguments] if wide else []))
    return table


def _arguments(task: Mapping[str, Any]) -> str:
    args, kwargs = task.get("args"), task.get("kwargs")
    if not isinstance(args, (list, tuple)) or not isinstance(kwargs, Mapping):
        return f"{args} {kwargs}"  # they were sent as text
    return ", ".join([*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())])


# --- queues ----------------------------------------------------------------------------------------------------------


def _is_queue(item: Any) -> bool:
    return isinstance(item, Mapping) and "name" in item and isinstance(item.get("exchange"), Mapping)


def _queue_table(queues: Sequence[Mapping[str, Any]]) -> Table:
    """Render a table of queues. Of the thirty fields in kombu's description, only the routing ones are shown."""
    table = Table("Queue", "Exchange", "Type", "Routing key")
    for queue in queues:
        exchange = queue["exchange"]
        name = f"{queue['name']} (paused)" if queue.get("paused") else queue["name"]
        cells = (name, exchange.get("name"), exchange.get("type"), queue.get("routing_key"))
        table.add_row(*(str(cell or "") for cell in cells))
    return table
