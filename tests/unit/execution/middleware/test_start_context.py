"""Thread-locals are found after the fork, although most modules were only read before it."""

from __future__ import annotations

import builtins
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from types import ModuleType

import pytest

from greenworker.execution.middleware.start_context import StartContext
from tests.support.execution.fakes import make_request

AddModule = Callable[[str], ModuleType]


@pytest.fixture
def add_module(monkeypatch: pytest.MonkeyPatch) -> AddModule:
    def add(name: str) -> ModuleType:
        module = ModuleType(name)
        module.__file__ = f"/venv/site-packages/{name}.py"
        monkeypatch.setitem(sys.modules, name, module)
        return module

    return add


def test_thread_locals_that_are_filled_after_the_survey_reach_tasks(add_module: AddModule) -> None:
    library, project = add_module("some_library"), add_module("some_project")
    library.state = threading.local()
    context = StartContext()
    context.survey_modules(["some_project.tasks"])
    imported_later = add_module("later_library")
    project.state = threading.local()
    imported_later.state = threading.local()
    modules = library, project, imported_later
    for module in modules:
        module.state.name = module.__name__
    Context().run(context.capture, ["some_project.tasks"])

    def in_task() -> list[str]:
        context.before_run(make_request())
        return [module.state.name for module in modules]

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(in_task).result(20) == ["some_library", "some_project", "later_library"]


def test_survey_does_not_read_the_modules_that_it_leaves_out(add_module: AddModule) -> None:
    """Reading a module's globals in a fork copies their pages."""
    read = []

    class Watched(ModuleType):
        @property
        def __dict__(self) -> dict[str, object]:
            read.append(self.__name__)
            return {}

    for name in "celery.watched", "some_library":
        add_module(name).__class__ = Watched
    StartContext().survey_modules(())
    assert read == ["some_library"]


@pytest.mark.skipif(sys.version_info < (3, 15), reason="older versions have no frozendict")
def test_each_task_gets_its_own_copy_of_what_a_frozendict_holds() -> None:
    variable = ContextVar("options")
    context, at_startup = StartContext(), Context()
    at_startup.run(variable.set, builtins.frozendict(tags=["shop"]))
    at_startup.run(context.capture)

    def add_tag(tag: str) -> list[str]:
        context.before_run(make_request())
        variable.get()["tags"].append(tag)
        return variable.get()["tags"]

    assert [Context().run(add_tag, tag) for tag in "ab"] == [["shop", "a"], ["shop", "b"]]
