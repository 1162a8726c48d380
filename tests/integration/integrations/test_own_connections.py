"""Without flags, tasks that connect with the driver alone need no more connections than in prefork."""

import pytest

from tests.conftest import skip_or_fail
from tests.support.execution.billing import verdict
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing

pytestmark = pytest.mark.full


@pytest.fixture
def server(request):
    skip_or_fail(request, missing())
    with Postgres(25) as server:
        yield server


@pytest.fixture
def scene(open_scene):
    scene = open_scene("redis", results="redis", app="shop:app")
    (scene.folder / "shop.py").write_text(load_program("libraries/own_connections"))
    return scene


def make_worker(scene, server, *flags):
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": server.url()}
    return scene.worker(environ=environ, arguments=flags)


def run_backlog(scene, name, count):
    outcomes = [scene.outcome(each) for each in scene.send(name, count=count)]
    assert [each for each in outcomes if isinstance(each, Exception)] == []
    return outcomes


@pytest.mark.parametrize("name", ["keep", "connect"])
def test_no_task_fails_at_a_small_server(scene, server, name):
    with make_worker(scene, server) as worker:
        assert worker.pid not in run_backlog(scene, name, 400)
        assert "a database connection of its own" in verdict(scene, name)["reason"]
    with make_worker(scene, server, "-c", "8") as worker:
        wait_until(lambda: worker.pid in run_backlog(scene, name, 30), 60, "a green run")


@pytest.mark.parametrize("name", ["borrow", "borrow_with_listener", "limited"])
def test_task_with_a_pool_or_a_limit_goes_green(scene, server, name):
    with make_worker(scene, server) as worker:
        wait_until(lambda: worker.pid in run_backlog(scene, name, 30), 60, "a green run")


def test_a_receiver_that_prepares_djangos_connections_does_not_bar_a_task(scene, server):
    (scene.folder / "shop.py").write_text(load_program("libraries/connection_receiver"))
    with make_worker(scene, server) as worker:
        wait_until(lambda: worker.pid in run_backlog(scene, "query", 30), 60, "a green run")


@pytest.mark.parametrize("flags", [(), ("-c", "8")])
def test_task_with_a_pool_that_does_not_wait_stays_in_children(scene, server, flags):
    with make_worker(scene, server, *flags) as worker:
        assert worker.pid not in run_backlog(scene, "borrow_or_fail", 120)
        assert "may raise an error when it is empty" in verdict(scene, "borrow_or_fail")["reason"]
