"""Tasks for Django's task API or its backport, and receivers that write each signal to a file."""

import asyncio
import importlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import django
from django.contrib.auth.models import Group
from django.db import transaction

API = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
tasks, signals, exceptions = (importlib.import_module(API + name) for name in ("", ".signals", ".exceptions"))


class OutOfStockError(Exception):
    def __init__(self, *, item):  # cannot be rebuilt from its args
        super().__init__(f"no {item}")


@tasks.task
def echo(*args, **kwargs):
    return args, kwargs


@tasks.task
def fail():
    raise OutOfStockError(item="tea")


@tasks.task
def return_a_set():
    return {1}


@tasks.task
def wait_for(file):
    while not Path(file).exists():
        time.sleep(0.01)


@tasks.task
def compute_until(file):
    while not Path(file).exists():
        pass


@tasks.task(takes_context=True, queue_name="mail", priority=7)
def describe(context):
    result = context.task_result
    return result.id, result.status, context.attempt, result.task.queue_name, result.task.priority, result.backend


@tasks.task(takes_context=True)
async def create_group(context, name):
    await asyncio.sleep(0)
    group = await Group.objects.acreate(name=name)
    return context.attempt, group.name, (await echo.aenqueue(name)).id


@tasks.task(takes_context=True)
def die_once(context):
    if context.attempt == 1:
        wait_for.call("die")
        os.kill(os.getpid(), signal.SIGKILL)
    return context.attempt


@tasks.task
def create_and_read(name):
    with transaction.atomic():
        child = read_group.enqueue(Group.objects.create(name=name).pk)
        time.sleep(0.2)  # time for the child to overtake the commit
    return child.id


@tasks.task
def read_group(pk):
    return Group.objects.get(pk=pk).name


def note(signal, sender, task_result, **kwargs):
    name = next(name for name, value in vars(signals).items() if value is signal)
    line = json.dumps([name, sender.__name__, task_result.status, type(sys.exception()).__name__])
    with Path(f"{task_result.id}.signals").open("a") as file:
        print(line, file=file)


for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
    each.connect(note)


@tasks.task(takes_context=True)
def flaky(context, failures, then_hangs=False):
    if context.attempt <= failures:
        raise ConnectionError(f"attempt {context.attempt}")
    time.sleep(60 * then_hangs)
    return context.attempt
