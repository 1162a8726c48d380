"""Loading the App that ``-A`` names, and the error messages when that fails."""

from __future__ import annotations

import os
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import Celery
from celery.app.utils import find_app

from greenworker import App
from greenworker.app.loader import load_app
from greenworker.errors import AppError, NotRegistered

Write = Callable[[str], str]

counter = iter(range(10_000))


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Write]:
    """Write a module into the current directory and return its unique name."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [path for path in sys.path if path not in {"", str(tmp_path)}])
    before = set(sys.modules)

    def write(source: str) -> str:
        name = f"project_{next(counter)}"
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(source))
        return name

    yield write
    for name in set(sys.modules) - before:
        if name.startswith("project_"):
            del sys.modules[name]


def message(name: str) -> str:
    with pytest.raises(AppError) as caught:
        load_app(name)
    return str(caught.value)


def test_app_is_loaded_by_attribute_path(write: Write) -> None:
    name = write("from greenworker import App\nfirst = App('first')\nsecond = App('second')\nclass box: it = second")
    assert load_app(f"{name}:second").name == "second"
    assert load_app(f"{name}:box.it").name == "second"


def test_only_app_in_module_is_found_under_any_name(write: Write) -> None:
    name = write("from greenworker import App\nshop = App('shop')\nagain = shop")
    assert load_app(name).name == "shop"


def test_attribute_named_app_is_preferred(write: Write) -> None:
    name = write("from greenworker import App\napp = App('main')\nother = App('other')")
    assert load_app(name).name == "main"


def test_ambiguous_module_error_lists_its_apps(write: Write) -> None:
    name = write("from greenworker import App\nfirst = App('first')\nsecond = App('second')")
    assert message(name) == f"app '{name}': {name} has several Apps; name one: {name}:first or {name}:second"


def test_missing_module_error_names_search_path(write: Write, tmp_path: Path) -> None:
    assert message("project_none.tasks:app") == (
        f"app 'project_none.tasks:app': there is no module 'project_none' in {tmp_path} or on the Python path"
    )


def test_unreadable_package_error_mentions_permissions(
    write: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python reports it as missing. Root can read everything, so ``os.access`` is faked."""
    shut = tmp_path / "project_shut"
    shut.mkdir()
    monkeypatch.setattr(os, "access", lambda path, mode: path != shut or mode == os.F_OK)
    assert message("project_shut.tasks:app").endswith(f"on the Python path; this user cannot read {shut}")


def test_dot_is_accepted_instead_of_colon(write: Write) -> None:
    name = write("from greenworker import App\napp = App('shop')")
    assert load_app(f"{name}.app").name == "shop"


def test_app_is_found_in_celery_submodule(write: Write, tmp_path: Path) -> None:
    (tmp_path / "project_celery").mkdir()
    (tmp_path / "project_celery" / "celery.py").write_text("from greenworker import App\napp = App('shop')")
    assert load_app("project_celery").name == "shop"


def test_missing_attribute_error_suggests_existing_app(write: Write, tmp_path: Path) -> None:
    name = write("from greenworker import App\nshop = App('shop')")
    assert message(f"{name}:app") == (
        f"app '{name}:app': {name} ({tmp_path / name}.py) has no attribute 'app'; its App is shop"
    )


def test_module_without_app_error_shows_how_to_define_one(write: Write) -> None:
    assert "has no App; write app = App('shop') in it" in message(write("x = 1"))


@pytest.mark.parametrize(("attribute", "lack"), [("", "has no App"), (":app", "has no attribute 'app'")])
def test_package_without_app_error_suggests_submodule(write: Write, tmp_path: Path, attribute: str, lack: str) -> None:
    """Celery users often name the package, which may have no __init__.py."""
    (tmp_path / "project_package").mkdir()
    (tmp_path / "project_package" / "tasks.py").touch()
    assert message(f"project_package{attribute}") == (
        f"app 'project_package{attribute}': project_package ({tmp_path}/project_package) {lack}; "
        "name the module that has it, such as project_package.tasks"
    )


def test_non_app_attribute_is_rejected(write: Write) -> None:
    assert "expected a greenworker.App, got builtins.int: 1" in message(f"{write('x = 1')}:x")


@pytest.mark.parametrize("attribute", ["", ":app"])
def test_celery_app_error_suggests_changing_import(write: Write, attribute: str) -> None:
    name = write("from celery import Celery\napp = Celery('shop', set_as_current=False)")
    assert "found a celery.Celery; to run its tasks here, change the import" in message(name + attribute)


@pytest.mark.parametrize("name", ["", ":app", "shop:", "shop..x:app", ".shop"])
def test_malformed_app_name_is_rejected(write: Write, name: str) -> None:
    assert "expected module:attribute" in message(name)


