"""Workers without a configured name pick a unique one, and keep it and their state across restarts."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.scene import OpenScene, Scene
from tests.support.worker import READY, Worker

HOST = socket.gethostname()
PLAIN, SECOND, THIRD = f"greenworker@{HOST}", f"greenworker-2@{HOST}", f"greenworker-3@{HOST}"
APP = "from greenworker import App\napp = App('shop')\n"

Make = Callable[..., Worker]


@pytest.fixture(
    params=["rabbitmq", pytest.param("redis", marks=pytest.mark.full), pytest.param("sqlite", marks=pytest.mark.full)]
)
def scene(request: pytest.FixtureRequest, open_scene: OpenScene) -> Scene:
    return open_scene(request.param)


@pytest.fixture
def make(scene: Scene) -> Iterator[Make]:
    """A factory of workers on the scene's broker. ``state`` is the name of their state directory."""
    with ExitStack() as ends:

        def make_one(name: str, state: str = "state", **environ: str) -> Worker:
            worker = Worker(
                scene.folder,
                name=name,
                named=False,
                app="shop:app",
                ini={"broker": {"url": scene.url}, "worker": {"state_directory": scene.folder / state}},
                files={"shop.py": APP},
                environ=environ,
            )
            ends.callback(worker.kill)
            return worker

        yield make_one


def names(*workers: Worker) -> list[str]:
    """Wait until the workers are ready, and return their node names."""
    return [worker.wait_for_line(READY, 20.0).split()[0] for worker in workers]


def paused(scene: Scene, name: str) -> bool:
    """Return whether the queue is paused on this node."""
    [queue] = scene.client.control.inspect([name], timeout=10.0).active_queues()[name]
    return queue["paused"] is not None


def test_concurrent_workers_get_distinct_names_and_keep_them(scene: Scene, make: Make) -> None:
    workers = make("a"), make("b")
    for worker in workers:
        worker.launch()
    called = dict(zip(names(*workers), workers, strict=True))
    assert called.keys() == {PLAIN, SECOND}
    scene.client.control.pause("celery", destination=[SECOND], reply=True)

    called[SECOND].kill()
    called[SECOND].launch()
    assert names(called[SECOND]) == [SECOND]
    assert (paused(scene, PLAIN), paused(scene, SECOND)) == (False, True)


@pytest.mark.full
@pytest.mark.parametrize("scene", ["sqlite"], indirect=True)
def test_simultaneous_reloads_do_not_swap_names(scene: Scene, make: Make) -> None:
    first, second = make("first").start(), make("second").start()
    scene.client.control.pool_restart(reload=True)
    for worker, name in ((first, PLAIN), (second, SECOND)):
        assert worker.wait_for_line(READY, 20.0, count=2) == f"{name} ready"


@pytest.mark.full
def test_worker_renames_itself_if_name_is_taken_from_another_state_directory(scene: Scene, make: Make) -> None:
    ours, theirs, second = make("ours", "ours"), make("theirs", "theirs"), make("second", "theirs")
    with ours:  # runs alone first
        assert names(ours) == [PLAIN]
        scene.client.control.pause("celery", destination=[PLAIN], reply=True)
    for worker in (theirs, second, ours):
        worker.start()
    assert names(theirs, second) == [PLAIN, SECOND]
    ours.wait_for_line(rf"a node named '{PLAIN}' is already running \(process {theirs.pid}, .* continues as {THIRD}")
    ours.wait_for_line(rf"^{THIRD} ready")
    assert paused(scene, THIRD)  # its state moved with it

    ours.stop()
    theirs.stop()
    ours.start()
    assert names(ours) == [THIRD]
    assert "already" not in ours.output
    assert paused(scene, THIRD)


@pytest.mark.full
@pytest.mark.parametrize("scene", ["sqlite"], indirect=True)
def test_instance_name_is_node_name_unless_configured(make: Make, tmp_path: Path) -> None:
    mail, shop = make("mail", "mail", GREENWORKER_INSTANCE="mail"), make("shop", "shop", GREENWORKER_INSTANCE="shop")
    ini = tmp_path / "shop.ini"
    ini.write_text(ini.read_text().replace("[worker]", "[worker]\nname = till"))
    with mail, shop:
        assert names(mail, shop) == [f"mail@{HOST}", f"till@{HOST}"]


@pytest.mark.full
@pytest.mark.parametrize("scene", ["sqlite"], indirect=True)
def test_configured_name_that_is_taken_is_an_error(make: Make, scene: Scene) -> None:
    with make("first"):
        second = make("second", GREENWORKER_WORKER_NAME="greenworker@%h")
        second.launch()
        assert second.wait() == 69
        assert re.search(rf"a node named '{PLAIN}' is already running .*: choose a different name", second.output)
