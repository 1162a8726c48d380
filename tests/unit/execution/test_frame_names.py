"""The watchdog and the executor recognize some modules and locals by name. These tests fail on a rename."""

from __future__ import annotations

import inspect
from types import SimpleNamespace
from typing import Any

import pytest

from greenworker.broker.limits.store import LimitStore
from greenworker.broker.publisher import Publisher
from greenworker.broker.results.writer import ResultsWriter
from greenworker.celery_compat.execution import CeleryExecutor
from greenworker.celery_compat.tasks import make_interruptible
from greenworker.execution import executor
from greenworker.execution.asyncio_loop import EventLoop
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.watchdog import preemption
from greenworker.green.aio.loops import StateSwitcher
from greenworker.green.aio.runners import StepRunner


def frame_in(defined: Any) -> Any:
    """Return a stand-in for a frame of the module that defines ``defined``."""
    return SimpleNamespace(f_globals={"__name__": defined.__module__})


@pytest.mark.parametrize("defined", [Publisher, LimitStore, ResultsWriter, StateSwitcher])
def test_code_that_holds_shared_locks_is_not_interrupted(defined: Any) -> None:
    assert preemption._is_locking(frame_in(defined))


@pytest.mark.parametrize("defined", [TaskExecutor, EventLoop])
def test_the_executor_and_the_shared_event_loop_are_never_suspended(defined: Any) -> None:
    assert preemption._is_worker_code(frame_in(defined))
    assert not preemption._is_locking(frame_in(defined)), "they are on the stack of every task"


def test_the_modules_that_pass_on_the_steps_of_coroutines_are_known() -> None:
    assert (EventLoop.__module__, StepRunner.__module__) == (preemption.ASYNC_TASKS, preemption.STEP_RUNNERS)


def test_frame_filters_list_the_files_that_call_task_bodies() -> None:
    assert {inspect.getfile(TaskExecutor), inspect.getfile(make_interruptible)} == executor.BODY_CALLER_FILES
    assert {inspect.getfile(EventLoop), inspect.getfile(StepRunner)} == executor._AROUND_COROUTINES


@pytest.mark.parametrize(
    ("function", "name"),
    [(TaskExecutor.execute, "request"), (CeleryExecutor.execute, "request"), (CoroutineRunner.run, "body")],
)
def test_the_locals_that_the_watchdog_reads_exist(function: Any, name: str) -> None:
    assert name in function.__code__.co_varnames
