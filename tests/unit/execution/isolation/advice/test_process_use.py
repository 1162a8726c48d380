"""Static detection of tasks that start processes."""

import sys
from types import SimpleNamespace

import pytest
from celery import Celery
from django.utils.functional import SimpleLazyObject

from greenworker import App
from greenworker.execution.isolation.advice.task_code import process_use


def use_in(source: str) -> str:
    names = {"__name__": "shop", "lazy": SimpleLazyObject(lambda: 1 / 0)}
    exec(source.replace("; def", "\ndef"), names)
    return process_use(App("shop", set_as_current=False).task(names["job"]))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import multiprocessing as mp; def job(): mp.Pool()", "multiprocessing.Pool"),
        ("from multiprocessing import Process as P; def job(): [P() for _ in 'ab']", "multiprocessing.Process"),
        ("from billiard import Pool; def job(): Pool()", "billiard.Pool"),
        ("from billiard.pool import Pool; def job(): Pool()", "billiard.Pool"),
        ("import billiard; FORK = billiard.get_context('fork'); def job(): FORK.Pool()", "billiard.Pool"),
        ("def job():\n from joblib import Parallel", "joblib.Parallel"),
        ("import concurrent as c; def job(): c.futures.ProcessPoolExecutor", "concurrent.futures.ProcessPoolExecutor"),
        ("import billiard; def helper(): job(), billiard.Process()\ndef job(): helper()", "billiard.Process"),
        ("import billiard\nclass Mine(billiard.Process): pass\ndef job(): Mine()", "billiard.Process"),
        ("import billiard; def other(): billiard.Process()\ndef job(): lazy.Pool()", ""),
        ("import multiprocessing; def job(): multiprocessing.cpu_count(), multiprocessing.RLock()", ""),
        ("import billiard; from psutil import Process; def job(): Process(billiard.current_process().pid)", ""),
        ("from multiprocessing.dummy import Pool; def job(): Pool()", ""),
        ("from multiprocessing.pool import ThreadPool as Pool; def job(): Pool()", ""),
        ("def job():\n from multiprocessing.dummy import Pool", ""),
        ("from billiard.exceptions import SoftTimeLimitExceeded as Limit; def job(): Limit, lazy.Process", ""),
        ("def job():\n import joblib\n joblib.load('model')", ""),
    ],
)
def test_only_names_that_start_processes_are_detected(source: str, expected: str) -> None:
    assert use_in(source) == expected


def test_detection_follows_decorators_and_methods() -> None:
    celery = Celery(set_as_current=False)

    class Base(celery.Task):
        def spread(self):
            import billiard

            billiard.Pool()

    def without_wraps(function):
        def wrapper(self):
            function(self)

        return wrapper

    @celery.task(base=Base, bind=True, autoretry_for=(OSError,), shared=False)
    @without_wraps
    def job(self):
        self.spread()

    assert process_use(job._get_current_object()) == "billiard.Pool"


@pytest.mark.skipif(sys.version_info < (3, 15), reason="older versions have no lazy imports")
def test_lazy_imports_are_recognized_and_left_unresolved() -> None:
    scope = {"__name__": "shop"}
    exec("lazy from pebble import ProcessPool\ndef run(): ProcessPool()", scope)
    task = SimpleNamespace(run=scope["run"], __module__="shop")
    assert process_use(task) == "pebble.ProcessPool"
