"""Which attributes a task resets is read from its code."""

import contextlib

from celery import Celery, Task

from greenworker.app.app import App
from greenworker.execution.isolation.repairs.resets import reset_attributes


class Base(Task):
    def __init__(self):
        self.model = None

    def load(self):
        self.model = dict.fromkeys("a", None)
        self.is_loaded = True

    def connect(self):
        self.plain = object()
        self.is_connected = True

    def after_return(self, status, *args):
        self.plain = None
        self.status = status
        self.chained = self.also_chained = None
        self.paired, self.also_paired = None, None
        old, self.swapped = self.swapped, None
        del self.deleted
        return old

    @contextlib.contextmanager
    def scope(self):
        def close():
            self.nested = None

        yield close

    @property
    def expired(self):
        self.in_property = None


def body(self):
    self.in_body = None


def test_each_way_of_resetting_is_found_and_no_cache():
    task = Celery(set_as_current=False).task(base=Base, bind=True, lazy=False, shared=False)(body)
    assert reset_attributes(task) == {
        *("plain", "chained", "also_chained", "paired", "also_paired", "swapped", "deleted"),
        *("nested", "in_property", "in_body", "is_connected"),
    }


def test_the_body_of_an_own_task_is_read():
    assert reset_attributes(App("resets").task(bind=True)(body)) == {"in_body"}
