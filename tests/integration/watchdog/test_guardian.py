"""Tasks that block a real worker's event loop: time limits still stop them, and connections survive."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from greenworker.errors import TimeLimitExceeded
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.reliability.trial import block_all
from tests.support.scene import Scene, sqlite_url
from tests.support.servers import amqp_certificates
from tests.support.servers import rabbitmq as rabbitmq_support
from tests.support.servers.amqp_certificates import make_certificates
from tests.support.servers.rabbitmq import RabbitMQ, free_port
from tests.support.worker import Worker

LIMIT = 0.5  # seconds
full = pytest.mark.full


def moments(scene: Scene, task: str) -> dict[str, float]:
    """Return the time of each event that the only run of ``task`` recorded."""
    return {line["event"]: line["at"] for line in scene.journal.lines() if line["task"] == f"tests.{task}"}


def outcome(scene: Scene, id: str) -> Any:
    """Return the task's result or exception."""
    return scene.client.AsyncResult(id).get(timeout=20, propagate=False)


# --- limits ---------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module", params=["gevent", pytest.param("eventlet", marks=full)])
def scene(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    folder = tmp_path_factory.mktemp(request.param)
    scene = Scene(folder, sqlite_url(folder), results=True, worker={"pool": request.param, "concurrency": 210})
    yield scene
    scene.close()


@pytest.fixture(scope="module")
def worker(scene: Scene) -> Iterator[Worker]:
    with scene.worker() as worker:
        yield worker


def test_time_limits_stop_blocking_tasks_and_spare_others(scene: Scene, worker: Worker) -> None:
    neighbours = scene.send("work", 3.0, count=200)
    wait_until(lambda: len(scene.ids("begin")) == 200, what="the neighbours run")
    for task in "spin", "async_spin":
        (hard,) = scene.send(task, time_limit=LIMIT)
        assert isinstance(outcome(scene, hard), TimeLimitExceeded)
    sent_at = time.time()
    for task in "compute", "async_compute", "async_compute_at_once":
        (soft,) = scene.send(task, 60.0, soft_time_limit=LIMIT, time_limit=30.0)
        assert outcome(scene, soft) == "soft limit"
    (in_c,) = scene.send("wait_in_c", 60.0, time_limit=LIMIT)
    assert isinstance(outcome(scene, in_c), TimeLimitExceeded)
    computed = moments(scene, "compute")
    assert computed["end"] - sent_at >= LIMIT - 0.02
    took = computed["end"] - computed["begin"]
    speed.at_least(took, LIMIT - 0.02, "seconds that the body ran, which may start after its timer")
    speed.at_most(took, 1.0, "seconds until the soft limit")
    first_step = moments(scene, "async_compute_at_once")
    speed.at_most(first_step["end"] - first_step["begin"], 1.0, "seconds until the soft limit of a first step")
    wait_until(lambda: {*neighbours} <= {*scene.ids("end")}, what="each neighbour has ended")
    assert [outcome(scene, id) for id in neighbours] == [3.0] * 200


# --- connections ----------------------------------------------------------------------------------------------------


@pytest.fixture
def tls_broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[str, dict[str, object]]]:
    """The URL of a RabbitMQ, and the broker settings for connecting to it over TLS."""
    skip_or_fail(request, rabbitmq_support.missing() or amqp_certificates.missing())
    certificates, port = make_certificates(tmp_path / "tls"), free_port()
    (tmp_path / "broker").mkdir()
    server = RabbitMQ(
        tmp_path / "broker",
        f"listeners.ssl.1 = 127.0.0.1:{port}\nssl_options.cacertfile = {certificates.ca}\n"
        f"ssl_options.certfile = {certificates.certificate}\nssl_options.keyfile = {certificates.key}\n",
    )
    server.start()
    url = server.new_vhost()
    by_tls = url.replace("amqp://", "amqps://").replace(f":{server.port}/", f":{port}/")
    yield url, {"url": by_tls, "tls_ca": certificates.ca}
    server.stop()


@full
@pytest.mark.timeout(150)
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_tls_connection_survives_long_block(
    pool: str, tls_broker: tuple[str, dict[str, object]], tmp_path: Path
) -> None:
    """The guarantee blocking_task in docs/explanation/reliability.toml covers connections without TLS."""
    url, by_tls = tls_broker
    broker = {"heartbeat": "10s", **by_tls}
    there = Scene(tmp_path, url, worker={"pool": pool, "concurrency": 50}, broker=broker)
    with there.worker() as worker:
        block_all(there, worker, "wait_in_c", 60.0)
    assert there.waiting() == 0
    there.close()
    assert "lost" not in worker.output
