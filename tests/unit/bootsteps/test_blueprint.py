"""Blueprints: the order of step calls, and lifecycle states."""

from __future__ import annotations

import logging

import pytest

from greenworker.bootsteps import Blueprint, ConsumerStep, Placement, Step
from greenworker.bootsteps.blueprint import TRANSITIONS, Event, IllegalMoveError, State
from tests.support.bootsteps.blueprints import Extra, Journal, One, Recording, Three, Two, blueprint_of

# -- order


@pytest.mark.parametrize(
    ("placement", "order"),
    [
        (Placement(Extra), ["one", "two", "extra"]),
        (Placement(Extra, before="one"), ["extra", "one", "two"]),
        (Placement(Extra, after="one"), ["one", "extra", "two"]),
    ],
)
def test_a_placement_inserts_its_step(placement: Placement, order: list[str]) -> None:
    for blueprint in (Blueprint("test", (One, Two), extra=[placement]), Blueprint("test", (One, Two), [placement])):
        assert [step.name for step in blueprint.apply(Journal()).steps] == order


@pytest.mark.parametrize("placement", [Placement(Extra, after="none"), Placement(Three), Placement(Two, before="one")])
def test_an_impossible_placement_is_a_value_error(placement: Placement) -> None:
    with pytest.raises(ValueError, match=f"(?i){placement.step.name}"):
        Blueprint("test", (One,), extra=[placement])


def test_steps_start_in_order_and_close_and_stop_in_reverse() -> None:
    journal = Journal()
    blueprint = Blueprint("test", (One, Two, Three)).apply(journal)
    assert journal.take() == ["create one", "create two", "create three"]
    blueprint.start(journal)
    assert journal.take() == ["start one", "start two", "start three"]
    blueprint.close(journal)
    assert journal.take() == ["close three", "close two", "close one"]
    blueprint.stop(journal)
    assert journal.take() == ["stop three", "stop two", "stop one"]


def test_terminate_runs_in_reverse_order() -> None:
    blueprint, journal = blueprint_of(One, Two, Three)
    blueprint.start(journal)
    journal.take()
    blueprint.terminate(journal)
    assert journal.take() == ["terminate three", "terminate two", "terminate one"]
    assert blueprint.state is State.STOPPED


def test_excluded_step_is_never_created() -> None:
    class Absent(Recording):
        name = "absent"

        def include_if(self, parent: Journal) -> bool:
            return False

    journal = Journal()
    blueprint = Blueprint("test", (One, Absent, Two)).apply(journal)
    assert journal.take() == ["create one", "create two"]
    assert [step.name for step in blueprint.steps] == ["one", "two"]
    with pytest.raises(KeyError):
        blueprint.step("absent")


# -- states


def moved_to(state: State) -> tuple[Blueprint[Journal], Journal]:
    """Return a blueprint in ``state``, reached through real transitions where possible."""
    blueprint, journal = blueprint_of(One)
    if state in {State.RUNNING, State.CLOSING, State.STOPPED}:
        blueprint.start(journal)
    if state is State.CLOSING:
        blueprint.close(journal)
    if state is State.STOPPED:
        blueprint.stop(journal)
    if state in {State.STARTING, State.STOPPING}:
        blueprint.state = state  # only seen from within a step, or from another greenlet
    journal.take()
    return blueprint, journal


@pytest.mark.parametrize("state", State)
def test_start_is_legal_only_when_new_or_stopped(state: State) -> None:
    blueprint, journal = moved_to(state)
    if state in {State.NEW, State.STOPPED}:
        blueprint.start(journal)
        assert blueprint.state is State.RUNNING
    else:
        with pytest.raises(IllegalMoveError, match=f"test blueprint cannot start: it is {state.value}"):
            blueprint.start(journal)
        assert blueprint.state is state
        assert journal.take() == []


@pytest.mark.parametrize("state", State)
def test_close_and_stop_are_legal_in_every_state(state: State) -> None:
    assert {(state, Event.CLOSE), (state, Event.STOP)} <= set(TRANSITIONS)
    blueprint, journal = moved_to(state)
    blueprint.close(journal)
    expected = {State.STARTING: State.CLOSING, State.RUNNING: State.CLOSING}
    assert blueprint.state is expected.get(state, state)
    blueprint.stop(journal)
    blueprint.stop(journal)
    assert blueprint.state is (State.NEW if state is State.NEW else State.STOPPED)


def test_every_state_has_transitions_in_and_out() -> None:
    reached = {State.NEW} | {to for (at, _), to in TRANSITIONS.items() if to is not at}
    left = {at for (at, _), to in TRANSITIONS.items() if to is not at}
    assert reached == left == set(State)
    inner = {(at, event) for at, event in TRANSITIONS if event in {Event.STARTED, Event.ENDED}}
    assert inner == {(State.STARTING, Event.STARTED), (State.STOPPING, Event.ENDED)}


def test_stop_and_close_before_start_call_no_step() -> None:
    blueprint, journal = blueprint_of(One, Two)
    blueprint.close(journal)
    blueprint.stop(journal)
    blueprint.terminate(journal)
    assert journal.take() == []
    assert blueprint.state is State.NEW


def test_stop_twice_stops_once() -> None:
    blueprint, journal = blueprint_of(One)
    blueprint.start(journal)
    blueprint.stop(journal)
    journal.take()
    blueprint.stop(journal)
    blueprint.terminate(journal)
    blueprint.close(journal)
    assert journal.take() == []


def test_restart_count_counts_starts_after_the_first() -> None:
    blueprint, journal = blueprint_of(One)
    for expected in range(3):
        blueprint.start(journal)
        assert blueprint.restart_count == expected
        blueprint.stop(journal)
    assert journal.take() == ["start one", "stop one"] * 3


def test_the_boot_order_and_each_steps_time_are_logged_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG, "greenworker.bootsteps"):
        blueprint, journal = blueprint_of(One, Two)
        blueprint.start(journal)
        blueprint.stop(journal)
    assert "test blueprint: one -> two" in caplog.messages
    assert [line.split(" in ")[0].removeprefix("test blueprint: ") for line in caplog.messages[1:]] == [
        *("starting one", "one started", "starting two", "two started"),
        *("stopping two", "stopping one"),
    ]


def test_consumer_step_is_a_step_subclass() -> None:
    assert issubclass(ConsumerStep, Step)
