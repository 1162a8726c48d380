"""What native threads call of an App is called in the hub, under gevent, eventlet and threads."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, POOLS, run_patched

SETUP = """
import asyncio, contextvars, threading
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.backends import library
LIB = library(POOL)
runner, calls, get_ident = CoroutineRunner(LIB), HubCalls(LIB), LIB.original("_thread", "get_ident")
home, variable = get_ident(), contextvars.ContextVar("variable", default=None)
class Store:
    place = "here"
    def where(self, *, asked): return get_ident(), asked, variable.get()
    def fail(self): raise KeyError("missing")
"""


@pytest.mark.parametrize("pool", POOLS)
def test_calls_of_a_native_thread_are_made_in_the_hub(pool: str) -> None:
    scene = """
def body():
    variable.set("mine")
    store = calls.reach(Store)
    assert store.place == "here"
    try: store.fail()
    except KeyError as exc: assert exc.args == ("missing",)
    else: raise SystemExit("no KeyError")
    return store.where(asked=1), get_ident()
async def start(): return await asyncio.to_thread(body)
made, own = runner.run(start())
assert own != home and made == (home if LIB.green else own, 1, "mine"), (made, own, home)
assert type(calls.reach(Store)) is Store            # in the hub it is the object itself
runner.stop(); calls.close(); calls.close()
print("passed")
"""
    assert run_patched(pool, SETUP + scene).splitlines()[-1] == "passed"


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_a_call_after_the_end_fails(pool: str) -> None:
    scene = """
def late():
    try: calls.call(lambda: None)
    except RuntimeError as exc: return str(exc)
async def start(): return await asyncio.to_thread(late)
calls.close()
assert "the worker has ended" in runner.run(start())
runner.stop()
print("passed")
"""
    assert run_patched(pool, SETUP + scene).splitlines()[-1] == "passed"
