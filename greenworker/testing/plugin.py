"""The fixtures. They import greenworker lazily, so that loading the plugin is cheap."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from greenworker import App
    from greenworker.settings import Settings
    from greenworker.testing.enqueued import Enqueued
    from greenworker.testing.worker import InProcessWorker

INI_OPTION = "greenworker_app"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the ini option that names the project's App."""
    parser.addini(INI_OPTION, "the App whose tasks are tested, as module:attribute such as shop.tasks:app")


@pytest.fixture
def greenworker_app(pytestconfig: pytest.Config) -> App:
    """The App under test, named by the ini option ``greenworker_app``. A project may override this fixture."""
    from greenworker.app.loader import load_app

    name = pytestconfig.getini(INI_OPTION)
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
    with greenworker_app.lent(replace(settings, task=eager)):
        yield greenworker_app


@pytest.fixture
def greenworker_worker(greenworker_app: App, tmp_path: Path) -> Iterator[InProcessWorker]:
    """An in-process worker that runs the App's tasks, with its own broker and result store."""
    from greenworker.testing.worker import InProcessWorker, worker_settings

    settings = worker_settings(greenworker_app, embedded_settings(greenworker_app.settings, tmp_path))
    with greenworker_app.lent(settings), InProcessWorker(greenworker_app, settings) as worker:
        yield worker


@pytest.fixture
def assert_enqueued(greenworker_app: App, tmp_path: Path) -> Iterator[Enqueued]:
    """``assert_enqueued(task, args=..., kwargs=..., count=...)`` asserts that the App sent a task. Nothing is sent."""
    from greenworker.app.services import limit_store, results_store
    from greenworker.testing.enqueued import Enqueued

    enqueued = Enqueued()
    settings = embedded_settings(greenworker_app.settings, tmp_path)
    limits = limit_store(settings, create=True)  # unique tasks need the file, and no worker is there to create it
    assert limits is not None
    results = results_store(settings, lambda: enqueued.publisher, create=True)  # so do chords
    results.start()
    results.stop()
    with greenworker_app.lent(settings), contextlib.closing(limits):
        greenworker_app.use_publisher(enqueued.publisher)
        greenworker_app.use_limits(limits)
        yield enqueued


def embedded_settings(settings: Settings, folder: Path) -> Settings:
    """Return the project's settings, with the broker, results and state moved to ``folder``."""
    return replace(
        settings,
        broker=replace(settings.broker, url=(f"sqlite:///{folder}/broker.db",)),
        results=replace(settings.results, url=f"sqlite:///{folder}/results.db"),
        worker=replace(settings.worker, state_directory=str(folder)),
        task=replace(settings.task, always_eager=False),
    )
