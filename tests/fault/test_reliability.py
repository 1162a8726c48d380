"""Every promise of docs/explanation/reliability.toml, on every broker and in every pool that it names."""

from __future__ import annotations

import functools
import inspect
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from scripts.lib.reliability import read_promises
from tests.conftest import skip_or_fail
from tests.support.reliability import (
    brokers,
    connections,
    endings,
    fleets,
    rabbitmq_nodes,
    redis_services,
    sqs,
    tasks,
    workers,
)
from tests.support.reliability.trial import Figures, Server, Trial
from tests.support.servers import rabbitmq, redis_server

Scenario = Callable[[Trial], Figures]
PROMISES = read_promises()
full = pytest.mark.full
# Their short forms assert on a duration, too: an ack is out within 0.1 s, or the log says how long a block lasted.
TIMED_WHEN_SHORT = {"killed_worker", "cut_connection_of_one", "held_interpreter"}
# These take many seconds even in their short forms, and tests of the quick tier cover their parts.
ONLY_FULL = {
    "moved_from_frozen_redis",
    "killed_cluster_node",
    *("lost_node", "lost_mailbox", "lost_lease", "lost_lease_in_upgrade"),  # these start a RabbitMQ cluster
    "redis_without_client",
    "restricted_result_store",
    "unwritable_results",
}


def scenarios(*modules: ModuleType) -> Mapping[str, Scenario]:
    """Return the public functions that are defined in ``modules``."""
    return {
        name: function
        for module in modules
        for name, function in inspect.getmembers(module, inspect.isfunction)
        if function.__module__ == module.__name__ and not name.startswith("_")
    }


SCENARIOS = scenarios(connections, brokers, workers, tasks, endings, fleets, sqs, rabbitmq_nodes, redis_services)


@dataclass(frozen=True, slots=True)
class Cell:
    """One promise on one broker in one pool. With ``long``, it runs at the scale that the promise states."""

    promise: str
    broker: str
    pool: str
    long: bool

    def __str__(self) -> str:
        return f"{self.promise}-{self.broker}-{self.pool}-{'long' if self.long else 'short'}"


def cells() -> Iterator[Any]:
    """Return long cells for each promise's first pool, short ones for its other pools, and the quick tier's cells."""
    for promise in PROMISES:
        timing = [pytest.mark.timing] if promise.name in TIMED_WHEN_SHORT else []
        for broker in promise.brokers:
            first, *others = promise.pools
            marks = (full, pytest.mark.timing, pytest.mark.timeout(600))  # these enforce the promised durations
            yield pytest.param(Cell(promise.name, broker, first, True), marks=marks)
            if broker in promise.quick:
                yield pytest.param(Cell(promise.name, broker, first, False), marks=(*timing, pytest.mark.timeout(120)))
            timeout = 600 if broker == "sqs" else 180  # whichever of its tests is first also installs moto
            for pool in others:
                cell = Cell(promise.name, broker, pool, False)
                yield pytest.param(cell, marks=(full, *timing, pytest.mark.timeout(timeout)))


@pytest.fixture
def trial(request: pytest.FixtureRequest, cell: Cell, tmp_path: Path) -> Iterator[Trial]:
    """A cell's trial, on the session's broker of that kind, which starts on first use."""
    shared: Callable[[], Server | None] = lambda: None  # noqa: E731 - SQLite has no server
    if cell.broker == "postgresql":
        shared = functools.partial(request.getfixturevalue, "postgresql_session")
    elif cell.broker not in {"sqlite", "sqs"}:
        module, fixture = (redis_server, "redis_session") if cell.broker == "redis" else (rabbitmq, "rabbitmq_session")
        skip_or_fail(request, module.missing())
        shared = functools.partial(request.getfixturevalue, fixture)
    with Trial(tmp_path, cell.broker, cell.pool, long=cell.long, shared_server=shared) as made:
        yield made


@pytest.mark.parametrize("cell", list(cells()), ids=str)
def test_promise(cell: Cell, trial: Trial, record_property: Callable[[str, object], None]) -> None:
    figures = SCENARIOS[cell.promise](trial)
    record_property("figures", json.dumps(figures))


def test_every_promise_has_a_test_and_every_test_a_promise() -> None:
    assert set(SCENARIOS) == {promise.name for promise in PROMISES}


def test_every_promise_has_a_case_in_the_quick_tier() -> None:
    quick = {case.values[0].promise for case in cells() if full not in case.marks}
    slow = {"sqs"}  # brokers that only the full tier has
    names = {promise.name for promise in PROMISES if not set(promise.brokers) <= slow}
    assert names - quick == ONLY_FULL, "name a broker in `quick` in docs/explanation/reliability.toml"
