"""Cluster membership, the task that an elected node sends, and delivery of node signals.

The task's id is derived from the election, and a header marks it if it may be a duplicate.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest
from kombu.clocks import LamportClock

from greenworker.broker.publisher import Outgoing
from greenworker.control.cluster import DEFAULT_INTERVAL, MAX_MISSED_HEARTBEATS, MAX_NODES, Change, Cluster, Members
from greenworker.control.elections import DONE, PerformAction
from greenworker.errors import MalformedMessage
from greenworker.protocol.events import NodeEvent, decode_node_event
from greenworker.protocol.message import Envelope
from greenworker.protocol.redelivery import SENT_AGAIN
from greenworker.signals import node_lost
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import RecordingEvents, RecordingPublisher, make_app


class Events(RecordingEvents):
    """Builds the event message, as the event dispatcher does."""

    def message(self, kind: str, fields: Mapping[str, Any]) -> Outgoing:
        return Outgoing(Envelope(kind, None, None, {}, {}), "events")


class Publisher(RecordingPublisher):
    """Sets ``published`` after each publish."""

    def __init__(self) -> None:
        super().__init__()
        self.published = threading.Event()

    def publish(self, messages: Any, timeout: float | None = None) -> None:
        super().publish(messages, timeout)
        self.published.set()


class ClusterBench:
    """One node with a fake clock."""

    def __init__(self) -> None:
        self.app, self.events, self.clock = make_app(), Events(), FakeClock()
        self.timer = FakeTimer(self.clock)
        self.cluster = Cluster(
            "node@host",
            app=self.app,
            events=self.events,  # type: ignore[arg-type]
            logical_clock=LamportClock(),
            clock=self.clock,
            timer=self.timer,
            listening=lambda: True,
        )


def elected(act: PerformAction) -> Mapping[str, Any]:
    """The headers of the task that a node sends for ``act``."""
    bench, publisher = ClusterBench(), Publisher()
    bench.app.use_publisher(publisher)
    bench.cluster._apply([act])
    assert publisher.published.wait(10.0)
    task, report = publisher.sent
    assert report.envelope.body == DONE
    return task.envelope.headers


@pytest.mark.parametrize("options", [{}, {"task_id": "of-the-caller"}])
def test_possible_duplicate_task_is_marked_as_sent_again(options: dict[str, str]) -> None:
    """Unless the caller chose the task id: a stored result under that id may belong to other work."""
    signature = {"task": "tests.add", "args": [1, 2], "options": options}
    first, second = (elected(PerformAction("monday", "task", signature, {}, again)) for again in (False, True))
    assert first["id"] == second["id"] == options.get("task_id", first["id"])
    assert SENT_AGAIN not in first
    assert (SENT_AGAIN in second) is not bool(options)


def test_node_without_gossip_skips_election(caplog: pytest.LogCaptureFixture) -> None:
    bench = ClusterBench()
    caplog.set_level("INFO")
    bench.cluster.elect("monday", "task", {"task": "tests.add"})
    assert bench.events.told == []
    assert "Election monday: not taking part" in caplog.text


def test_node_lost_receivers_do_not_block_timer(request: pytest.FixtureRequest) -> None:
    bench, timer_went_on, told = ClusterBench(), threading.Event(), threading.Event()
    waited: list[bool] = []

    def alert(sender: str, **kwargs: Any) -> None:
        waited.append(timer_went_on.wait(2.0))
        told.set()

    node_lost.connect(alert)
    request.addfinalizer(lambda: node_lost.disconnect(alert))
    bench.cluster.start()
    heartbeat = {"type": "worker-heartbeat", "hostname": "other@host", "pid": 7, "clock": 1, "freq": 2.0}
    bench.cluster.on_message(SimpleNamespace(payload=heartbeat))
    bench.clock.advance(5.0)
    bench.timer.run_due()
    timer_went_on.set()
    assert told.wait(10.0)
    assert waited == [True]


def event(kind: str = "worker-heartbeat", hostname: str = "b@host", **fields: object) -> NodeEvent:
    return decode_node_event({"type": kind, "hostname": hostname, "pid": 7, "clock": 1, "freq": 2.0, **fields})


def changes(members: Members, *events: NodeEvent, now: float = 0.0) -> list[Change | None]:
    found = [members.on_event(each, now) for each in events]
    return [None if each is None else each[1] for each in found]


def test_online_and_offline_events_update_members() -> None:
    members = Members("a@host")
    assert changes(members, event(hostname="a@host")) == [None]  # this node's own event
    assert changes(members, event("worker-online"), event()) == [Change.JOINED, None]
    assert (members.names, members.count) == (["a@host", "b@host"], 2)
    assert changes(members, event("worker-offline"), event("worker-offline")) == [Change.LEFT, None]
    assert (members.names, members.count) == (["a@host"], 1)


def test_restarted_node_rejoins_and_old_offline_event_is_ignored() -> None:
    members = Members("a@host")
    assert changes(members, event(), event(pid=8), event("worker-offline", pid=7)) == [
        Change.JOINED,
        Change.JOINED,
        None,
    ]
    assert members.count == 2


def test_silent_node_is_lost_after_two_heartbeat_intervals() -> None:
    members = Members("a@host")
    members.on_event(event(), 100.0)
    members.on_event(event("worker-elect", freq=None), 101.0)  # any event resets the deadline, but not the interval
    assert members.expire(104.9) == []
    assert [(member.hostname, change) for member, change in members.expire(105.0)] == [("b@host", Change.LOST)]
    assert members.expire(105.0) == []


def test_reset_deadlines_postpones_expiry() -> None:
    members = Members("a@host")
    members.on_event(event(), 0.0)
    members.reset_deadlines(50.0)
    assert members.expire(53.9) == []
    assert len(members.expire(54.0)) == 1


def test_node_that_replied_is_a_member_before_its_first_event() -> None:
    members = Members("a@host")
    members.mark_alive("b@host", 0.0)
    members.mark_alive("a@host", 0.0)
    assert members.count == 2
    assert changes(members, event()) == [Change.JOINED]


def test_node_that_only_replied_expires_without_lost_event() -> None:
    """It may have heartbeats disabled."""
    members = Members("a@host")
    members.mark_alive("b@host", 0.0)
    assert members.expire(MAX_MISSED_HEARTBEATS * DEFAULT_INTERVAL) == []
    assert members.count == 1


def test_member_table_is_bounded() -> None:
    members = Members("a@host")
    for number in range(MAX_NODES + 10):
        members.on_event(event(hostname=f"n{number}"), 0.0)
        members.mark_alive(f"m{number}", 0.0)
    assert members.count == MAX_NODES + 1


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (["worker-heartbeat"], "event: expected an object"),
        ({"type": "task-sent", "hostname": "b"}, "type: expected worker-..."),
        ({"type": "worker-heartbeat"}, "hostname: expected non-empty text"),
        ({"type": "worker-heartbeat", "hostname": "b", "clock": "9"}, "clock: expected an integer"),
        ({"type": "worker-heartbeat", "hostname": "b", "clock": 10**30}, "clock: expected an integer"),
        ({"type": "worker-heartbeat", "hostname": "b", "freq": float("nan")}, "freq: expected a number of seconds"),
    ],
)
def test_malformed_node_event_is_rejected(payload: object, expected: str) -> None:
    with pytest.raises(MalformedMessage, match=expected):
        decode_node_event(payload)


def heartbeat(hostname: str, interval: float) -> NodeEvent:
    return NodeEvent("worker-heartbeat", hostname, 1, 0, interval, {})


def test_node_is_lost_only_if_our_own_heartbeats_come_back_meanwhile() -> None:
    members = Members("us")
    for name, interval in ("us", 15.0), ("celery", 2.0):
        members.on_event(heartbeat(name, interval), 0.0)
    assert not members.expire(14.0)
    members.on_event(heartbeat("us", 15.0), 15.0)
    assert [member.hostname for member, _ in members.expire(15.0)] == ["celery"]


def test_frozen_broker_gets_no_node_lost_even_if_our_heartbeat_is_the_first_after_it() -> None:
    members = Members("us")
    for name in "us", "other":
        members.on_event(heartbeat(name, 15.0), 0.0)
    assert not members.expire(100.0)
    members.on_event(heartbeat("us", 15.0), 100.0)
    assert not members.expire(101.0)
    for now in 115.0, 130.0:
        members.on_event(heartbeat("us", 15.0), now)
    assert members.expire(130.0)
