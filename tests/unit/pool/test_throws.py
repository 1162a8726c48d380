"""An exception thrown into a pool's green thread, by the worker or by task code, reaches its own run or none."""

from __future__ import annotations

import pytest

from tests.support.greenproc import green_pools, pool_scene
from tests.support.programs import load_program

pytestmark = pytest.mark.quick_cases("gevent")


@green_pools
def test_a_throw_reaches_a_job_wherever_it_waits(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/any_wait"))


@green_pools
def test_throw_into_uninterruptible_job_is_dropped(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/not_interruptible"))


@green_pools
def test_late_throws_do_not_reach_other_jobs(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/late_throws"))


@green_pools
def test_terminate_throws_into_running_jobs_and_cancels_the_rest(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/terminate"))


@green_pools
def test_late_kill_by_task_code_affects_neither_slot_nor_next_job(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/late_kill"))


@green_pools
def test_leftover_timeout_does_not_reach_next_job(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/leftover_timeout"))
