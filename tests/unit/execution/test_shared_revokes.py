"""Publishing revokes to the broker's store: in the background, in batches, and with errors logged."""

from __future__ import annotations

import threading
from unittest.mock import ANY

import pytest

from greenworker.broker.task_stores import RevokedTasks
from greenworker.errors import BrokerError
from greenworker.execution.revocations import Revocations, SharedRevokes
from greenworker.protocol.revoke_times import MARKER
from tests.support.polling import wait_until

TIMEOUT = 5.0


class SlowStore:
    """A fake store whose ``add`` blocks until the test releases it."""

    def __init__(self) -> None:
        self.told: list[RevokedTasks] = []
        self.asked, self.goes_on = threading.Event(), threading.Event()
        self.error: Exception | None = None

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        self.asked.set()
        assert self.goes_on.wait(TIMEOUT)
        if self.error is not None:
            raise self.error
        self.told.append(revokes)

    def read(self, timeout: float) -> RevokedTasks:
        raise BrokerError("not now")


@pytest.fixture
def store() -> SlowStore:
    return SlowStore()


def test_revokes_are_published_in_batches(store: SlowStore) -> None:
    shared = SharedRevokes(store)
    shared.publish(["first"], ["tenant=x"])
    assert store.asked.wait(TIMEOUT)
    for number in range(1_000):
        shared.publish([str(number)], [])
    store.goes_on.set()
    wait_until(lambda: len(store.told) == 2, TIMEOUT)
    assert store.told == [
        RevokedTasks(["first", ANY], ["tenant=x", ANY]),
        RevokedTasks([*map(str, range(1_000)), ANY], []),
    ]
    assert all(each.ids[-1].startswith(MARKER) for each in store.told)
    wait_until(lambda: not any(thread.name == "revokes" for thread in threading.enumerate()), TIMEOUT)
    shared.publish(["later"], [])
    shared.finish()
    assert len(store.told) == 3, "it begins again, and a worker that ends waits for it"


def test_broker_errors_are_logged(store: SlowStore, caplog: pytest.LogCaptureFixture) -> None:
    shared = SharedRevokes(store)
    store.error = BrokerError("no room")
    store.goes_on.set()
    shared.publish(["a", "b"], [])
    wait_until(lambda: "Workers that start later may still run 2 revoked task(s): no room" in caplog.text, TIMEOUT)
    revocations = Revocations()
    shared.load_into(revocations)
    assert "Tasks revoked while this worker was offline may still run: not now" in caplog.text


def test_publishing_continues_after_unexpected_store_error(store: SlowStore) -> None:
    shared = SharedRevokes(store)
    store.error = LookupError("a fault")
    store.goes_on.set()
    shared.publish(["a"], [])
    assert store.asked.wait(TIMEOUT)
    wait_until(lambda: not any(thread.name == "revokes" for thread in threading.enumerate()), TIMEOUT)
    store.error = None
    shared.publish(["b"], [])
    wait_until(lambda: store.told == [RevokedTasks(["b", ANY], [])], TIMEOUT)
