"""The fixtures. They import greenworker lazily, so that loading the plugin is cheap."""

from __future__ import annotations

import contextlib
import importlib.util
import warnings
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from greenworker.testing import eventlet_warnings

if TYPE_CHECKING:
    from greenworker import App
    from greenworker.settings import Settings
    from greenworker.testing.enqueued import Enqueued
    from greenworker.testing.worker import InProcessWorker

INI_OPTION = "greenworker_app"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the ini option that names the project's App, and the flag of the watch."""
    eventlet_warnings.ignore_on_import()  # no later hook precedes the import of other plugins
    parser.addini(INI_OPTION, "the App whose tasks are tested, as module:attribute such as shop.tasks:app")
    parser.getgroup("greenworker").addoption(
        "--watch-shared-state",
        action="store_true",
        help="fail if a Celery task keeps the data of one run in state that green threads would share",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("watch_shared_state"):
        if importlib.util.find_spec("celery") is None:
            raise pytest.UsageError("--watch-shared-state watches Celery's tasks, but Celery is not installed")
        config.pluginmanager.import_plugin("greenworker.watch.pytest_plugin")


@pytest.hookimpl(tryfirst=True)  # before the fixtures
def pytest_runtest_setup() -> None:
    eventlet_warnings.ignore_on_fork()  # pytest applies the project's filters anew for each test
    # Before 3.12.4, Python 3.12 mistakes SQLite's numbered parameters for named ones.
    warnings.filterwarnings("ignore", r"binding \d+ \('\?\d+'\)", DeprecationWarning, r"greenworker\.")


@pytest.fixture
def greenworker_app(pytestconfig: pytest.Config) -> App:
    """The App under test, named by the ini option ``greenworker_app``, or else that of Django's tasks.

    A project may override this fixture.
    """
    from greenworker.app.loader import load_app
    from greenworker.cli.django_project import django_app, settings_module, uses_django_tasks

    name = pytestconfig.getini(INI_OPTION)
    if uses_django_tasks(project := name or settings_module() or ""):
        return load_app(project, django_app)
    if not name:
        raise pytest.UsageError(
            f"no App to test: expected {INI_OPTION} = shop.tasks:app in pytest's configuration, "
            f"or a fixture greenworker_app that returns it"
        )
    return load_app(name)


@pytest.fixture
def eager_app(greenworker_app: App, tmp_path: Path) -> Iterator[App]:
    """The App in eager mode: sending a task runs it immediately, and a failed task's exception is re-raised."""
    settings = embedded_settings(greenworker_app.settings, tmp_path)
    eager = replace(settings.task, always_eager=True, eager_propagates=True)
    with _without_worker(greenworker_app, replace(settings, task=eager)):
        yield greenworker_app


@pytest.fixture
def greenworker_worker(greenworker_app: App, tmp_path: Path) -> Iterator[InProcessWorker]:
    """An in-process worker that runs the App's tasks, with its own broker and result store."""
    from greenworker.base.platforms import IS_LINUX

    if not IS_LINUX:
        pytest.skip("the fixture greenworker_worker needs Linux: run this test in a container")
    from greenworker.testing.worker import InProcessWorker, worker_settings

    settings = worker_settings(greenworker_app, embedded_settings(greenworker_app.settings, tmp_path))
    with greenworker_app.lent(settings), InProcessWorker(greenworker_app, settings) as worker:
        yield worker


@pytest.fixture
def assert_enqueued(greenworker_app: App, tmp_path: Path) -> Iterator[Enqueued]:
    """``assert_enqueued(task, args=..., kwargs=..., count=...)`` asserts that the App sent a task. Nothing is sent."""
    from greenworker.testing.enqueued import Enqueued

    enqueued = Enqueued()
    settings = embedded_settings(greenworker_app.settings, tmp_path)
    with _without_worker(greenworker_app, settings):
        greenworker_app.use_publisher(enqueued.publisher)
        yield enqueued


@contextlib.contextmanager
def _without_worker(app: App, settings: Settings) -> Iterator[None]:
    """Lend ``settings`` to ``app``, with what a worker would provide: the files of its stores, and an event loop."""
    from greenworker.app.services import limit_store, results_store
    from greenworker.broker.sqlite.store import QueueStore
    from greenworker.green import native
    from greenworker.settings.urls import database_path
    from greenworker.testing.coroutines import SessionRunner
    from greenworker.testing.eager_results import StoredEagerResults

    QueueStore(database_path(settings.broker.url[0]), create=True).close()  # revokes are stored there
    with contextlib.ExitStack() as stack:
        limits = limit_store(settings, create=True)
        assert limits is not None
        stack.callback(limits.close)
        results = results_store(settings, lambda: app.publisher, create=True)
        results.start()
        stack.callback(results.stop)
        eager_results = StoredEagerResults(results, app.settings) if settings.task.always_eager else None
        runner = SessionRunner(native.BACKEND)
        stack.enter_context(app.lent(settings, run_coroutine=runner.run, eager_results=eager_results))
        app.use_limits(limits)
        yield


def embedded_settings(settings: Settings, folder: Path) -> Settings:
    """Return the project's settings, with the broker, results and state moved to ``folder``."""
    from greenworker.settings.urls import sqlite_url

    return replace(
        settings,
        broker=replace(settings.broker, url=(sqlite_url(folder / "broker.db"),)),
        results=replace(settings.results, url=sqlite_url(folder / "results.db")),
        worker=replace(settings.worker, state_directory=str(folder)),
        task=replace(settings.task, always_eager=False),
    )
