"""Servers without some of Redis' commands, as managed services have them."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import open_redis_connection
from greenworker.broker.redis.scripts import Script
from tests.conftest import skip_or_fail
from tests.support.redis_server import RedisServer, missing

COUNT = Script("return redis.call('INCR', KEYS[1])")


@pytest.fixture(autouse=True)
def _redis_is_here(request: pytest.FixtureRequest) -> None:
    skip_or_fail(request, missing())


def test_lease_renewals_from_a_native_thread_shift_no_replies(tmp_path: Path) -> None:
    with RedisServer(tmp_path, options={"rename-command": ["CLIENT", ""]}) as server:
        conn = open_redis_connection(server.url(), ConnectionOptions())
        conn.send_without_reply(COUNT(["n"]))  # an error: Redis does not know the script yet
        assert conn.execute(COUNT(["n"]), 20.0) == 1
        conn.send_without_reply(COUNT(["n"]))
        assert conn.call([("GET", "n")], 20.0, lambda: conn.send_without_reply(COUNT(["n"]))) == [b"2"]
        assert conn.execute(("GET", "n"), 20.0) == b"3"
        conn.drop()
