"""Publishing from tasks and in bulk, on real brokers: few connections, no blocked event loop, no lost messages."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from greenworker import App
from greenworker.settings import load_settings
from tests.support import speed
from tests.support.app.bulk_bench import measure
from tests.support.journal import Journal
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.proxy import Proxy
from tests.support.worker import Worker

SENDERS = 30
CONNECTIONS = 3

SHOP = load_program("app_bulk_and_publishing/shop")


def through(url: str, proxy: Proxy) -> str:
    return re.sub(r":\d+(?=/)", f":{proxy.port}", url)


@pytest.mark.quick_cases("rabbitmq-cut")
@pytest.mark.parametrize("after", ["resume", "cut"])
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_publishing_tasks_wait_for_broker_without_blocking_loop(
    request: pytest.FixtureRequest, tmp_path: Path, broker: str, after: str
) -> None:
    url = request.getfixturevalue(f"{broker}_url")
    port = int(re.search(r":(\d+)/", url)[1])  # type: ignore[index]
    journal = Journal(tmp_path / "journal")
    go, stop = tmp_path / "go", tmp_path / "stop"

    def count(event: str) -> int:
        return Counter(line["event"] for line in journal.lines())[event]

    with Proxy(port) as proxy:
        ini = {
            "broker": {"url": through(url, proxy), "publish_connections": CONNECTIONS, "publish_timeout": "30s"},
            "results": {"url": "none"},
            "cluster": {"control": "no", "heartbeat_interval": 0},  # these would open their own connections
        }
        settings = load_settings(overrides={("broker", "url"): url, ("results", "url"): "none"}, environ={})
        worker = Worker(tmp_path, app="shop:app", ini=ini, files={"shop.py": SHOP}, environ=journal.environ)
        with worker, App("client", settings=settings) as client:
            client.send_task("shop.tick", (str(stop),))
            client.bulk([("shop.spread", (number, str(go))) for number in range(SENDERS)])
            wait_until(lambda: count("ready") == SENDERS and count("tick"), what="all to be ready")
            own = proxy.accepted
            proxy.freeze()
            go.touch()
            wait_until(lambda: count("go") == SENDERS, what="all to publish")
            ticks = count("tick")
            wait_until(lambda: count("tick") >= ticks + 20, what="other tasks to go on meanwhile")
            assert count("sent") == 0, "nothing is confirmed by a broker that stands still"
            if after == "cut":
                proxy.cut()
            proxy.resume()
            wait_until(lambda: count("sent") >= SENDERS, 30.0, "each to be confirmed")
            stop.touch()
            numbers = set(range(SENDERS))
            wait_until(lambda: {line.get("number") for line in journal.lines()} >= numbers, 30.0, "each child to run")
            if after == "resume":
                late = 1  # the worker may still have been opening its last connection
                assert proxy.accepted <= own + late + CONNECTIONS


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_bulk_is_faster_than_a_loop(request: pytest.FixtureRequest, broker: str) -> None:
    """Measured at three to five times faster. The lower bound allows for a busy machine."""
    rates = measure(request.getfixturevalue(f"{broker}_url"), 500)
    speed.at_least(rates["bulk"], 1.3 * rates["delay"], "messages a second in bulk")
