"""The benchmark fan-out: its hosts, its backlog, and its section of the performance page."""

from __future__ import annotations

import base64
import json
import ssl
import time
from collections import Counter
from pathlib import Path

import httpx
import pytest

from benchmarks import fan_out, page, record
from benchmarks.cells import CELLS
from benchmarks.filling import QUEUE
from benchmarks.hosts import A_SEVENTH_BROKEN, ALL_HEALTHY, HOSTS_OF_A_CERTIFICATE, Hosts
from benchmarks.record import Measured, Rounds
from benchmarks.tables import goals
from tests.support.servers import redis_server

DELAY = 0.05


def test_a_seventh_of_the_hosts_fail_in_three_ways(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, len(A_SEVENTH_BROKEN), A_SEVENTH_BROKEN, delay=0)
    outcomes: Counter[object] = Counter()
    with hosts.serving(), client_of(hosts) as client:
        for url in hosts.urls:
            try:
                outcomes[client.post(url, json={}, timeout=2).status_code] += 1
            except httpx.TransportError as error:
                outcomes[type(error)] += 1
    assert outcomes == {200: 18, 503: 1, httpx.ConnectError: 1, httpx.ReadTimeout: 1}


def test_a_host_answers_late_and_keeps_the_connection(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, HOSTS_OF_A_CERTIFICATE + 1, ALL_HEALTHY, DELAY)
    with hosts.serving(), client_of(hosts) as client:
        began = time.monotonic()
        first, second = (client.post(hosts.urls[-1], content=b"x" * 100_000) for _ in range(2))
        assert time.monotonic() - began >= 2 * DELAY
    assert first.extensions["network_stream"] is second.extensions["network_stream"]
    assert hosts.requests == 2


def test_the_backlog_goes_to_each_host_in_turn_with_tags_of_its_own(redis_url: str) -> None:
    fan_out.fill(redis_url, ["a", "b"], count=5)
    with redis_server.client(redis_url) as client:
        messages = [json.loads(each) for each in client.rpop(QUEUE, 10)]
    assert [json.loads(base64.b64decode(each["body"]))[0] for each in messages] == [["a"], ["b"], ["a"], ["b"], ["a"]]
    assert len({each["properties"]["delivery_tag"] for each in messages}) == 5


def test_the_section_follows_the_defaults_and_has_a_row_for_each_contender() -> None:
    cells = {name: measured(name) for name in page.FAN_OUT_TABLES}
    cells["fan-out"].contenders[CELLS["fan-out"].contenders[2]].figures = []
    text = page.files({**record.read(), **cells})[page.PAGE]()
    defaults, section = text.split("\n## ")[1:3]
    assert defaults.startswith("Without flags\n")
    assert section.startswith("Many calls at once\n") and "OpenSSL 3.0.19" in section
    assert (
        "| `requests.post` | greenworker | 7 | 7 | 7 | 7 |\n"
        "|  | greenworker with `reuse_connections` | 7 | 7 | 7 | 7 |\n"
        "|  | celery | failed | failed | failed | failed |\n"
    ) in section
    assert section.count(" | 7 |\n") == sum(len(cell.medians()) for cell in cells.values())
    assert section.count("Measured on ") == len(cells)
    assert "`fan-out" not in text.replace(section, "").partition("\n## Method")[0]


@pytest.mark.parametrize("name", ["fan-out", "fan-out-hosts"])
def test_each_goal_finds_its_contenders(name: str) -> None:
    assert [goal for goal, _ in goals(name, measured(name))] == list(CELLS[name].goals)


def client_of(hosts: Hosts) -> httpx.Client:
    return httpx.Client(verify=ssl.create_default_context(cafile=hosts.bundle), trust_env=False)


def measured(name: str) -> Measured:
    figures = dict.fromkeys(page.FAN_OUT_TABLES[name][1], 7.0)
    contenders = {who: Rounds("1.0", who, [figures] * 3, openssl="3.0.19") for who in CELLS[name].contenders}
    return Measured("2026-01-01", "a machine", "", contenders)
