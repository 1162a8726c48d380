"""What would block all green threads is called in a native one."""

from __future__ import annotations

from tests.support.greenproc import each_pool, green_pools, run_patched
from tests.support.programs import load_program


@each_pool
def test_it_returns_and_raises_what_the_function_does(pool: str) -> None:
    program = load_program("native_calls/outcomes")
    assert run_patched(pool, program).split() == [str(pool != "threads"), "raised"]


@green_pools
def test_others_run_meanwhile_and_what_is_thrown_waits_for_its_end(pool: str) -> None:
    program = load_program("native_calls/interrupted")
    assert run_patched(pool, program) == "[True]\n"
