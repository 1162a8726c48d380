"""A starting node and the others exchange the revokes that only one side knows of."""

from __future__ import annotations

import pytest

from tests.support.polling import wait_until
from tests.support.scene import OpenScene, node


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_long_lists_are_merged_in_both_directions(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker)
    control = scene.celery.control
    ids = {name: [f"{name}{number}" for number in range(200)] for name in ("returning", "one", "two")}

    def ask(name: str, command: str, **arguments: object) -> object:
        [reply] = control.broadcast(command, arguments, destination=[node(name)], reply=True, timeout=30.0)
        return reply[node(name)]

    with scene.worker("returning") as worker:
        ask("returning", "hello", from_node="celery@gone", revoked=ids["returning"])
        assert worker.stop() == 0
    scene.start("one", "two")
    for name in ("one", "two"):
        ask(name, "hello", from_node="celery@gone", revoked=ids[name])
    with scene.worker("returning"):
        wait_until(lambda: len(ask("returning", "revoked")) == 600)
        for name in ("one", "two"):
            wait_until(lambda name=name: {*ask(name, "revoked")} == {*ids[name], *ids["returning"]})
