"""Messages in the side queue of a limit that has since been removed, on each broker."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from greenworker.app.services import driver_for, limit_store
from greenworker.base.clock import SystemClock
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.store import ANY_AGE, SideQueue
from greenworker.broker.publisher import Outgoing
from greenworker.execution.scheduling.side_queues import keeper as keeping
from greenworker.execution.scheduling.side_queues.listing import SideQueueListing
from greenworker.protocol.message import TaskMessage, encode_task
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, waiting_on
from tests.support.scheduling.dispatch_bench import make_side_queues
from tests.support.scheduling.limits import open_limit_scene
from tests.support.tiers import quick_only

COUNT = 101


@pytest.mark.every_environment
@pytest.mark.parametrize("broker", quick_only(BROKERS, "redis"))
def test_side_queues_of_removed_limits_are_drained_into_original_queue(
    broker: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Except if the task still has its limit, or the worker does not have its queue. Idle ones are then deleted."""
    lifted, limited = SideQueue("celery", "limits.free", "one"), SideQueue("celery", "limits.here", "other")
    deleted, elsewhere = SideQueue("celery", "limits.gone", "third"), SideQueue("theirs", "limits.theirs", "one")
    with open_limit_scene(broker, tmp_path, request, workers=1) as scene:
        scene.workers[0].stop()
        url = scene.client.settings.broker.url[0]
        for side in (lifted, limited, deleted, elsewhere):
            messages = [encode_task(TaskMessage(f"id-{number}", side.task)) for number in range(COUNT)]
            scene.app.publisher.publish([Outgoing(each, side.name, queue=QueueSpec(side.name)) for each in messages])
            scene.app.limits.mark_side_queue(side)
        idle = SideQueue("celery", limited.task, "idle")
        scene.app.limits.mark_side_queue(idle)
        store = limit_store(scene.client.settings)
        assert store is not None
        undeletable = deleted.name
        consumer = SimpleNamespace(consumes=lambda name: True, discard=lambda queue: queue.name != undeletable)
        settings, clock = scene.client.settings, SystemClock()
        side_queues = make_side_queues(None, None, clock, lambda call: call(), consumer=consumer, settings=settings)
        listing = SideQueueListing(LimitClient(store, 1.0), side_queues, ledger=None, timer=None, clock=clock)
        monkeypatch.setattr(keeping, "forget_after", lambda lease_timeout: 0.0)
        monkeypatch.setattr(keeping, "DRAIN_INTERVAL", 0.0)
        keeper = keeping.SideQueueKeeper(settings, store, side_queues, listing, lambda: [limited.task])
        keeper.scan()
        assert waiting_on(url, lifted.name) == COUNT, "another worker may yet announce it"
        monkeypatch.setattr(keeping, "ABANDONED_AFTER", 0.0)
        wait_until(lambda: keeper.scan() or lifted not in store.side_queues(ANY_AGE))
        assert set(store.side_queues(ANY_AGE)) == {limited, elsewhere, deleted}, "the last one could not be deleted"
        store.close()
        waiting = [waiting_on(url, name) for name in ("celery", lifted.name, limited.name, elsewhere.name)]
        assert waiting == [2 * COUNT, 0, COUNT, COUNT]


def test_index_on_rabbitmq_keeps_exactly_the_side_queues_that_exist(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    lost, older, deleted = (SideQueue("celery", "shop.add", key) for key in "abc")
    for side in (lost, older):
        scene.send("add", queue=side.name)
    index = driver_for(scene.client.settings).side_queue_index()
    assert index.sync([]) == []
    index.add([lost, deleted])
    assert index.sync([older]) == [lost]
    assert set(index.read()) == {lost, older}
