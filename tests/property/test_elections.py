"""Elections among simulated nodes: one action, despite late messages and nodes killed or frozen at any point."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Mapping
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.control.elections import DONE, ELECT, Effect, Elections, PerformAction
from greenworker.protocol.events import decode_node_event

TICK = 0.2  # seconds between timeout checks, as in the worker
LAST = 30.0  # by then every election is over
DELAYS = st.lists(st.floats(0.0, 0.3), min_size=1, max_size=40)
Freeze = tuple[int, float, float]  # node, begin, seconds
FREEZES = st.lists(st.tuples(st.integers(0, 4), st.floats(0.0, 3.0), st.floats(0.5, 10.0)), max_size=2)


class Node:
    """One greenworker process with its logical clock."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.cluster = cluster
        self.hostname = f"node{number}@host"
        self.alive = True
        self.clock = number
        self.elections = Elections(f"{self.hostname}.{number}", lambda: cluster.believed_alive)
        self.number = number

    def do(self, duties: list[Effect]) -> None:
        """Apply effects as the worker does.

        The node may die before each one. It only dies between an action and its report if the cluster says so.
        """
        for duty in duties:
            if self.cluster.dies_now():
                self.alive = False
            if not self.alive:
                return
            if isinstance(duty, PerformAction):
                self.cluster.acted.append(self.hostname)
                self.cluster.said_again.append(duty.again)
                self.alive = len(self.cluster.acted) > self.cluster.silent_deaths
                if self.alive:
                    self.tell(DONE, duty.fields)
            else:
                self.tell(duty.kind, duty.fields)

    def tell(self, kind: str, fields: Mapping[str, Any]) -> None:
        self.clock += 1
        if kind == ELECT:
            self.cluster.stood.append((self.clock, self.hostname))
        payload = {"type": kind, "hostname": self.hostname, "pid": self.number, "clock": self.clock, **fields}
        self.cluster.broadcast(payload)

    def stand(self) -> None:
        if self.alive and not self.cluster.put_off(self, self.stand):
            self.do(self.elections.enter("e", "task", "action", self.cluster.now))

    def hear(self, payload: Mapping[str, Any], now: float) -> None:
        if self.alive and not self.cluster.put_off(self, lambda: self.hear(payload, self.cluster.now)):
            self.clock = max(self.clock, payload["clock"]) + 1
            self.do(self.elections.on_event(decode_node_event(payload), now))


class Cluster:
    """Nodes, and a broker that delivers every message to all of them in the same order, each after a delay."""

    def __init__(self, size: int, delays: list[float], deaths: set[int], freezes: list[Freeze]) -> None:
        self.nodes = [Node(self, number) for number in range(size)]
        self.believed_alive = {node.hostname for node in self.nodes}  # heartbeats are far slower than an election
        self.acted: list[str] = []
        self.said_again: list[bool] = []  # for each node that acted: whether it was told that it may not be the first
        self.silent_deaths = 0  # how many of the nodes that act die before they can report it
        self.stood: list[tuple[int, str]] = []  # logical clock and name
        self.now = 0.0
        self._delays = itertools.cycle(delays)
        self._deaths = deaths
        self._freezes = freezes
        self._steps = itertools.count()
        self._numbers = itertools.count()
        self._calls: list[tuple[float, int, Any]] = []
        self._free_at = [0.0] * size  # a node's messages do not overtake each other

    def dies_now(self) -> bool:
        """Return whether the node dies at this step. One node always stays alive."""
        return next(self._steps) in self._deaths and sum(node.alive for node in self.nodes) > 1

    def put_off(self, node: Node, call: Callable[[], None]) -> bool:
        """Return whether ``node`` is frozen now. If so, it makes ``call`` when it resumes."""
        for number, begin, duration in self._freezes:
            if number == node.number and begin <= self.now < begin + duration:
                self.at(begin + duration, call)
                return True
        return False

    def broadcast(self, payload: Mapping[str, Any]) -> None:
        for node in self.nodes:
            self._free_at[node.number] = max(self._free_at[node.number], self.now + next(self._delays))
            self.at(self._free_at[node.number], lambda node=node: node.hear(payload, self.now))

    def at(self, when: float, call: Any) -> None:
        heapq.heappush(self._calls, (when, next(self._numbers), call))

    def run(self, asked: list[float]) -> None:
        """Have each node enter the election at its time, and run until nothing more can happen."""
        for node, when in zip(self.nodes, asked, strict=False):
            self.at(when, node.stand)
        self.at(max(asked), self._advance)
        while self._calls:
            self.now, _, call = heapq.heappop(self._calls)
            call()

    def _advance(self) -> None:
        for node in self.nodes:
            if node.alive and not self.put_off(node, lambda: None):
                node.do(node.elections.advance(self.now))
        if self.now < LAST:
            self.at(self.now + TICK, self._advance)


@given(
    asked=st.lists(st.floats(0.0, 0.3), min_size=1, max_size=5),
    delays=DELAYS,
    deaths=st.sets(st.integers(0, 60), max_size=4),
    freezes=FREEZES,
)
def test_exactly_one_node_acts(
    asked: list[float], delays: list[float], deaths: set[int], freezes: list[Freeze]
) -> None:
    cluster = Cluster(len(asked), delays, deaths, freezes)
    cluster.run(asked)
    assert len(cluster.acted) == 1
    assert not any(node.elections.open for node in cluster.nodes if node.alive)


@given(asked=st.lists(st.floats(0.0, 0.3), min_size=2, max_size=5), delays=DELAYS)
def test_lowest_clock_wins_without_faults(asked: list[float], delays: list[float]) -> None:
    cluster = Cluster(len(asked), delays, deaths=set(), freezes=[])
    cluster.run(asked)
    assert cluster.acted == [min(cluster.stood)[1]]


@given(asked=st.lists(st.floats(0.0, 0.3), min_size=3, max_size=5), delays=DELAYS, silent=st.integers(1, 2))
def test_second_node_to_act_knows_that_it_may_repeat_the_action(
    asked: list[float], delays: list[float], silent: int
) -> None:
    cluster = Cluster(len(asked), delays, deaths=set(), freezes=[])
    cluster.silent_deaths = silent
    cluster.run(asked)
    assert cluster.said_again == [False, *[True] * silent]


@pytest.mark.parametrize("begin", [0.05, 0.15, 0.25, 0.35])
def test_leader_frozen_for_a_while(begin: float) -> None:
    """It resumes at each point of the others' takeover, with its own messages unread."""
    for duration in range(5, 45):
        cluster = Cluster(2, [0.1], deaths=set(), freezes=[(0, begin, duration / 10)])
        cluster.run([0.0, 0.0])
        assert len(cluster.acted) == 1, f"stood still for {duration / 10} s"
