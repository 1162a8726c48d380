"""Exceptions thrown into the green threads of a pool, by us or by a task's own code: each reaches one run or none."""

from __future__ import annotations

from tests.support.greenproc import green_pools, pool_scene
from tests.support.programs import load_program


@green_pools
def test_a_throw_reaches_a_job_wherever_it_waits(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/any_wait"))


@green_pools
def test_a_throw_that_comes_when_the_job_is_not_interruptible_is_dropped(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/not_interruptible"))


@green_pools
def test_two_hundred_late_throws_hit_nobody_else(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/late_throws"))


@green_pools
def test_terminate_throws_into_those_that_run_and_cancels_the_rest(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/terminate"))


@green_pools
def test_a_late_kill_by_a_tasks_own_code_does_not_cost_the_slot_or_hit_the_next(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/late_kill"))


@green_pools
def test_a_timeout_that_a_job_left_running_does_not_hit_the_next(pool: str) -> None:
    pool_scene(pool, load_program("pool_throws/leftover_timeout"))
