"""Finds the App that ``-A`` names: ``shop.tasks:app``, or ``shop.tasks`` if that module has only one.

Names are resolved as in Celery, so ``-A proj`` also finds the app in ``proj/celery.py``.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import os
import pkgutil
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from greenworker.app.app import App
from greenworker.errors import AppError, AppImportError, GreenworkerError

_NAME = re.compile(r"[\w-]+(\.[\w-]+)*(:[^\W\d]\w*(\.[^\W\d]\w*)*)?")
PACKAGE = f"{Path(__file__).parents[1]}{os.sep}"
SHOWN_CAUSES = 3
SHOWN_FRAMES = 3  # frames of an import traceback to show: the failing line and its callers


type Adopt = Callable[[Any, str], App]


def load_app(name: str, adopt: Adopt | None = None) -> App:
    """Import ``module:attribute`` (or ``module``) and all of its App's task modules, and return the App.

    ``adopt`` builds an App from a ``celery.Celery`` or Django's settings module, and ``name``; without it, those are
    errors. As in Celery, the current directory is put first on ``sys.path``. Raises AppError, which says what was
    expected, where, and what was found, or AppImportError if the app's own code raised.
    """
    module_name, _, attribute = name.partition(":")
    if module_name.endswith(".py") and Path(module_name).is_file():
        raise AppError(f"app {name!r}: expected a module, got a file; write -A {name.replace('.py', '', 1)}")
    if not _NAME.fullmatch(name):
        raise AppError(
            f"app {name!r}: expected module:attribute, such as shop.tasks:app, or a module, such as shop.tasks"
        )
    if not attribute:
        module_name, attribute = _split(module_name, name)
    module = _import(module_name, name)
    found = _unwrap(_attribute(module, attribute, name)) if attribute else _only_app(module, name)
    if adopt is not None and (is_celery(found) or is_django_settings(found)):
        app = adopt(found, name)
    elif isinstance(found, App):
        app = found
    else:
        raise AppError(f"app {name!r}: expected a greenworker.App, {_describe_value(found)}")
    with loading("its tasks", name):
        app.import_tasks()
    return app


def _split(module_name: str, name: str) -> tuple[str, str]:
    """Split ``proj.celery.app`` into ``proj.celery`` and ``app`` if the latter is an attribute, not a module."""
    parent, _, last = module_name.rpartition(".")
    outer = _import(parent, name) if parent else None
    is_module = outer is None or (hasattr(outer, "__path__") and not is_celery(_unwrap(getattr(outer, last, None))))
    return (module_name, "") if is_module else (parent, last)


@contextlib.contextmanager
def loading(what: str, name: str) -> Iterator[None]:
    """Turn errors in the block, which imports ``what`` for the app ``name``, into AppError or AppImportError."""
    try:
        yield
    except GreenworkerError as exc:
        raise AppError(f"app {name!r}: {exc}") from exc
    except (Exception, SystemExit) as exc:  # raised by user code: report it with its location
        raise AppImportError(_describe_import_error(exc, what, name)) from exc


def add_cwd_to_path() -> None:
    """Put the current directory on ``sys.path``, as Celery does."""
    folder = str(Path.cwd())
    if folder not in sys.path:
        sys.path.insert(0, folder)


def _import(module_name: str, name: str) -> ModuleType:
    add_cwd_to_path()
    try:
        return importlib.import_module(module_name)
    except ModuleNotFoundError as exc:
        if exc.name is not None and (module_name == exc.name or module_name.startswith(f"{exc.name}.")):
            raise AppError(_no_module(exc, name, str(Path.cwd()))) from exc
        raise AppImportError(_describe_import_error(exc, module_name, name)) from exc
    except GreenworkerError as exc:
        raise AppError(f"app {name!r}: {exc}") from exc
    except (Exception, SystemExit) as exc:  # raised by user code: report it with its location
        raise AppImportError(_describe_import_error(exc, module_name, name)) from exc


def _no_module(exc: ModuleNotFoundError, name: str, folder: str) -> str:
    if "not a package" in str(exc):
        return f"app {name!r}: {exc}; write module:attribute, such as shop.tasks:app"
    denied = _unreadable_folder(exc.name or "")
    hint = f"; this user cannot read {denied}" if denied else ""
    return f"app {name!r}: there is no module {exc.name!r} in {folder} or on the Python path{hint}"


def _unreadable_folder(module_name: str) -> Path | None:
    """Return an unreadable directory that may hold the module. Python silently skips such directories."""
    package = module_name.partition(".")[0]
    folders = (path for entry in sys.path for path in (Path(entry), Path(entry) / package))
    return next((path for path in folders if os.access(path, os.F_OK) and not os.access(path, os.R_OK | os.X_OK)), None)


def _describe_import_error(exc: BaseException, module_name: str, name: str) -> str:
    lines = [f"app {name!r}: importing {module_name} failed: {type(exc).__name__}: {exc}"]
    cause = exc.__cause__
    while cause is not None and len(lines) <= SHOWN_CAUSES:  # logging, for one, names a file only in its cause
        lines.append(f"  caused by {type(cause).__name__}: {cause}")
        cause = cause.__cause__
    if isinstance(exc, SyntaxError) and exc.filename:
        lines.append(f"  {exc.filename}:{exc.lineno}: {(exc.text or '').strip()}")
        return "\n".join(lines)
    frames = [frame for frame in traceback.extract_tb(exc.__traceback__) if not _is_internal_frame(frame.filename)]
    lines += [f"  {frame.filename}:{frame.lineno}, in {frame.name}: {frame.line}" for frame in frames[-SHOWN_FRAMES:]]
    if "DJANGO_SETTINGS_MODULE" in str(exc) or type(exc).__name__ == "AppRegistryNotReady":
        lines.append("For Django's tasks, leave out -A in the folder of manage.py, or name the settings module with it")
    return "\n".join(lines)


def _is_internal_frame(filename: str) -> bool:
    """Return True if a frame belongs to Python's import system or to greenworker rather than to user code."""
    return filename.startswith(("<frozen ", PACKAGE)) or filename in {importlib.__file__, contextlib.__file__}


