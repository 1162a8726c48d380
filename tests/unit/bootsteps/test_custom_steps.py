"""Custom boot steps: loading, naming, ordering and error reporting."""

from __future__ import annotations

import logging
import random
from typing import Any

import pytest

from greenworker.bootsteps import Blueprint, ConsumerStep, StartStopStep, Step
from greenworker.bootsteps.order import load_user_steps, order_steps
from greenworker.bootsteps.step_error import StepError
from greenworker.errors import EXIT_CONFIG, EXIT_SOFTWARE, EXIT_UNAVAILABLE, BrokerError, SettingsError
from tests.support.bootsteps.blueprints import Extra, Journal, One, Recording, Three, Two, blueprint_of

OWN = (One, Two, Three)


def step(name: str, **attributes: Any) -> type[Step[Any]]:
    return type(name.title(), (Recording,), {"name": name, **attributes})


def names(*users: type[Step[Any]]) -> list[str]:
    return [each.name for each in order_steps("test", OWN, users)]


# -- order


@pytest.mark.parametrize(
    ("place", "order"),
    [
        ({}, "one two three extra"),
        ({"before": "one"}, "extra one two three"),
        ({"before": "three"}, "one two extra three"),
        ({"after": "one"}, "one extra two three"),
        ({"after": "three"}, "one two three extra"),
        ({"requires": ("one",)}, "one two three extra"),
        ({"near": "two"}, "one extra two three"),
        ({"near": "two", "requires": ("two",)}, "one two extra three"),
    ],
)
def test_custom_step_is_inserted_at_requested_position(place: dict[str, Any], order: str) -> None:
    assert names(step("extra", **place)) == order.split()


def test_steps_at_same_position_keep_listed_order() -> None:
    users = [step(name, after="one") for name in "abc"] + [step(name, before="two") for name in "xyz"]
    assert "".join(names(*users)) == "one" + "abcxyz" + "two" + "three"
    assert names(step("b"), step("a")) == ["one", "two", "three", "b", "a"]


def test_required_step_comes_first_regardless_of_list_order() -> None:
    """Even if that moves the required step from its default position."""
    base = step("base")
    users = [step("early", before="two", requires=("base",)), step("late", requires=(base,)), base]
    for seed in range(6):
        random.Random(seed).shuffle(users)
        order = names(*users)
        assert order.index("base") < order.index("early") < order.index("two")
        assert order.index("base") < order.index("late")


def test_step_marked_last_stays_after_custom_steps() -> None:
    loop = step("loop", last=True)
    assert [each.name for each in order_steps("test", (One, loop), [Extra])] == ["one", "extra", "loop"]


@pytest.mark.parametrize(
    "reference",
    [
        "celery.worker.components:StateDB",
        "celery.worker.components.StateDB",
        "celery.worker.autoscale:WorkerComponent",
        "celery.worker.consumer.delayed_delivery:DelayedDelivery",
    ],
)
def test_celery_step_names_resolve_to_builtin_steps(reference: str) -> None:
    own = (step("state_db"), step("autoscale"), step("delayed_delivery"))
    user = step("user", requires={reference}, near="state_db")
    order = order_steps("test", own, [user])
    wanted = {"StateDB": 1, "WorkerComponent": 2, "DelayedDelivery": 3}[reference.replace(":", ".").rpartition(".")[2]]
    assert order.index(user) == wanted


def test_celery_step_classes_resolve_to_builtin_steps() -> None:
    from celery.worker.components import Pool

    pool, user = step("pool"), step("user", requires=(Pool,), near="pool")
    assert order_steps("test", (pool,), [user]) == (pool, user)


class Required(Step[Any]):
    pass


class Requiring(Step[Any]):
    requires = (f"{__name__}:Required",)


def test_required_step_class_is_added_automatically() -> None:
    users = load_user_steps("worker", [Requiring])
    assert [each.name for each in order_steps("test", OWN, users)][3:] == [
        f"{__name__}.Required",
        f"{__name__}.Requiring",
    ]


# -- names


def test_step_name_defaults_to_qualified_class_name() -> None:
    class Nameless(ConsumerStep[Any]):
        pass

    class Named(Nameless):
        name = "named"

    class NamedToo(Named):
        pass

    assert Nameless.name.endswith("<locals>.Nameless")
    assert Nameless.name.startswith(__name__)
    assert (Named.name, NamedToo.name) == ("named", "named")


# -- configuration errors


@pytest.mark.parametrize(
    ("users", "text"),
    [
        ([step("extra", requires=("tow",))], r"Extra.* refers to unknown step 'tow'.* are: one, two, three"),
        ([step("extra", before="tow")], r"Extra.* unknown step 'tow'"),
        ([step("extra", before="two", after="one")], r"has both before and after: set only one"),
        ([step("extra", before="one", requires=("two",))], r"circular dependency.*Change .* of step .*Extra"),
        ([step("a", requires=("b",)), step("b", requires=("a",))], r"circular dependency.*step .*step "),
        ([step("one")], r"two steps are named 'one'"),
    ],
)
def test_invalid_step_order_raises_settings_error(users: list[type[Step[Any]]], text: str) -> None:
    with pytest.raises(SettingsError, match=text) as raised:
        Blueprint("test", OWN, users)
    assert raised.value.exit_code == EXIT_CONFIG


