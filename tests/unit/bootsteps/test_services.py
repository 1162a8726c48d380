"""Steps that own a service, and the stress helper that detects violations of the step contract."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from greenworker.bootsteps import Blueprint, StartStopStep
from tests.support.bootsteps.blueprints import Journal, One, blueprint_of
from tests.support.bootsteps.stress import DeliberateError, stress_step

TIMEOUT = 5.0


class Service:
    """Runs a thread until stopped and records each call."""

    def __init__(self, parent: Journal) -> None:
        self.parent = parent
        self._thread: threading.Thread | None = None
        self._end = threading.Event()

    def start(self) -> None:
        self.parent.calls.append("start")
        self._end.clear()
        self._thread = threading.Thread(target=self._end.wait, args=(TIMEOUT,))
        self._thread.start()

    def stop(self) -> None:
        self.parent.calls.append("stop")
        thread, self._thread = self._thread, None
        self._end.set()
        if thread is not None:
            thread.join(TIMEOUT)

    @property
    def alive(self) -> bool:
        return self._thread is not None


class FullService(Service):
    def close(self) -> None:
        self.parent.calls.append("close")

    def terminate(self) -> None:
        self.parent.calls.append("terminate")
        self.stop()


class Serving(StartStopStep[Any]):
    name = "serving"
    service_class: type[Service] = Service

    def make(self, parent: Any) -> Service:
        parent.service = self.service_class(parent)
        return parent.service  # type: ignore[no-any-return]

    def info(self, parent: Any) -> dict[str, Any]:
        return {"alive": self.service.alive}


class FullyServing(Serving):
    service_class = FullService


class ServingParent(Journal):
    service: Any = None

    @property
    def running(self) -> bool:
        return self.service is not None and self.service.alive


def test_a_service_without_close_and_terminate_is_stopped_instead() -> None:
    parent = ServingParent()
    blueprint: Blueprint[Any] = Blueprint("test", (Serving,)).apply(parent)
    blueprint.start(parent)
    blueprint.close(parent)
    blueprint.terminate(parent)
    assert parent.calls == ["start", "stop"]


def test_a_services_own_close_and_terminate_are_called() -> None:
    parent = ServingParent()
    blueprint: Blueprint[Any] = Blueprint("test", (FullyServing,)).apply(parent)
    blueprint.start(parent)
    blueprint.close(parent)
    blueprint.terminate(parent)
    assert parent.calls == ["start", "close", "terminate", "stop"]


def test_stop_before_create_is_harmless() -> None:
    Serving().stop(ServingParent())
    Serving().terminate(ServingParent())
    Serving().close(ServingParent())


def test_a_step_without_a_service_does_nothing() -> None:
    class Unmade(StartStopStep[Any]):
        pass

    blueprint, journal = blueprint_of(One, Unmade)
    blueprint.start(journal)
    blueprint.close(journal)
    blueprint.terminate(journal)
    assert journal.take() == ["start one", "close one", "terminate one"]


def test_info_includes_only_steps_that_report_something() -> None:
    parent = ServingParent()
    blueprint: Blueprint[Any] = Blueprint("test", (One, Serving)).apply(parent)
    assert blueprint.info(parent) == {"serving": {"alive": False}}


# -- the stress helper: accepts conforming steps and detects each violation


@contextmanager
def broken_start(parent: Any) -> Iterator[None]:
    def start() -> None:
        raise DeliberateError

    parent.service.start = start
    try:
        yield
    finally:
        del parent.service.start


@pytest.mark.parametrize("step_class", [Serving, FullyServing])
def test_stress_accepts_conforming_steps(step_class: type[Serving]) -> None:
    stress_step(step_class, ServingParent, lambda parent: parent.running, break_start=broken_start)


class StopsLate(Serving):
    """``stop`` returns before the service has stopped."""

    def stop(self, parent: Any) -> None:
        if parent.service.alive:
            parent.calls.append("later")
            threading.Timer(0.1, parent.service.stop).start()


class FailsOnSecondStop(Serving):
    def stop(self, parent: Any) -> None:
        if not parent.service.alive:
            raise RuntimeError("not running")
        super().stop(parent)


class StartsOnce(Serving):
    starts: itertools.count[int]

    def create(self, parent: Any) -> None:
        super().create(parent)
        self.starts = itertools.count()

    def start(self, parent: Any) -> None:
        if next(self.starts) == 0:
            super().start(parent)


class NeverStarts(Serving):
    def start(self, parent: Any) -> None:
        pass


class RunsFromCreate(Serving):
    def create(self, parent: Any) -> None:
        super().create(parent)
        parent.service.start()


class LeaksFiles(Serving):
    files: tuple[Any, ...] = ()

    def start(self, parent: Any) -> None:
        super().start(parent)
        self.files += (open(__file__),)  # noqa: PTH123, SIM115 - the leak is the point

    def __del__(self) -> None:
        for file in self.files:
            file.close()


class WaitsInClose(Serving):
    def close(self, parent: Any) -> None:
        if parent.service.alive:
            threading.Event().wait(0.3)


class IgnoresTerminate(Serving):
    def terminate(self, parent: Any) -> None:
        pass


@pytest.mark.parametrize(
    ("step_class", "complaint"),
    [
        (StopsLate, "still runs when stop has returned"),
        (FailsOnSecondStop, "not running"),
        (StartsOnce, "not there when start has returned"),
        (NeverStarts, "cannot start after an early stop"),
        (RunsFromCreate, "runs after create"),
        (LeaksFiles, "rounds left"),
        (WaitsInClose, "close took"),
        (IgnoresTerminate, "still runs when terminate has returned"),
    ],
)
def test_stress_detects_contract_violation(step_class: type[Serving], complaint: str) -> None:
    parents: list[ServingParent] = []

    def make_parent() -> ServingParent:
        parents.append(ServingParent())
        return parents[-1]

    with pytest.raises((AssertionError, RuntimeError), match=complaint):
        stress_step(step_class, make_parent, lambda parent: parent.running)
    for parent in parents:
        if parent.running:
            parent.service.stop()
