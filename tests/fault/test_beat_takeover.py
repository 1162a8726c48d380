"""When the beat leader is killed or frozen, another node takes over, and no run is skipped or duplicated."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support import speed
from tests.support.beat import BROKERS, LEADS, STANDS_BY, BeatNode, broker_url, is_whole, take_ids
from tests.support.polling import wait_until
from tests.support.tiers import quick_only

LEASE = 1.5  # seconds
INI = {
    "worker": {"app": "shop:app"},
    "beat": {"lease_timeout": f"{LEASE:g}s"},
    "beat tick": {"task": "shop.tick", "schedule": "every 1s"},
}
SHOP = "from greenworker import App\napp = App('shop')\n"
MakeNode = Callable[[str], BeatNode]


@pytest.fixture(params=quick_only(BROKERS, "redis"))
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return broker_url(request.param, tmp_path, request)


@pytest.fixture
def make_node(tmp_path: Path, url: str) -> Iterator[MakeNode]:
    nodes: list[BeatNode] = []

    def make(name: str) -> BeatNode:
        nodes.append(BeatNode(tmp_path, ini={**INI, "broker": {"url": url}}, files={"shop.py": SHOP}, name=name))
        return nodes[-1]

    yield make
    for node in nodes:
        node.kill()


def sent_by(node: BeatNode) -> int:
    return node.output.count("sent tick:")


def test_another_takes_over_within_two_leases_of_a_kill(make_node: MakeNode, url: str) -> None:
    nodes = [make_node("first"), make_node("second")]
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_for_line(f"{LEADS}|{STANDS_BY}")
    first, second = nodes if nodes[0].leads else reversed(nodes)
    assert not second.leads
    first.wait_for_line("sent tick:")
    first.kill()
    with speed.within(2 * LEASE, "seconds to take over"):
        second.wait_for_line(LEADS)
    second.wait_for_line("sent tick:", count=3)
    assert second.stop() == 0
    assert is_whole(take_ids(url))


@pytest.mark.full
def test_five_takeovers_cause_no_gaps_or_duplicates(make_node: MakeNode, url: str) -> None:
    leader, standby = make_node("node0").start(), make_node("node1").start()
    for number in range(2, 7):
        wait_until(lambda node=leader: sent_by(node) >= 3, 20.0, "three periodic tasks")
        while time.time() % 1 > number / 1000:  # killed while it sends, a few milliseconds after a due time
            pass
        leader.kill()
        standby.wait_for_line(LEADS, 3 * LEASE)
        leader, standby = standby, make_node(f"node{number}").start()
    wait_until(lambda: sent_by(leader) >= 3, 20.0, "three periodic tasks")
    standby.stop()
    assert leader.stop() == 0
    ids = take_ids(url)
    assert len(ids) >= 18
    assert is_whole(ids), ids


@pytest.mark.full
def test_frozen_leader_steps_down(make_node: MakeNode, url: str) -> None:
    frozen, other = make_node("frozen").start(), make_node("other").start()
    frozen.wait_for_line("sent tick:")
    frozen.send(signal.SIGSTOP)
    other.wait_for_line(LEADS, 20.0)
    other.wait_for_line("sent tick:", count=3)
    frozen.send(signal.SIGCONT)
    frozen.wait_for_line("another node has taken over|another node sends", 10.0)
    already = sent_by(frozen)
    other.wait_for_line("sent tick:", count=sent_by(other) + 3)
    assert sent_by(frozen) == already
    other.stop()
    assert frozen.stop() == 0
    assert is_whole(take_ids(url))
