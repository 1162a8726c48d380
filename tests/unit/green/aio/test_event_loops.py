"""asyncio in green threads: concurrent event loops, cooperation with the hub, subprocesses and native threads."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, run_patched, run_python
from tests.support.programs import load_program

pytestmark = pytest.mark.quick_cases("gevent")

green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)


def loop_scene(pool: str, scene: str) -> None:
    assert run_patched(pool, scene + "\nprint('passed')").splitlines()[-1] == "passed"


@green_pools
def test_concurrent_loops_are_invisible_to_other_green_threads(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/side_by_side"))


@green_pools
def test_other_green_threads_run_while_loop_is_busy_or_waiting(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/busy_loop"))


@green_pools
def test_all_tasks_scans_only_its_own_loop(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/own_tasks"))


@green_pools
def test_asyncio_subprocesses_work(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/subprocesses"))


@green_pools
def test_loop_cannot_install_signal_handlers(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/signal_handlers"))


@green_pools
def test_nested_greenlet_can_block(pool: str) -> None:
    """SQLAlchemy's asyncio support runs its code in nested greenlets."""
    loop_scene(pool, load_program("event_loops/nested_greenlet"))


@green_pools
def test_get_event_loop_makes_a_loop_for_each_green_thread(pool: str) -> None:
    """This matches the main thread, where Celery runs tasks. Python 3.14 no longer creates a loop implicitly."""
    loop_scene(pool, load_program("event_loops/get_event_loop"))


@green_pools
def test_uvloop_run_yields_to_other_green_threads(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/with_uvloop"))


@green_pools
def test_trio_run_raises_and_suggests_threads_pool(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/with_trio"))


@green_pools
def test_functions_in_native_threads_share_locks_sockets_and_queues(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/native_thread_sharing"))


@green_pools
def test_cached_property_in_native_thread_does_not_block_hub(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/native_thread_property"))


@green_pools
def test_blocking_function_in_native_thread_does_not_block_hub(pool: str) -> None:
    loop_scene(pool, load_program("event_loops/native_thread_blocks"))


@green_pools
def test_each_loop_has_a_bounded_number_of_native_threads(pool: str) -> None:
    run_patched(pool, load_program("event_loops/bounded_threads"))


@green_pools
def test_threads_and_lookups_of_one_task_do_not_wait_for_others(pool: str) -> None:
    run_patched(pool, load_program("event_loops/threads_of_each_task"))


@green_pools
def test_each_task_has_its_own_limit_for_anyio(pool: str) -> None:
    run_patched(pool, load_program("event_loops/with_anyio"))


@pytest.mark.full
@green_pools
def test_anyio_threads_have_their_own_locals(pool: str) -> None:
    run_patched(pool, load_program("event_loops/anyio_imported_early"))


@green_pools
def test_polling_without_a_wait_does_not_switch_away_from_a_coroutine(pool: str) -> None:
    run_patched(pool, load_program("event_loops/zero_timeouts"))


@pytest.mark.full
@pytest.mark.every_environment
@green_pools
def test_native_and_green_threads_wake_each_other(pool: str) -> None:
    run_patched(pool, load_program("event_loops/native_thread_waits"))


@pytest.mark.full
@green_pools
def test_each_green_thread_sets_its_own_loop_after_an_early_import(pool: str) -> None:
    run_python(load_program("event_loops/early_import"), pool)
