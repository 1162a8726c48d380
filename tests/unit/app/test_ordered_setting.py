"""``ordered`` as a setting: what it takes in, and what it refuses."""

import pytest

from greenworker import App
from greenworker.app.limits import limits_of
from greenworker.app.task_sections import prepare_tasks
from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from tests.support.scene import sqlite_url

ORDERED = "[limit shop.*]\nordered = per argument customer\n"


def ship(customer):
    return customer


def make_app(folder, ini=ORDERED, broker="", **options):
    path = folder / "shop.ini"
    path.write_text(f"[broker]\nurl = {broker or sqlite_url(folder)}\n[results]\nurl = none\n{ini}")
    app = App("shop", settings=load_settings(config_files=(path,), environ={}), set_as_current=False)
    app.task(name="shop.ship", **options)(ship)
    app.task(name="shop.bill")(ship)
    return app


def queue_of(app, task, customer):
    return app.prepare(f"shop.{task}", (customer,), {}, {}).routing_key


@pytest.mark.parametrize(
    ("ini", "options", "problem"),
    [
        (ORDERED, {"broker": "amqp://127.0.0.1"}, "expected Redis, PostgreSQL or the embedded broker, got amqp"),
        (ORDERED, {"acks_late": False}, "expected late acks"),
        (ORDERED + "[task shop.ship]\nacks_late = no", {}, "expected late acks"),
        (ORDERED, {"priority": 3}, "expected no priority, got 3"),
        (ORDERED + "[route shop.ship]\npriority = 4", {}, "expected no priority, got 4"),
        (ORDERED + "debounce = 5s", {}, "expected ordered or debounce"),
        (ORDERED + "fair = per header tenant", {}, "expected fair to have the same key"),
        (ORDERED.replace("customer", "costumer"), {}, "did you mean 'customer'"),
    ],
)
def test_what_cannot_work_is_refused_at_the_start(tmp_path, ini, options, problem):
    with pytest.raises(SettingsError, match=rf"shop.ini:6: \[limit shop.\*\] of task shop.ship, ordered: .*{problem}"):
        prepare_tasks(make_app(tmp_path, ini, **options))


@pytest.mark.parametrize("eager", ["yes", "no"])
@pytest.mark.parametrize("options", [{"countdown": 5}, {"priority": 1}, {"exchange": "other"}])
def test_a_call_that_contradicts_the_order_is_refused(tmp_path, options, eager):
    app = make_app(tmp_path, f"{ORDERED}[task]\nalways_eager = {eager}")
    with pytest.raises(ValueError, match=r"task shop\.ship is ordered: expected"):
        app.tasks["shop.ship"].apply_async(("acme",), **options)


def test_an_eager_call_needs_no_broker(tmp_path):
    app = make_app(tmp_path, f"{ORDERED}[task]\nalways_eager = yes")
    assert app.tasks["shop.ship"].delay("acme").get() == "acme"


def test_a_rate_and_a_breaker_with_the_same_key_share_the_side_queue_without_renaming_it(tmp_path):
    more = "rate_limit = 5/s per argument customer\npause_after = 5 failures in 1m per argument customer"
    app = make_app(tmp_path, ORDERED + more)
    (limit,) = limits_of(app.tasks["shop.ship"]).keyed
    assert (limit.rate, limit.count, limit.breaker is not None) == (5, 1, True)
    assert limit.side("celery", ("acme",), {}, {}).name == queue_of(make_app(tmp_path), "ship", "acme")


def test_each_key_and_task_has_its_own_side_queue_unless_the_section_is_shared(tmp_path):
    app = make_app(tmp_path)
    assert len({queue_of(app, "ship", "a"), queue_of(app, "ship", "b"), queue_of(app, "bill", "a")}) == 3
    shared = make_app(tmp_path, ORDERED + "shared = yes")
    assert queue_of(shared, "ship", "a") == queue_of(shared, "bill", "a")
    assert queue_of(make_app(tmp_path, ORDERED + "[limit shop.ship]\nordered = no"), "ship", "a") == "celery"
