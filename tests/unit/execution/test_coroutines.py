"""Async task bodies on the shared event loop, under gevent, eventlet and threads."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, POOLS, run_patched
from tests.support.programs import load_program

pytestmark = [pytest.mark.every_environment, pytest.mark.quick_cases("gevent")]


every_pool = pytest.mark.parametrize("pool", POOLS)
green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)


def coroutine_scene(pool: str, scene: str) -> None:
    ending = "\nfrom tests.programs.coroutines.common import finish; finish()"
    assert run_patched(pool, scene + ending).splitlines()[-1] == "passed"


@every_pool
def test_coroutine_result_and_exception_are_propagated(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/outcomes"))


@pytest.mark.full
@every_pool
def test_anyio_can_inspect_and_cancel_coroutines_that_have_not_started(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/inspection"))


@every_pool
def test_coroutine_run_leaves_no_reference_cycles(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/no_garbage"))


@every_pool
def test_many_coroutines_wait_concurrently(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/many_waiting"))


@every_pool
def test_coroutine_sees_callers_context_without_changing_it(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/context"))


@every_pool
def test_sockets_name_lookups_and_helper_threads_work(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/sockets_and_threads"))


@green_pools
def test_first_step_runs_at_once_and_like_any_other(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/first_step"))


@green_pools
def test_soft_limit_is_raised_at_await_and_can_be_caught(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/soft_limit"))


@green_pools
def test_soft_limit_at_the_end_of_a_task_group_cancels_its_tasks_and_waits_for_them(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/soft_limit_in_group"))


@green_pools
def test_hard_limit_cancels_coroutine_and_waits_for_it_to_finish(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/hard_limit"))


@green_pools
def test_simultaneous_soft_and_hard_limits_cancel_coroutine(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/both_limits"))


@pytest.mark.full
@green_pools
def test_limit_that_expires_after_the_last_step_leaves_the_result(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/ended_in_time"))


@pytest.mark.full
@green_pools
def test_limit_reaches_the_task_once_if_another_of_its_coroutines_blocks(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/limit_in_background"))


@green_pools
def test_blocking_call_in_coroutine_blocks_only_its_own_task(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/blocking_call"))


@green_pools
def test_time_limit_interrupts_blocking_call_in_coroutine(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/limit_during_blocking_call"))


@every_pool
def test_stop_cancels_running_coroutines_and_next_run_restarts_loop(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/stop_and_restart"))


def test_coroutine_that_blocks_event_loop_is_reported() -> None:
    """Applies to the ``threads`` pool. In green pools the watchdog monitors the hub instead."""
    coroutine_scene("threads", load_program("coroutines/blocked_loop"))
