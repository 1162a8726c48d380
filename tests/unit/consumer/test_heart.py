"""The Heart step: when a node sends heartbeat events, on a fake clock."""

from __future__ import annotations

import threading
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from greenworker.consumer.heart import ON_DEMAND_INTERVAL, Heart
from greenworker.service.handover import Handover
from greenworker.settings.model import ClusterSettings, Settings
from greenworker.signals import heartbeat_sent
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import RecordingEvents

MINUTE = 60.0


class Node:
    """The parts of a consumer that the Heart step uses."""

    def __init__(self, **cluster: Any) -> None:
        self.clock = FakeClock()
        self.events = RecordingEvents()
        self.closing = threading.Event()
        self.cluster = SimpleNamespace(members=SimpleNamespace(count=1))
        self.parts = SimpleNamespace(
            settings=Settings(cluster=ClusterSettings(**cluster)),
            timer=FakeTimer(self.clock),
            events=self.events,
            hostname="shop@lab",
            handover=Handover({}),
            pool=SimpleNamespace(busy=2),
            services=SimpleNamespace(dispatcher=SimpleNamespace(started=Counter({"shop.add": 3, "shop.ship": 4}))),
        )

    def live(self, seconds: float) -> None:
        for _ in range(int(seconds)):
            self.clock.advance(1.0)
            self.parts.timer.run_due()

    @property
    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.events.told]


def test_idle_node_sends_four_heartbeats_a_minute() -> None:
    node, heart = Node(), Heart()
    heart.start(node)  # type: ignore[arg-type]
    node.live(MINUTE)
    assert node.kinds == ["worker-online"] + 4 * ["worker-heartbeat"]
    fields = node.events.told[-1][1]
    assert (fields["freq"], fields["active"], fields["processed"]) == (15.0, 2, 7)


def test_large_cluster_sends_fewer_events_but_every_signal() -> None:
    node, heart, signals = Node(), Heart(), []
    node.cluster.members.count = 300

    def receiver(sender: object, **kwargs: object) -> None:
        signals.append(sender)

    heartbeat_sent.connect(receiver)
    heart.start(node)  # type: ignore[arg-type]
    node.live(2 * MINUTE)
    heartbeat_sent.disconnect(receiver)
    assert [fields["freq"] for _, fields in node.events.told] == 3 * [MINUTE]
    assert len(signals) == 9


def test_heartbeat_is_sent_when_load_average_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    def hidden() -> None:
        raise OSError("Load averages are unobtainable")

    monkeypatch.setattr("os.getloadavg", hidden)
    node = Node()
    Heart().beat(node)  # type: ignore[arg-type]
    assert node.events.told[0][1]["loadavg"] == [0.0, 0.0, 0.0]


def test_reconnect_keeps_one_heartbeat_timer_and_shutdown_sends_offline() -> None:
    node, heart = Node(), Heart()
    heart.start(node)  # type: ignore[arg-type]
    heart.stop(node)  # type: ignore[arg-type]
    assert node.kinds == ["worker-online"], "a lost connection is no goodbye"
    heart.start(node)  # type: ignore[arg-type]
    node.events.told.clear()
    node.live(MINUTE)
    assert len(node.kinds) == 4
    node.closing.set()
    heart.stop(node)  # type: ignore[arg-type]
    node.live(MINUTE)
    assert node.kinds[4:] == ["worker-offline"]


def test_disabled_heartbeats_are_sent_only_on_request() -> None:
    node, heart = Node(heartbeat_interval=0.0), Heart()
    heart.start(node)  # type: ignore[arg-type]
    heart.beat(node)  # type: ignore[arg-type]
    node.live(MINUTE)
    assert node.kinds == ["worker-heartbeat"]
    assert node.events.told[0][1]["freq"] == ON_DEMAND_INTERVAL


def test_heartbeat_fires_heartbeat_sent_signal(request: pytest.FixtureRequest) -> None:
    senders: list[object] = []

    def told(sender: object, **kwargs: Any) -> None:
        senders.append(sender)

    heartbeat_sent.connect(told)
    request.addfinalizer(lambda: heartbeat_sent.disconnect(told))
    heart = Heart()
    heart.beat(Node())  # type: ignore[arg-type]
    assert senders == [heart]
