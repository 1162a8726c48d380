"""Prints the answers of nodes to a remote-control command: as one table if all are short, else node by node.

The format of an answer depends only on the answer and not on the command, so that commands of the users' own look well,
too. There are formats for tasks and queues as Celery describes them, records with the same fields, lists, names with
values, and text.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from rich import box
from rich.console import Console, Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from greenworker.app.remote.commands import NO_COMMAND
from greenworker.cli.output import harmless

PIPED_WIDTH = 160  # columns if the output is not a terminal
LONGEST_LINE = 100  # characters that an answer may have in the table of all nodes
ARGUMENTS_FROM_WIDTH = 100  # columns a terminal must have for tasks to be shown with their arguments
LONGEST_ARGUMENTS = 100
MOST_FOLDING = 1.2  # a table whose cells need more than so many times the terminal's width is split up
WHOLE = frozenset({"id", "age"})  # fields that are never wrapped
DIGITS = 4  # decimals of a number; the rest is noise, as in the CPU times that a node measures


class Output(Console):
    """A console that raises BrokenPipeError, which output.py handles. rich itself would exit with 1."""

    def on_broken_pipe(self) -> None:
        raise BrokenPipeError


def make_console() -> Output:
    """A console that prints text as it is: rich does not look for markup or emoji in it."""
    width = None if sys.stdout.isatty() or "COLUMNS" in os.environ else PIPED_WIDTH
    return Output(width=width, markup=False, emoji=False, highlight=False)


def error_of(answer: Any) -> str | None:
    """The error in a node's answer; None if the answer is not an error."""
    return str(answer["error"]) if isinstance(answer, Mapping) and set(answer) == {"error"} else None


def is_unknown(command: str, answer: Any) -> bool:
    """Whether the node, one of Celery's or greenworker's, has answered that it does not know ``command``."""
    return error_of(answer) in {f"KeyError({command!r})", NO_COMMAND.format(command)}


def show_answers(console: Console, command: str, answers: Mapping[str, Any]) -> None:
    """Print the answers, by node."""
    answers = harmless(answers)
    lines = {node: _line(command, answer) for node, answer in sorted(answers.items())}
    if all(line is not None for line in lines.values()):
        table = make_table("Node", "Answer")
        for node, line in lines.items():
            table.add_row(node, line)
        console.print(table)
        return
    for node, line in lines.items():
        console.print(Text(node, "bold"))
        console.print(
            Padding(body_of(answers[node], console.width) if line is None else line, (0, 0, 0, 2), expand=False)
        )
        console.print()


def _line(command: str, answer: Any) -> Text | None:
    """The answer as text of one line; None if it does not fit."""
    if is_unknown(command, answer):
        return Text(f"has no command {command!r}", "dim")
    error = error_of(answer)
    if error is not None:
        return Text(error, "red")
    if isinstance(answer, Mapping) and len(answer) == 1:
        [(name, value)] = answer.items()
        text = text_of(value) if name == "ok" else f"{name}: {text_of(value)}"
        short = not isinstance(value, (Mapping, list))
    else:
        text = "none" if answer in ([], {}) else text_of(answer)
        short = not isinstance(answer, (Mapping, list)) or not answer
    return Text(text) if short and len(text) <= LONGEST_LINE and "\n" not in text else None


# --- the answer of one node -------------------------------------------------------------------------------------------


def make_table(*columns: str) -> Table:
    """A table without a frame, in the style of all commands."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for name in columns:
        table.add_column(name, overflow="fold")
    return table


def text_of(value: Any) -> str:
    """The text for a single value, which is neither a list nor a mapping."""
    if value is None:
        return "done"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return str(round(value, DIGITS))
    return str(value).strip("\n")


def body_of(answer: Any, width: int) -> RenderableType:
    """An answer of any form, for a terminal of ``width`` columns."""
    tasks = list(_tasks(answer))
    if tasks:
        return _task_table(tasks, width)
    if answer and isinstance(answer, list) and all(map(_is_queue, answer)):
        return _queue_table(answer)
    records = _records(answer)
    if records:
        return _record_table(records, width)
    if isinstance(answer, Mapping):
        return Text(text_of(answer["ok"])) if set(answer) == {"ok"} else _rows(answer, width)
    if isinstance(answer, list):
        return Group(*(body_of(item, width) for item in answer))
    return Text(text_of(answer))


def _rows(answer: Mapping[str, Any], width: int) -> Table:
    """A mapping as rows of a name and a value. The names in nested mappings are joined by dots."""
    table = Table(box=None, pad_edge=False, show_header=False)
    table.add_column(style="dim", overflow="fold")
    table.add_column(overflow="fold")
    rows = list(_flat(answer))
    left = width - max((len(name) for name, _ in rows), default=0) - 2
    for name, value in rows:
        if value in ([], {}):
            table.add_row(name, "none")
        elif isinstance(value, list) and any(isinstance(item, (Mapping, list)) for item in value):
            table.add_row(name, body_of(value, left))
        elif isinstance(value, list):
            table.add_row(name, ", ".join(map(text_of, value)))
        else:
            table.add_row(name, "" if value is None else text_of(value))
    return table


def _flat(answer: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in answer.items():
        if isinstance(value, Mapping) and value:
            yield from _flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


# --- records ---------------------------------------------------------------------------------------------------------


def _records(answer: Any) -> Sequence[Mapping[str, Any]]:
    """The records in ``answer``: mappings with the same fields, without nested values. Empty if it is anything else.

    The answer is a list of them, or a mapping whose keys are the values of one of their fields.
    """
    items: list[Any] = answer if isinstance(answer, list) else []
    if isinstance(answer, Mapping):
        items = [item for key, item in answer.items() if isinstance(item, Mapping) and key in item.values()]
    if not items or len(items) < len(answer) or not all(isinstance(item, Mapping) for item in items):
        return []
    same = len({tuple(item) for item in items}) == 1
    flat = not any(isinstance(value, (Mapping, list)) for item in items for value in item.values())
    return items if same and flat else []


def _record_table(records: Sequence[Mapping[str, Any]], width: int) -> RenderableType:
    """A table with a row for each record. Texts of several lines, such as a stack, follow after the record's row."""
    long = [name for name in records[0] if any("\n" in text_of(record[name]) for record in records)]
    short = [name for name in records[0] if name not in long]
    if not long:
        return _short_table(short, records, width)
    parts: list[RenderableType] = []
    for record in records:
        parts.append(_short_table(short, [record], width))
        parts += [Padding(text_of(record[name]), (0, 0, 1, 0)) for name in long]
    return Group(*parts)


