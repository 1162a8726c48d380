"""Middleware that hands every task what the project set up at startup: context variables and thread-local values.

A prefork child runs its tasks in the thread that imported the project, so they see all of it. A slot is another thread.

Rules:

* Each task gets its own copy of the decimal context and of plain mutable data.
* Concurrent tasks never get the same connection or session, because they would read each other's replies.
"""

from __future__ import annotations

import contextvars
import copy
import dataclasses
import datetime
import decimal
import enum
import gettext
import numbers
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import takewhile
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from typing import Any, ClassVar
from uuid import UUID

from greenworker.base.frozen import DICTS
from greenworker.execution.middleware.base import Hook, Middleware
from greenworker.execution.request import Request
from greenworker.green.shared import keep_thread_locals

MAX_DEPTH = 8  # deeper data may be circular, and does not count as plain
INIT_TIMEOUT = 10.0  # seconds for the ``__init__`` of a threading.local subclass

IMMUTABLE = (
    *(NoneType, str, bytes, numbers.Number, enum.Enum, UUID, PurePath),
    *(datetime.date, datetime.time, datetime.timedelta, datetime.tzinfo),
    gettext.NullTranslations,  # Django's active language, which all of its threads share
)
OWN_VARIABLES = "greenworker_"  # the prefix of context variables that describe one run
# Prefixes of context variables that belong to one thread. Flask's context owns a database session (celery_compat/app
# gives each task its own), and asgiref's variables back its Local, which is handled as a thread-local.
PER_THREAD_VARIABLES = ("flask.", "asgiref.")
# Packages whose thread-locals describe the thread itself
PER_THREAD_PACKAGES = sys.stdlib_module_names | {"greenworker", "gevent", "eventlet", "celery", "kombu", "asgiref"}
LIBRARY_DEFAULTS = {"django.urls.base._prefixes": "/"}  # values that the library assumes anyway

RESTORED_FOR: contextvars.ContextVar[Request | None] = contextvars.ContextVar("greenworker_restored_for", default=None)


