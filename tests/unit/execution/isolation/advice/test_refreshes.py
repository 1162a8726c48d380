"""Which tasks use a global that another task refreshes."""

import sys
from types import ModuleType, SimpleNamespace

import pytest

from greenworker.execution.isolation.advice.refreshes import find_refreshes
from greenworker.watch.shared_state.source import ProjectCode

PRICES = """
import threading, types
rate, table, client, local = None, {}, types.SimpleNamespace(headers={}), threading.local()
def load():
    global rate
    rate = 2
def convert():
    return rate
"""


@pytest.mark.parametrize(
    ("writer", "reader", "expression"),
    [
        ("prices.load()", "prices.convert()", "prices.rate"),
        ("prices.rate = 3", "from prices import convert; convert()", "prices.rate"),
        ("prices.table.update(a=1)", "table['a']", "prices.table"),
        ("table[len('a')] = 1", "[prices.table[key] for key in 'a']", "jobs.table"),
        ("prices.client.headers['token'] = 1", "prices.client.get()", "prices.client"),
        ("prices.client.key = 1", "prices.client.key", "prices.client.key"),
        ("prices.load()", "prices.load(); prices.convert()", None),
        ("prices.load()", "table", None),
        ("copy = dict(table); copy['a'] = table['b']", "table", None),
        ("prices.client.update()", "prices.client", None),
        ("prices.local.user = 1", "prices.local.user", None),
    ],
)
def test_reader_depends_on_writer(monkeypatch, writer, reader, expression):
    jobs = f"import prices\nfrom prices import table\ndef writer(): {writer}\ndef reader(): {reader}"
    for name, source in ("prices", PRICES), ("jobs", jobs):
        module = ModuleType(name)
        module.__file__ = f"/project/{name}.py"
        monkeypatch.setitem(sys.modules, name, module)
        exec(source, vars(module))
    tasks = {name: SimpleNamespace(run=getattr(module, name), __module__="jobs") for name in ("writer", "reader")}
    assert find_refreshes(tasks, ProjectCode(["jobs"])) == ([("writer", "reader", expression)] if expression else [])
