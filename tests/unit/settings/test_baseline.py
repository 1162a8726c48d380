"""What Celery would provide for a command line and a project's settings."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery

from greenworker.base.resources import cpu_count
from greenworker.celery_compat.config.settings import with_project
from greenworker.settings.baseline import Baseline, baseline_of
from greenworker.settings.load import load_settings

CORES = cpu_count()


def baseline(flags: dict[str, str], **project: Any) -> Baseline:
    settings = load_settings(overrides={("worker", key): value for key, value in flags.items()}, environ={})
    with Celery(set_as_current=False, broker="redis://localhost") as celery:
        celery.conf.update(project)
        return baseline_of(with_project(settings, celery))


@pytest.mark.parametrize(
    ("flags", "pool", "tasks_at_once", "processes"),
    [
        ({}, "prefork", CORES, CORES),
        ({"concurrency": "8"}, "prefork", 8, 8),
        ({"concurrency": "500", "children": "32"}, "prefork", 32, 32),
        ({"concurrency": "500"}, "prefork", CORES, CORES),
        ({"concurrency": "500", "pool": "gevent"}, "gevent", 500, 1),
        ({"concurrency": "70", "pool": "threads"}, "threads", 70, 1),
        ({"pool": "eventlet"}, "eventlet", CORES, 1),
        ({"pool": "solo"}, "solo", 1, 1),
    ],
)
def test_flags_give_celerys_pool_and_size(flags: dict[str, str], pool: str, tasks_at_once: int, processes: int) -> None:
    found = baseline(flags)
    assert (found.pool, found.tasks_at_once, found.processes) == (pool, tasks_at_once, processes)
    assert found.is_patched == (pool in {"gevent", "eventlet"})
    assert found.messages == 4 * tasks_at_once


def test_project_settings_count_like_flags() -> None:
    found = baseline({}, worker_pool="threads", worker_concurrency=100, worker_prefetch_multiplier=1)
    assert found.is_threaded
    assert found.tasks_at_once == found.messages == 100


def test_native_app_has_no_celery_pool() -> None:
    found = baseline_of(load_settings(environ={}))
    assert not found.is_prefork
    assert not found.is_threaded


def test_the_projects_concurrency_of_one_asks_for_a_process_like_the_flag() -> None:
    with Celery(set_as_current=False) as celery:
        celery.conf.worker_concurrency = 1
        settings = with_project(load_settings(config_files=(), environ={}), celery)
    assert settings.task.isolation == "process"