class StartContext(Middleware):
    """Restores in each task's slot what ``capture`` found. Disabled, and free, if it found nothing."""

    runs_in_child = True
    # See ``survey_for_template``. The names of all modules are one string, so that reading them copies no pages.
    _template: ClassVar[tuple[StartContext, str] | None] = None

    def __init__(self, *, keep: bool = False) -> None:
        """With ``keep``, only a slot's first task gets that state. The others get what the one before has left."""
        self._keep = keep
        self._slot = threading.local()
        self._surveyed: list[str] = []  # the modules that may have thread-locals
        self._last_surveyed = ""  # the last key of sys.modules then
        self._values: list[tuple[Callable[[Any], object], Any, Callable[[Any], Any] | None]] = []  # set, value, copy

    @property
    def enabled(self) -> bool:
        return bool(self._values) or self._keep

    def uses_hook(self, hook: Hook) -> bool:
        return self._keep if hook is Middleware.on_release else super().uses_hook(hook)

    @classmethod
    def survey_for_template(cls) -> None:
        """Survey the modules once for all workers that will be forked from this process."""
        context = cls()
        context.survey_modules(())
        cls._template = context, "\n".join(sys.modules)

    def survey_modules(self, task_modules: Collection[str]) -> None:
        """Note which modules may have thread-locals, so that ``capture`` reads only those and any newer ones.

        Call before forking. Reading a module's globals changes their reference counts, and reading all would copy a
        quarter of the memory that the processes share. A library that has no thread-local yet is taken to get none.
        """
        kinds = _local_classes()
        packages = {name.partition(".")[0] for name in task_modules}
        names = self._modules(packages)
        self._last_surveyed = next(reversed(sys.modules))
        for name in names:
            if name.partition(".")[0] in PER_THREAD_PACKAGES:
                continue
            members = _attributes(sys.modules.get(name))
            if _is_projects(name, members, packages) or any(issubclass(type(each), kinds) for each in members.values()):
                self._surveyed.append(name)

    def _modules(self, packages: Collection[str]) -> list[str]:
        if self._template is not None and not self._last_surveyed:
            template, all_names = self._template
            own = [name for name in all_names.split("\n") if name.partition(".")[0] in packages]
            return list(dict.fromkeys([*template._modules(()), *own]))
        # No Python code runs in this expression, so no other thread can import a module meanwhile.
        newer = list(takewhile(self._last_surveyed.__ne__, reversed(sys.modules)))
        return [*self._surveyed, *reversed(newer)]

    def capture(self, task_modules: Collection[str] = (), *, alone: bool = False) -> list[str]:
        """Record the calling thread's state, replacing any earlier record. Return the names of what tasks will miss.

        ``alone`` means that tasks run one at a time in the calling thread. They then have its thread-locals anyway, and
        nothing is withheld. ``task_modules`` identifies the project's packages if they are installed like libraries.
        """
        self._values = []
        withheld = list(self._capture_variables(alone))
        if not alone:
            withheld += self._capture_locals({name.partition(".")[0] for name in task_modules})
        return withheld

    def before_run(self, request: Request) -> None:
        if self._keep:
            RESTORED_FOR.set(request)
            if (kept := getattr(self._slot, "variables", None)) is not None:
                for variable, value in kept:
                    variable.set(value)
                return
        for set_value, value, copy_value in self._values:
            set_value(value if copy_value is None else copy_value(value))

    def on_release(self, request: Request) -> None:
        """Keep the context as the run's releases have left it."""
        if RESTORED_FOR.get() is not request:  # it has not run in this slot
            return
        variables = contextvars.copy_context().items()
        self._slot.variables = [(each, value) for each, value in variables if not each.name.startswith(OWN_VARIABLES)]
        keep_thread_locals()

    def _capture_variables(self, alone: bool) -> Iterator[str]:
        for variable, value in contextvars.copy_context().items():
            if variable.name.startswith(OWN_VARIABLES) or (
                not alone and variable.name.startswith(PER_THREAD_VARIABLES)
            ):
                continue
            if type(value) is decimal.Context:
                if _decimal_settings(value) != _decimal_settings(decimal.DefaultContext):
                    self._values.append((variable.set, value.copy(), decimal.Context.copy))
            elif _is_plain(value):
                self._add_plain(variable.set, value)
            elif alone or not _has_connection(value):
                # Sentry's scopes, for example, can copy themselves, and must not collect the tags of concurrent tasks.
                self._values.append((variable.set, value, copy.copy if hasattr(type(value), "__copy__") else None))
            else:
                yield f"context variable {variable.name}"

    def _capture_locals(self, packages: Collection[str]) -> Iterator[str]:
        for name, local, is_own in _find_locals(self._modules(packages), packages):
            for attribute, value in _local_values(local).items():
                if not _is_plain(value):
                    # Libraries reconnect in each thread, and so does a subclass's __init__.
                    if is_own and not _is_set_by_init(local, attribute):
                        yield f"{name}.{attribute}"
                elif is_own or (value and value != LIBRARY_DEFAULTS.get(name)):  # each costs every task microseconds
                    self._add_plain(partial(setattr, local, attribute), value)

    def _add_plain(self, set_value: Callable[[Any], object], value: Any) -> None:
        if isinstance(value, IMMUTABLE):
            self._values.append((set_value, value, None))
        else:
            self._values.append((set_value, copy.deepcopy(value), copy.deepcopy))


def _decimal_settings(context: decimal.Context) -> tuple[object, ...]:
    return context.prec, context.rounding, context.Emin, context.Emax, context.capitals, context.clamp, context.traps


# --- values
# These functions look at ``type(value)``, because ``isinstance`` would evaluate lazy objects and proxies.


