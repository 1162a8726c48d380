"""Without flags, tasks that connect with the driver alone need no more connections than in prefork."""

import pytest

from tests.conftest import skip_or_fail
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


@pytest.mark.parametrize("name", ["tests.keep", "tests.connect", "tests.borrow_or_fail"])
def test_no_task_fails_at_a_small_server(scene, server, name):
    with scene.worker(environ={"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": server.url()}):
        outcomes = [scene.outcome(each) for each in scene.send(name, count=120)]
    assert [each for each in outcomes if isinstance(each, Exception)] == []
