"""The reasons against green threads that follow from the modules which a task's runs have entered."""

from types import SimpleNamespace

import pytest

from greenworker.execution.isolation.advice import obstacles
from greenworker.execution.isolation.advice.obstacles import FAILING_POOL, OWN_CONNECTIONS, find_obstacles


@pytest.mark.parametrize(
    ("module", "connects", "expected"),
    [
        ("grpc.aio._channel", False, ["it uses grpc.aio, which cannot run in green threads"]),
        ("grpc._channel", False, []),
        ("psycopg.connection", True, [OWN_CONNECTIONS]),
        ("psycopg_pool.pool", True, []),
        ("psycopg2.pool", True, [FAILING_POOL]),
    ],
)
def test_obstacles_of_a_library(monkeypatch, module, connects, expected):
    monkeypatch.setattr(obstacles, "GPU_DEVICES", ())
    history = SimpleNamespace(modules={module}, uses_direct_connection=connects, read_names=set)
    assert list(find_obstacles(history, [])) == expected
