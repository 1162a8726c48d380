"""The queues that an app consumes by default, and that sections [worker NAME] may leave out."""

import pytest
from celery import Celery
from kombu import Queue
from kombu.common import Broadcast

from greenworker import App
from greenworker.celery_compat.config.queues import default_queues
from greenworker.cli.project import default_queue_warnings
from greenworker.settings import load_settings


def post():
    pass


@pytest.mark.parametrize(
    ("conf", "options", "expected"),
    [
        ({}, {}, ["celery"]),
        ({"task_default_queue": "main"}, {}, ["main"]),
        ({"task_queues": [Queue("a"), Broadcast("all")]}, {}, ["a", "all"]),
        ({"task_queues": {"a": {}}}, {}, ["a"]),
        ({}, {"queue": "ledger"}, []),
        ({"task_routes": {"shop.*": "ledger"}}, {}, []),
        ({"task_routes": {"other.*": "ledger"}}, {}, ["celery"]),
        ({"task_routes": [lambda *args, **kwargs: "ledger"]}, {}, []),
    ],
)
@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")  # for a task's own queue
def test_a_celery_project(conf, options, expected):
    celery = Celery(set_as_current=False)
    celery.conf.update(conf)
    for name in [name for name in celery.tasks if not name.startswith("celery.")]:  # other tests' shared tasks
        celery.tasks.unregister(name)
    celery.task(name="shop.post", shared=False, **options)(post)
    assert default_queues(celery) == expected


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("", 1),
        ("[worker default]", 1),
        ("[worker default]\nqueues = celery", 0),
        ("[worker]\nqueues = ledger", 0),
        ("[route *]\nqueue = ledger", 0),
    ],
)
def test_a_native_app(state, text, count):
    (state / "a.ini").write_text(f"[worker ledger]\n{text}")
    app = App("shop", set_as_current=False)
    app.task(post)
    app.use_settings(load_settings(config_files=[state / "a.ini"]))
    assert len(list(default_queue_warnings(app))) == count


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("", 1),
        ("[worker]\nqueues = main", 0),
        ("[worker]\nqueues = ledger", 0),
        ("[route *]\nqueue = celery", 0),
    ],
)
def test_a_default_queue_that_the_only_worker_does_not_consume(state, text, count):
    (state / "a.ini").write_text(f"[task]\ndefault_queue = main\n{text}")
    app = App("shop", set_as_current=False)
    app.task(post)
    app.use_settings(load_settings(config_files=[state / "a.ini"]))
    assert ["queues = main" in each.fix for each in default_queue_warnings(app)] == [True] * count
