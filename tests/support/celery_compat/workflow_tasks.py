"""Tasks for workflows, which both greenworker and Celery run, and the workflows that tests make of them.

``app`` is greenworker's own App. ``workflow_celery`` has the Celery app.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import greenworker
from tests.support.journal import note


@dataclass(frozen=True)
class Raises:
    """The class name of the exception that ``get`` raises, and how often the errback is called."""

    name: str
    alarms: int = 0


def define(app: Any, library: ModuleType, alarm: Callable[..., None] = note) -> SimpleNamespace:
    """Register the tasks with ``app``. Return their ``s`` methods and the workflow classes of ``library``."""

    def add(x: int, y: int) -> int:
        return x + y

    def echo(value: Any) -> Any:
        return value

    def total(values: list[int]) -> int:
        return sum(values)

    def fail(*args: Any) -> None:
        raise LookupError("no such order")

    def errback(request: Any, exc: Exception, traceback: Any, tag: str) -> None:
        alarm(alarm=tag)

    def hold(path: str) -> int:
        deadline = time.monotonic() + 60
        while not Path(path).exists() and time.monotonic() < deadline:
            time.sleep(0.02)
        return 0

    def become(self: Any, *args: Any) -> Any:
        *values, replacement = args
        return self.replace(library.signature(replacement, app=app).clone(values))

    unshared = {} if library is greenworker else {"shared": False}  # or Celery adds them to every later app
    tasks = {
        each.__name__: app.task(name=f"flow.{each.__name__}", bind=each is become, **unshared)(each)
        for each in (add, echo, total, fail, errback, hold, become)
    }
    classes = {name: getattr(library, name) for name in ("chain", "group", "chord")}
    return SimpleNamespace(**{name: task.s for name, task in tasks.items()}, **classes, tasks=tasks)


def pair(w: Any, *args: int) -> Any:
    """Return a group that adds 1 and 2 to its argument."""
    return w.group(w.add(*args, 1), w.add(*args, 2))


# Name -> a function that builds the workflow, and its outcome. The errback ``e`` is called for some failures.
CASES: dict[str, tuple[Callable[[Any, Any], Any], Any]] = {
    "chain": (lambda w, e: w.add(1, 2) | w.add(3) | w.add(4), 10),
    "chain of one": (lambda w, e: w.chain(w.add(1, 2)), 3),
    "chain of chains": (lambda w, e: w.chain(w.add(1, 2) | w.add(3), w.add(4) | w.add(5)), 15),
    "immutable step": (lambda w, e: w.add(1, 2) | w.add(3, 4).set(immutable=True), 7),
    "group": (lambda w, e: pair(w, 0), [1, 2]),
    "group of one": (lambda w, e: w.group([w.add(1, 2)]), [3]),
    "empty group": (lambda w, e: w.group([], app=w.tasks["add"].app), []),
    "group from a generator": (lambda w, e: w.group(w.add(n, n) for n in range(3)), [0, 2, 4]),
    "group in a group": (lambda w, e: w.group(pair(w, 0), w.add(5, 5)), [1, 2, 10]),
    "chains in a group": (lambda w, e: w.group(w.add(1, 1) | w.add(1), w.add(2, 2) | w.add(2)), [3, 6]),
    "chord in a group": (lambda w, e: w.group(pair(w, 0) | w.total(), w.add(5, 5)), [3, 10]),
    "chain ends in a group": (lambda w, e: w.add(1, 2) | pair(w), [4, 5]),
    "group in a chain": (lambda w, e: w.add(1, 2) | pair(w) | w.total() | w.add(1), 10),
    "group of one in a chain": (lambda w, e: w.add(1, 2) | w.group([w.add(1)]) | w.echo(), 4),
    "empty group in a chain": (lambda w, e: w.chain(w.add(1, 2), w.group([]), w.add(1)), 4),
    "two chords in a chain": (lambda w, e: w.add(0, 0) | pair(w) | w.total() | pair(w) | w.echo(), [4, 5]),
    "chord": (lambda w, e: w.chord([w.add(n, 0) for n in range(12)], w.echo()), list(range(12))),
    "chord of one": (lambda w, e: w.chord([w.add(1, 2)], w.echo()), [3]),
    "empty chord": (lambda w, e: w.chord([], w.echo()), []),
    "chain as a body": (lambda w, e: w.chord(pair(w, 0), w.total() | w.add(1)), 4),
    "group as a body": (lambda w, e: pair(w, 0) | w.group(w.total(), w.echo()), [3, [1, 2]]),
    "chord as a body": (lambda w, e: w.chord(pair(w, 0), w.group(w.total(), w.total()) | w.echo()), [3, 3]),
    "chains in a header": (lambda w, e: w.chord([w.add(1, 1) | w.add(1), w.add(2, 2)], w.echo()), [3, 4]),
    "chords in a header": (lambda w, e: w.chord([pair(w, 0) | w.total(), pair(w, 1) | w.total()], w.echo()), [3, 5]),
    "header ends in a group": (lambda w, e: w.chord([w.add(0, 0), w.add(1, 2) | pair(w)], w.echo()), [0, [4, 5]]),
    "chunks": (lambda w, e: w.tasks["add"].chunks(zip(range(5), range(5), strict=True), 2), [[0, 2], [4, 6], [8]]),
    "map": (lambda w, e: w.tasks["total"].map([[1, 2], [3]]), [3, 3]),
    "replaced by a task": (lambda w, e: w.become(w.add(1, 2)), 3),
    "replaced twice": (lambda w, e: w.become(w.become(w.add(1, 2))), 3),
    "replaced by a group": (lambda w, e: w.become(pair(w, 0)), [1, 2]),
    "replaced in a chain": (lambda w, e: w.add(1, 2) | w.become(w.add(2)) | w.add(1), 6),
    "replaced by a chain": (lambda w, e: w.become(w.add(1, 2) | w.add(2)) | w.add(1), 6),
    "replaced in a header": (lambda w, e: w.chord([w.become(pair(w, 0)), w.add(2, 2)], w.echo()), [[1, 2], 4]),
    "first step fails": (lambda w, e: (w.fail() | w.add(1) | w.add(1)).on_error(e), Raises("LookupError", 1)),
    "middle step fails": (lambda w, e: (w.add(1, 1) | w.fail() | w.add(1)).on_error(e), Raises("LookupError", 1)),
    "last step fails": (lambda w, e: (w.add(1, 1) | w.fail()).on_error(e), Raises("LookupError", 1)),
    "member fails": (lambda w, e: w.group(w.add(1, 1), w.fail()).on_error(e), Raises("LookupError", 1)),
    "step before a chord fails": (lambda w, e: w.fail() | pair(w) | w.total(), Raises("LookupError")),
    "part fails": (lambda w, e: w.chord([w.add(1, 1), w.fail()], w.total().on_error(e)), Raises("ChordError", 1)),
    "chain in a header fails": (
        lambda w, e: w.chord([w.fail() | w.add(1), w.add(1, 1)], w.total()),
        Raises("ChordError"),
    ),
    "body fails": (lambda w, e: w.chord(pair(w, 0), w.fail().on_error(e)), Raises("LookupError", 1)),
    "part of a chord in a chain fails": (
        lambda w, e: w.add(1, 1) | w.group(w.add(1), w.fail()) | w.total() | w.add(1),
        Raises("ChordError"),
    ),
    "replacement fails": (lambda w, e: w.become(w.fail()).on_error(e), Raises("LookupError", 1)),
}

app = greenworker.App("flow", set_as_current=False)
ours = define(app, greenworker)