def _short_table(names: Sequence[str], records: Sequence[Mapping[str, Any]], width: int) -> RenderableType:
    """A table; if it would have to wrap most cells, a list of names and values for each record instead."""
    cells = [[_cell(name, record[name]) for name in names] for record in records]
    needed = sum(max(map(len, column)) + 3 for column in zip(*cells, strict=True))
    if needed > MOST_FOLDING * width:
        parts = [{name: record[name] for name in names} for record in records]
        return Group(*(Padding(_rows(part, width), (0, 0, 1, 0)) for part in parts))
    table = make_table(*(name.replace("_", " ").capitalize() for name in names))
    for name, column in zip(names, table.columns, strict=True):
        column.no_wrap = name in WHOLE
    for row in cells:
        table.add_row(*row)
    return table


def _cell(name: str, value: Any) -> str:
    if name == "age" and isinstance(value, (int, float)):
        return span(value)
    return "" if value is None else text_of(value)


# --- tasks -----------------------------------------------------------------------------------------------------------


def _tasks(answer: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """``(when, task)`` for each task of an answer, if it has tasks in one of Celery's three forms."""
    items = answer.values() if isinstance(answer, Mapping) else answer if isinstance(answer, list) else ()
    for item in items:
        if _is_task(item):  # active, reserved
            yield _since(item), item
        elif isinstance(item, Mapping) and _is_task(item.get("request")):  # scheduled
            yield _until(item.get("eta")), item["request"]
        elif isinstance(item, Sequence) and len(item) == 2 and _is_task(item[1]):  # query_task
            yield str(item[0]), item[1]


def _is_task(item: Any) -> bool:
    return isinstance(item, Mapping) and "id" in item and "name" in item and "args" in item


def _since(task: Mapping[str, Any]) -> str:
    started = task.get("time_start")
    return f"for {span(time.time() - started)}" if isinstance(started, (int, float)) else "waits"


def _until(eta: Any) -> str:
    try:
        return f"in {span(datetime.fromisoformat(eta).timestamp() - time.time())}"
    except (TypeError, ValueError):  # missing, or in another format
        return str(eta or "")


def span(seconds: float) -> str:
    """Seconds as text in one or two units: ``3.2s``, ``12m 30s``, ``2h 05m``, ``3d 4h``."""
    if seconds < 60:
        return f"{max(0.0, seconds):.1f}s"
    minutes, rest = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes}m {rest:02}s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h {minutes:02}m" if hours < 24 else f"{hours // 24}d {hours % 24}h"


def _task_table(tasks: Sequence[tuple[str, Mapping[str, Any]]], width: int) -> Table:
    """A table of tasks. Their ids are never wrapped, so that they can be copied."""
    wide = width >= ARGUMENTS_FROM_WIDTH
    table = make_table("Task", "Id", "When", *(["Arguments"] if wide else []))
    table.columns[1].no_wrap = table.columns[2].no_wrap = True
    for when, task in tasks:
        arguments = Text(_arguments(task), no_wrap=True, overflow="ellipsis")
        arguments.truncate(LONGEST_ARGUMENTS, overflow="ellipsis")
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
    """A table of queues. Of the thirty fields in kombu's description it shows only those that tell the routing."""
    table = make_table("Queue", "Exchange", "Type", "Routing key")
    for queue in queues:
        exchange = queue["exchange"]
        name = f"{queue['name']} (paused)" if queue.get("paused") else queue["name"]
        cells = (name, exchange.get("name"), exchange.get("type"), queue.get("routing_key"))
        table.add_row(*(str(cell or "") for cell in cells))
    return table
