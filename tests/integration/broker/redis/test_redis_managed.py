"""Servers that are clustered or lack some of Redis' commands, as at managed services."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.redis.connection import open_redis_connection
from greenworker.broker.redis.scripts import Script
from greenworker.broker.results.store import ResultsOptions
from greenworker.errors import BrokerError, ResultsError
from greenworker.protocol.results import ResultMeta
from tests.conftest import skip_or_fail
from tests.support.broker.redis_scenes import Consumer
from tests.support.scene import Scene
from tests.support.servers.redis_cluster import command, start_cluster
from tests.support.servers.redis_server import RedisServer, missing
from tests.support.worker import Worker

COUNT = Script("return redis.call('INCR', KEYS[1])")


@pytest.fixture(autouse=True)
def _redis_is_here(request: pytest.FixtureRequest) -> None:
    skip_or_fail(request, missing())


def test_lease_renewals_without_reply_do_not_misalign_replies(tmp_path: Path) -> None:
    with RedisServer(tmp_path, options={"rename-command": ["CLIENT", ""]}) as server:
        conn = open_redis_connection(server.url(), ConnectionOptions())
        conn.send_without_reply(COUNT(["n"]))  # an error: Redis does not know the script yet
        assert conn.execute(COUNT(["n"]), 20.0) == 1
        conn.send_without_reply(COUNT(["n"]))
        assert conn.call([("GET", "n")], 20.0, lambda: conn.send_without_reply(COUNT(["n"]))) == [b"2"]
        assert conn.execute(("GET", "n"), 20.0) == b"3"
        conn.drop()


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[RedisServer]]:
    """Two nodes. The first has all slots, so it behaves like a proxy in front of a cluster."""
    skip_or_fail(request, missing())
    with ExitStack() as ending:
        yield start_cluster(tmp_path_factory.mktemp("cluster"), ending, 2)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_without_scripts_success_is_final_and_other_states_are_replaced(tmp_path: Path, serializer: str) -> None:
    with RedisServer(tmp_path, options={"rename-command": ["EVALSHA", ""]}) as server:
        store = make_driver([server.url()], ConnectionOptions()).result_store(ResultsOptions(serializer=serializer))
        store.start()
        for states in (["SUCCESS", "STARTED", "FAILURE"], ["STARTED", "SUCCESS", "STARTED"]):
            for task_id, state in zip("abc", states, strict=True):
                store.store(ResultMeta(task_id, state, None))
            store.store(ResultMeta("b", "STARTED", None))
            assert store.flush(30.0)
        assert [getattr(store.get(each), "status", None) for each in "abc"] == ["SUCCESS", "SUCCESS", "STARTED"]
        assert command(server, "TTL", "celery-task-meta-a") > 0
        store.stop()


@pytest.mark.full
def test_clustered_result_backend_stores_whole_batches(
    cluster: list[RedisServer], redis_url: str, tmp_path: Path
) -> None:
    settings = json.dumps({"broker_url": redis_url, "result_backend": cluster[0].url()})
    with Scene(tmp_path, redis_url, results=cluster[0].url()) as scene:
        ids = scene.send("work", 0, count=200)
        with Worker(
            tmp_path, app="tests.support.task_modules.failover_tasks:app", environ={"SETTINGS": settings}
        ) as worker:
            assert [scene.outcome(each) for each in ids] == [0] * len(ids)
            assert "not stored" not in worker.output


@pytest.mark.full
def test_cluster_without_hash_tag_suggests_fix(cluster: list[RedisServer]) -> None:
    advice, url = r"put a hash tag such as \{celery\} in global_keyprefix", cluster[1].url()
    with pytest.raises(BrokerError, match=advice):
        Consumer(url)
    with pytest.raises(ResultsError, match=advice):
        make_driver([url], ConnectionOptions(section="results")).result_store(ResultsOptions()).get("task")
