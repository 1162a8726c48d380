"""No step is left running when a step fails, or when the blueprint is stopped during a start or stop."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from greenworker.bootsteps import Blueprint, Step
from greenworker.bootsteps.blueprint import State
from tests.support.bootsteps.blueprints import Extra, Journal, One, Recording, Two, blueprint_of
from tests.support.bootsteps.stress import DeliberateError

TIMEOUT = 5.0


# -- failures


class Failing(Recording):
    """Fails to start ``failures`` times, then starts."""

    name = "failing"
    failures = 1
    error: BaseException = DeliberateError("broken")

    def start(self, parent: Journal) -> None:
        super().start(parent)
        if self.failures:
            self.failures -= 1
            raise self.error


@pytest.mark.parametrize("error", [DeliberateError("broken"), KeyboardInterrupt(), SystemExit(3)])
def test_failed_start_stops_started_steps_in_reverse(error: BaseException) -> None:
    blueprint, journal = blueprint_of(One, Two, type("Broken", (Failing,), {"error": error}), Extra)
    with pytest.raises(type(error)) as raised:
        blueprint.start(journal)
    assert raised.value is error
    assert journal.take() == ["start one", "start two", "start failing", "stop failing", "stop two", "stop one"]
    assert blueprint.state is State.STOPPED
    blueprint.start(journal)
    assert blueprint.state is State.RUNNING
    assert blueprint.restart_count == 1


@pytest.mark.parametrize("method", ["close", "stop", "terminate"])
def test_step_error_during_shutdown_does_not_skip_other_steps(method: str, caplog: pytest.LogCaptureFixture) -> None:
    def fail(self: Step[Journal], parent: Journal) -> None:
        raise DeliberateError(method)

    broken = type("Broken", (Recording,), {"name": "broken", method: fail})
    blueprint, journal = blueprint_of(One, broken, Extra)
    blueprint.start(journal)
    journal.take()
    getattr(blueprint, method)(journal)
    assert journal.take() == [f"{method} extra", f"{method} one"]
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert record.getMessage() == f"test blueprint: {method} of step broken failed"
    assert record.exc_info is not None
    assert record.exc_info[0] is DeliberateError


def test_interrupted_stop_can_be_resumed() -> None:
    class Interrupted(Recording):
        name = "interrupted"
        interrupts = iter([KeyboardInterrupt()])

        def stop(self, parent: Journal) -> None:
            for interrupt in self.interrupts:
                raise interrupt
            super().stop(parent)

    blueprint, journal = blueprint_of(One, Interrupted, Extra)
    blueprint.start(journal)
    journal.take()
    with pytest.raises(KeyboardInterrupt):
        blueprint.stop(journal)
    assert blueprint.state is State.STOPPING
    blueprint.stop(journal)
    assert journal.take() == ["stop extra", "stop interrupted", "stop one"]
    assert blueprint.state is State.STOPPED


# -- concurrent calls (threads stand in for greenlets: the contract is the same)


class Gated(Recording):
    """``start`` and ``stop`` each set an event on entry, then block on a gate."""

    name = "gated"

    def __init__(self) -> None:
        self.starting, self.stopping = threading.Event(), threading.Event()
        self.start_gate, self.stop_gate = threading.Event(), threading.Event()

    def start(self, parent: Journal) -> None:
        self.starting.set()
        assert self.start_gate.wait(TIMEOUT)
        super().start(parent)

    def stop(self, parent: Journal) -> None:
        self.stopping.set()
        assert self.stop_gate.wait(TIMEOUT)
        super().stop(parent)

    def terminate(self, parent: Journal) -> None:
        super().terminate(parent)
        self.stop_gate.set()


@contextmanager
def in_thread(function: Any, *args: Any) -> Iterator[threading.Thread]:
    thread = threading.Thread(target=function, args=args)
    thread.start()
    yield thread
    thread.join(TIMEOUT)
    assert not thread.is_alive()


def gated_blueprint() -> tuple[Blueprint[Journal], Journal, Gated]:
    blueprint, journal = blueprint_of(One, Gated, Extra)
    gated = blueprint.step("gated")
    assert isinstance(gated, Gated)
    return blueprint, journal, gated


def test_stop_during_start_starts_no_further_step_and_leaves_none_running() -> None:
    blueprint, journal, gated = gated_blueprint()
    gated.stop_gate.set()
    with in_thread(blueprint.start, journal):
        assert gated.starting.wait(TIMEOUT)
        blueprint.stop(journal)
        assert blueprint.state is State.STOPPED
        assert journal.take() == ["start one", "stop gated", "stop one"]
        gated.start_gate.set()
    assert journal.take() == ["start gated", "stop gated"]  # it finished starting after the first stop
    assert blueprint.state is State.STOPPED


def test_close_during_start_starts_no_further_step() -> None:
    blueprint, journal, gated = gated_blueprint()
    with in_thread(blueprint.start, journal):
        assert gated.starting.wait(TIMEOUT)
        blueprint.close(journal)
        gated.start_gate.set()
    assert journal.take() == ["start one", "close gated", "close one", "start gated", "close gated"]
    assert blueprint.state is State.CLOSING
    gated.stop_gate.set()
    blueprint.stop(journal)
    assert journal.take() == ["stop gated", "stop one"]


def test_terminate_unblocks_pending_stop() -> None:
    blueprint, journal, gated = gated_blueprint()
    gated.start_gate.set()
    blueprint.start(journal)
    journal.take()
    with in_thread(blueprint.stop, journal):
        assert gated.stopping.wait(TIMEOUT)
        blueprint.terminate(journal)
    calls = journal.take()
    assert calls[:2] == ["stop extra", "terminate gated"]
    assert "stop gated" in calls
    assert {"stop one", "terminate one"} & set(calls)
    assert blueprint.state is State.STOPPED


def test_second_stop_waits_for_the_same_blocked_step() -> None:
    blueprint, journal, gated = gated_blueprint()
    gated.start_gate.set()
    blueprint.start(journal)
    journal.take()
    with in_thread(blueprint.stop, journal):
        assert gated.stopping.wait(TIMEOUT)
        gated.stopping.clear()
        with in_thread(blueprint.stop, journal):
            assert gated.stopping.wait(TIMEOUT)
            assert "stop one" not in journal.calls
            gated.stop_gate.set()
    assert blueprint.state is State.STOPPED
    assert journal.calls[:2] == ["stop extra", "stop gated"]
    assert "stop one" in journal.calls
