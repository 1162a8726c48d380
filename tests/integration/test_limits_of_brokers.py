"""Two brokers that share one Redis for results share no limits there."""

from __future__ import annotations

from contextlib import closing

from greenworker.app.services import limit_store
from greenworker.limits.store import ANY_AGE, LimitStore, PermitClaim, SideQueue, StartsClaim
from greenworker.settings import Settings
from tests.support.scene import OpenScene

LONG = 60.0  # seconds
OLD, NEW = SideQueue("celery", "shop.add", "old"), SideQueue("celery", "shop.add", "new")


def opened(settings: Settings) -> LimitStore:
    store = limit_store(settings)
    assert store is not None
    return store


def test_staging_and_production_have_limits_of_their_own(open_scene: OpenScene) -> None:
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
        for store in (ours, theirs):
            assert store.acquire([PermitClaim("place", "a", LONG)])[0].holder == "a"
            assert store.acquire([PermitClaim("place", "b", LONG)])[0].holder == "a"
            assert store.reserve_all([StartsClaim("shop.add", 0.1, 5)])[0].count == 1  # the first is free for both
        theirs.mark_side_queue(NEW)
        assert ours.side_queues(ANY_AGE) == []


def test_what_older_workers_have_put_aside_is_found_by_all(open_scene: OpenScene) -> None:
    """They have one list for all brokers, and may still run beside newer workers."""
    staging = open_scene("rabbitmq", results="redis")
    production = open_scene("rabbitmq", results=staging.results_url)
    with closing(opened(staging.client.settings)) as ours, closing(opened(production.client.settings)) as theirs:
        for side in (OLD, NEW):
            ours.mark_side_queue(side)  # the first broker's list is theirs
            assert side in theirs.side_queues(ANY_AGE)
        [mark] = [answer.mark for answer in theirs.acquire([PermitClaim("place", "a", LONG, side=OLD.entry)])]
        assert theirs.forget(OLD, mark)
        assert theirs.side_queues(ANY_AGE) == [NEW]  # it is taken over once
        assert ours.side_queues(ANY_AGE) == [OLD, NEW]
