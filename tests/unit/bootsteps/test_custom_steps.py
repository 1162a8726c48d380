"""Boot steps of users: found, named, put in order, and named again when they fail."""

from __future__ import annotations

import logging
import random
from typing import Any

import pytest

from greenworker.bootsteps import Blueprint, ConsumerStep, StartStopStep, Step
from greenworker.bootsteps.blueprint import StepError
from greenworker.bootsteps.order import load_user_steps, order_steps
from greenworker.errors import EXIT_CONFIG, EXIT_SOFTWARE, EXIT_UNAVAILABLE, BrokerError, SettingsError
from tests.support.blueprints import Extra, Journal, One, Recording, Three, Two, blueprint_of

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
def test_a_users_step_goes_where_it_says(place: dict[str, Any], order: str) -> None:
    assert names(step("extra", **place)) == order.split()


def test_steps_at_one_place_start_in_the_order_given() -> None:
    users = [step(name, after="one") for name in "abc"] + [step(name, before="two") for name in "xyz"]
    assert "".join(names(*users)) == "one" + "abcxyz" + "two" + "three"
    assert names(step("b"), step("a")) == ["one", "two", "three", "b", "a"]


def test_what_is_required_comes_first_wherever_it_stands_in_the_list() -> None:
    """Also if that moves it away from where it would be otherwise."""
    base = step("base")
    users = [step("early", before="two", requires=("base",)), step("late", requires=(base,)), base]
    for seed in range(6):
        random.Random(seed).shuffle(users)
        order = names(*users)
        assert order.index("base") < order.index("early") < order.index("two")
        assert order.index("base") < order.index("late")


def test_steps_that_are_last_stay_last() -> None:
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
def test_celerys_names_of_its_steps_mean_ours(reference: str) -> None:
    own = (step("state_db"), step("autoscale"), step("delayed_delivery"))
    user = step("user", requires={reference}, near="state_db")
    order = order_steps("test", own, [user])
    wanted = {"StateDB": 1, "WorkerComponent": 2, "DelayedDelivery": 3}[reference.replace(":", ".").rpartition(".")[2]]
    assert order.index(user) == wanted


def test_classes_of_celerys_steps_mean_ours() -> None:
    from celery.worker.components import Pool

    pool, user = step("pool"), step("user", requires=(Pool,), near="pool")
    assert order_steps("test", (pool,), [user]) == (pool, user)


class Required(Step[Any]):
    pass


class Requiring(Step[Any]):
    requires = (f"{__name__}:Required",)


def test_a_class_that_is_required_need_not_be_listed() -> None:
    users = load_user_steps("worker", [Requiring])
    assert [each.name for each in order_steps("test", OWN, users)][3:] == [
        f"{__name__}.Required",
        f"{__name__}.Requiring",
    ]


# -- names


def test_a_step_names_itself() -> None:
    class Nameless(ConsumerStep[Any]):
        pass

    class Named(Nameless):
        name = "named"

    class NamedToo(Named):
        pass

    assert Nameless.name.endswith("<locals>.Nameless")
    assert Nameless.name.startswith(__name__)
    assert (Named.name, NamedToo.name) == ("named", "named")


# -- mistakes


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
def test_what_cannot_be_ordered_is_told(users: list[type[Step[Any]]], text: str) -> None:
    with pytest.raises(SettingsError, match=text) as raised:
        Blueprint("test", OWN, users)
    assert raised.value.exit_code == EXIT_CONFIG


def test_all_mistakes_are_told_at_once_with_their_files() -> None:
    class Lost(Step[Any]):
        requires = ("nowhere",)

    with pytest.raises(SettingsError) as raised:
        order_steps("test", OWN, [Lost, step("extra", after="never")])
    assert len(raised.value.problems) == 2
    assert f"{__file__}:" in raised.value.problems[0]


def test_a_step_that_takes_messages_belongs_to_the_consumer() -> None:
    class Taking(ConsumerStep[Any]):
        def get_consumers(self, channel: Any) -> list[Any]:
            return []

    with pytest.raises(SettingsError, match=r"Taking.*list it in \[consumer\] steps"):
        load_user_steps("worker", [Taking])
    assert load_user_steps("consumer", [Taking]) == [Taking]


# -- Celery's way to write them


class Celerys(StartStopStep[Any]):
    """As in Celery's documentation."""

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


def test_a_step_as_celery_has_it() -> None:
    journal = Journal()
    blueprint: Blueprint[Any] = Blueprint("test", (One,), (Celerys,))
    blueprint.apply(journal)
    assert journal.take() == ["init", "create one", "create"]
    blueprint.start(journal)
    blueprint.close(journal)
    blueprint.terminate(journal)
    assert journal.take() == ["start one", "start", "close one", "stop", "terminate one"]


def test_what_create_returns_is_the_service() -> None:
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
def test_a_step_that_fails_is_named(error: Exception, exit_code: int, is_connection_error: bool) -> None:
    def fail(self: Any, parent: Any) -> None:
        raise error

    blueprint, journal = blueprint_of(One, users=(step("failing", start=fail),))
    with pytest.raises(StepError, match=r"step .*:Failing could not start at line \d+: ") as raised:
        blueprint.start(journal)
    assert (raised.value.exit_code, raised.value.is_connection_error) == (exit_code, is_connection_error)
    assert raised.value.cause is error
    assert journal.take()[-1] == "stop one"


def test_the_last_line_names_the_step_that_hangs(caplog: pytest.LogCaptureFixture) -> None:
    """Users' steps are in any log."""
    seen: list[str] = []

    def look(self: Any, parent: Any) -> None:
        seen.append(caplog.messages[-1])

    with caplog.at_level(logging.INFO):
        blueprint, journal = blueprint_of(One, users=(step("slow", start=look, stop=look),))
        blueprint.start(journal)
        blueprint.stop(journal)
    assert seen == ["test blueprint: starting slow", "test blueprint: stopping slow"]


def test_close_comes_once() -> None:
    blueprint, journal = blueprint_of(One)
    blueprint.start(journal)
    blueprint.close(journal)
    blueprint.close(journal)
    blueprint.stop(journal)
    assert journal.take() == ["start one", "close one", "stop one"]


def test_an_info_that_fails_hides_no_other() -> None:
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
