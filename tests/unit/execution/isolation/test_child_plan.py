"""The number of children in docs/reference/processes.md, on a machine with eight cores."""

import os

import pytest
from celery import Celery

from greenworker.celery_compat.config.settings import with_project
from greenworker.execution.isolation.children.plan import plan_children
from greenworker.settings import load_settings

CORES = 8


@pytest.mark.parametrize(
    ("default", "given", "most", "assured"),
    [
        ("process", "", CORES, CORES),
        ("process", "children=30 concurrency=20", 30, 30),
        ("process", "children=6 processes=2", 3, 3),
        ("process", "children=1 processes=2", 1, 1),
        ("process", "concurrency=5", 5, 5),
        ("process", "concurrency=1000", 1000, CORES),
        ("process", "autoscale=20,2", 20, CORES),
        ("green", "", CORES, CORES),
        ("green", "concurrency=1000", CORES, CORES),
        ("green", "children=3 concurrency=20", 3, 3),
        ("green", "processes=4", 2, 2),
    ],
)
def test_the_number_of_children_and_those_that_need_not_fit_the_memory_budget(
    monkeypatch, default, given, most, assured
):
    monkeypatch.setattr(os, "cpu_count", lambda: CORES)
    overrides = {("worker", key): value for key, value in (word.split("=") for word in given.split())}
    with Celery(set_as_current=False, broker="redis://localhost") as celery:
        settings = with_project(load_settings(overrides=overrides, environ={}), celery)
    plan = plan_children(settings, cores=CORES, is_default_green=default == "green")
    assert (plan.most, plan.assured) == (most, assured)


@pytest.mark.parametrize(
    ("given", "follows"), [({"autoscale": "4,1"}, True), ({"concurrency": "4", "children": "2"}, False), ({}, False)]
)
def test_children_follow_the_slots_only_if_those_give_their_number(given, follows):
    settings = load_settings(overrides={("worker", key): value for key, value in given.items()}, environ={})
    assert plan_children(settings, cores=CORES, is_default_green=False).follows_slots == follows
