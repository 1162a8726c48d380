"""The decorator that gives one of Django's tasks the options for which Django has no words."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Literal, Unpack

from greenworker.app.options import LimitKeywords, check_names
from greenworker.schedules import Schedule

OPTIONS_ATTRIBUTE = "greenworker_options"  # of the function; functools.wraps copies it


class DjangoTaskOptions(LimitKeywords, total=False):
    """Options as in ``@app.task(...)``, and a ``schedule`` as in ``App.schedule``. Times are in seconds."""

    autoretry_for: Sequence[type[BaseException]]
    dont_autoretry_for: Sequence[type[BaseException]]
    max_retries: int | None
    default_retry_delay: float
    retry_backoff: bool | float | str | Sequence[float | str]
    retry_backoff_max: float
    retry_jitter: bool
    time_limit: float | None
    soft_time_limit: float | None
    isolation: Literal["green", "process"]
    schedule: Schedule | str | float | timedelta


def task_options[Function: Callable[..., Any]](**options: Unpack[DjangoTaskOptions]) -> Callable[[Function], Function]:
    """Decorator, below Django's ``@task``: state the task's retries, limits, time limits, isolation and schedule.

    The INI file overrides them, and other backends ignore them. Raises TypeError for an unknown option.
    """
    check_names("@task_options", options, DjangoTaskOptions.__annotations__)

    def decorate(function: Function) -> Function:
        if not inspect.isfunction(function):
            raise TypeError(f"@task_options: expected a function, got a {type(function).__name__}; put it below @task")
        setattr(function, OPTIONS_ATTRIBUTE, {**getattr(function, OPTIONS_ATTRIBUTE, {}), **options})
        return function

    return decorate
