"""Defining tasks, calling them directly, and ``self.request``."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import celery
import pytest

from greenworker import App, Task
from greenworker.app.context import CURRENT, TaskContext, worker_context
from greenworker.app.task import Task as TaskClass
from greenworker.errors import AppError, NotRegistered, Retry
from greenworker.settings.model import Settings, TaskSettings


def nothing() -> None: ...


def test_decorator_works_with_and_without_parentheses(app: App) -> None:
    @app.task
    def plain(x: int) -> int:
        return x + 1

    @app.task(name="shop.named")
    def named(x: int) -> int:
        return x + 2

    assert isinstance(plain, Task) and isinstance(named, Task)
    assert plain(1) == 2 and named(1) == 3
    assert [task.name for task in app.tasks.values()] == [f"{__name__}.plain", "shop.named"]
    assert plain.__name__ == "plain" and plain.__module__ == __name__


@pytest.mark.parametrize("module", ["shop.tasks", "__main__", None])
def test_task_names_match_celery(app: App, module: str | None) -> None:
    def add() -> None: ...

    add.__module__ = module  # type: ignore[assignment]
    theirs = celery.Celery("shop", set_as_current=False).task(add, lazy=False, shared=False)
    assert app.task(add).name == theirs.name


def test_bound_task_receives_self(app: App) -> None:
    @app.task(bind=True)
    def bound(self: Task, x: int) -> Any:
        return self, x, self.request.called_directly

    assert bound(3) == (bound, 3, True)
    assert bound.run(3) == (bound, 3, True)


def test_request_is_current_context_only_in_worker_run(app: App) -> None:
    @app.task(bind=True, name="outer")
    def outer(self: Task) -> Any:
        return self.request

    @app.task(bind=True, name="inner")
    def inner(self: Task) -> Any:
        return self.request, worker_context(), outer()

    context = TaskContext(id="1", task="inner")
    token = CURRENT.set(context)
    try:
        own, found, called = inner.run()
        assert own is context and found is context
        assert called.called_directly and called.id is None and called.task == "outer"
        own, found, _ = inner()
        assert own.called_directly and found is context
        assert CURRENT.get() is context
    finally:
        CURRENT.reset(token)
    assert worker_context() is None


def test_directly_called_coroutine_gets_its_own_request(app: App) -> None:
    @app.task(bind=True, name="fetch")
    async def fetch(self: Task, url: str) -> tuple[str, bool]:
        await asyncio.sleep(0)
        return url, self.request.called_directly

    async def main() -> Any:
        CURRENT.set(TaskContext(id="1", task="fetch"))
        return await fetch("a"), CURRENT.get()

    result, after = asyncio.run(main())
    assert result == ("a", True)
    assert after is not None and after.id == "1"
    assert fetch.is_coroutine
    assert not app.task(test_task_names_match_celery, name="plain").is_coroutine


def test_request_outside_worker_has_celery_defaults(app: App) -> None:
    @app.task(bind=True)
    def task(self: Task) -> None: ...

    request = task.request
    assert request.called_directly and request.id is None and request.retries == 0
    assert request.get("nothing", 7) == 7 and request.get("retries") == 0
    assert request.timelimit == (None, None)


def test_options_come_from_the_settings_unless_given() -> None:
    settings = Settings(task=TaskSettings(max_retries=7, acks_late=False, time_limit=9.0))
    app = App("shop", settings=settings)
    plain = app.task(lambda: None, name="plain")
    own = app.task(lambda: None, name="own", max_retries=None, acks_late=True, time_limit=None)
    assert (plain.max_retries, plain.acks_late, plain.time_limit) == (7, False, 9.0)
    assert (own.max_retries, own.acks_late, own.time_limit) == (None, True, None)
    plain.max_retries = 1
    assert plain.max_retries == 1 and own.max_retries is None


def test_new_settings_apply_to_existing_tasks() -> None:
    app = App("shop", settings=Settings())
    task = app.task(lambda: None, name="t")
    assert task.max_retries == 3
    app.use_settings(Settings(task=TaskSettings(max_retries=5)))
    assert task.max_retries == 5


def test_defaults_match_celery_except_acks_late(app: App) -> None:
    ours = app.task(lambda: None, name="t")
    theirs = celery.Celery("shop", set_as_current=False).task(nothing, name="t", lazy=False, shared=False)
    names = ["max_retries", "default_retry_delay", "rate_limit", "time_limit", "soft_time_limit", "ignore_result"]
    names += ["expires", "priority", "track_started", "serializer"]
    assert {name: getattr(ours, name) for name in names} == {name: getattr(theirs, name) for name in names}
    assert tuple(theirs.throws) == ours.throws == ()
    assert ours.acks_late and not theirs.acks_late


@pytest.mark.parametrize(
    ("options", "error", "words"),
    [
        ({"retry_backof": True}, TypeError, "did you mean 'retry_backoff'?"),
        ({"zzzz": True}, TypeError, "the options are"),
        ({"autoretry_for": ValueError}, TypeError, "write (ValueError,)"),
        ({"throws": ["ValueError"]}, TypeError, "expected exception classes, got 'ValueError'"),
        ({"time_limit": 5, "soft_time_limit": 6}, ValueError, "at most time_limit, 5 s; got 6 s"),
        ({"priority": 256}, ValueError, "priority: expected an integer from 0 to 255, got 256"),
        (
            {"rate_limit": "fast"},
            ValueError,
            'rate_limit: expected a rate such as "100/s", "10/m", "1/h", "10000/d", "100/10s" or "500/m, '
            "60000/m of argument tokens\", got 'fast'",
        ),
        ({"time_limit": "1m"}, ValueError, "time_limit: expected seconds from 0 to 1000000000, got '1m'"),
        ({"soft_time_limit": -1}, ValueError, "soft_time_limit: expected seconds from 0 to 1000000000, got -1"),
        ({"default_retry_delay": "3m"}, ValueError, "default_retry_delay: expected a number of seconds, got '3m'"),
        ({"max_retries": "5"}, ValueError, "max_retries: expected a number, got '5'"),
        (
            {"retry_kwargs": {"max_retry": 5}},
            TypeError,
            "retry_kwargs: unknown option 'max_retry'; did you mean",
        ),
        ({"retry_kwargs": {"countdown": "3m"}}, ValueError, "retry_kwargs, countdown: expected a number of seconds"),
        ({"retry_backoff_max": "10m"}, ValueError, "retry_backoff_max: expected a number of seconds, got '10m'"),
    ],
)
def test_invalid_task_options_are_rejected(
    app: App, options: dict[str, Any], error: type[Exception], words: str
) -> None:
    with pytest.raises(error) as caught:
        app.task(name="shop.add", **options)(lambda: None)
    assert "shop.add" in str(caught.value) and words in str(caught.value)
    assert len(app.tasks) == 0


def test_duplicate_task_name_error_shows_both_locations(app: App) -> None:
    app.task(lambda: 1, name="shop.add")
    with pytest.raises(AppError) as caught:
        app.task(lambda: 2, name="shop.add")
    assert str(caught.value).count("test_task.py:") == 2


def test_redefining_same_function_replaces_task(app: App) -> None:
    def define() -> TaskClass:
        @app.task(name="shop.add")
        def add() -> None: ...

        return add

    define()
    latest = define()
    assert app.tasks["shop.add"] is latest and len(app.tasks) == 1


def test_shadowed_task_from_factory_cannot_be_sent(app: App) -> None:
    def make(factor: int, config: object = None) -> Any:
        @app.task(name="shop.scale")
        def scale(x: int) -> tuple[int, object]:
            return x * factor, config

        return scale

    double, triple = make(2), make(3)
    for send in (double.delay, double.s, double.si, lambda x: double.bulk([(x,)])):
        with pytest.raises(AppError, match=r"two tasks are named 'shop.scale'.* with factor=2 was sent.*=3 would run"):
            send(10)
    assert triple.s(10).task == "shop.scale"
    again = make(3, config=object())
    assert triple.s(10) == again.s(10), "as where create_app() is called twice"


@pytest.mark.parametrize("values", [(2, 3), (None, "a"), ((1, 2), (1, 3)), (int, float), (uuid.SafeUUID.safe, 0)])
def test_shadowed_task_defined_in_loop_cannot_be_sent(app: App, values: tuple[Any, Any]) -> None:
    tasks = []
    for value in (*values, values[1]):

        @app.task
        def scale(x: int, m: Any = value) -> None: ...

        @app.task
        def shift(x: int, *, m: Any = value) -> None: ...

        tasks.append((scale, shift))
    for first, second, same_as_second in zip(*tasks, strict=True):
        with pytest.raises(AppError, match=r"two tasks are named .* was sent, but .* with m=.* would run"):
            first.delay(10)
        assert second.s(10) == same_as_second.s(10)


def test_name_clash_caused_by_decorator_suggests_functools_wraps(app: App) -> None:
    def timed(function: Callable[[], int]) -> Callable[[], int]:
        def wrapper() -> int:
            return function()

        return wrapper

    app.task(timed(lambda: 1))
    with pytest.raises(AppError, match=r"two tasks are named .*wrapper.* functools.wraps"):
        app.task(timed(lambda: 2))


def test_function_attributes_do_not_shadow_task_attributes(app: App) -> None:
    """Libraries add such attributes: tenacity's decorator sets ``retry``."""

    def add() -> None: ...

    add.retry = add.name = None  # type: ignore[attr-defined]
    task = app.task(add, name="shop.add")
    assert task.name == "shop.add"
    with pytest.raises(Retry):
        task.retry()


