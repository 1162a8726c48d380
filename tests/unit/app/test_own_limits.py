"""The limits in a task's definition, and how the INI file overrides them."""

import tempfile
from dataclasses import fields
from pathlib import Path

import pytest

from greenworker import App
from greenworker.app.limits import limit_layers, limits_of
from greenworker.app.options import LimitKeywords
from greenworker.app.task_sections import prepare_tasks
from greenworker.errors import AppError, SettingsError
from greenworker.settings.named import LimitSettings

BREAKER = "5 failures in 1m per argument customer"


def ship(order, customer="none", tokens=1):
    pass


@pytest.fixture
def define(tmp_path):
    def define(ini="", **options):
        file = Path(tempfile.mkdtemp(dir=tmp_path), "shop.ini")
        file.write_text(ini)
        return App("shop", config=file, set_as_current=False).task(name="shop.ship", **options)(ship)

    return define


def test_every_setting_for_a_single_task_is_an_option():
    assert set(LimitKeywords.__annotations__) == {each.name for each in fields(LimitSettings)} - {"shared", "emptied"}


def test_options_give_the_same_limits_as_a_section(define):
    common = {"rate_limit": "10/m per argument customer", "burst": 3, "rate_scope": "cluster", "pause_after": BREAKER}
    lines = "".join(f"{key} = {value}\n" for key, value in common.items())
    section = define(f"[limit shop.ship]\n{lines}pause_on = OSError\nmax_pause = 90s\nlog_keys = yes\n")
    own = define(**common, pause_on=[OSError], max_pause=90, log_keys=True)
    assert limits_of(own).keyed[0].breaker.exceptions == (OSError,)
    assert limits_of(own) == limits_of(section)
    assert limit_layers(own).get("log_keys") is True


def test_settings_need_no_code_of_their_own(define):
    layers = limit_layers(define(ordered="per argument customer", pause_after=BREAKER, give_up_after="5d"))
    assert layers.get("ordered") == "per argument customer"
    assert layers.get("give_up_after") == 5 * 86_400


def test_each_key_of_a_section_overrides_only_the_option_of_that_name(define):
    class RefusedError(Exception):
        pass

    ini = "[limit shop.*]\nrate_limit = 7/s\npause_after = 9 failures in 1m\nlog_keys = no\n"
    own = {"rate_limit": "10/m per argument customer", "burst": 3, "pause_after": BREAKER, "log_keys": True}
    task = define(ini, **own, pause_on=(RefusedError,))
    limits = limits_of(task)
    assert (limits.rate_limit, limits.burst) == ("7/s", 3)
    (limit,) = limits.keyed
    assert (limit.key.kind, limit.rate, limit.breaker.exceptions) == ("task", None, (RefusedError,))
    assert limit_layers(task).get("log_keys") is False


def test_shared_limit_takes_nothing_from_one_of_its_tasks(define):
    ini = "[limit shop.*]\nshared = yes\nrate_limit = 7/s\npause_after = 9 failures in 1m\n"
    limits = limits_of(define(ini, burst=3, pause_after=BREAKER, pause_on=[OSError]))
    assert (limits.burst, limits.keyed[0].breaker.exceptions) == (1, ())


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"burst": 0}, "burst: expected an integer from 1"),
        ({"burst": True}, "burst: expected an integer from 1"),
        ({"pause_after": 5}, "pause_after: expected up to 1000 failures in a time"),
        ({"pause_after": f"{BREAKER}s"}, "pause_after: the function has no argument 'customers'; did you mean"),
        ({"pause_after": BREAKER, "max_pause": "soon"}, "max_pause: expected a duration"),
        ({"pause_after": BREAKER, "pause_on": OSError}, "pause_on: expected a tuple of exception classes"),
        ({"pause_on": [OSError]}, "pause_on: it has no effect by itself; expected pause_after too"),
        ({"ordered": True}, "ordered: expected a key"),
        ({"ordered": "per argument tenant"}, "ordered: the function has no argument 'tenant'"),
        ({"rate_limit": "10/m per tenant"}, "rate_limit: expected a rate"),
        ({"rate_limit": "10/m of argument token"}, "rate_limit: the function has no argument 'token'; did you mean"),
        ({"rate_limit": "9/m of argument size per header a"}, "rate_limit: the function has no argument 'size'"),
        ({"shared": True}, "unknown option 'shared'"),
    ],
)
def test_mistake_is_reported_at_the_definition(define, options, words):
    with pytest.raises((ValueError, TypeError)) as caught:
        define(**options)
    assert str(caught.value).startswith("task shop.ship")
    assert words in str(caught.value)


def test_weight_in_a_section_must_be_an_argument(define):
    with pytest.raises(SettingsError, match=r"shop\.ini:2: .* rate_limit: the function has no argument 'size'"):
        limits_of(define("[limit shop.*]\nrate_limit = 5/m, 900/m of argument size\n"))


def test_option_that_needs_a_store_is_refused_without_one(define):
    task = define("[broker]\nurl = amqp://localhost//\n[results]\nurl = none\n", pause_after=BREAKER)
    with pytest.raises(AppError, match=r"task shop\.ship, pause_after: "):
        prepare_tasks(task.app)
