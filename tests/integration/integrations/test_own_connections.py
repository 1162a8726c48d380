"""Without flags, tasks that connect with the driver alone need no more connections than in prefork.

The doctor does not propose green threads for them, nor for those whose pool fails when it is empty.
"""

import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.advice import ask_doctor, examine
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


def make_worker(scene, server):
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": server.url()}
    return scene.worker(environ=environ)


@pytest.mark.parametrize(
    ("name", "obstacle"),
    [
        ("tests.keep", "a database connection of its own"),
        ("tests.connect", "a database connection of its own"),
        ("tests.borrow_or_fail", "may raise an error when it is empty"),
    ],
)
def test_no_task_fails_at_a_small_server_and_the_doctor_names_the_obstacle(scene, server, name, obstacle):
    with make_worker(scene, server):
        outcomes = [scene.outcome(each) for each in scene.send(name, count=120)]
        assert [each for each in outcomes if isinstance(each, Exception)] == []
        examine(scene, {name: ()})
        advice = ask_doctor(scene)
    assert (advice.suits, advice.green) == ({name: "process"}, set())
    (finding,) = (each for each in advice.findings if each.startswith(f"{name} should stay in child processes"))
    assert obstacle in finding


def check_suits_green(scene, server, *names):
    with make_worker(scene, server):
        examine(scene, dict.fromkeys(names, ()))
        assert ask_doctor(scene).suits == dict.fromkeys(names, "green")


def test_a_pool_that_waits_is_no_obstacle(scene, server):
    check_suits_green(scene, server, "tests.borrow", "tests.borrow_with_listener")


def test_a_receiver_that_prepares_djangos_connections_is_no_obstacle(scene, server):
    (scene.folder / "shop.py").write_text(load_program("libraries/connection_receiver"))
    check_suits_green(scene, server, "tests.query")
