"""Web projects and their instruments work in a worker that runs some tasks in children, and others green."""

import json
import os
from itertools import count, islice

import pytest

from tests.support.integrations.django_project import django_environ, server
from tests.support.programs import load_program
from tests.support.worker import REPOSITORY

__all__ = ["server"]

FLASK = REPOSITORY / "tests/support/projects/with_flask"


def make_worker(scene, server, app, save):
    for name in "instruments", "busy_tasks":
        (scene.folder / f"{name}.py").write_text(load_program(f"mixed_worker/{name}"))
    environ = django_environ(server, scene.url)
    environ["PYTHONPATH"] = os.pathsep.join([environ["PYTHONPATH"], str(FLASK), str(scene.folder)])
    environ |= {"DATABASE_URL": server.url("postgresql+psycopg"), "RESULT_URL": scene.results_url, "SAVE": save}
    del environ["DJANGO_SETTINGS_MODULE"]  # the Django project sets it itself
    sections = {"task tests.sell_green": {"isolation": "green"}}
    return scene.worker(app=app, arguments=["--include", "busy_tasks", "-c", "4"], environ=environ, **sections)


def noted(scene, event):
    lines = map(json.loads, (scene.folder / "notes").read_text().splitlines())
    return [line for line in lines if line["event"] == event]


@pytest.mark.full
@pytest.mark.parametrize(
    ("app", "save", "table"),
    [
        pytest.param("mysite", "shop.tasks:place_order", "shop_order", id="django"),
        pytest.param("celery_worker", "store.tasks:add_item", "item", id="flask"),
    ],
)
def test_a_project_works_both_in_children_and_green(open_scene, server, app, save, table):
    """The Flask project pushes one application context at import, and commits only odd numbers."""
    scene = open_scene("redis", results="redis")
    server.execute("SET ROLE shop; CREATE TABLE IF NOT EXISTS item (id serial, number int)")
    numbers = count(1, 2)
    sold = {}

    def sell(task, orders):
        results = {number: scene.call(task, number) for number in islice(numbers, orders)}
        sold.update(results)
        return [result.get(timeout=60) for result in results.values()]

    def fail(task, *orders):
        results = [scene.call(task, number, True) for number in orders]
        assert all(isinstance(result.get(timeout=60, propagate=False), ValueError) for result in results)
        return results

    with make_worker(scene, server, app, save) as worker:
        [(child, region)] = sell("sell", 1)
        failed = fail("sell", 2)
        assert sell("sell_green", 8) == [[worker.pid, "eu"]] * 8
        failed += fail("sell_green", 4, 6)
        assert worker.stop() == 0

    assert child != worker.pid
    assert region == "eu"
    assert server.execute(f"SELECT number FROM {table} ORDER BY number") == [(number,) for number in sold]
    for event in "init", "shutdown":
        assert [line["pid"] for line in noted(scene, event)].count(worker.pid) == 1
    states = [(result.id, "SUCCESS") for result in sold.values()] + [(result.id, "FAILURE") for result in failed]
    assert sorted((span["id"], span["state"]) for span in noted(scene, "span")) == sorted(states)
    errors = sorted((line["errors"], line["region"], str(line["number"])) for line in noted(scene, "error"))
    assert errors == [([f"order {number}"], "eu", str(number)) for number in (2, 4, 6)]