def _parts(value: Any) -> Collection[Any] | None:
    """Return the items of a built-in container or the fields of a record, or None for any other object."""
    kind = type(value)
    if kind.__module__ in ("builtins", "collections") or issubclass(kind, tuple):
        if issubclass(kind, DICTS):
            return [*value, *value.values()]
        if issubclass(kind, list | tuple | set | frozenset):
            return list(value)
    if kind is SimpleNamespace:
        return list(vars(value).values())
    if dataclasses.is_dataclass(kind):
        return [getattr(value, field.name, None) for field in dataclasses.fields(kind)]
    return None


def _is_plain(value: Any, depth: int = MAX_DEPTH) -> bool:
    if issubclass(type(value), IMMUTABLE):
        return True
    parts = _parts(value) if depth else None
    return parts is not None and all(_is_plain(part, depth - 1) for part in parts)


def _has_connection(value: Any, depth: int = 2) -> bool:
    """Return whether ``value`` is, or directly contains, something that can be closed."""
    if any(hasattr(type(value), name) or name in _attributes(value) for name in ("close", "aclose")):
        return True
    return depth > 0 and any(_has_connection(part, depth - 1) for part in _parts(value) or ())


# --- thread-locals


def _local_classes() -> tuple[type, ...]:
    return threading.local, getattr(sys.modules.get("asgiref.local"), "Local", threading.local)


def _is_projects(name: str, members: dict[str, Any], packages: Collection[str]) -> bool:
    package = name.partition(".")[0]
    if package == "django":  # Outside site-packages, as after ``pip install --target``, it would look like the project.
        return False
    return package in packages or "-packages/" not in str(members.get("__file__") or "-packages/")


def _find_locals(names: Iterable[str], packages: Collection[str]) -> Iterator[tuple[str, Any, bool]]:
    """Yield the name of each thread-local, the object, and whether it is the project's rather than a library's.

    This looks at the globals of these modules, and at the attributes of the project's global classes and objects.
    """
    kinds = _local_classes()
    modules = {
        name: _attributes(sys.modules.get(name)) for name in names if name.partition(".")[0] not in PER_THREAD_PACKAGES
    }
    own = {name for name, members in modules.items() if _is_projects(name, members, packages)}
    seen = set()
    for module in sorted(modules, key=own.__contains__):  # libraries first: the project may import their thread-locals
        members = modules[module]
        if module in own:
            for name, value in list(members.items()):
                if (value if issubclass(type(value), type) else type(value)).__module__ in own:
                    members.update((f"{name}.{key}", each) for key, each in _attributes(value).items())
        for name, value in members.items():
            if issubclass(type(value), kinds) and id(value) not in seen:
                seen.add(id(value))
                yield f"{module}.{name}", value, module in own


def _attributes(value: Any) -> dict[str, Any]:
    """Return a copy of ``vars(value)``, without running any code of a lazy object."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):  # it has none
        return {}


def _local_values(local: Any) -> dict[str, Any]:
    """Return the calling thread's attributes of a thread-local."""
    if isinstance(local, threading.local):
        return dict(local.__dict__)
    storage = _attributes(local).get("_storage")  # asgiref's Local has no public way to list them
    if isinstance(storage, threading.local):
        return dict(storage.__dict__)
    variable = _attributes(storage).get("_data")
    values = variable.get(None) if isinstance(variable, contextvars.ContextVar) else None
    values = getattr(values, "data", values)
    return dict(values) if isinstance(values, dict) else {}


def _is_set_by_init(local: Any, attribute: str) -> bool:
    """Return whether a new thread gets its own value for the attribute."""
    thread = ThreadPoolExecutor(1, "thread-local")
    try:
        return thread.submit(contextvars.Context().run, getattr, local, attribute).result(INIT_TIMEOUT) is not None
    except Exception:  # it is missing, or the project's __init__ failed, as it will in tasks
        return False
    finally:
        thread.shutdown(wait=False)
