"""asyncio in green threads: loops side by side, what they leave to others, subprocesses, and native threads."""

from __future__ import annotations

from importlib.util import find_spec

import pytest

from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.programs import load_program

green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)


def loop_scene(pool: str, scene: str) -> None:
    assert run_patched(pool, scene + "\nprint('passed')").splitlines()[-1] == "passed"


@green_pools
def test_loops_run_side_by_side_and_nobody_else_sees_them(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/side_by_side"))


@green_pools
def test_others_run_while_a_loop_is_busy_or_waits(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/busy_loop"))


@green_pools
def test_a_loop_looks_through_its_own_tasks_alone(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/own_tasks"))


@green_pools
def test_subprocesses(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/subprocesses"))


@green_pools
def test_a_loop_leaves_signals_to_the_worker(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/signal_handlers"))


@green_pools
def test_code_in_a_nested_greenlet_may_wait(pool: str) -> None:
    """As SQLAlchemy's does, which it runs so for asyncio."""
    loop_scene(pool, load_program("event_loops/nested_greenlet"))


@green_pools
def test_get_event_loop_makes_a_loop_for_each_green_thread(pool: str) -> None:
    """As it does in the main thread, where Celery runs tasks. Python 3.14 does so nowhere."""
    loop_scene(pool, load_program("event_loops/get_event_loop"))


@pytest.mark.skipif(not find_spec("uvloop"), reason="uvloop is not installed")
@green_pools
def test_uvloop_gives_way(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/with_uvloop"))


@pytest.mark.skipif(not find_spec("trio"), reason="trio is not installed")
@green_pools
def test_trio_says_where_it_can_run(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/with_trio"))


@green_pools
def test_functions_in_native_threads_share_locks_sockets_and_queues(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/native_thread_sharing"))


@green_pools
def test_others_run_while_a_function_in_a_native_thread_blocks(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/native_thread_blocks"))


@green_pools
def test_all_loops_share_a_bounded_number_of_native_threads(pool: str) -> None:
    run_patched(pool, load_program("event_loops/bounded_threads"))
