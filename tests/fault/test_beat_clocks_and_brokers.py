"""Beat when the system clock jumps, and when its broker is killed and restarted."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import skip_or_fail
from tests.support.beat import BeatNode, is_whole, take_ids
from tests.support.servers import rabbitmq, redis_server
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer

INI: dict[str, dict[str, object]] = {
    "worker": {"app": "shop:app"},
    "beat": {"lease_timeout": "2s"},
    "beat tick": {"task": "shop.tick", "schedule": "every 1s"},
}
SHOP = {"shop.py": "from greenworker import App\napp = App('shop')\n"}
SENT = "sent tick:"

pytestmark = pytest.mark.full


@pytest.fixture
def faketime(request: pytest.FixtureRequest) -> str:
    """The library that shifts a process's clock."""
    found = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    skip_or_fail(request, None if found else "faketime is not installed (Debian's package faketime)")
    return str(found)


def test_clock_jumps_forward_and_back_by_an_hour(tmp_path: Path, faketime: str) -> None:
    clock = tmp_path / "clock"
    clock.write_text("+0\n")
    environ = {
        "LD_PRELOAD": faketime,
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_NO_CACHE": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",  # on a real machine, the monotonic clock never jumps
    }
    with BeatNode(tmp_path, ini=INI, files=SHOP, environ=environ) as node:
        node.wait_for_line(SENT, count=2)
        clock.write_text("+3600\n")
        node.wait_for_line("or the clock jumped. Sending it once")
        node.wait_for_line(SENT, count=5)
        clock.write_text("+0\n")
        node.wait_for_line("in the future. Was the clock set back")
        sent = node.output.count(SENT)
        node.wait_for_line(SENT, count=sent + 3)
        assert sent < 15  # not the 3,600 of the hour
        assert node.stop() == 0


@pytest.fixture(params=["redis", "rabbitmq"])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    """A broker that this test may kill."""
    module = rabbitmq if request.param == "rabbitmq" else redis_server
    skip_or_fail(request, module.missing())
    started = RabbitMQ(tmp_path / "server") if module is rabbitmq else RedisServer(tmp_path / "server")
    started.start()
    yield started
    started.stop()


def test_beat_resumes_after_a_broker_restart(server: Any, tmp_path: Path) -> None:
    url = server.new_vhost() if isinstance(server, RabbitMQ) else server.new_database()
    with BeatNode(tmp_path, ini={**INI, "broker": {"url": url}}, files=SHOP) as node:
        node.wait_for_line(SENT, count=2)
        server.kill()
        node.wait_for_line("Beat cannot send periodic tasks and will keep retrying")
        server.start()
        node.wait_for_line("the broker is reachable again", 20.0)
        sent = node.output.count(SENT)
        take_ids(url)
        node.wait_for_line(SENT, count=sent + 4)
        assert node.stop() == 0
    assert is_whole(take_ids(url))
