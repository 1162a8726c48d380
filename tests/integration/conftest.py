"""Workers that are shared by the tests of a file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.scene import OpenScene, Scene
from tests.support.tasks import SLOTS


@pytest.fixture(
    scope="module",
    params=[
        ("gevent", "sqlite"),
        pytest.param(("eventlet", "sqlite"), marks=pytest.mark.full),
        ("gevent", "postgresql"),
        ("gevent", "rabbitmq"),
        pytest.param(("eventlet", "rabbitmq"), marks=pytest.mark.full),
    ],
    ids="-".join,
)
def cell(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    """A scene with one worker that serves all tests of a file."""
    pool, broker = request.param
    worker = {"pool": pool, "concurrency": SLOTS}
    with open_module_scene(broker, results=True, worker=worker, log={"format": "text"}) as scene:
        [started] = scene.start("worker")
        yield scene
        assert started.stop() == 0
