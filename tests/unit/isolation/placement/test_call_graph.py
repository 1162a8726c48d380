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
        ("'new'", "'legacy'", True),
        ("'shop.v1.Client'", "'shop.v2.Client'", True),
    ],
)
def test_version_follows_the_kind_of_a_global(load, before, after, is_changed):
    first, second = (globals_versions(*load("chosen", f"chosen = {each}")) for each in (before, after))
    assert (first != second) == is_changed


def test_version_follows_an_attribute_of_lazy_settings(load):
    setting = "settings = Client(); settings._wrapped = Client(); settings._wrapped.LEGACY = {}"
    first, second = (globals_versions(*load("settings.LEGACY", setting.format(each))) for each in (False, True))
    assert first != second


def test_version_follows_a_word_in_the_environment(load, monkeypatch):
    versions = []
    for value in "new", "legacy", "pod-1", "pod-2":
        monkeypatch.setenv("SHOP_CLIENT", value)
        versions.append(globals_versions(*load("getenv('SHOP_CLIENT')"))["task"])
    assert len(set(versions)) == 3
    assert versions[2] == versions[3]
