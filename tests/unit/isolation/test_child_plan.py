"""The table of children in docs/reference/processes.md, on a machine with eight cores."""

import pytest
from celery import Celery

from greenworker.celery_compat.config.settings import with_project
from greenworker.isolation.children.plan import plan_children
from greenworker.settings import baseline, load_settings

CORES = 8


@pytest.mark.parametrize(
    ("project", "given", "expected"),
    [
        ("celery", "children=3 concurrency=20", 3),
        ("celery", "concurrency=5", 5),
        ("celery", "concurrency=50", 50),
        ("celery", "concurrency=500", 64),
        ("celery", "concurrency=500 isolation=process", 500),
        ("celery", "", CORES),
        ("celery", "min_concurrency=5", 4 * CORES),
        ("celery", "min_concurrency=50", 50),
        ("celery", "isolation=process", 4 * CORES),
        ("app", "", 4 * CORES),
        ("app", "processes=4", CORES),
        ("django", "isolation=process", 15),
        ("django", "concurrency=50", 50),
        ("django", "concurrency=50 database_connections=40", 30),
    ],
)
def test_the_number_of_children(monkeypatch, project, given, expected):
    monkeypatch.setattr(baseline, "cpu_count", lambda: CORES)
    values = dict(word.split("=") for word in given.split())
    overrides = {("task" if key == "isolation" else "worker", key): value for key, value in values.items()}
    settings = load_settings(overrides=overrides, environ={})
    if project != "app":
        with Celery(set_as_current=False, broker="redis://localhost") as celery:
            settings = with_project(settings, celery)
    is_auto = settings.task.isolation == "auto"
    plan = plan_children(
        settings,
        baseline.baseline_of(settings),
        cores=CORES,
        uses_django=project == "django",
        starts_in_children=is_auto and project != "app",
    )
    most = plan.baseline if plan.keeps_to_baseline and is_auto else plan.most
    assert min(most, settings.worker.slots.maximum) == expected