def test_all_ordering_errors_are_reported_with_source_location() -> None:
    class Lost(Step[Any]):
        requires = ("nowhere",)

    with pytest.raises(SettingsError) as raised:
        order_steps("test", OWN, [Lost, step("extra", after="never")])
    assert len(raised.value.problems) == 2
    assert f"{__file__}:" in raised.value.problems[0]


def test_consumer_step_is_rejected_in_worker_blueprint() -> None:
    class Taking(ConsumerStep[Any]):
        def get_consumers(self, channel: Any) -> list[Any]:
            return []

    with pytest.raises(SettingsError, match=r"Taking.*list it in \[consumer\] steps"):
        load_user_steps("worker", [Taking])
    assert load_user_steps("consumer", [Taking]) == [Taking]


# -- Celery-style steps


class Celerys(StartStopStep[Any]):
    """A step written as in Celery's documentation."""

    def __init__(self, worker: Journal, **options: Any) -> None:
        super().__init__(worker, **options)
        worker.calls.append("init")

    def create(self, worker: Journal) -> Any:
        worker.calls.append("create")
        return self

    def start(self, worker: Journal) -> None:
        worker.calls.append("start")

    def stop(self, worker: Journal) -> None:
        worker.calls.append("stop")


def test_celery_style_step_gets_lifecycle_calls() -> None:
    journal = Journal()
    blueprint: Blueprint[Any] = Blueprint("test", (One,), (Celerys,))
    blueprint.apply(journal)
    assert journal.take() == ["init", "create one", "create"]
    blueprint.start(journal)
    blueprint.close(journal)
    blueprint.terminate(journal)
    assert journal.take() == ["start one", "start", "close one", "stop", "terminate one"]


def test_object_returned_by_create_is_the_service() -> None:
    class Service:
        def start(self) -> None:
            journal.calls.append("service starts")

        def stop(self) -> None:
            journal.calls.append("service stops")

    class Serving(StartStopStep[Any]):
        def create(self, parent: Any) -> Service:
            return Service()

    blueprint, journal = blueprint_of(One, users=(Serving,))
    blueprint.start(journal)
    blueprint.stop(journal)
    assert journal.take() == ["start one", "service starts", "service stops", "stop one"]
    assert isinstance(blueprint.steps[1].obj, Service)  # type: ignore[attr-defined]


# -- failures


@pytest.mark.parametrize(
    ("error", "exit_code", "is_connection_error"),
    [
        (TypeError("a mistake"), EXIT_CONFIG, False),
        (ImportError("no such module"), EXIT_CONFIG, False),
        (SettingsError(["a setting"]), EXIT_CONFIG, False),
        (ValueError("of the day"), EXIT_SOFTWARE, False),
        (FileNotFoundError("a file"), EXIT_SOFTWARE, False),
        (ConnectionRefusedError("away"), EXIT_SOFTWARE, True),
        (BrokerError("away"), EXIT_UNAVAILABLE, True),
        (type("OperationalError", (Exception,), {})("of a database's driver"), EXIT_SOFTWARE, True),
    ],
)
def test_step_error_names_step_and_sets_exit_code(error: Exception, exit_code: int, is_connection_error: bool) -> None:
    def fail(self: Any, parent: Any) -> None:
        raise error

    blueprint, journal = blueprint_of(One, users=(step("failing", start=fail),))
    with pytest.raises(StepError, match=r"step .*:Failing could not start at line \d+: ") as raised:
        blueprint.start(journal)
    assert (raised.value.exit_code, raised.value.is_connection_error) == (exit_code, is_connection_error)
    assert raised.value.cause is error
    assert journal.take()[-1] == "stop one"


def test_custom_step_is_logged_before_it_starts_or_stops(caplog: pytest.LogCaptureFixture) -> None:
    """At INFO level, so that the last log line identifies a step that hangs."""
    seen: list[str] = []

    def look(self: Any, parent: Any) -> None:
        seen.append(caplog.messages[-1])

    with caplog.at_level(logging.INFO):
        blueprint, journal = blueprint_of(One, users=(step("slow", start=look, stop=look),))
        blueprint.start(journal)
        blueprint.stop(journal)
    assert seen == ["test blueprint: starting slow", "test blueprint: stopping slow"]


def test_close_twice_closes_once() -> None:
    blueprint, journal = blueprint_of(One)
    blueprint.start(journal)
    blueprint.close(journal)
    blueprint.close(journal)
    blueprint.stop(journal)
    assert journal.take() == ["start one", "close one", "stop one"]


def test_failing_info_does_not_hide_other_steps() -> None:
    def fail(self: Any, parent: Any) -> None:
        raise ValueError("no idea")

    users = (step("failing", info=fail), step("odd", info=lambda *_: {"it": object()}))
    users = (*users, step("fine", info=lambda *_: {"queue": 3}), step("silent", info=lambda *_: None))
    blueprint, journal = blueprint_of(One, users=users)
    info = blueprint.info(journal)
    assert info["failing"] == {"error": "ValueError: no idea"}
    assert "not JSON serializable" in info["odd"]["error"]
    assert info["fine"] == {"queue": 3}
    assert set(info) == {"failing", "odd", "fine"}
