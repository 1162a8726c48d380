"""Which functions a task may call, and what the settings have chosen for its globals."""

import sys
from types import ModuleType, SimpleNamespace

import pytest

from greenworker.isolation.placement.task_code import CallGraph, globals_versions
from greenworker.sharing.source import ProjectCode

SOURCE = """
import functools

def unsafe(): pass
def safe(): pass
alias = unsafe
REGISTRY = {"a": unsafe}

@functools.singledispatch
def decorated(value): unsafe()

class Client:
    def send(self): self.deliver()
    @staticmethod
    def deliver(): unsafe()
"""


@pytest.fixture
def load(monkeypatch):
    def load(body, setting=""):
        module = ModuleType("shop")
        module.__file__ = "/srv/shop.py"
        monkeypatch.setitem(sys.modules, "shop", module)
        exec(f"{SOURCE}\n{setting}\ndef run(): {body}", vars(module))
        return {"task": SimpleNamespace(run=module.run, __module__="shop")}, ProjectCode(["shop"])

    return load


@pytest.mark.parametrize("body", ["unsafe()", "alias()", "decorated(1)", "get().send()", "from x import unsafe"])
def test_call_is_followed(load, body):
    assert CallGraph(*load(body)).can_reach("task", "unsafe")


@pytest.mark.parametrize("body", ["safe()", "REGISTRY['a']()"])
def test_no_call_shows(load, body):
    assert not CallGraph(*load(body)).can_reach("task", "unsafe")


@pytest.mark.parametrize(
    ("before", "after", "is_changed"),
    [
        ("Client()", "functools.partial(id)", True),
        ("safe", "unsafe", True),
        ("False", "True", True),
        ("None", "Client", True),
        ("Client()", "Client()", False),
        ("'pod-1'", "'pod-2'", False),
    ],
)
def test_version_follows_the_kind_of_a_global(load, before, after, is_changed):
    first, second = (globals_versions(*load("chosen", f"chosen = {each}")) for each in (before, after))
    assert (first != second) == is_changed
