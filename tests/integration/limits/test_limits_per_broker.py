"""Two brokers that share one Redis for results do not share limits."""

from __future__ import annotations

from contextlib import closing

from greenworker.app.services import limit_store
from greenworker.broker.limits.store import ANY_AGE, LimitStore, PermitClaim, SideQueue, StartsClaim
from greenworker.settings import Settings
from tests.support.scene import OpenScene

LONG = 60.0  # seconds
OLD, NEW = SideQueue("celery", "shop.add", "old"), SideQueue("celery", "shop.add", "new")


def opened(settings: Settings) -> LimitStore:
    store = limit_store(settings)
    assert store is not None
    return store


def test_brokers_sharing_result_store_have_separate_limits(open_scene: OpenScene) -> None:
    staging = open_scene("rabbitmq", results="redis")
    production = open_scene("rabbitmq", results=staging.results_url)
    tasks = [
        scene.client.task(name="shop.sync", unique="by args for 1h")(lambda number: None)
        for scene in (staging, production)
    ]
    first, second = [task.delay(7) for task in tasks]
    assert not second.duplicate
    assert [task.delay(7).id for task in tasks] == [first.id, second.id]

    with closing(opened(staging.client.settings)) as ours, closing(opened(production.client.settings)) as theirs:
        for store, holder in ((ours, "ours"), (theirs, "theirs")):
            assert store.acquire([PermitClaim("place", holder, LONG)])[0].holder == holder
            assert store.acquire([PermitClaim("place", "late", LONG)])[0].holder == holder
            assert (
                store.reserve_all([StartsClaim("shop.add", 0.1, 5)])[0].count == 1
            )  # each broker gets its own first start
        theirs.mark_side_queue(NEW)
        assert ours.side_queues(ANY_AGE) == []


def test_side_queues_of_older_workers_are_visible_to_all_brokers(open_scene: OpenScene) -> None:
    """Older workers keep one list for all brokers, and may still run alongside newer ones."""
    staging = open_scene("rabbitmq", results="redis")
    production = open_scene("rabbitmq", results=staging.results_url)
    with closing(opened(staging.client.settings)) as ours, closing(opened(production.client.settings)) as theirs:
        for side in (OLD, NEW):
            ours.mark_side_queue(side)  # older workers use the first broker's list
            assert side in theirs.side_queues(ANY_AGE)
        [mark] = [answer.mark for answer in theirs.acquire([PermitClaim("place", "a", LONG, side=OLD.entry)])]
        assert theirs.forget(OLD, mark)
        assert theirs.side_queues(ANY_AGE) == [NEW]  # each entry is adopted only once
        assert ours.side_queues(ANY_AGE) == [OLD, NEW]
