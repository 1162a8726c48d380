"""How many children a prefork project has, when they start, and when they exit."""

import os
import time

import pytest

from greenworker.base.resources import cpu_count
from tests.support import speed
from tests.support.execution.billing import SOURCE, billing, burst
from tests.support.execution.isolation import isolation_of, pids
from tests.support.polling import wait_until

pytestmark = pytest.mark.full

HASTY = SOURCE + "from greenworker.execution.isolation.children import pool\npool.IDLE_TIMEOUT = 0.5\n"
ONE_GREEN_TASK = {"task tests.report": {"isolation": "green"}}


@pytest.fixture
def scene(open_scene):
    return open_scene("redis", results="redis")


def indexes(scene):
    return {line["pid"]: line["index"] for line in scene.journal.lines() if line["event"] == "process_init"}


def test_without_green_tasks_the_processes_are_those_of_prefork_and_stay(scene):
    with billing(scene, source=HASTY) as worker:
        if len(indexes(scene)) < os.cpu_count():
            speed.miss("the children were too slow to start with the worker")
        burst(scene, "notify", 10 * os.cpu_count())
        time.sleep(1.5)  # the idle time is what is tested
        assert sorted(indexes(scene).values()) == list(range(os.cpu_count()))
        assert isolation_of(scene)["children"] == sorted(indexes(scene))
        assert worker.pid not in indexes(scene)


@pytest.mark.parametrize(("environ", "kept"), [({}, 1), ({"METRICS": "yes"}, 3)], ids=["plain", "metrics ports"])
def test_beside_a_green_task_idle_children_exit_but_one_and_those_that_are_scraped(scene, environ, kept):
    with billing(scene, "-c", "3", source=HASTY, environ=environ, **ONE_GREEN_TASK) as worker:
        assert indexes(scene) == {worker.pid: 3}, "before any traffic"
        wait_until(lambda: len(set(burst(scene, "notify"))) == 3, 60, "runs in three children")
        assert set(indexes(scene).values()) == {0, 1, 2, 3}
        time.sleep(1.5)  # the idle time is what is tested
        wait_until(lambda: len(isolation_of(scene)["children"]) == kept, 30, "the children to exit")


@pytest.mark.parametrize(("seconds", "children"), [(0, 3), (1.1, 1)])
def test_children_start_with_the_worker_unless_each_takes_long(scene, seconds, children):
    source = f"{SOURCE}\n@signals.worker_process_init.connect\ndef slow(**_): time.sleep({seconds})\n"
    with billing(scene, "-c", "3", source=source):
        started = len(isolation_of(scene)["children"])
    assert started <= children
    speed.at_least(started, children, "children that start with the worker")


def test_children_stay_within_the_memory_budget(scene):
    with billing(
        scene, "-c", str(4 * cpu_count()), environ={"MODEL_MIB": "120"}, worker={"memory_budget": "500MiB"}
    ) as worker:
        assert len(set(burst(scene, "notify", 60))) <= max(3, cpu_count())
        worker.wait_for_line("The memory budget of 500 MiB has room for")


def test_one_large_task_leaves_a_child_for_the_others(scene, tmp_path):
    with billing(scene, "-c", str(cpu_count() + 2), worker={"memory_budget": "384MiB"}) as worker:
        ids = scene.send("export", str(tmp_path / "gate"), 290)
        scene.wait_notes(1, *ids, timeout=60)
        wait_until(lambda: burst(scene, "notify", 2) and "The memory budget of 384 MiB" in worker.output, 60)
        assert isolation_of(scene)["max_children"] == cpu_count()
        (tmp_path / "gate").touch()


def test_the_children_that_the_operator_sets_need_not_fit_the_budget(scene, tmp_path):
    count = cpu_count() + 2
    with billing(scene, "--children", str(count), worker={"memory_budget": "64MiB"}):
        ids = scene.send("export", str(tmp_path / "gate"), count=count + 1)
        scene.wait_notes(count, *ids, timeout=60)
        assert len(pids(scene, "process_init")) == count
        (tmp_path / "gate").touch()
