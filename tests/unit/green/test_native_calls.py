"""What would block all green threads is called in a native one."""

from __future__ import annotations

from tests.support.greenproc import each_pool, green_pools, run_patched

BEGIN = """
import threading, time
from greenworker.green.backends import in_native_thread, library
native = library(POOL).original
"""


@each_pool
def test_it_returns_and_raises_what_the_function_does(pool: str) -> None:
    program = """
home = native("_thread", "get_ident")()
print(in_native_thread(native("_thread", "get_ident")) != home)
try:
    in_native_thread(lambda: 1 / 0)
except ZeroDivisionError:
    print("raised")
"""
    assert run_patched(pool, BEGIN + program).split() == [str(pool != "threads"), "raised"]


@green_pools
def test_others_run_meanwhile_and_what_is_thrown_waits_for_its_end(pool: str) -> None:
    program = """
Timeout = __import__(POOL).Timeout
gate, passed = native("_thread", "allocate_lock")(), []
gate.acquire()
limit = Timeout(0.01)
def open_after_the_limit():
    while limit.pending:
        time.sleep(0.01)
    gate.release()
try:
    with limit:
        threading.Thread(target=open_after_the_limit).start()
        in_native_thread(lambda: passed.append(gate.acquire(timeout=20)))
except Timeout:
    print(passed)
"""
    assert run_patched(pool, BEGIN + program) == "[True]\n"
