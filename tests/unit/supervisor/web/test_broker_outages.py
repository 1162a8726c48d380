"""What a supervisor concludes from a broker that could not be asked for a while."""

from __future__ import annotations

import asyncio
import time
from http import HTTPStatus
from types import SimpleNamespace

import pytest

from greenworker.supervisor.web.fleet import Fleet
from greenworker.supervisor.web.overview import Overview, Point, Totals
from greenworker.supervisor.web.poller import Poller
from greenworker.supervisor.web.server import BadRequestError


def answer(*nodes):
    return {
        "nodes": {name: {"kind": "greenworker", "queues": [name], "total": 0} for name in nodes},
        "queues": [{"name": name, "consumers": int(name in nodes)} for name in ("web", "far")],
        "observed": {},
        "errors": [],
        "delayed": 0,
    }


def test_queue_of_a_node_that_reconnects_later_is_not_said_to_lack_a_consumer():
    fleet = Fleet()
    fleet.update(answer("web", "far"))
    for _ in range(2):
        fleet.forget("no answer")
    fleet.update(answer("web"))
    assert fleet.queues["far"]["consumers"] is None


def test_poll_that_times_out_blames_no_responsive_worker():
    async def ask(query):
        raise BadRequestError(HTTPStatus.GATEWAY_TIMEOUT, "web has not answered")

    overview = Overview(SimpleNamespace(workers=[]), Totals())
    asyncio.run(Poller(overview, ask)._poll_queues())
    assert overview.backlog_error.startswith("the broker")


@pytest.mark.parametrize(("depth", "age"), [(500, 300), (2, 10)], ids=["kept", "lost"])
def test_age_of_a_queue_outlasts_an_outage_if_its_messages_do(depth, age):
    overview = Overview(SimpleNamespace(workers=[]), Totals())
    for ago, waiting in (300, 500), (60, 500), (30, None), (10, depth):
        depths = {"q": waiting} if waiting else {}
        overview.totals.minutes.points.append(Point(time.time() - ago, 0, 0, 0, None, None, 0.0, 0, waiting, depths))
    overview.fleet.update(answer("web"))
    overview.set_backlog({"depths": {"q": depth}}, "")
    (queue,) = overview.queues()
    assert age <= queue["oldest_age"] < age + 50
