"""``include`` and ``autodiscover_tasks``: which modules are imported, when, and how import errors are reported."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from greenworker import App
from greenworker.app.loader import load_app
from greenworker.errors import AppError
from greenworker.settings.model import Settings
from tests.support.greenproc import ROOT, run_python

Write = Callable[..., None]

TASKS = "from {package}.app import app\n\n@app.task\ndef {task}():\n    return 1\n"


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Write]:
    """Write modules into the current directory, which is on the path. They are unloaded afterwards."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    before = set(sys.modules)

    def write(**sources: str) -> None:
        for name, source in sources.items():
            path = tmp_path / (name.replace("__", "/") + ".py")
            path.parent.mkdir(parents=True, exist_ok=True)
            for folder in path.parents[: len(path.relative_to(tmp_path).parts) - 1]:
                (folder / "__init__.py").touch()
            path.write_text(source)

    yield write
    for name in set(sys.modules) - before:
        if name.partition(".")[0].startswith("found"):
            del sys.modules[name]


def test_load_app_imports_discovered_tasks(write: Write) -> None:
    write(
        found__app="from greenworker import App\n\napp = App('found')\n"
        "app.autodiscover_tasks(['found.orders', 'found.bare', 'found.late'])\n"
        "app.autodiscover(lambda: ['found.orders'], module='jobs')\n",
        found__orders__tasks=TASKS.format(package="found", task="order"),
        found__orders__jobs=TASKS.format(package="found", task="job"),
        found__late__tasks=TASKS.format(package="found", task="late"),
        found__bare__other="",
    )
    app = load_app("found.app:app")
    assert set(app.tasks) == {"found.orders.tasks.order", "found.orders.jobs.job", "found.late.tasks.late"}
    assert "found.bare" in sys.modules


def test_discovery_is_lazy_by_default(write: Write) -> None:
    write(found__tasks="raise AssertionError")
    app = App("found", settings=Settings(), include=["found.nowhere"])
    app.autodiscover_tasks(["found"])
    assert "found" not in sys.modules


def test_force_imports_immediately(write: Write) -> None:
    write(found__tasks="", found__jobs="")
    app = App("found", settings=Settings())
    app.autodiscover_tasks(["found"], force=True)
    assert "found.tasks" in sys.modules
    app.autodiscover_tasks(["found.jobs"], related_name=None, force=True)
    assert "found.jobs" in sys.modules


def test_import_tasks_imports_included_modules(write: Write) -> None:
    write(found__jobs="")
    App("found", settings=Settings(), include=["found.jobs"]).import_tasks()
    assert "found.jobs" in sys.modules


def test_autodiscover_accepts_plain_module(write: Write) -> None:
    write(found_single="")
    app = App("found", settings=Settings())
    app.autodiscover_tasks(["found_single"], force=True)
    assert "found_single" in sys.modules


def test_error_in_task_module_is_reported_with_location(write: Write, tmp_path: Path) -> None:
    app = "from greenworker import App\n\napp = App('found')\napp.autodiscover_tasks(['found'])\n"
    write(found__app=app, found__tasks="x = 1\nimport no_such_library\n")
    with pytest.raises(AppError) as raised:
        load_app("found.app:app")
    text = str(raised.value)
    assert text.startswith("app 'found.app:app': importing its tasks failed: ModuleNotFoundError: No module named 'no")
    assert f"{tmp_path}/found/tasks.py:2, in <module>: import no_such_library" in text


def test_missing_package_raises_app_error(write: Write) -> None:
    write(found__tasks="")
    app = App("found", settings=Settings())
    for name in ("found.nothing", "found_nothing.at.all"):
        with pytest.raises(AppError, match=rf"cannot discover tasks in '{name}'"):
            app.autodiscover_tasks([name], force=True)
        app = App("found", settings=Settings())


def test_import_error_in_package_is_not_reported_as_missing_package(write: Write) -> None:
    write(found__app="", found_broken="import no_such_library")
    app = App("found", settings=Settings())
    for _ in range(2):  # the failed import stays pending, so it raises again
        with pytest.raises(ModuleNotFoundError, match="no_such_library"):
            app.autodiscover_tasks(["found_broken"], force=True)


def test_discovered_module_can_call_autodiscover(write: Write) -> None:
    write(
        found__app="from greenworker import App\n\napp = App('found')\napp.autodiscover_tasks(['found'])\n",
        found__tasks="from found.app import app\n\napp.autodiscover_tasks(['found.more'], force=True)\n",
        found__more__tasks=TASKS.format(package="found", task="more"),
    )
    assert set(load_app("found.app").tasks) == {"found.more.tasks.more"}


def test_tasks_can_import_djangos_models(tmp_path: Path) -> None:
    (tmp_path / "site_settings.py").write_text('SECRET_KEY = "x"\nINSTALLED_APPS = ["orders"]\n')
    orders = tmp_path / "orders"
    orders.mkdir()
    (orders / "__init__.py").write_text("")
    (orders / "models.py").write_text("from django.db import models\n\nclass Order(models.Model): ...\n")
    (orders / "tasks.py").write_text(
        "from greenworker import shared_task\nfrom orders.models import Order\n\n@shared_task\ndef ship(): ...\n"
    )
    source = """
        from greenworker import App
        named, found = App("named", include=["orders"]), App("found")
        found.autodiscover_tasks()
        named.import_tasks(); found.import_tasks()
        print(list(named.tasks) == list(found.tasks) == ["orders.tasks.ship"])
    """
    environ = {"PYTHONPATH": f"{tmp_path}:{ROOT}", "DJANGO_SETTINGS_MODULE": "site_settings"}
    assert run_python(source, env=environ) == "True\n"


def test_autodiscover_without_packages_requires_django_settings(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    app = App("found", settings=Settings())
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    with pytest.raises(AppError, match="uses Django's installed apps, but DJANGO_SETTINGS_MODULE is not set"):
        app.autodiscover_tasks(force=True)
