"""Every promise of docs/explanation/reliability.toml, on every broker and in every pool that it names.

Each run has one long cell of a promise, and short ones for its other brokers and pools.
"""

from __future__ import annotations

import functools
import inspect
import json
from collections.abc import Callable, Iterator, Mapping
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
# The long forms of these have 50,000 tasks or more, 40 workers, or ten restarts of the broker.
HUGE = {"many_tasks", "many_etas", "many_revokes", "idle_workers", "killed_broker"}
# These start a RabbitMQ cluster, and may have to wait until the others have started theirs.
ON_A_CLUSTER = {"lost_node", "lost_mailbox", "lost_lease"}
# These take many seconds even in their short forms, and tests of the quick tier cover their parts.
ONLY_FULL = {
    *("idle_workers", "many_revokes", "deadly_task_on_other_nodes"),
    "moved_from_frozen_redis",
    "killed_cluster_node",
    *ON_A_CLUSTER,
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


def cells() -> Iterator[Any]:
    """Return a short cell for each broker and pool. In a promise's first pool, add a long one, at the stated scale."""
    for promise in PROMISES:
        for broker in promise.brokers:
            first = promise.pools[0]
            marks = [full, pytest.mark.timeout(600 if promise.name in ON_A_CLUSTER else 180)]
            if broker == "sqs":
                marks = [full, pytest.mark.packages, pytest.mark.timeout(600)]
            for pool in promise.pools:
                is_quick = pool == first and broker in promise.quick
                yield pytest.param(promise.name, broker, pool, "short", marks=[] if is_quick else marks)
            scale = [pytest.mark.scale] if promise.name in HUGE else []
            yield pytest.param(promise.name, broker, first, "long", marks=[pytest.mark.timeout(600), *marks, *scale])


@pytest.fixture
def trial(request: pytest.FixtureRequest, broker: str, pool: str, length: str, tmp_path: Path) -> Iterator[Trial]:
    """A cell's trial, on the session's broker of that kind, which starts on first use."""
    shared: Callable[[], Server | None] = lambda: None  # noqa: E731 - SQLite has no server
    if broker == "postgresql":
        shared = functools.partial(request.getfixturevalue, "postgresql_session")
    elif broker not in {"sqlite", "sqs"}:
        module, fixture = (redis_server, "redis_session") if broker == "redis" else (rabbitmq, "rabbitmq_session")
        skip_or_fail(request, module.missing())
        shared = functools.partial(request.getfixturevalue, fixture)
    with Trial(tmp_path, broker, pool, long=length == "long", shared_server=shared) as made:
        yield made


@pytest.mark.parametrize(("promise", "broker", "pool", "length"), list(cells()))
def test_promise(promise: str, trial: Trial, record_property: Callable[[str, object], None]) -> None:
    figures = SCENARIOS[promise](trial)
    record_property("figures", json.dumps(figures))


def test_every_promise_has_a_test_and_every_test_a_promise() -> None:
    assert set(SCENARIOS) == {promise.name for promise in PROMISES}


def test_every_promise_has_a_case_in_the_quick_tier() -> None:
    quick = {case.values[0] for case in cells() if full not in case.marks}
    slow = {"sqs"}  # brokers that only the job `packages` has
    names = {promise.name for promise in PROMISES if not set(promise.brokers) <= slow}
    assert names - quick == ONLY_FULL, "name a broker in `quick` in docs/explanation/reliability.toml"
