"""Which functions a task may call, and what the settings have chosen for its globals."""

import socket
import sys
from types import ModuleType, SimpleNamespace

import pytest
from greenworker.isolation.placement.choices import describe_change, globals_versions
from greenworker.isolation.placement.task_code import CallGraph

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
        module.__package__ = "shop"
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


def change(load, body, setting, before, after):
    versions = [globals_versions(*load(body, setting.format(each)))["task"] for each in (before, after)]
    return describe_change(*versions)


@pytest.mark.parametrize(
    "helper",
    [
        "helper = functools.lru_cache(choose)",
        "helper = functools.partial(functools.cache(choose))",
        "from django.utils.functional import SimpleLazyObject; helper = SimpleLazyObject(lambda: choose() / 0)",
    ],
)
def test_setting_is_followed_into_a_wrapper(load, helper):
    setting = f"BACKEND = {{!r}}\ndef choose(): return BACKEND\n{helper}"
    assert change(load, "helper()", setting, "new", "legacy") == "the setting BACKEND"


@pytest.mark.parametrize("body", ["from .late import choose", "from . import late; late.choose()", "import shop.late"])
def test_setting_is_followed_into_a_module_that_is_not_imported_yet(load, tmp_path, body):
    (tmp_path / "late.py").write_text("from . import BACKEND\ndef choose(): return BACKEND\nraise SystemExit")
    setting = f"__path__ = [{str(tmp_path)!r}]; BACKEND = {{!r}}"
    assert change(load, body, setting, "new", "legacy") == "the setting BACKEND"
    assert "shop.late" not in sys.modules


def test_late_module_that_cannot_be_compiled_is_skipped(load, tmp_path):
    (tmp_path / "late.py").write_text("def (")
    assert globals_versions(*load("from .late import choose", f"__path__ = [{str(tmp_path)!r}]"))["task"]


@pytest.mark.parametrize(
    ("name", "before", "after", "is_changed"),
    [
        ("API_VERSION", 2, 1, True),
        ("API_VERSION", "2", "3", True),
        ("CRM_URL", "https://crm", "legacy://crm", True),
        ("CRM_URL", "https://user:one@pod-1", "https://user:two@pod-2", False),
        ("STARTED_AT", 1_800_000_000, 1_800_000_001, False),
        ("PID", 7, 8, False),
        ("POD_INDEX", 0, 1, False),
        ("POD_INDEX", "0", "1", False),
        ("use_legacy", "0", "1", True),
        ("HOST", socket.gethostname(), "pod-2", False),
        ("count", 3, 4, False),
    ],
)
def test_only_values_that_all_starts_have_in_common_are_recorded(load, name, before, after, is_changed):
    assert change(load, name, name + " = {!r}", before, after) == (f"the setting {name}" if is_changed else "")


@pytest.mark.parametrize("body", ["SMS['BACKEND']", "getattr(Client, 'BACKEND')"])
def test_setting_may_be_named_by_a_string(load, body):
    setting = "Client.BACKEND = {0!r}; SMS = dict(BACKEND={0!r})"
    assert change(load, body, setting, "new", "legacy") == "the setting BACKEND"


def test_version_holds_no_value(load):
    assert "swordfish" not in globals_versions(*load("PASSWORD", "PASSWORD = 'swordfish'"))["task"]
