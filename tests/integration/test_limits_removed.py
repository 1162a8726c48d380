"""Messages in the side queue of a limit that has since been removed, on each broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.app.services import limit_store
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.limits.store import ANY_AGE, SideQueue
from greenworker.middleware.max_running import CHUNK, RemovedLimits
from greenworker.protocol.message import TaskMessage, encode_task
from greenworker.worker.timer import HeapTimer
from tests.support.clocks import FakeClock
from tests.support.limits import open_limit_scene
from tests.support.scene import BROKERS, waiting_on
from tests.support.tiers import quick_only

COUNT = CHUNK + 1


@pytest.mark.parametrize("broker", quick_only(BROKERS, "redis"))
def test_side_queues_of_removed_limits_are_drained_into_original_queue(
    broker: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """Except if the task still has its limit, the side queue is in use, or another worker may know the task."""
    lifted, limited = SideQueue("celery", "limits.free", "one"), SideQueue("celery", "limits.here", "other")
    deleted, elsewhere = SideQueue("celery", "limits.gone", "third"), SideQueue("theirs", "limits.theirs", "one")
    with open_limit_scene(broker, tmp_path, request, workers=1) as scene:
        scene.workers[0].stop()
        url = scene.client.settings.broker.url[0]
        for side in (lifted, limited, deleted, elsewhere):
            messages = [encode_task(TaskMessage(f"id-{number}", side.task)) for number in range(COUNT)]
            scene.app.publisher.publish([Outgoing(each, side.name, queue=QueueSpec(side.name)) for each in messages])
            scene.app.limits.mark_side_queue(side)
        discarded: list[QueueSpec] = []
        limits = RemovedLimits(scene.app, HeapTimer(FakeClock()), discarded.append)
        store = limit_store(scene.client.settings)
        assert store is not None
        limits.drain_abandoned(store)
        assert waiting_on(url, lifted.name) == COUNT, "it was in use a moment ago"
        limits._abandoned_after = 0.0
        limits.drain_abandoned(store)
        assert {side.task for side in store.side_queues(ANY_AGE)} == {limited.task, elsewhere.task}
        store.close()
        assert {queue.name for queue in discarded} == {lifted.name, deleted.name}
        waiting = [waiting_on(url, name) for name in ("celery", lifted.name, limited.name, elsewhere.name)]
        assert waiting == [2 * COUNT, 0, COUNT, COUNT]
