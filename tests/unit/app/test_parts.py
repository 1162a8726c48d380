"""Small parts of an app: task names in scripts, settings given in code, lazily shared objects, results."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greenworker import App
from greenworker.app.result import AsyncResult
from greenworker.app.send.messages import sender_name
from greenworker.app.services import Lazy, open_results, results_options, with_code_values
from greenworker.errors import ResultsError, ResultTimeoutError, SettingsError
from greenworker.protocol.results import FAILURE, PENDING, RETRY, STARTED, SUCCESS, ResultMeta
from greenworker.settings.load import load_settings
from greenworker.settings.model import Settings
from tests.support.programs import load_program

SCRIPT = load_program("app_parts/script")


@pytest.mark.parametrize("command", [["script.py"], ["-m", "script"]])
def test_tasks_in_main_module_are_named_after_app(tmp_path: Path, command: list[str]) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    environ = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])}
    done = subprocess.run(
        [sys.executable, *command], cwd=tmp_path, env=environ, capture_output=True, text=True, check=True, timeout=30
    )
    assert done.stdout.split() == ["shop.add"]


def loaded(**environ: str) -> Settings:
    return load_settings(environ={"STATE_DIRECTORY": "/var/lib/gw", **environ})


def test_urls_in_code_override_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", "/var/lib/gw")
    settings = with_code_values(loaded(), "amqp://code//", None)
    assert (settings.broker.url, settings.results.url) == (("amqp://code//",), None)
    settings = with_code_values(loaded(), "sqlite:////code/broker.db", None)
    assert settings.results.url == "sqlite:////code/results.db"
    settings = with_code_values(loaded(), None, "none")
    assert (settings.broker.url, settings.results.url) == (loaded().broker.url, None)
    settings = with_code_values(loaded(), "amqp://a// amqp://b//", "sqlite:////code/r.db")
    assert (settings.broker.url, settings.results.url) == (("amqp://a//", "amqp://b//"), "sqlite:////code/r.db")


def test_environment_overrides_urls_in_code() -> None:
    given = loaded(GREENWORKER_BROKER_URL="amqp://operator//", GREENWORKER_RESULTS_URL="none")
    assert with_code_values(given, "sqlite:////code/broker.db", "sqlite:////code/r.db") == given
    given = loaded(GREENWORKER_RESULTS_URL="none")
    settings = with_code_values(given, "sqlite:////code/broker.db", "sqlite:////code/r.db")
    assert (settings.broker.url, settings.results.url) == (("sqlite:////code/broker.db",), None)


def test_invalid_url_in_code_is_reported_with_password_masked() -> None:
    with pytest.raises(SettingsError) as caught:
        with_code_values(loaded(), "ampq://me:secret@host//", None)
    assert str(caught.value).startswith("App(broker=...): expected ")
    assert "ampq://me:***@host" in str(caught.value) and "secret" not in str(caught.value)


def test_worker_and_producer_resolve_same_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", "/var/lib/gw")
    for name in [name for name in os.environ if name.startswith("GREENWORKER_")]:
        monkeypatch.delenv(name)
    producer, worker = App("shop", broker="amqp://code//"), App("shop", broker="amqp://code//")
    assert worker.use_settings(loaded()).broker == producer.settings.broker


def test_results_store_is_not_created_by_default(tmp_path: Path) -> None:
    assert results_options(Settings()).create is False
    assert results_options(Settings(), create=True).create is True


def test_lazy_creates_object_once_across_threads() -> None:
    made, together = [], threading.Barrier(8)

    def make() -> object:
        made.append(object())
        return made[-1]

    shared = Lazy(make)
    got: list[object] = []

    def use() -> None:
        together.wait(10)
        got.append(shared.get())

    threads = [threading.Thread(target=use) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10)
    assert len(made) == 1 and got == made * 8


def test_lazy_retries_after_factory_fails() -> None:
    answers = iter([OSError("down"), "up"])

    def make() -> str:
        answer = next(answers)
        if isinstance(answer, OSError):
            raise answer
        return answer

    shared = Lazy(make)
    with pytest.raises(OSError, match="down"):
        shared.get()
    assert shared.get() == "up"


def test_lazy_take_returns_only_objects_it_created() -> None:
    shared = Lazy(lambda: "made")
    assert shared.take() is None
    assert shared.get() == "made" == shared.take()
    assert shared.take() is None
    shared.set("given")
    assert shared.get() == "given" and shared.take() is None
    assert shared.get() == "made"


def test_lazy_recreates_object_after_fork() -> None:
    shared = Lazy(os.getpid)
    parent = shared.get()
    child = os.fork()
    if child == 0:
        os._exit(0 if shared.get() == os.getpid() != parent and shared.take() == os.getpid() else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert shared.get() == parent


def test_lazy_recreates_object_after_fork_in_c() -> None:
    """uWSGI forks its workers in C, without running ``os.register_at_fork`` hooks."""
    shared = Lazy(os.getpid)
    parent, name = shared.get(), sender_name()
    child = ctypes.PyDLL(None).fork()
    if child == 0:
        os._exit(0 if shared.get() == os.getpid() != parent and sender_name() != name else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_threads_in_forked_child_share_one_lazy_object(monkeypatch: pytest.MonkeyPatch) -> None:
    """With gunicorn --preload, all threads of a new worker detect the fork at the same time."""
    shared = Lazy(object)
    others: list[object] = []

    def getpid() -> int:
        if not others:  # another thread completes get() while this one checks the pid
            others.append(None)
            others[0] = shared.get()
        return -1

    monkeypatch.setattr(os, "getpid", getpid)
    assert shared.get() is others[0] is shared.get()


class Store:
    """The read side of a ResultStore, filled by the tests. ``wait`` never blocks."""

    def __init__(self) -> None:
        self.records: dict[str, ResultMeta] = {}
        self.waits: list[float] = []
        self.before_wait: Callable[[], Any] = lambda: None

    def get(self, task_id: str) -> ResultMeta | None:
        return self.records.get(task_id)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        self.waits.append(timeout)
        self.before_wait()
        meta = self.records.get(task_id)
        if meta is None or meta.status not in {SUCCESS, FAILURE}:
            raise ResultTimeoutError("not yet")
        return meta

    def forget(self, task_id: str) -> None:
        self.records.pop(task_id, None)


@pytest.fixture
def store(app: App) -> Store:
    store = Store()
    app.use_results(store)  # type: ignore[arg-type]
    return store


def test_async_result_follows_stored_state(app: App, store: Store) -> None:
    result = app.AsyncResult("1")
    assert (result.state, result.status, result.ready(), result.result) == (PENDING, PENDING, False, None)
    store.records["1"] = ResultMeta("1", STARTED, {"pid": 3})
    assert (result.state, result.ready(), result.info) == (STARTED, False, {"pid": 3})
    store.records["1"] = ResultMeta("1", RETRY, ValueError("v"), traceback="Traceback ...")
    assert (result.state, result.ready(), result.failed(), result.traceback) == (RETRY, False, False, "Traceback ...")
    store.records["1"] = ResultMeta("1", SUCCESS, 4)
    assert (result.state, result.ready(), result.successful(), result.get(timeout=1)) == (SUCCESS, True, True, 4)
    result.forget()
    assert result.state == PENDING and store.records == {}
    assert result == AsyncResult("1", app) and str(result) == result.id == result.task_id == "1"


def test_get_raises_task_exception(app: App, store: Store) -> None:
    store.records["1"] = ResultMeta("1", FAILURE, KeyError("k"), traceback="Traceback ...")
    result = app.AsyncResult("1")
    with pytest.raises(KeyError, match="k"):
        result.get(timeout=1)
    assert repr(result.get(propagate=False)) == "KeyError('k')"
    assert result.failed() and result.ready() and not result.successful()


def test_get_without_timeout_waits_in_bounded_steps(app: App, store: Store) -> None:
    def after_three() -> None:
        if len(store.waits) == 3:
            store.records["1"] = ResultMeta("1", SUCCESS, "done")

    store.before_wait = after_three
    assert app.AsyncResult("1").get() == "done"
    assert store.waits == [5.0, 5.0, 5.0]


def test_get_raises_after_timeout(app: App, store: Store) -> None:
    with pytest.raises(ResultTimeoutError, match="task 1: no result after 0 s"):
        app.AsyncResult("1").get(timeout=0)
    with pytest.raises(TimeoutError):
        app.AsyncResult("1").get(timeout=0.01)
    assert max(store.waits) <= 0.01


def test_final_result_is_cached(app: App, store: Store) -> None:
    result = app.AsyncResult("1")
    store.records["1"] = ResultMeta("1", SUCCESS, 4)
    assert result.ready()
    del store.records["1"]
    assert result.get(timeout=0) == 4 and store.waits == []


def test_get_raises_if_results_are_disabled() -> None:
    app = App("shop", settings=loaded(GREENWORKER_RESULTS_URL="none"))
    assert open_results(app.settings, lambda: app.publisher).flush(0)
    with pytest.raises(ResultsError, match="switched off"):
        app.AsyncResult("1").get(timeout=1)