def test_import_error_shows_project_frames(write: Write, tmp_path: Path) -> None:
    name = write("""\
        def connect():
            raise OSError('no database')

        connect()
        """)
    assert message(f"{name}:app") == "\n".join(
        [
            f"app '{name}:app': importing {name} failed: OSError: no database",
            f"  {tmp_path / name}.py:4, in <module>: connect()",
            f"  {tmp_path / name}.py:2, in connect: raise OSError('no database')",
        ]
    )


def test_invalid_task_option_error_shows_project_line(write: Write, tmp_path: Path) -> None:
    name = write("""\
        from greenworker import App
        app = App('shop')
        @app.task(priority='high')
        def add(): ...
        """)
    assert message(f"{name}:app") == "\n".join(
        [
            f"app '{name}:app': importing {name} failed: ValueError: task {name}.add, priority: "
            "expected an integer from 0 to 255, got 'high'",
            f"  {tmp_path}/{name}.py:3, in <module>: @app.task(priority='high')",
        ]
    )


def test_missing_dependency_error_shows_import_line(write: Write, tmp_path: Path) -> None:
    text = message(write("import project_missing_library"))
    assert "ModuleNotFoundError: No module named 'project_missing_library'" in text
    assert ".py:1, in <module>: import project_missing_library" in text


def test_import_error_shows_its_cause(write: Write) -> None:
    name = write("""\
        try:
            open('/nowhere/shop.log')
        except OSError as exc:
            raise ValueError("Unable to configure handler 'file'") from exc
        """)
    assert "caused by FileNotFoundError: [Errno 2] No such file or directory: '/nowhere/shop.log'" in message(name)


def test_syntax_error_shows_location(write: Write, tmp_path: Path) -> None:
    name = write("def broken(:\n")
    assert f"{tmp_path / name}.py:1: def broken(:" in message(name)


def test_system_exit_during_import_is_reported(write: Write) -> None:
    assert "SystemExit: 3" in message(write("import sys\nsys.exit(3)"))


def test_duplicate_task_name_is_reported_without_traceback(write: Write) -> None:
    name = write("""\
        from greenworker import App
        app = App('shop')
        app.task(lambda: 1, name='add')
        app.task(lambda: 2, name='add')
        """)
    text = message(name)
    assert "two tasks are named 'add'" in text and "Traceback" not in text


def test_tasks_are_registered_after_loading(write: Write) -> None:
    name = write("""\
        from greenworker import App
        app = App('shop')
        @app.task
        def add(x, y):
            return x + y
        """)
    app = load_app(name)
    assert [task.name for task in app.tasks.values()] == [f"{name}.add"]
    with pytest.raises(NotRegistered):
        app.tasks["other"]


def test_current_directory_is_prepended_to_path_once(write: Write, tmp_path: Path) -> None:
    name = write("from greenworker import App\napp = App('shop')")
    load_app(name)
    load_app(name)
    assert sys.path[0] == str(tmp_path) and sys.path.count(str(tmp_path)) == 1


CELERY = "from celery import Celery\nreal = [Celery('shop', set_as_current=False)]\n"


@pytest.mark.parametrize(
    ("source", "suffix"),
    [
        ("from celery import current_app as celery", ""),
        ("from celery import current_app as celery", ":celery"),
        ("from celery import current_app as celery", ".celery"),
        ("from celery import current_app", ""),
        (f"{CELERY}from werkzeug.local import LocalProxy\napp = LocalProxy(lambda: real[0])", ""),
        (f"{CELERY}from django.utils.functional import SimpleLazyObject\nlazy = SimpleLazyObject(real.pop)", ":lazy"),
        (f"{CELERY}def __getattr__(name):\n  if name == 'app': return real[0]\n  raise AttributeError(name)", ""),
        (f"{CELERY}first, second = real[0], Celery('other', set_as_current=False)", ""),
        (f"{CELERY}shop = real[0]", ".shop"),
    ],
)
@pytest.mark.parametrize("package", ["project_plain", "project_with-dash"])
def test_finds_same_app_as_celery(write: Write, tmp_path: Path, package: str, source: str, suffix: str) -> None:
    (tmp_path / package).mkdir()
    (tmp_path / package / "__init__.py").write_text(source)
    adopted: list[Celery] = []
    load_app(package + suffix, lambda found, name: adopted.append(found) or App(name))
    assert type(adopted[0]) is Celery
    assert adopted[0].conf is find_app(package + suffix).conf


def test_unbound_proxy_is_skipped(write: Write) -> None:
    name = write("from flask import current_app as app\nfrom celery import current_app as tasks")
    assert "found a celery.Celery" in message(name)
