"""Bodies of async tasks, on the event loop that they share, under gevent, eventlet and threads."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, POOLS, run_patched
from tests.support.programs import load_program

every_pool = pytest.mark.parametrize("pool", POOLS)
green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)


def coroutine_scene(pool: str, scene: str) -> None:
    ending = "\nfrom tests.programs.coroutines.common import finish; finish()"
    assert run_patched(pool, scene + ending).splitlines()[-1] == "passed"


@every_pool
def test_it_returns_what_the_coroutine_returns_and_raises_what_it_raises(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/outcomes"))


@every_pool
def test_nothing_of_it_is_left_to_the_garbage_collector(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/no_garbage"))


@every_pool
def test_many_wait_at_once_while_others_run(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/many_waiting"))


@every_pool
def test_the_callers_context_is_seen_and_not_changed(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/context"))


@every_pool
def test_sockets_name_lookups_and_helper_threads_work(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/sockets_and_threads"))


@green_pools
def test_a_soft_limit_is_raised_at_the_await_and_can_be_caught(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/soft_limit"))


@green_pools
def test_a_hard_limit_cancels_the_coroutine_and_waits_for_its_end(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/hard_limit"))


@green_pools
def test_both_limits_at_once_cancel_the_coroutine(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/both_limits"))


@green_pools
def test_a_coroutine_that_waits_without_await_keeps_only_its_own_task_waiting(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/blocking_call"))


@green_pools
def test_a_limit_reaches_a_coroutine_that_waits_without_await(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/limit_during_blocking_call"))


@every_pool
def test_stop_cancels_what_runs_and_a_later_run_starts_again(pool: str) -> None:
    coroutine_scene(pool, load_program("coroutines/stop_and_restart"))


def test_a_coroutine_that_keeps_the_others_from_running_is_named() -> None:
    """In the pool ``threads``. In green ones the hub is watched."""
    coroutine_scene("threads", load_program("coroutines/blocked_loop"))