def _attribute(module: ModuleType, attribute: str, name: str) -> Any:
    found: object = module
    for part in attribute.split("."):
        if not hasattr(found, part):
            apps = _apps(module)
            hint = f"its App is {' or '.join(apps)}" if apps else _module_with_app(module) or "it has no App"
            raise AppError(f"app {name!r}: {_describe_module(module)} has no attribute {attribute!r}; {hint}")
        found = getattr(found, part)
    return found


def _only_app(module: ModuleType, name: str) -> Any:
    apps = _apps(module)
    for usual in ("app", "celery"):
        if usual in apps:
            return apps[usual]
        if is_celery(found := _unwrap(getattr(module, usual, None))):
            return found
    if len({id(app) for app in apps.values()}) == 1:
        return next(iter(apps.values()))
    if not all(map(is_celery, apps.values())):
        choices = " or ".join(f"{name}:{attribute}" for attribute in apps)
        raise AppError(f"app {name!r}: {module.__name__} has several Apps; name one: {choices}")
    if not apps and is_django_settings(module):
        return module
    submodule = f"{module.__name__}.celery"
    if hasattr(module, "__path__") and importlib.util.find_spec(submodule) is not None:
        return _only_app(_import(submodule, name), name)
    if (found := next(filter(is_celery, map(_unwrap, [*vars(module).values()])), None)) is not None:
        return found  # the first one, as in Celery
    advice = _module_with_app(module) or "write app = App('shop') in it"
    if Path("manage.py").exists():
        advice = f"for Django's tasks, leave out -A. Otherwise {advice}"
    raise AppError(f"app {name!r}: {_describe_module(module)} has no App; {advice}")


def _describe_module(module: ModuleType) -> str:
    """Return a module's name and file, or its directory for a package without an __init__.py."""
    return f"{module.__name__} ({module.__file__ or next(iter(module.__path__))})"


def _module_with_app(package: ModuleType) -> str:
    """Return a hint for when a package was named, as is common with Celery, but its App may be in a submodule."""
    modules = {module.name for module in pkgutil.iter_modules(getattr(package, "__path__", ()))}
    likely = next((name for name in ("celery", "app", "tasks", "settings") if name in modules), "")
    return f"name the module that has it, such as {package.__name__}.{likely}" if likely else ""


def _apps(module: ModuleType) -> dict[str, Any]:
    """Return the module's greenworker and Celery apps, by attribute name."""
    # Not isinstance, which evaluates lazy objects such as Django's settings or Flask's request, and so may raise.
    return {name: value for name, value in vars(module).items() if issubclass(type(value), App) or is_celery(value)}


def _unwrap(value: Any) -> Any:
    """Return the ``celery.Celery`` behind a proxy such as ``celery.current_app``, or else ``value``."""
    with contextlib.suppress(Exception):  # a proxy for something else, such as Flask's request, may raise
        if "celery" in sys.modules and isinstance(value, sys.modules["celery"].Celery):
            return value.set_current.__self__
    return value


def is_celery(value: object) -> bool:
    """Return True if ``value`` is a ``celery.Celery``, without importing Celery."""
    return any(base.__module__.startswith("celery.app") and base.__name__ == "Celery" for base in type(value).__mro__)


def is_django_settings(value: object) -> bool:
    """Return True if ``value`` is the settings module of a Django project."""
    return type(value) is ModuleType and "INSTALLED_APPS" in vars(value)


def _describe_value(value: object) -> str:
    if is_celery(value):
        return (
            "found a celery.Celery; to run its tasks here, change the import: "
            "from greenworker import App instead of from celery import Celery, and App instead of Celery"
        )
    return f"got {type(value).__module__}.{type(value).__qualname__}: {value!r:.80}"
