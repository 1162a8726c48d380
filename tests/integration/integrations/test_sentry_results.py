"""Sentry does not receive the return values of a Celery project's tasks, just as with Celery's own worker."""

from __future__ import annotations

from pathlib import Path

import pytest
from celery import Celery

from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.agent_sink import open_sink
from tests.support.servers.redis_server import RedisServer
from tests.support.worker import Ini, Worker


@pytest.mark.full
@pytest.mark.parametrize("ini", [BEGIN_GREEN, {}], ids=["green", "default"])
def test_results_are_in_no_span_and_no_breadcrumb(tmp_path: Path, ini: Ini) -> None:
    with RedisServer(tmp_path / "redis") as redis, open_sink() as sink:  # a new server, which knows no script yet
        environ = {"BROKER": redis.url(), "SINK_DSN": f"http://key@127.0.0.1:{sink.server_port}/1", "no_proxy": "*"}
        files = {"proj.py": load_program("agents/with_sentry")}

        def sent() -> bytes:
            return b"".join(sink.bodies("/envelope"))

        with Worker(tmp_path, app="proj", ini=ini, files=files, environ=environ, start_timeout=40):
            with Celery("client", broker=redis.url(), backend=redis.url(), set_as_current=False) as client:
                for name in ("proj.batched", "proj.traced"):
                    assert client.send_task(name).get(30) == "top-secret"
                client.send_task("proj.fails", ignore_result=True)
            expected = (b"has breadcrumbs", b"proj.batched", b"proj.traced")
            wait_until(lambda: all(each in sent() for each in expected), 30, "an error and the spans", sent)
    assert b"redis" in sent()
    assert b"top-secret" not in sent()
