"""The delays of automatic retries: lists of them, and Retry-After."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from email.utils import formatdate
from urllib.error import HTTPError

import pytest

from greenworker import App, Retry
from greenworker.app.context import CURRENT, TaskContext
from greenworker.app.retries import autoretry
from greenworker.app.task_sections import prepare_tasks
from greenworker.errors import SettingsError
from greenworker.protocol.message import TaskMessage
from greenworker.settings import load_settings
from greenworker.settings.kinds import Durations

LIST = "5s, 5m, 30m, 2h"
SECONDS = [5, 300, 1_800, 7_200]


@pytest.fixture
def define(tmp_path):
    def defined(ini="", **options):
        (tmp_path / "a.ini").write_text(ini)
        app = App("a", settings=load_settings(config_files=(tmp_path / "a.ini",), environ={}), set_as_current=False)
        task = app.task(lambda: None, name="hooks.deliver", autoretry_for=(Exception,), **options)
        prepare_tasks(app)
        return task

    return defined


def delay_of(task, error, retries=0):
    context = TaskContext.of(TaskMessage(id="1", task=task.name, retries=retries), hostname="me", queue="q")
    token = CURRENT.set(context)
    try:
        autoretry(task, context, error)
    except Retry as retry:
        return retry.when
    except type(error):
        return None
    finally:
        CURRENT.reset(token)


def delays_of(task):
    delays = [delay_of(task, OSError(), retries) for retries in range(20)]
    return [delay for delay in delays if delay is not None]


def busy(wait):
    return HTTPError("http://127.0.0.1/", 429, "busy", {"Retry-After": wait}, None)


@pytest.mark.parametrize(
    ("ini", "options"),
    [
        ("", {"retry_backoff": LIST}),
        ("", {"retry_backoff": [5, 300.0, "30m", "2h"]}),
        (f"[task hooks.*]\nretry_backoff = {LIST}", {"max_retries": 1, "retry_kwargs": {"max_retries": 9}}),
        (f"[task *]\nmax_retries = 1\n[task hooks.*]\nretry_backoff = {LIST}", {}),
        ("[task]\nmax_retries = 1", {"retry_backoff": LIST, "retry_backoff_max": 10}),
    ],
)
def test_a_list_alone_gives_a_retry_at_about_each_delay(define, ini, options):
    delays = delays_of(define(ini, **options))
    assert delays != SECONDS
    assert all(wanted <= delay <= 1.1 * wanted for wanted, delay in zip(SECONDS, delays, strict=True))


@pytest.mark.parametrize(
    ("ini", "options", "expected"),
    [
        ("", {"retry_backoff": LIST, "max_retries": 2}, [5, 300]),
        ("", {"retry_backoff": [1, 2], "max_retries": None}, [1] + [2] * 19),
        ("[task hooks.*]\nretry_backoff = 1s, 2s", {"retry_backoff": LIST, "max_retries": None}, [1] + [2] * 19),
        ("[task hooks.*]\nmax_retries = 3", {"retry_backoff": [1, 2]}, [1, 2, 2]),
        ("[task hooks.*]\nretry_backoff = 1s, 2s\nmax_retries = 3", {}, [1, 2, 2]),
        ("[task *]\nretry_backoff = 1s, 2s\n[task hooks.*]\nmax_retries = 3", {}, [1, 2, 2]),
        ("[task hooks.*]\nretry_backoff = 7s,", {}, [7]),
    ],
)
def test_max_retries_beside_a_list_cuts_it_or_repeats_its_end(define, ini, options, expected):
    assert delays_of(define(ini, retry_jitter=False, **options)) == expected


@pytest.mark.parametrize("given", [[], [5, -1], [float("nan")], [None], [True], "5s,,5m", "soon", ",", {5}])
def test_invalid_list_is_refused_at_the_definition(define, given):
    with pytest.raises(ValueError, match=r"task hooks\.deliver, retry_backoff: expected .*5s, 5m"):
        define(retry_backoff=given)


@pytest.mark.parametrize("text", ["5s", "5s,", LIST])
def test_list_is_printed_as_it_is_read(text):
    assert Durations().format(Durations().parse(text)) == text


@pytest.mark.parametrize(
    "options",
    [
        {"retry_backoff": 1, "retry_backoff_max": 2},
        {"retry_backoff": [1]},
        {"default_retry_delay": 1},
        {"retry_kwargs": {"countdown": 0}},
        {"retry_kwargs": {"eta": datetime.now(UTC) - timedelta(days=1)}},
    ],
)
def test_retry_never_comes_sooner_than_asked(define, options):
    task = define(**options)
    delays = {delay_of(task, busy("20")) for _ in range(50)}
    assert 20 <= min(delays) < max(delays) <= 22


def test_longer_delay_of_the_task_stays(define):
    assert delay_of(define(default_retry_delay=180), busy("20")) == 180


def test_retry_after_is_found_behind_other_errors_and_has_a_bound(define):
    task = define(default_retry_delay=1, retry_jitter=False)
    wrapped = LookupError()
    wrapped.__cause__ = busy(formatdate(time.time() + 600, usegmt=True))
    assert 590 < delay_of(task, ExceptionGroup("calls", [busy("5"), wrapped])) <= 600
    assert delay_of(task, busy("86400")) == 3_600
    assert delay_of(task, busy("soon")) == 1


def test_give_up_after_needs_pause_after(define):
    with pytest.raises(SettingsError, match="give_up_after has no effect by itself; expected pause_after"):
        define("[limit hooks.*]\ngive_up_after = 5d")