@pytest.mark.parametrize("thing", [int, 5])
def test_only_functions_become_tasks(app: App, thing: Any) -> None:
    with pytest.raises(TypeError, match="expects a function"):
        app.task(thing)


def test_unknown_task_error_suggests_closest_name(app: App) -> None:
    app.task(lambda: 1, name="shop.add")
    with pytest.raises(NotRegistered, match=r"no task is named 'shop.ad' \(1 registered\); did you mean 'shop.add'\?"):
        app.tasks["shop.ad"]
    assert app.tasks.find("shop.ad") is None
    with pytest.raises(NotRegistered, match=r"no task is named 'a.b.add' \(1 registered\); did you mean 'shop.add'\?"):
        app.tasks["a.b.add"]  # the name that a script run as __main__ would use
    assert "shop.add" in app.tasks and list(app.tasks) == ["shop.add"]


def test_update_state_stores_state_for_current_task_id(app: App) -> None:
    stored = []

    class Store:
        def store(self, meta: Any, stored_call: Any = None) -> None:
            stored.append(meta)

    app.use_results(Store())  # type: ignore[arg-type]

    @app.task(bind=True, name="t")
    def task(self: Task) -> None:
        self.update_state(state="PROGRESS", meta={"done": 3})

    token = CURRENT.set(TaskContext(id="abc", task="t"))
    try:
        task.run()
    finally:
        CURRENT.reset(token)
    assert [(meta.task_id, meta.status, meta.result) for meta in stored] == [("abc", "PROGRESS", {"done": 3})]
    task()
    assert len(stored) == 1
    with pytest.raises(ValueError, match="needs a state"):
        task.update_state(task_id="abc")


def test_task_expires_accepts_seconds(app: App) -> None:
    task = app.task(lambda: None, name="t", expires=timedelta(minutes=1).total_seconds())
    assert task.expires == 60
