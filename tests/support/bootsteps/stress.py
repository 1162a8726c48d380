"""Checks of the start/stop contracts of boot steps (greenworker/bootsteps) and threads (greenworker/base/threads.py).

The test of every step calls them. They use plain assertions rather than pytest, so that they also run in a patched
subprocess.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from greenworker.bootsteps import Blueprint, Step
from greenworker.bootsteps.blueprint import State

CLOSE_TIMEOUT = 0.5  # close must not block; this is the most that "immediately" takes on two busy cores


class DeliberateError(Exception):
    """Raised by the step that fails on purpose."""


class _Failing(Step[Any]):
    """Starts after the step under test, and fails while ``fails`` is set."""

    name = "failing"
    fails = True

    def start(self, parent: Any) -> None:
        if self.fails:
            raise DeliberateError


def stress_step(
    step_class: type[Step[Any]],
    make_parent: Callable[[], Any],
    running: Callable[[Any], bool],
    *,
    break_start: Callable[[Any], AbstractContextManager[object]] | None = None,
    rounds: int = 5,
    stop_timeout: float = 5.0,
) -> None:
    """Assert that ``step_class`` honors the start/stop contract.

    ``make_parent`` returns a new parent in which the step's dependencies are running. ``running`` returns whether the
    step's service is up, by observing its effects rather than asking the step. ``break_start``, if given, is a context
    manager in which the step's start fails. Steps whose ``start`` blocks cannot be tested this way.
    """
    _stops_before_start(step_class, make_parent(), running)
    _starts_and_stops(step_class, make_parent(), running, rounds, stop_timeout)
    _closes_without_waiting(step_class, make_parent(), running)
    _terminates(step_class, make_parent(), running, stop_timeout)
    _is_undone_when_a_later_step_fails(step_class, make_parent(), running)
    if break_start is not None:
        _own_failure_leaves_nothing(step_class, make_parent(), running, break_start)


def stress_step_state(
    step_class: type[Step[Any]], make_parent: Callable[[], Any], running: Callable[[Any], bool]
) -> None:
    """Like ``stress_step``, but ``running`` gets the step, for one that owns what it provides to its parent."""
    created = []

    class Recorded(step_class):  # type: ignore[misc,valid-type]
        def create(self, parent: Any) -> None:
            created.append(self)
            super().create(parent)

    stress_step(Recorded, make_parent, lambda parent: running(created[-1]))


def stress_thread(name: str, start: Callable[[], object], stop: Callable[[], object], *, rounds: int = 20) -> None:
    """Assert that ``start`` and ``stop`` honor the contract of greenworker/base/threads.py for the thread ``name``."""

    def count() -> int:
        return sum(thread.name == name for thread in threading.enumerate())

    stop()
    assert count() == 0, f"{name}: runs after stop before start"
    for number in range(rounds):
        start()
        start()
        assert count() == 1, f"{name}: {count()} threads after two starts, round {number}"
        stop()
        stop()
        assert count() == 0, f"{name}: still runs when stop has returned, round {number}"
    several = [threading.Thread(target=call) for _ in range(rounds) for call in (start, stop)]
    for thread in several:
        thread.start()
    for thread in several:
        assert count() <= 1, f"{name}: several threads, if start and stop are called at the same time"
        thread.join()
    start()
    assert count() == 1, f"{name}: cannot start after starts and stops at the same time"
    stop()
    assert count() == 0, f"{name}: still runs after starts and stops at the same time"


def _stops_before_start(step_class: type[Step[Any]], parent: Any, running: Callable[[Any], bool]) -> None:
    step = _created(step_class, parent)
    assert not running(parent), f"{step.name}: runs after create, before start"
    for method in (step.close, step.stop, step.stop, step.terminate):
        method(parent)
    assert not running(parent), f"{step.name}: runs after stop before start"
    step.start(parent)
    assert running(parent), f"{step.name}: cannot start after an early stop"
    step.stop(parent)
    assert not running(parent), f"{step.name}: still runs when stop has returned"


def _starts_and_stops(
    step_class: type[Step[Any]], parent: Any, running: Callable[[Any], bool], rounds: int, stop_timeout: float
) -> None:
    step = _created(step_class, parent)
    step.start(parent)  # the first round may warm up caches, so the baseline is taken after it
    step.stop(parent)
    before = _resource_counts()
    for number in range(rounds):
        step.start(parent)
        assert running(parent), f"{step.name}: not there when start has returned, round {number}"
        step.info(parent)
        with _within(stop_timeout, f"{step.name}: stop"):
            step.stop(parent)
        assert not running(parent), f"{step.name}: still runs when stop has returned, round {number}"
        step.stop(parent)
        step.close(parent)
        step.terminate(parent)
        assert not running(parent), f"{step.name}: runs again after a second stop, close or terminate, round {number}"
    after = _resource_counts()
    # A decrease is fine: garbage from an earlier test may have been collected meanwhile.
    leaked = any(now > then for now, then in zip(after, before, strict=True))
    assert not leaked, f"{step.name}: {rounds} rounds left (threads, files) {after}, not {before}"


def _closes_without_waiting(step_class: type[Step[Any]], parent: Any, running: Callable[[Any], bool]) -> None:
    step = _created(step_class, parent)
    step.start(parent)
    with _within(CLOSE_TIMEOUT, f"{step.name}: close"):
        step.close(parent)
        step.close(parent)
    step.stop(parent)
    assert not running(parent), f"{step.name}: still runs after close and stop"


def _terminates(step_class: type[Step[Any]], parent: Any, running: Callable[[Any], bool], stop_timeout: float) -> None:
    step = _created(step_class, parent)
    for number in range(2):
        step.start(parent)
        assert running(parent), f"{step.name}: not there after start, round {number} of terminate"
        with _within(stop_timeout, f"{step.name}: terminate"):
            step.terminate(parent)
        assert not running(parent), f"{step.name}: still runs when terminate has returned"
        step.terminate(parent)
        step.stop(parent)


def _is_undone_when_a_later_step_fails(
    step_class: type[Step[Any]], parent: Any, running: Callable[[Any], bool]
) -> None:
    # Drop the step's requirements: the parent already has them running.
    alone = type(step_class.__name__, (step_class,), {"requires": ()})
    blueprint: Blueprint[Any] = Blueprint("stress", (alone, _Failing)).apply(parent)
    assert len(blueprint.steps) == 2, f"{step_class.name}: include_if says no for the parent that the test made"
    for _ in range(2):
        try:
            blueprint.start(parent)
        except DeliberateError:
            pass
        else:
            raise AssertionError("the failing step started")
        assert blueprint.state is State.STOPPED
        assert not running(parent), f"{step_class.name}: still runs after a start that failed behind it"
    failing = blueprint.step("failing")
    assert isinstance(failing, _Failing)
    failing.fails = False
    blueprint.start(parent)
    assert running(parent), f"{step_class.name}: cannot start after a start that failed behind it"
    blueprint.stop(parent)
    assert not running(parent), f"{step_class.name}: still runs when its blueprint has stopped"


def _own_failure_leaves_nothing(
    step_class: type[Step[Any]],
    parent: Any,
    running: Callable[[Any], bool],
    break_start: Callable[[Any], AbstractContextManager[object]],
) -> None:
    step = _created(step_class, parent)
    for number in range(2):
        with break_start(parent):
            try:
                step.start(parent)
            except Exception:  # break_start may cause any exception
                pass
            else:
                raise AssertionError(f"{step.name}: started although its start was broken")
            step.stop(parent)
        assert not running(parent), f"{step.name}: runs after a start of its own that failed"
        step.start(parent)
        assert running(parent), f"{step.name}: cannot start after its start failed, round {number}"
        step.stop(parent)


def _created(step_class: type[Step[Any]], parent: Any) -> Step[Any]:
    step = step_class()
    assert step.include_if(parent), f"{step.name}: include_if says no for the parent that the test made"
    step.create(parent)
    return step


def _resource_counts() -> tuple[int, int]:
    """Return the number of threads and of open files in this process, to detect leaks."""
    return threading.active_count(), len(list(Path("/proc/self/fd").iterdir()))


@contextmanager
def _within(seconds: float, what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    took = time.monotonic() - began
    assert took <= seconds, f"{what} took {took:.2f} s, more than {seconds:g} s"
