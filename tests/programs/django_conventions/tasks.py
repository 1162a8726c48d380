"""Django tasks that state their options, retry themselves, report progress and log."""

import importlib
import logging
import os
import time
from pathlib import Path

import django

from greenworker import Retry
from greenworker.django import report_progress, task_options

task = importlib.import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task


@task
@task_options(autoretry_for=[OSError], max_retries=2, default_retry_delay=0)
def flaky():
    raise OSError("down")


@task
@task_options(autoretry_for=[OSError], max_retries=5, default_retry_delay=0, isolation="process")
def overridden():
    raise OSError(f"in {os.getpid()}.")


@task
@task_options(autoretry_for=[OSError], retry_backoff="0s, 10ms, 0s, 0s")
def listed():
    raise OSError("down")


@task(takes_context=True)
@task_options(ordered="per argument customer", pause_after="9 failures in 1m per argument customer", give_up_after="5d")
def in_order(context, customer, retries):
    if context.attempt <= retries:
        raise Retry(when=0.5)
    return time.time()


@task
@task_options(time_limit=0.2)
def slow():
    time.sleep(60)


@task(takes_context=True)
def refused(context):
    if context.attempt == 1:
        raise Retry(when=1)


@task
def export(gate):
    report_progress(1, 4, step="rows")
    while not Path(gate).exists():
        time.sleep(0.02)
    return os.getpid()


@task
@task_options(isolation="process")
def export_in_child(gate):
    return export.call(gate)


@task
@task_options(schedule="every 1s")
def tick():
    logging.getLogger("shop").warning("tick")


@task
@task_options(schedule="every 1s")
def replaced(): ...


@task
@task_options(schedule="every 1s")
def disabled(): ...
